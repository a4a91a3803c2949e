"""A sans-I/O TLS endpoint that converts between network bytes and plaintext.

No plaintext is accepted or sent until the handshake has authenticated the peer. Only TLS 1.3 is accepted, which has no
renegotiation. Early data and session resumption are not used.

Received data is fed to OpenSSL in small chunks, because its buffers never shrink.
"""

import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from raftcoord import limits
from raftcoord.errors import NotTrusted
from raftcoord.tls.principals import Principal, VerifiedIdentity

_RECORD_BYTES: Final = 16 << 10
"""The maximum plaintext size of a record (RFC 8446 section 5.1). OpenSSL writes one record at a time."""

_CHUNK_BYTES: Final = _RECORD_BYTES
_RECORD_EXTRA_BYTES: Final = 22
"""Bytes of overhead per TLS record: header, content type and authentication tag (RFC 8446 sections 5.1 and 5.2)."""

_EMPTY_BYTES_MAX: Final = _RECORD_BYTES * 5 // 4
"""The limit on received bytes that yield no plaintext. It allows for a partial record and occasional key updates.
Without it, a peer could exhaust the CPU with key updates: 256 KiB of them take 300 ms.
"""

_HANDSHAKE_RECORD_TYPE: Final = 0x16
"""The first byte that a client sends (RFC 8446 section 5.1)."""

PeerVerifier = Callable[[Mapping[str, Any] | None], VerifiedIdentity | None]
"""Verifies the peer's certificate, which is None if the peer sent none. Raises NotTrusted."""

TlsSessionFactory = Callable[[], "TlsSession"]
"""Creates one end of a TLS connection, with the current certificates."""


class PlainText(NotTrusted):
    """The peer does not use TLS."""


