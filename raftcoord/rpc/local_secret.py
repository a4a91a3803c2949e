"""The secret that limits the node of ``Client.local`` to programs that can read its directory.

``Client.local`` writes the file. Without TLS, a node whose data_dir has it requires its content on every port, from
LOCAL_SECRET_VERSION on. Both ends read the file repeatedly, because it can appear after they have started.
"""

import hmac
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final
lazy import secrets

from raftcoord._internal.files import permissions
from raftcoord.errors import LocalProtocolError
from raftcoord.tls.keyring import CREDENTIALS_ENV_VAR, LOCAL_SECRET_FILE, LOCAL_SECRET_PREFIX
lazy from raftcoord.config import Config
lazy from raftcoord.core.tables.version import LOCAL_SECRET_VERSION


class SecretRefused(LocalProtocolError):
    """The caller has not presented the node's secret."""


class SecretFile:
    """The secret in ``path``. The last value stays in use while the file cannot be read, such as after a move."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self.value = ""
        self.read()

    def read(self) -> str:
        """Return the secret, or "" if it could never be read."""
        with suppress(OSError, UnicodeError):
            self.value = self.path.read_text(encoding="ascii").strip() or self.value
        return self.value


def get_node_secret(config: Config) -> SecretFile | None:
    """Return the file that the nodes of ``config`` use if it exists, or None if they use none."""
    is_possible = config.path is not None and config.tls is None
    return SecretFile(config.data_dir / LOCAL_SECRET_FILE) if is_possible else None


def find_secret(config: Config | None, credentials: str | Path | None) -> SecretFile | None:
    """Return a program's secret: from ``credentials``, the data_dir of ``config``, or RAFTCOORD_CREDENTIALS."""
    own = None if config is None else get_node_secret(config)
    if credentials is None and own is not None and own.read():
        return own
    named = Path(credentials or os.environ.get(CREDENTIALS_ENV_VAR, ""))
    return SecretFile(named) if named.name == LOCAL_SECRET_FILE else own


def build_secret_fields(secret: SecretFile | None) -> dict[str, str]:
    """Return the fields of a hello that present the secret."""
    return {"token": value} if secret is not None and (value := secret.read()) else {}


def create_secret(data_dir: Path) -> None:
    """Write a new secret unless ``data_dir`` has one. The caller must have locked the directory. Raises OSError."""
    path = data_dir / LOCAL_SECRET_FILE
    if path.exists() and path.stat().st_size:
        permissions.restrict_to_owner(path)
        return
    permissions.make_directory(data_dir)
    permissions.make_file(path)
    if os.geteuid() == 0:  # the node and the programs may run as the directory's owner
        owner = data_dir.stat()
        os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
    permissions.replace_file(path, f"{LOCAL_SECRET_PREFIX}{secrets.token_urlsafe(32)}\n")


class SecretGuard:
    """Checks the callers of a node. ``get_version`` returns the cluster version."""

    def __init__(self, config: Config, get_version: Callable[[], int]) -> None:
        self.file: Final = get_node_secret(config)
        self._get_version = get_version
        self.refresh()

    def refresh(self) -> None:
        """Read the file again. One that has never been readable refuses every caller."""
        self._has_file = self.file is not None and (bool(self.file.read()) or self.file.path.exists())

    def find_refusal(self, token: object) -> str:
        """Return why a caller that presents ``token`` is refused, or "" if it is accepted."""
        if self.file is None or not self._has_file or self._get_version() < LOCAL_SECRET_VERSION:
            return ""
        if _matches(token, self.file.value) or _matches(token, self.file.read()):
            return ""
        return (
            f"this node serves only callers that can read {self.file.path}. Nothing was done. Run the program as that "
            f"file's owner, with the node's release of raftcoord. If it connects by URL, set {CREDENTIALS_ENV_VAR} to "
            "the file's path. Over HTTP, send the file's content as the bearer token or the password"
        )


def _matches(token: object, secret: str) -> bool:
    return bool(secret) and type(token) is str and token.isascii() and hmac.compare_digest(token, secret)
