"""Failover from a node that stops responding without closing its connections."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from raftcoord import COMMIT, TxId
from raftcoord.limits import ConnectionBounds
from raftcoord.rpc.connection import Connection
from raftcoord.rpc.keepalive import Keepalive
from tests.client.scripted_node import SILENCE, ClientOf, ScriptedNode, aborted, cluster, committed
from tests.support.until import async_until

LONG_S = 30.0
"""A timeout that must never expire in a test."""


class Vanishing(ScriptedNode):
    """A node that stops reading and writing at its first request if ``vanishes`` is set."""

    vanishes = False

    def on_request(self, conn: Connection, request_id: int, method: str, params: list[Any]) -> None:
        if self.vanishes:
            self.asked.append((method, params))
            assert conn._transport is not None
            conn._transport.pause_reading()
        else:
            super().on_request(conn, request_id, method, params)


def on_cluster(script: Callable[[list[ScriptedNode]], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(LONG_S / 2), cluster(make=Vanishing) as nodes:
            await script(nodes)

    asyncio.run(main())


def vanishing(node: ScriptedNode) -> None:
    assert isinstance(node, Vanishing)
    node.vanishes = True


def test_decide_fails_over_from_hung_node(client_of: ClientOf) -> None:
    async def script(nodes: list[ScriptedNode]) -> None:
        vanishing(nodes[0])
        for node in nodes:
            node.answers["decide"] = committed()
        async with client_of(nodes, nodes[0]) as client:
            assert (await client.decide(TxId.new(), COMMIT, timeout=LONG_S)).committed
        assert nodes[0].methods == ["decide"]

    on_cluster(script)


@pytest.mark.parametrize(("method", "locks"), [("submit", []), ("resolve", ["job"])])
def test_submit_to_hung_node_is_finished_elsewhere(client_of: ClientOf, method: str, locks: list[str]) -> None:
    async def script(nodes: list[ScriptedNode]) -> None:
        vanishing(nodes[0])
        for node in nodes:
            node.answers[method] = aborted("sold out")
        async with client_of(nodes, nodes[0]) as client:
            assert not (await client.submit({"bank-a": []}, locks=locks, timeout=LONG_S)).committed
        assert [each for node in nodes for each in node.methods] == ["submit", method]

    on_cluster(script)


def test_client_waits_for_slow_but_live_node(client_of: ClientOf) -> None:
    async def script(nodes: list[ScriptedNode]) -> None:
        n1 = nodes[0]
        n1.answers["decide"] = SILENCE
        async with client_of(nodes, n1) as client:
            deciding = asyncio.ensure_future(client.decide(TxId.new(), COMMIT, timeout=LONG_S))
            await async_until(lambda: n1.conns and next(iter(n1.conns))._serving, "the request")
            await asyncio.sleep(1.0)  # more than a mute node gets
            (conn,) = n1.conns
            (request_id,) = conn._serving
            conn.reply(request_id, committed(1, 42))
            assert (await deciding).index == 42
        assert [node.methods.count("decide") for node in nodes] == [1, 0, 0]

    on_cluster(script)


def test_keepalive_ignores_client_stall() -> None:
    keepalive = Keepalive()
    assert not keepalive.is_ping_due(100.1, 100.0, 99.0)
    assert keepalive.is_ping_due(109.0, 100.0, 99.0)
    assert not keepalive.is_unresponsive(109.0, 100.0, 99.0, 0.4)  # it was never asked
    keepalive.asked_at = 109.0
    assert not keepalive.is_ping_due(109.1, 100.0, 99.0)
    assert not keepalive.is_unresponsive(109.1, 100.0, 99.0, 0.4)  # it has had no time to answer
    assert not keepalive.is_unresponsive(109.2, 100.0, 109.1, 0.4)
    assert keepalive.is_unresponsive(109.2, 100.0, 99.0, 0.4)
    assert not keepalive.is_ping_due(110.0, 100.0, 109.5)  # a long wait asks less often
    assert keepalive.is_ping_due(110.6, 100.0, 109.5)


def test_unsent_ping_does_not_trigger_failover(client_of: ClientOf) -> None:
    async def script(nodes: list[ScriptedNode]) -> None:
        n1 = nodes[0]
        n1.answers["decide"] = SILENCE
        async with client_of(nodes, n1) as client:
            deciding = [asyncio.ensure_future(client.decide(TxId.new(), COMMIT, timeout=LONG_S)) for _ in range(2)]
            await async_until(lambda: n1.conns and len(next(iter(n1.conns))._serving) == 2, "the requests")
            mine = client._requests.nodes.links[0].conn
            setattr(mine, "bounds" if isinstance(mine, Connection) else "_bounds", ConnectionBounds(requests_max=2))
            await asyncio.sleep(1.0)
            (conn,) = n1.conns
            for request_id in tuple(conn._serving):
                conn.reply(request_id, committed(1, 42))
            assert [(await each).index for each in deciding] == [42, 42]

    on_cluster(script)
