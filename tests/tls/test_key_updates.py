"""Endless key updates (RFC 8446 section 4.6.3), which cost the receiver much work for few bytes."""

import hashlib
import hmac
import ssl
import struct
from contextlib import suppress
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305

from raftcoord.errors import NotTrusted
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.session import TlsSession
from tests.tls.world import Keys

_KEY_UPDATE = bytes([24, 0, 0, 1, 1])  # update_requested
_HANDSHAKE = b"\x16"


def anonymous(accepted: TlsSession, log: Path) -> tuple[ssl.SSLObject, ssl.MemoryBIO, bytes]:
    """Return a client without a certificate, the bytes that it sends, and the secret of its keys."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode, context.keylog_filename = False, ssl.CERT_NONE, str(log)
    received, message = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(received, message)
    while not accepted.is_open:
        with suppress(ssl.SSLWantReadError):
            client.do_handshake()
        accepted.receive(message.read())
        received.write(accepted.take_output())
    [secret] = [line.split()[2] for line in log.read_text().splitlines() if line.startswith("CLIENT_TRAFFIC_SECRET_0")]
    return client, message, bytes.fromhex(secret)


def key_updates(suite: str, secret: bytes, count: int) -> bytes:
    """Return key update records, each encrypted with the keys from the previous one (sections 5.2, 7.1 and 7.2)."""
    digest = hashlib.sha384 if "SHA384" in suite else hashlib.sha256

    def expanded(label: bytes, length: int) -> bytes:
        output = struct.pack(">HB", length, len(label) + 6) + b"tls13 " + label + b"\0"
        return hmac.new(secret, output + b"\1", digest).digest()[:length]

    made = []
    for _ in range(count):
        key, nonce = expanded(b"key", 16 if "AES_128" in suite else 32), expanded(b"iv", 12)
        text = _KEY_UPDATE + _HANDSHAKE
        header = b"\x17\x03\x03" + struct.pack(">H", len(text) + 16)
        cipher = ChaCha20Poly1305(key) if "CHACHA" in suite else AESGCM(key)
        made.append(header + cipher.encrypt(nonce, text, header))
        secret = expanded(b"traffic upd", digest().digest_size)
    return b"".join(made)


def test_endless_key_updates_end_connection(keys: Keys, tmp_path: Path) -> None:
    """Otherwise one connection without a certificate could keep a node from sending heartbeats."""
    accepted = Keyring(keys.of("node:n1")).accept()
    client, _, secret = anonymous(accepted, tmp_path / "keys")
    suite = client.cipher()
    assert suite is not None
    updates = key_updates(suite[0], secret, 2_000)
    few = 100 * len(updates) // 2_000
    assert accepted.receive(updates[:few]) == b""
    with pytest.raises(NotTrusted, match="empty records"):
        accepted.receive(updates[few:])


def test_data_records_do_not_count_toward_empty_tls_record_limit(keys: Keys, tmp_path: Path) -> None:
    accepted = Keyring(keys.of("node:n1")).accept()
    client, message, _ = anonymous(accepted, tmp_path / "keys")
    for size in (1, 16_384):
        for _ in range(2_000):
            client.write(b"a" * size)
        came = message.read()
        received = [accepted.receive(came[at : at + 10_007]) for at in range(0, len(came), 10_007)]
        assert sum(map(len, received)) == 2_000 * size
