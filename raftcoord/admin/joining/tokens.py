"""Join tokens. They use base32 with a checksum, so that they can be pasted through mail, chat and terminals."""

import base64
import struct
import zlib
from dataclasses import dataclass, field
from typing import Final, Self

from raftcoord.config import Address
from raftcoord.errors import ConfigError

COMMAND: Final = "raftcoord node join"
SECRET_BYTES: Final = 16

_PREFIX: Final = "rcjoin1"
_HEADER_STRUCT: Final = struct.Struct(f">32s{SECRET_BYTES}sI")


@dataclass(frozen=True, slots=True)
class JoinToken:
    """A decoded join token. ``fingerprint`` is the SHA-256 of the CA certificate, and ``expires_s`` is a Unix time."""

    fingerprint: bytes
    secret: bytes = field(repr=False)
    expires_s: int
    inviter: Address

    @property
    def text(self) -> str:
        """The encoded token, which contains no whitespace."""
        body = _HEADER_STRUCT.pack(self.fingerprint, self.secret, self.expires_s) + str(self.inviter).encode()
        return _PREFIX + base64.b32encode(body + _checksum(body)).decode().rstrip("=").lower()

    @classmethod
    def parse(cls, pasted: str) -> Self:
        """Parse a token, or the whole line that contains it. White space is ignored. Raises ConfigError."""
        text = "".join(pasted.split()).lower().removeprefix(COMMAND.replace(" ", ""))
        if not text.startswith(_PREFIX):
            raise ConfigError(
                f"this is not a join token; a join token begins with {_PREFIX}. Nothing was changed. To get one, run "
                "`raftcoord node invite` on the machine that has the cluster's authority"
            )
        text = text.removeprefix(_PREFIX)
        try:
            raw = base64.b32decode(text + "=" * (-len(text) % 8), casefold=True)
        except ValueError:
            raw = b""
        body = raw[:-4]
        if len(body) <= _HEADER_STRUCT.size or raw[-4:] != _checksum(body):
            raise ConfigError(
                "the token is truncated or mistyped. Nothing was changed. Copy the whole line that `raftcoord node "
                "invite` printed"
            )
        fingerprint, secret, expires_s = _HEADER_STRUCT.unpack_from(body)
        return cls(fingerprint, secret, expires_s, Address.parse(body[_HEADER_STRUCT.size :].decode(errors="replace")))


def _checksum(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(4)