class TlsSession:
    """One side of a TLS connection.

    ``is_open`` becomes true after the handshake. ``is_over`` becomes true when the peer closes the session.

    If a node presents the wrong certificate, the client sends it no application data. If a client's certificate names
    no valid principal, the server still completes the handshake, so that it can send the reason for the refusal.

    With ``is_external``, errors do not advise `raftcoord certs`, because another tool issues the certificates.
    """

    __slots__ = (
        "_accepts",
        "_empty_bytes",
        "_handshake_bytes",
        "_incoming",
        "_is_external",
        "_outgoing",
        "_prove",
        "_proven",
        "_tls",
        "is_open",
        "is_over",
    )

    def __init__(
        self, context: ssl.SSLContext, prove: PeerVerifier, *, accepts: bool, is_external: bool = False
    ) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=accepts)
        self._prove = prove
        self._accepts = accepts
        self._is_external = is_external
        self._handshake_bytes = 0
        self._empty_bytes = 0
        self.is_open = False
        self.is_over = False
        self._proven: VerifiedIdentity | NotTrusted | None = None

    @property
    def principal(self) -> Principal | None:
        """The peer's principal, or None if it sent no certificate.

        Raises NotTrusted if the certificate is not accepted.
        """
        if isinstance(self._proven, NotTrusted):
            raise self._proven
        return None if self._proven is None else self._proven.principal

    @property
    def verified_identity(self) -> VerifiedIdentity | None:
        """The peer's verified certificate, or None if it sent no acceptable one."""
        return self._proven if isinstance(self._proven, VerifiedIdentity) else None

    @property
    def is_silent(self) -> bool:
        """Whether the peer has not sent any bytes yet."""
        return not self.is_open and not self._handshake_bytes

    @property
    def has_pending_output(self) -> bool:
        """Whether there are TLS protocol bytes waiting to be sent."""
        return self._outgoing.pending > 0

    def take_output(self) -> bytes:
        """Remove and return the pending TLS protocol bytes, such as handshake messages and alerts.

        Send them after each call of another method, even if that raised an error.
        """
        return self._outgoing.read()

    def start_handshake(self) -> None:
        """Start the handshake. Only the client side calls this."""
        self._do_handshake()

    def receive(self, data: bytes) -> bytes:
        """Decrypt ``data`` and return the plaintext of all complete records.

        Raises NotTrusted on a TLS error. The connection cannot be used afterwards.
        """
        if not self.is_open:
            return self._receive_handshake(data)
        if len(data) <= _CHUNK_BYTES:
            return self._receive(data)
        portions = (data[at : at + _CHUNK_BYTES] for at in range(0, len(data), _CHUNK_BYTES))
        return b"".join(map(self._receive, portions))

    def encrypt(self, data: bytes) -> bytes:
        """Encrypt ``data``, and return the TLS records to send. The handshake must be complete."""
        write = self._tls.write
        if len(data) <= _RECORD_BYTES:
            write(data)
            return self._outgoing.read()
        sealed = []
        for at in range(0, len(data), _RECORD_BYTES):
            write(data[at : at + _RECORD_BYTES])
            sealed.append(self._outgoing.read())
        return b"".join(sealed)

    def shutdown(self) -> bytes:
        """Return the close_notify alert, which signals to the peer that the data is complete."""
        with suppress(ssl.SSLError, ValueError):  # the peer has not closed yet, or there was no handshake
            self._tls.unwrap()
        return self._outgoing.read()

    def free_buffers(self) -> None:
        """Free OpenSSL's buffers after the connection has ended.

        ``principal`` and ``verified_identity`` remain readable.
        """
        del self._tls, self._incoming, self._outgoing

    def _receive_handshake(self, data: bytes) -> bytes:
        """Continue the handshake, and return any plaintext that follows it in ``data``.

        Raises NotTrusted if the handshake itself exceeds TLS_HANDSHAKE_BYTES_MAX.
        """
        if self._accepts and not self._handshake_bytes and data[0] != _HANDSHAKE_RECORD_TYPE:
            raise PlainText(
                "it speaks plain text, and this port requires TLS; use the same cluster.yaml, with 'tls:', on both ends"
            )
        size = min(len(data), _CHUNK_BYTES, limits.TLS_HANDSHAKE_BYTES_MAX - self._handshake_bytes)
        self._handshake_bytes += size
        plain = self._receive(data[:size])
        if not self.is_open and self._handshake_bytes == limits.TLS_HANDSHAKE_BYTES_MAX:
            raise NotTrusted(
                f"its handshake has more than {limits.TLS_HANDSHAKE_BYTES_MAX} bytes; send fewer certificates"
            )
        return plain if size == len(data) else plain + self.receive(data[size:])

    def _do_handshake(self) -> bool:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise NotTrusted(_describe_error(error, self._is_external)) from None
        try:
            self._proven = self._prove(self._peer_certificate())
        except NotTrusted as error:
            if not self._accepts:
                raise
            self._proven = error
        self.is_open = True
        return True

    def _peer_certificate(self) -> dict[str, Any] | None:
        """Return the fields of the peer's certificate. "authority" is the subject at the trusted end of its chain."""
        if not (fields := self._tls.getpeercert()):
            return None
        # The public get_verified_chain does not parse the certificates.
        chain = self._tls._sslobj.get_verified_chain()  # type: ignore[attr-defined]
        return {**fields, "authority": chain[-1].get_info()["subject"]}

    def _receive(self, data: bytes) -> bytes:
        self._incoming.write(data)
        if self.is_open:
            self._empty_bytes += len(data)
        elif not self._do_handshake():
            return b""
        found = []
        try:
            while self._incoming.pending:  # OpenSSL reads one record at a time
                if not (part := self._tls.read(_RECORD_BYTES)):
                    self.is_over = True
                    break
                found.append(part)
        except ssl.SSLWantReadError:  # the record is incomplete
            pass
        except ssl.SSLZeroReturnError:
            self.is_over = True
        except ssl.SSLError as error:
            raise NotTrusted(_describe_error(error, self._is_external)) from None
        plain = found[0] if len(found) == 1 else b"".join(found)
        self._empty_bytes -= len(plain) + _RECORD_EXTRA_BYTES * len(found)
        if self._empty_bytes > _EMPTY_BYTES_MAX:
            raise NotTrusted("it keeps sending empty records")
        return plain


