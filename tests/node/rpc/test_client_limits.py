"""A node limits what one client has open, and outcome queries are answered at any load."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from raftcoord.core.tables.locks import LockTable
from raftcoord.limits import ConnectionBounds, NodeBounds
from raftcoord.node.rpc.client_limits import ClientLoad
from raftcoord.rpc import codes
from raftcoord.rpc.codes import RpcError
from raftcoord.tls.authority import Authority
from raftcoord.tls.principals import Principal
from raftcoord.types import State
from tests.node.local_consensus import Log
from tests.node.world import SILENCE, YES, Bank, Caller, Served, new_txid, serving, serving_one
from tests.support.until import async_until
from tests.tls.connections import open_as

PATIENT_MS = 60_000
BOUNDS = NodeBounds(client_active_ms=3_600_000)
"""With these limits, a client stays active for the whole test after one request."""


def list_clients(served: Served) -> list[ClientLoad]:
    """Return the clients in order of arrival."""
    return list(served.node._port._client_limits._clients.values())


def list_read_budgets(served: Served) -> list[int]:
    return [conn.pass_cost_max for client in list_clients(served) for conn in client.connections]


async def commit_all(bank: Bank, asked: list[asyncio.Future[Any]]) -> None:
    bank.script["prepare"] = YES
    bank.speak(YES)
    assert {State(answer[0]) for answer in await asyncio.gather(*asked)} == {State.COMMITTED}


@pytest.mark.parametrize(
    ("other_count", "budget"),
    [(0, ConnectionBounds.pass_cost_max), (1, BOUNDS.heavy_client_pass_cost), (50, ConnectionBounds.pass_cost_max)],
)
async def test_read_budget_is_lowered_only_next_to_lighter_clients(other_count: int, budget: int) -> None:
    async with serving_one(bounds=BOUNDS) as served:
        job, other = await Caller.of(served), await Caller.of(served)
        bank = await Bank("bank", prepare=SILENCE).join(served)
        asked = [other.submit(new_txid(), "bank", timeout_ms=PATIENT_MS) for _ in range(other_count)]
        asked += [job.submit(new_txid(), "bank", timeout_ms=PATIENT_MS) for _ in range(50)]
        await async_until(lambda: len(bank.heard) == len(asked))
        await async_until(lambda: [client.demand for client in list_clients(served)] == [50, other_count])
        assert list_read_budgets(served) == [budget, ConnectionBounds.pass_cost_max]
        await commit_all(bank, asked)


async def test_status_resolve_and_complete_are_answered_at_the_limit() -> None:
    async with serving_one(bounds=NodeBounds(client_open_max=2)) as served:
        client = await Caller.of(served)
        await Bank("bank", prepare=SILENCE).join(served)
        txids = [new_txid() for _ in range(3)]
        asked = [client.submit(txid, "bank", timeout_ms=PATIENT_MS) for txid in txids]
        assert (await refusal_of(asked.pop())).code == codes.OVERLOADED
        last = txids[-1]
        assert State((await client.ask("status", last))[0]) is State.UNDECIDED
        assert State((await client.ask("resolve", last, 5000))[0]) is State.ABORTED
        await client.ask("complete", last, None)
        assert not any(one.done() for one in asked)
        for one in asked:
            one.add_done_callback(lambda future: future.exception())


async def test_decide_requests_count_towards_the_limit() -> None:
    async with serving_one(bounds=NodeBounds(client_open_max=4)) as served:
        client = await Caller.of(served)
        served.consensus.held = True
        asked = [client.begin("decide", new_txid(), 1, [], "", PATIENT_MS) for _ in range(3)]
        await async_until(lambda: list_clients(served)[0].is_near_limit)
        asked += [client.begin("decide", new_txid(), 1, [], "", PATIENT_MS) for _ in range(5)]
        assert "the limit for one client" in (await refusal_of(asked[-1])).message
        client.conn.close("enough")
        await asyncio.gather(*asked, return_exceptions=True)


async def refusal_of(asked: asyncio.Future[Any]) -> RpcError:
    with pytest.raises(RpcError) as refused:
        await asyncio.wait_for(asked, 10)
    return refused.value


@pytest.mark.parametrize(
    ("bounds", "payload", "says"),
    [
        (NodeBounds(client_open_max=4), "x", "has 4 open transactions at this node, the limit for one client"),
        (NodeBounds(client_kib_max=400), "x" * 99_000, "the limit for one client is"),
    ],
)
async def test_client_over_limit_gets_overloaded_error(bounds: NodeBounds, payload: str, says: str) -> None:
    async with serving_one(bounds=bounds) as served:
        client = await Caller.of(served)
        bank = await Bank("bank", prepare=SILENCE).join(served)
        asked = [client.begin("submit", new_txid(), {"bank": payload}, PATIENT_MS, "decided") for _ in range(5)]
        error = await refusal_of(asked[4])
        assert error.code == codes.OVERLOADED
        assert says in error.message
        await async_until(lambda: len(bank.heard) == 4)
        bank.speak(YES)
        await asyncio.gather(*asked[:4])
        bank.script["prepare"] = YES
        assert State((await client.submit(new_txid(), "bank"))[0]) is State.COMMITTED


async def test_connections_of_one_identity_share_its_limit(tmp_path: Path) -> None:
    authority = Authority.init(tmp_path, "test")
    authority.issue(Principal.parse("node:n1"))
    shop = authority.issue(Principal.parse("client:shop"))
    async with serving(Log("n1"), certificates=tmp_path, bounds=NodeBounds(client_open_max=2)) as (served,):
        callers = [Caller(await open_as(served, shop)) for _ in range(3)]
        [client] = list_clients(served)
        assert client.name == "client:shop"
        asked = [each.submit(new_txid(), "nobody") for each in callers]
        assert "client:shop has 2 open transactions" in (await refusal_of(asked[2])).message
        await asyncio.gather(*asked[:2])
        for each in callers:
            each.conn.close("done")
        await async_until(lambda: not list_clients(served))


async def test_overloaded_node_still_reports_outcomes() -> None:
    async with serving_one(bounds=NodeBounds(proposals_max=8)) as served:
        client = await Caller.of(served)
        await Bank("bank", prepare=SILENCE).join(served)
        known_txid = new_txid()
        await client.decide(known_txid)
        asked = [client.submit(new_txid(), "bank") for _ in range(5)]
        await async_until(lambda: served.node._port._client_limits._is_full)
        submitted = await refusal_of(client.submit(new_txid(), "bank"))
        for refused in (submitted, await client.refused("decide", new_txid(), 1, [], "", 5000)):
            assert refused.code == codes.OVERLOADED
            assert "too many open requests" in refused.message
        assert await client.outcome(known_txid) is State.COMMITTED
        for one in asked:
            one.add_done_callback(lambda future: future.exception())


async def test_lock_waiters_do_not_fill_node() -> None:
    """Thousands of callers may wait for locks at one node, and must not block new work."""
    async with serving_one(bounds=NodeBounds(proposals_max=8)) as served:
        client = await Caller.of(served)
        asked = [client.begin("lock", "a1" * 16, n, ["job"], False, "test", n, 60_000, 20_000) for n in range(1, 8)]
        await async_until(lambda: len(served.node.consensus.ledger[LockTable]) == len(asked))
        await client.decide(new_txid())
        await async_until(lambda: list_clients(served)[0].demand >= len(asked) - 1)
        assert not served.node._port._client_limits._is_full
        for one in asked:
            one.add_done_callback(lambda future: future.exception())
