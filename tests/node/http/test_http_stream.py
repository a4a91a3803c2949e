"""Outcomes as server-sent events, and the HTTP port's protection against misbehaving local clients."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.support.until import async_until

pytest.importorskip("uvicorn")
pytest.importorskip("starlette")
pytest.importorskip("prometheus_client")

import httpx

from raftcoord import limits
from raftcoord.api.watches import WatchedOutcome, WatchPage, WatchPosition
from raftcoord.errors import Unavailable
from raftcoord.node.http import app
from raftcoord.node.http.stream import _stream_events, format_events
from raftcoord.types import State, TxId, Verdict
from tests.node.decisions import decided
from tests.node.http.http_port import World, served_over_http
from tests.node.world import new_txid

REAL_TIME = True

STREAM = {"Accept": "text/event-stream"}


class Event(dict[str, str]):
    """The fields of one server-sent event."""

    @property
    def told(self) -> dict[str, Any]:
        return json.loads(self["data"])


async def events(response: httpx.Response) -> AsyncIterator[Event]:
    fields = Event()
    async for line in response.aiter_lines():
        if not line:
            yield fields
            fields = Event()
            continue
        name, _, value = line.partition(": ")
        fields[name] = value


async def read_events(world: World, count: int, last_id: str = "", **query: Any) -> tuple[list[Event], str]:
    """Return the first ``count`` events with data, and the id that a browser would remember."""
    headers = {**STREAM, **({"Last-Event-ID": last_id} if last_id else {})}
    found: list[Event] = []
    async with world.http.stream("GET", "/v1/watch", params=query, headers=headers) as response:
        assert response.headers["content-type"].startswith("text/event-stream")
        assert response.headers["x-accel-buffering"] == "no"
        async for event in events(response):
            last_id = event.get("id", last_id)
            if "data" in event:
                found.append(event)
            if len(found) == count:
                break
    return found, last_id


async def test_stream_resumes_from_last_event_id() -> None:
    async with served_over_http() as world:
        txids = [new_txid() for _ in range(6)]
        for txid in txids:
            world.log.append(decided(txid))
        first, last_id = await read_events(world, 2, after=0)
        rest, _ = await read_events(world, 4, last_id)
        assert [event["event"] for event in first] == ["outcome"] * 2
        assert [TxId.parse(event.told["txid"]) for event in (*first, *rest)] == txids
        world.log.first = len(world.log.entries) - 1
        (missed, last), _ = await read_events(world, 2, last_id)
        assert (missed["event"], missed.told) == ("missed", {"after": _index(last_id), "upto": world.log.first})
        assert last.told["txid"] == str(txids[5])


def _index(event_id: str) -> int:
    return int(event_id.rpartition("-")[2])


async def test_event_id_from_other_cluster_is_refused() -> None:
    """Another cluster may have taken over the address, and its outcomes would be mistaken for the missed ones."""
    async with served_over_http() as world:
        world.log.append(decided(new_txid()))
        _, last_id = await read_events(world, 1, after=0)
        elsewhere = f"00000000000000bb-{_index(last_id)}"
        answer = await world.http.get("/v1/watch", headers={**STREAM, "Last-Event-ID": elsewhere})
        assert (answer.status_code, answer.json()["error"]) == (409, "wrong_cluster")
        assert "from cluster 00000000000000bb" in answer.json()["message"]
        answer = await world.http.get("/v1/watch", headers={**STREAM, "Last-Event-ID": "1"})
        assert (answer.status_code, answer.json()["error"]) == (400, "bad_request")


def test_only_last_outcome_per_index_has_event_id() -> None:
    """A reader that is cut off between them gets both again."""
    outcomes = [WatchedOutcome(new_txid(), State.COMMITTED, (), "", "", 1, 1, index) for index in (3, 3, 4)]
    told = format_events(WatchPosition(2), WatchPage(2, 5, outcomes), "c").split("\n\n")
    assert [event.partition("\n")[0] for event in told] == ["event: outcome", "id: c-3", "id: c-4", "id: c-5", ""]


async def test_stream_error_is_sent_as_failed_event() -> None:
    """An EventSource has an event "error" already, for lost connections."""

    async def ask(_: int) -> WatchPage:
        raise Unavailable("no node leads")

    told = "".join([text async for text in _stream_events("c", WatchPage(2, 5, []), WatchPosition(2), ask)])
    names = [line for line in told.splitlines() if line.startswith("event: ")]
    assert names == ["event: failed"]
    assert told.count("no node leads") == 1


async def test_stream_without_id_sends_only_new_outcomes() -> None:
    async with served_over_http() as world:
        world.log.append(decided(new_txid()))
        async with world.http.stream("GET", "/v1/watch", headers=STREAM) as response:
            news = events(response)
            assert _index((await anext(news))["id"]) == len(world.log.entries)
            txid = new_txid()
            world.log.append(decided(txid))
            assert (await anext(news)).told["txid"] == str(txid)


async def test_await_endpoint_responds_when_transaction_is_decided() -> None:
    async with served_over_http() as world:
        txid = new_txid()
        waiting = asyncio.create_task(world.http.get("/v1/await", params={"txid": str(txid), "timeout_ms": 60_000}))
        await async_until(world.watchers)
        world.log.append(decided(txid))
        assert (await waiting).json()["state"] == "COMMITTED"
        page = (await world.http.get("/v1/watch", params={"after": 0})).json()
        assert [each["txid"] for each in page["outcomes"]] == [str(txid)]


@pytest.mark.parametrize(
    ("query", "said"), [({"after": 99}, "beyond the end"), ({"prefix": "x"}, "hex"), ({"x": 1}, "x")]
)
async def test_invalid_request_is_refused_before_streaming(query: dict[str, Any], said: str) -> None:
    async with served_over_http() as world:
        answer = await world.http.get("/v1/watch", params=query, headers=STREAM)
        assert answer.status_code == 400
        assert said in answer.json()["message"]


async def test_streams_are_limited_and_close_on_shutdown(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(limits, "HTTP_OPERATIONS_MAX", 2)
    monkeypatch.setattr(app, "_STREAM_KEEPALIVE_MS", 120_000)  # the stream must end in the middle of a round
    async with served_over_http() as world:
        world.port._server.config.timeout_graceful_shutdown = 60
        for _ in range(2):  # the places are free again
            async with (
                world.http.stream("GET", "/v1/watch", headers=STREAM) as first,
                world.http.stream("GET", "/v1/watch", headers=STREAM) as second,
            ):
                assert (first.status_code, second.status_code) == (200, 200)
                assert (await world.http.get("/v1/watch", headers=STREAM)).status_code == 503
                assert (await world.http.get("/livez")).status_code == 200
                metrics = (await world.http.get("/metrics")).text
                assert 'raftcoord_queue_length{queue="http"} 2' in metrics
                assert 'raftcoord_queue_length_max{queue="http"} 2' in metrics
            await async_until(lambda: not world.port._server.server_state.tasks)
        reader, writer = await _following(world)
    await reader.read()
    writer.close()
    # The server would also log an error about a stream that it has to cut off.
    assert {(each.name, each.levelname) for each in caplog.records} == {("raftcoord.http", "WARNING")}
    assert "at its limit of 2 requests and event streams" in caplog.text


async def test_disconnected_client_frees_its_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a client that disconnects before its requests time out would soon occupy all slots."""
    monkeypatch.setattr(limits, "HTTP_OPERATIONS_MAX", 1)
    async with served_over_http() as world:
        query = {"txid": str(new_txid()), "timeout_ms": 300_000}
        waiting = asyncio.create_task(world.http.get("/v1/await", params=query))
        await async_until(world.watchers)
        assert (await world.http.get("/v1/node")).status_code == 503
        waiting.cancel()
        await async_until(lambda: not world.port._server.server_state.tasks, seconds=10)
        assert (await world.http.get("/v1/node")).status_code == 200


