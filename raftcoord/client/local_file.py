"""Reloads the address and TLS settings of ``Client.local`` when its node grows into a multi-node cluster."""

from contextlib import suppress
from pathlib import Path

from raftcoord.client.transport.settings import ClientSettings, NodeAddress
from raftcoord.config import Config
from raftcoord.errors import ConfigError
from raftcoord.storage.known_members import LOCAL_CLIENT
from raftcoord.tls.expiry import find_expiry_warnings
from raftcoord.tls.keyring import load_keyring, log


def local_credentials(config: Config) -> Path | None:
    """Return the path of the local node's client certificate, or None if there is none."""
    path = None if config.tls is None else config.tls / LOCAL_CLIENT
    return path if path is not None and path.exists() else None


def warn_of_expiry(config: Config) -> None:
    """Log a warning for each certificate in the local node's TLS directory that expires soon."""
    for each in find_expiry_warnings(config.tls):
        log.warning("%s; %s", each.what, each.fix)


class ConfigReloader:
    """Tracks changes to the cluster.yaml at ``path``. ``config`` is its content when the client was created."""

    def __init__(self, path: Path, config: Config) -> None:
        self._path = path.absolute()
        self._tls = config.tls
        self._seen = (0, 0)

    def reload(self, settings: ClientSettings) -> None:
        """Reload the file if it has changed. The cluster id is kept, so the client cannot switch clusters."""
        with suppress(OSError, ConfigError):  # retried after the next connection failure
            status = self._path.stat()
            seen = status.st_ino, status.st_mtime_ns
            if seen == self._seen:
                return
            config = Config.load(self._path)
            if config.tls not in (None, self._tls):
                settings.keyring = load_keyring(config.tls, local_credentials(config))
                settings.start_expiry_watch()
            settings.endpoints = [NodeAddress(*endpoint) for endpoint in config.endpoints]
            settings.learned.seed(config)
            self._tls, self._seen = config.tls, seen
