"""Bind addresses for host names and for the wildcard address."""

import asyncio
import socket
from typing import Any

import pytest

from raftcoord.errors import ConfigError
from raftcoord.rpc import server
from raftcoord.rpc.sockets import resolve_bind_address
from tests.rpc.endpoints import FRAME_BYTES_MAX, Recorder

V4 = (socket.AF_INET, socket.SOCK_STREAM, 6, "", ("10.0.0.1", 7601))
V6 = (socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("fd00::1", 7601, 0, 0))


@pytest.mark.parametrize(("found", "bound"), [([V6, V4], V4), ([V4], V4), ([V6], V6)])
def test_bind_supports_ipv6_only_host(found: list[Any], bound: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    assert resolve_bind_address("n1", 7601) == (bound[0], bound[4])


def test_ipv6_wildcard_also_listens_on_ipv4(monkeypatch: pytest.MonkeyPatch) -> None:
    """asyncio lets a socket for :: accept IPv6 only."""
    asked: list[Any] = []

    async def create_server(_: Any, host: Any, port: int, **__: Any) -> None:
        asked.append((host, port))
        raise OSError("nothing is to listen here")

    async def main() -> None:
        monkeypatch.setattr(asyncio.get_running_loop(), "create_server", create_server)
        for host in ("::", "127.0.0.1"):
            with pytest.raises(ConfigError):
                await server.listen(host, 7401, Recorder, max_frame_bytes=FRAME_BYTES_MAX, label="test port")

    asyncio.run(main())
    assert asked == [(("::", "0.0.0.0"), 7401), ("127.0.0.1", 7401)]
