"""The limit for the size of a handshake applies only to the handshake."""

import ssl

import pytest

from raftcoord import limits
from raftcoord.tls.keyring import Keyring
from tests.tls.world import Keys


@pytest.mark.parametrize("read_bytes", [1, 1_400, 20_000, 1_000_000])
def test_first_request_is_exempt_from_handshake_limit(keys: Keys, read_bytes: int) -> None:
    server = Keyring(keys.of("node:n1")).accept()
    context = ssl.create_default_context(cafile=str(keys.directory / "authorities.crt"))
    context.check_hostname = False
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(incoming, outgoing)
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    server.receive(outgoing.read())
    incoming.write(server.take_output())
    client.do_handshake()
    for _ in range(limits.TLS_HANDSHAKE_BYTES_MAX // 1024):
        client.write(b"ab" * 1024)

    assert not server.is_open
    received = b"".join(map(server.receive, iter(lambda: outgoing.read(read_bytes), b"")))
    assert received == b"ab" * limits.TLS_HANDSHAKE_BYTES_MAX
