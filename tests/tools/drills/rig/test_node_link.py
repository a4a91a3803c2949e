"""A NodeLink returns its own node's response or raises an error."""

import asyncio
import atexit
import random
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from raftcoord import limits
from raftcoord._internal.concurrency.loops import wait_until
from raftcoord.config import Address, NodeConfig
from raftcoord.errors import LocalProtocolError, RaftcoordError, Unavailable
from raftcoord.rpc.connection import Connection
from raftcoord.rpc.server import listen
from raftcoord.tools.bench.cluster import make_request_operation
from raftcoord.tools.bench.measurement import Measurement, measure
from raftcoord.tools.drills.faults.record import Leader
from raftcoord.tools.drills.rig.audit import LedgerRow
from raftcoord.tools.drills.rig.node_link import NodeLink, wait_for_leader
from raftcoord.types import NodeName, State, TxId

KNOWN, UNKNOWN = TxId.new(), TxId.new()
CLOSED = socket.socket()
CLOSED.bind(("127.0.0.1", 0))
atexit.register(CLOSED.close)
CLOSED_PORT = CLOSED.getsockname()[1]
"""A port that is bound but not listening, so connections to it are refused."""


class FakeNode:
    """A fake node with one recorded decision. It commits every new decision unless ``refuses`` is set."""

    def __init__(self) -> None:
        self.refuses = ""
        self.open = 0
        self.open_max = 0

    def on_open(self, conn: Connection) -> None:
        pass

    def on_hello(self, conn: Connection, role: str, details: dict[str, Any]) -> dict[str, Any]:
        return {"node": "n1", "cluster": "0123456789abcdef", "cluster_name": "demo"}

    def on_request(self, conn: Connection, request_id: int, method: str, params: list[Any]) -> None:
        match method:
            case "node":
                conn.reply(request_id, {"role": "leader", "term": 4, "leader": "n1"})
            case "show":
                row = {"state": 1, "outstanding": ["bank-aa"], "term": 3, "index": 9, "reason": ""}
                conn.reply(request_id, row if params[0] == KNOWN else None)
            case "status":
                conn.reply(request_id, [2, "", "", 4, 20])
            case "decide":
                self.open += 1
                self.open_max = max(self.open, self.open_max)
                asyncio.get_running_loop().call_soon(self._decide, conn, request_id)
            case "silence":
                pass
            case _:
                raise LocalProtocolError(f"no method {method}")

    def _decide(self, conn: Connection, request_id: int) -> None:
        self.open -= 1
        conn.reply(request_id, [0, self.refuses, "", 4, 21] if self.refuses else [1, "", "", 4, 21])

    def on_notify(self, conn: Connection, method: str, params: list[Any]) -> None:
        pass

    def on_closed(self, conn: Connection, reason: str) -> None:
        pass


def config_of(port: int) -> NodeConfig:
    return NodeConfig(NodeName("n1"), Address("127.0.0.1", CLOSED_PORT), Address("127.0.0.1", port), Path("n1"))


def run_with_link[T](scene: Callable[[NodeLink, FakeNode], Awaitable[T]]) -> T:
    async def scenario() -> T:
        node = FakeNode()
        server = await listen("127.0.0.1", 0, lambda: node, max_frame_bytes=limits.CLIENT_FRAME_BYTES_MAX, label="test")
        link = NodeLink(config_of(server.port), random.Random(0))
        link.start()
        try:
            assert await wait_until(lambda: _is_connected(link), 5.0)
            return await scene(link, node)
        finally:
            await link.stop()
            server.close()
            await server.wait_closed()

    return asyncio.run(scenario())


async def _is_connected(link: NodeLink) -> bool:
    return link.connection is not None


def test_fetch_ledger_rows_reports_unknown_txid_as_undecided() -> None:
    async def scene(link: NodeLink, node: FakeNode) -> dict[TxId, LedgerRow]:
        return await link.fetch_ledger_rows([KNOWN, UNKNOWN], asyncio.get_running_loop().time() + 5)

    assert run_with_link(scene) == {
        KNOWN: LedgerRow(State.COMMITTED, ("bank-aa",), 3, 9),
        UNKNOWN: LedgerRow(State.UNDECIDED, (), 4, 20),
    }


def test_leader_is_found_from_node_status() -> None:
    assert run_with_link(lambda link, node: wait_for_leader([link])) == Leader("n1", 4)


def test_request_timeout_raises_unavailable() -> None:
    async def scene(link: NodeLink, node: FakeNode) -> None:
        with pytest.raises(Unavailable, match="did not respond to 'silence'"):
            await link.request("silence", timeout_s=0.01)

    run_with_link(scene)


def test_unreachable_node_raises_unavailable() -> None:
    async def scenario() -> None:
        link = NodeLink(config_of(CLOSED_PORT), random.Random(0))
        link.start()
        try:
            with pytest.raises(Unavailable, match="node n1 cannot be reached"):
                await link.request("node")
            with pytest.raises(Unavailable, match="node n1 cannot be reached"):
                await link.fetch_ledger_rows([KNOWN], asyncio.get_running_loop().time())
        finally:
            await link.stop()

    asyncio.run(scenario())


def test_remote_error_keeps_its_type() -> None:
    async def scene(link: NodeLink, node: FakeNode) -> None:
        with pytest.raises(LocalProtocolError, match="no method nonsense"):
            await link.request("nonsense")

    run_with_link(scene)


def measure_decisions(in_flight: int, refuses: str = "") -> tuple[Measurement, FakeNode]:
    async def scene(link: NodeLink, node: FakeNode) -> tuple[Measurement, FakeNode]:
        node.refuses = refuses
        return await measure(
            "decide", "n1", make_request_operation([link], lambda: ("decide", [])), in_flight, 0.1
        ), node

    return run_with_link(scene)


@pytest.mark.parametrize("in_flight", [1, 16])
def test_closed_loop_keeps_exact_concurrency(in_flight: int) -> None:
    result, node = measure_decisions(in_flight)
    assert node.open_max == in_flight
    assert node.open == 0
    assert result.answers > 0
    assert result.rate_per_s == result.answers / result.seconds
    assert 0 < result.latency_ms_p50 <= result.latency_ms_p99 <= result.latency_ms_max


def test_benchmark_raises_unavailable_on_disconnect() -> None:
    async def scene(link: NodeLink, node: FakeNode) -> None:
        def hang_up() -> tuple[str, list[object]]:
            assert link.connection is not None
            asyncio.get_running_loop().call_later(0.02, link.connection.close, "killed")
            return "decide", []

        await measure("decide", "n1", make_request_operation([link], hang_up), 1, 0.1)

    with pytest.raises(Unavailable, match=r"run it again|cannot be reached"):
        run_with_link(scene)


def test_benchmark_fails_on_aborted_decision() -> None:
    with pytest.raises(RaftcoordError, match=r"is ABORTED, not committed \(no such thing"):
        measure_decisions(4, refuses="no such thing")
