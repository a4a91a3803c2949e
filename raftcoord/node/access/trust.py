"""Checks the credentials of callers: certificates from trusted authorities, and tokens.

With TLS, every caller must prove its identity. The table of operations defines what each role may do.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from raftcoord._internal.env import wall_ms
from raftcoord.config import Config
from raftcoord.errors import ConfigError, NotTrusted
from raftcoord.tls import issued
from raftcoord.tls.issued import Tokens
from raftcoord.tls.keyring import Keyring, file_stamp, require_credentials_file
from raftcoord.tls.principals import Principal, Role, VerifiedIdentity


class Authenticator:
    """Authenticates the callers of node ``name`` by certificate or token.

    ``directory`` is the ``tls:`` directory from cluster.yaml. Raises ConfigError if its credentials cannot be loaded or
    belong to another cluster.
    """

    def __init__(self, directory: Path, config: Config, name: str) -> None:
        self.keyring: Final = Keyring(require_credentials_file(directory, Principal(Role.NODE, name)), lists=directory)
        held = self.keyring.held
        if held.cluster != config.cluster:
            raise ConfigError(f"{self.keyring.path} is for cluster {held.cluster!r}, but this is {config.cluster!r}")
        self._cluster = config.cluster
        self._directory: Final = directory
        self._loaded = self._polled = self._stat_files()
        self._tokens = self._load_tokens()

    def has_new_files(self) -> bool:
        """Return whether the credential files have changed and are ready to be reloaded.

        Files are ready once they are unchanged between two calls. This avoids reading a file that is still being
        copied. Refused files stay ready, because a new certificate may become valid a moment later by this clock.
        So do files that are back in their loaded state, so that the reload clears the error.
        """
        before, self._polled = self._polled, self._stat_files()
        return before == self._polled and (before != self._loaded or bool(self.keyring.last_error))

    def _stat_files(self) -> list[object]:
        lists = (self._directory / issued.REVOKED, self._directory / issued.TOKENS)
        return [file_stamp(path) for path in (*self.keyring.files, *lists)]

    def revoke(self, lines: Iterable[str]) -> None:
        """Add ``lines`` to the ``revoked`` file, and reload the credentials.

        Raises ConfigError if the file is read-only.
        """
        issued.add_revoked(self._directory, issued.parse(lines, issued.REVOKED, "the request"))
        self.reload()

    def _load_tokens(self) -> Tokens:
        return Tokens(self._cluster, issued.read_unrevoked_tokens(self._directory))

    def reload(self) -> None:
        """Reload certificates and tokens. If one is invalid, raises ConfigError and continues to use the old ones."""
        stamps = self._stat_files()
        tokens = self._load_tokens()
        self.keyring.reload()
        self._loaded = stamps
        self._tokens = tokens
        self.keyring.last_error = ""

    def check(self, proof: VerifiedIdentity | None, token: str) -> None:
        """Raise NotTrusted if a caller's credentials are no longer valid.

        ``proof`` is the identity from the caller's verified certificate. If ``proof`` is None, the caller's token is
        checked instead. ``token`` is the digest of that token.
        """
        if proof is None:
            self._tokens.check(token, wall_ms() / 1000)
        else:
            self.keyring.check(proof)

    def authenticate(self, principal: Principal | None, token: object) -> Principal:
        """Return the identity from the certificate if there is one, otherwise from the ``token``. Raises NotTrusted."""
        if principal is not None:
            return principal
        if token is None:
            raise NotTrusted(
                "it has neither a certificate nor a token, and this cluster requires one: raftcoord certs issue makes "
                "them, and RAFTCOORD_CREDENTIALS names the file"
            )
        return self._tokens.authenticate(token, wall_ms() / 1000)