# -- errors -------------------------------------------------------------------------------------------------------

CLOSED_IN_HANDSHAKE: Final = (
    "it closed the connection during the TLS handshake; does it speak TLS? Use the same cluster.yaml, with "
    "'tls:', on both ends"
)

EXTERNAL_ADVICE: Final = "renew it with the tool that issued it (for cert-manager, see `kubectl describe certificate`)"
_RENEW_HINT: Final = "issue a new one: raftcoord certs issue"
_UNKNOWN_AUTHORITY: Final = (
    "was issued by another authority than those that {0} trusts; {1}, or, while authorities are rotated, give {0} the "
    "new ones first"
)
_NO_TLS_MESSAGE: Final = "it does not use TLS; use the same cluster.yaml, with 'tls:', on both ends"

_CERT_EXPIRED_CODE: Final = 10
_VERIFY_ERRORS: Final = {
    9: "its certificate is not valid yet; compare the clocks of the two machines",
    _CERT_EXPIRED_CODE: f"its certificate has expired; {_RENEW_HINT}",
    18: f"its certificate is self-signed; {_RENEW_HINT}",
    26: (
        'its certificate is for another purpose: every certificate needs the usage "client auth", and a node\'s also '
        f'needs "server auth"; {_RENEW_HINT}'
    ),
    **dict.fromkeys((2, 19, 20, 21), f"its certificate {_UNKNOWN_AUTHORITY.format('this end', _RENEW_HINT)}"),
}
"""Messages for rejected peer certificates, keyed by OpenSSL's error number (X509_verify_cert)."""

_ERROR_MESSAGES: Final = (
    # the peer rejected our certificate
    ("ALERT_CERTIFICATE_EXPIRED", f"it reports that the certificate of this end has expired; {_RENEW_HINT}"),
    ("ALERT_UNKNOWN_CA", f"the certificate of this end {_UNKNOWN_AUTHORITY.format('the other end', _RENEW_HINT)}"),
    (
        "ALERT_BAD_CERTIFICATE",
        "it does not accept the certificate of this end, which may not be valid yet by its clock",
    ),
    ("ALERT_CERTIFICATE_UNKNOWN", "it does not accept the certificate of this end; its log has the reason"),
    ("ALERT_UNSUPPORTED_CERTIFICATE", f"the certificate of this end is for another purpose; {_RENEW_HINT}"),
    ("CERTIFICATE_REQUIRED", f"it requires a certificate, and this end has none; {_RENEW_HINT}"),
    ("ALERT_PROTOCOL_VERSION", "it does not support the same version of TLS; both ends need TLS 1.3"),
    # we rejected the connection
    (
        "DID_NOT_RETURN_A_CERTIFICATE",
        "it sent no certificate, and this port is only for nodes; clients use the client port",
    ),
    ("UNSUPPORTED_PROTOCOL", "it does not support TLS 1.3, which is required"),
    ("WRONG_VERSION_NUMBER", _NO_TLS_MESSAGE),
    ("PACKET_LENGTH_TOO_LONG", _NO_TLS_MESSAGE),
    ("BAD_RECORD_MAC", "the data was changed on its way"),
)
"""Messages for other TLS errors, matched by substring because OpenSSL's reason names vary between releases."""


def _describe_error(error: ssl.SSLError, is_external: bool) -> str:
    """Describe a TLS error and how to fix it."""
    if isinstance(error, ssl.SSLCertVerificationError):
        found = _VERIFY_ERRORS.get(error.verify_code, f"its certificate is wrong: {error.verify_message}")
    else:
        reason = error.reason or ""
        found = next((text for part, text in _ERROR_MESSAGES if part in reason), f"TLS failed ({reason or error})")
    return found.replace(_RENEW_HINT, EXTERNAL_ADVICE) if is_external else found


def is_expiry_error(error: BaseException | None) -> bool:
    """Return whether ``error`` was raised because this process found a certificate to be expired."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_code == _CERT_EXPIRED_CODE
    return error is not None and is_expiry_error(error.__context__)