async def _following(world: World) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection("127.0.0.1", world.http.base_url.port, limit=1 << 10)
    writer.write(b"GET /v1/watch?after=0 HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: text/event-stream\r\n\r\n")
    assert b" 200 " in await reader.readline()
    return reader, writer


async def test_client_that_does_not_read_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Until then the node is asked for no more than the connection holds."""
    async with served_over_http() as world:
        reader, writer = await _following(world)
        writer.transport.pause_reading()  # type: ignore[attr-defined]
        monkeypatch.setattr(limits, "HTTP_PATIENCE_MS", 300)  # not earlier: it also limits the wait for a request
        branches = [f"{number:032d}" for number in range(limits.BRANCHES_MAX)]
        for _ in range(5_000):  # 12 MB, more than the kernel keeps for a connection
            world.log.append(decided(new_txid(), Verdict.COMMIT, *branches))
        await async_until(lambda: not world.port._server.server_state.connections)
        monkeypatch.undo()
        assert (await world.http.get("/livez")).status_code == 200
        assert len(reader._buffer) < 1 << 20  # type: ignore[attr-defined]
        writer.close()


async def _probe(world: World) -> bytes:
    """Run a health check on a new connection, and return the status line."""
    reader, writer = await asyncio.open_connection("127.0.0.1", world.http.base_url.port)
    writer.write(b"GET /livez HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
    said = await reader.readline()
    writer.close()
    return said


@pytest.mark.parametrize("crowd", [1_000, pytest.param(10_000, marks=pytest.mark.nightly)])
async def test_idle_connections_do_not_block_health_checks(crowd: int) -> None:
    async with served_over_http() as world:
        address, loop = ("127.0.0.1", world.http.base_url.port), asyncio.get_running_loop()
        held: list[socket.socket] = []
        for count in range(crowd):
            held.append(socket.socket())
            held[-1].setblocking(False)
            await loop.sock_connect(held[-1], address)
            if count % 500 == 499:
                assert await _probe(world) == b"HTTP/1.1 200 OK\r\n"
                kept = world.port._server.server_state.connections
                assert len([each for each in tuple(kept) if each.is_open]) <= limits.HTTP_CONNECTIONS_MAX
        for each in held:
            each.close()


async def test_oversized_url_is_refused() -> None:
    async with served_over_http() as world:
        for path in ("/v1/status?txid=" + "0" * (1 << 20), "/v1/" + "0" * (1 << 20)):
            reader, writer = await asyncio.open_connection("127.0.0.1", world.http.base_url.port)
            writer.write(f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode())
            assert b" 400 " in await reader.readline()
            writer.close()
        assert (await world.http.get("/livez")).status_code == 200


async def test_keep_alive_connection_sets_tcp_nodelay() -> None:
    """With Nagle's algorithm its body waits for the reader's delayed acknowledgement of its head: 40 ms each."""
    async with served_over_http() as world:
        await world.http.get("/livez")
        (kept,) = world.port._server.server_state.connections
        assert kept.transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)  # type: ignore[union-attr]
