"""A client receives the same response however the network splits its request, even while it is still sending."""

import asyncio
import json
import logging
import socket
from collections.abc import Iterator
from http.client import HTTPResponse
from typing import Any

import pytest

pytest.importorskip("uvicorn")
pytest.importorskip("starlette")
pytest.importorskip("prometheus_client")

from raftcoord import limits
from tests.node.http.http_port import World, served_over_http

REAL_TIME = True

LARGE = limits.CLIENT_FRAME_BYTES_MAX + 16_000_000
"""More bytes than the node accepts and the socket buffers hold."""


@pytest.fixture(autouse=True)
def _no_error_is_logged(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    yield
    assert [each.getMessage() for each in caplog.get_records("call") if each.levelno >= logging.ERROR] == []


def head_of_size(size: int) -> bytes:
    return b"GET /v1/node HTTP/1.1\r\nHost: localhost\r\nCookie: ".ljust(size - 4, b"c") + b"\r\n\r\n"


def post(operation: str, *headers: str, kind: str = "application/json") -> bytes:
    lines = [f"POST /v1/{operation} HTTP/1.1", "Host: localhost", f"Content-Type: {kind}", *headers, "", ""]
    return "\r\n".join(lines).encode()


def connected(world: World) -> socket.socket:
    return socket.create_connection(("127.0.0.1", world.port.port), timeout=30)


async def exchange(world: World, client: socket.socket, *pieces: bytes) -> tuple[int, Any]:
    """Send all pieces before reading, as most clients do. Return the status and the JSON of the response."""
    for piece in pieces:
        await asyncio.to_thread(client.sendall, piece)
        await world.http.get("/livez")  # the server reads the piece before it answers this

    def read() -> tuple[int, Any]:
        with HTTPResponse(client) as response:
            response.begin()
            return response.status, json.load(response)

    return await asyncio.to_thread(read)


@pytest.mark.parametrize("split", [0, 20_000, -1])
async def test_header_limit_is_independent_of_packet_split(split: int) -> None:
    async with served_over_http() as world:
        with connected(world) as client:
            for excess, expected in ((0, 200), (0, 200), (1, 400)):
                head = head_of_size(limits.HTTP_HEAD_BYTES_MAX + excess)
                status, body = await exchange(world, client, head[:split], head[split:])
                assert status == expected
            assert body["error"] == "bad_request"
            assert f"{limits.HTTP_HEAD_BYTES_MAX} bytes" in body["message"]


async def test_body_does_not_count_towards_header_limit() -> None:
    body = b"{}".ljust(2 * limits.HTTP_HEAD_BYTES_MAX)
    request = post("node", f"Content-Length: {len(body)}", "Cookie: " + "c" * (limits.HTTP_HEAD_BYTES_MAX - 200)) + body
    async with served_over_http() as world:
        with connected(world) as client:
            assert (await exchange(world, client, request[:20_000], request[20_000:]))[0] == 200


@pytest.mark.parametrize(
    ("start", "status"),
    [
        pytest.param(b"GET /v1/node?", 400, id="long URL"),
        pytest.param(post("node", "no colon"), 400, id="invalid header"),
        pytest.param(post("node", "Transfer-Encoding: chunked") + b"zz\r\n", 400, id="invalid chunk"),
        pytest.param(post("node", "Transfer-Encoding: chunked", "Expect: 100-continue") + b"zz\r\n", 400, id="expect"),
        pytest.param(post("node", f"Content-Length: {LARGE}"), 413, id="large body"),
        pytest.param(post("node", f"Content-Length: {LARGE}", "Connection: close"), 413, id="large body from urllib"),
        pytest.param(post("nod", f"Content-Length: {LARGE}", "Connection: close"), 404, id="wrong path"),
        pytest.param(post("node", "Transfer-Encoding: chunked", kind="text/csv"), 415, id="invalid after the response"),
    ],
)
async def test_client_receives_error_while_still_sending(start: bytes, status: int) -> None:
    async with served_over_http() as world:
        with connected(world) as client:
            received, body = await exchange(world, client, start, b"x" * LARGE)
            assert (received, sorted(body)) == (status, ["error", "message"])


async def test_refused_client_cannot_keep_its_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    async with served_over_http() as world:
        with connected(world) as client:
            assert (await exchange(world, client, head_of_size(100)))[0] == 200
            monkeypatch.setattr(limits, "HTTP_PATIENCE_MS", 50)

            def keep_sending() -> None:
                for _ in range(100_000):
                    client.sendall(b"not HTTP\r\n\r\n" * 5_000)

            with pytest.raises(ConnectionError):
                await asyncio.to_thread(keep_sending)


async def test_refused_client_counts_towards_connection_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_PATIENCE_MS", 600_000)
    monkeypatch.setattr(limits, "HTTP_CONNECTIONS_MAX", 2)
    async with served_over_http() as world:
        with connected(world) as refused:
            assert (await exchange(world, refused, post("node", "Transfer-Encoding: chunked") + b"zz\r\n"))[0] == 400
            with connected(world) as other:
                assert (await exchange(world, other, head_of_size(100)))[0] == 200
            with pytest.raises(ConnectionError):
                await asyncio.to_thread(refused.sendall, b"x" * LARGE)


async def test_connection_limit_closes_the_longest_idle_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_CONNECTIONS_MAX", 3)  # ``exchange`` uses one itself
    async with served_over_http() as world:
        with connected(world) as busy, connected(world) as slow:
            for each in (slow, busy):
                assert (await exchange(world, each, head_of_size(100)))[0] == 200
            slow.sendall(b"GET /")  # an incomplete head does not count as activity
            await world.http.get("/livez")
            with connected(world) as new:
                for each in (new, busy):
                    assert (await exchange(world, each, head_of_size(100)))[0] == 200
                assert await asyncio.to_thread(slow.recv, 1) == b""
