"""A saga's undos keep their reverse order on every path by which a step can receive an abort."""

import asyncio

import pytest

from raftcoord.api.messages.tracing import TRACE
from raftcoord.api.reports.explain import explain_transaction
from raftcoord.core.tables.decisions import Decide
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.core.tables.sagas import BeginStep, Sagas
from raftcoord.errors import Overloaded
from raftcoord.limits import RETENTION_MS_DEFAULT, NodeBounds
from raftcoord.rpc import codes
from raftcoord.rpc.codes import RpcError
from raftcoord.types import State, TxId, Verdict
from tests.node.local_consensus import Log
from tests.node.world import NO, SILENCE, YES, Bank, Caller, Served, new_txid, serving, serving_one
from tests.support.until import async_until

VIRTUAL_TIMEOUT_S = 120
LONG_S = 12
"""Longer than a saga's timeout, and than several of the leader's sweeps."""

FAILURE = RpcError(codes.INTERNAL, "the warehouse is down")


def orphan(served: Served, steps: str) -> TxId:
    """Record the steps of a saga whose coordinator has crashed."""
    txid = new_txid()
    for step in steps:
        served.consensus.log.append(BeginStep(txid, step, 7))
    return txid


def aborted_orphan(served: Served, steps: str) -> TxId:
    txid = orphan(served, steps)
    served.consensus.log.append(Decide(txid, Verdict.ABORT, (), "", "", 0))
    return txid


async def test_failing_undo_delays_earlier_ones_beyond_the_timeout() -> None:
    async with serving_one() as served:
        a, b = await Bank("a").join(served), await Bank("b", abort=FAILURE).join(served)
        await Bank("c", prepare=NO).join(served)
        client, txid = await Caller.of(served), new_txid()
        await client.ask("saga", txid, dict.fromkeys("abc"), 5000, "decided")
        await asyncio.sleep(LONG_S)
        assert a.told(txid) == []
        b.script["abort"] = True
        await a.hears("abort", txid)
        await async_until(lambda: not served.consensus.ledger[Sagas].by_txid)


async def test_leader_keeps_the_order_after_the_coordinator_is_lost() -> None:
    async with serving(Log("n1", "n2")) as (leader, coordinator):
        a = await Bank("a").join(leader, coordinator)
        b = await Bank("b", prepare=SILENCE, abort=SILENCE).join(leader, coordinator)
        c = await Bank("c").join(leader, coordinator)
        txid = new_txid()
        lost = (await Caller.of(coordinator)).begin("saga", txid, dict.fromkeys("abc"), 60_000, "decided")
        await b.hears("prepare", txid)
        coordinator.consensus.held = True
        await coordinator.node.stop()
        await asyncio.gather(lost, return_exceptions=True)
        c.leave()  # it was never asked, so it delays nothing
        await (await Caller.of(leader)).ask("resolve", txid, 1000)
        await b.hears("abort", txid)
        await asyncio.sleep(LONG_S)
        assert a.told(txid) == []
        b.speak(True)
        await a.hears("abort", txid)
        await async_until(lambda: leader.consensus.ledger.open_count == 0)


async def test_step_that_has_voted_no_delays_nothing() -> None:
    async with serving_one() as served:
        a = await Bank("a").join(served)
        await Bank("b", prepare=NO, abort=SILENCE).join(served)
        client, txid = await Caller.of(served), new_txid()
        async with asyncio.timeout(0.1):
            await client.ask("saga", txid, dict.fromkeys("ab"), 5000, "completed")
        assert a.told(txid) == ["abort"]


async def test_no_vote_does_not_release_a_step_that_a_duplicate_has_begun() -> None:
    async with serving_one() as served:
        a, b = await Bank("a").join(served), await Bank("b", prepare=NO, abort=SILENCE).join(served)
        txid = orphan(served, "ab")
        await (await Caller.of(served)).ask("saga", txid, dict.fromkeys("ab"), 5000, "decided")
        await b.hears("abort", txid)
        assert a.told(txid) == []
        b.speak(True)
        await a.hears("abort", txid)


@pytest.mark.parametrize("query", [("status", "a"), ("resolve", "a", 1000)], ids=["status", "resolve"])
async def test_participant_that_asks_waits_for_later_undos(query: tuple[str, ...]) -> None:
    async with serving_one() as served:
        a = await Bank("a", abort=SILENCE).join(served)
        txid = aborted_orphan(served, "ab")
        with pytest.raises(RpcError, match="later step b") as refusal:
            await a.ask(query[0], txid, *query[1:])
        assert refusal.value.code == codes.UNAVAILABLE
        await Bank("b").join(served)
        await a.hears("abort", txid)
        a.speak(True)
        await async_until(lambda: served.consensus.ledger.open_count == 0)
        assert (await a.ask(query[0], txid, *query[1:]))[0] == State.ABORTED


@pytest.mark.parametrize("is_orphan", [True, False])
async def test_undo_starts_when_a_slow_later_one_ends(is_orphan: bool) -> None:
    async with serving_one() as served:
        a, b = await Bank("a").join(served), await Bank("b").join(served)
        c = await Bank("c", abort=SILENCE).join(served)
        await Bank("d", prepare=NO).join(served)
        if is_orphan:
            txid = aborted_orphan(served, "abc")
        else:
            await (await Caller.of(served)).ask("saga", txid := new_txid(), dict.fromkeys("abcd"), 9000, "decided")
        await asyncio.sleep(4)
        c.speak(True)
        await asyncio.sleep(0.01)
        assert a.told(txid) == b.told(txid) == ["abort"]


async def test_finish_waits_for_later_undos() -> None:
    async with serving_one() as served:
        a = await Bank("a").join(served)
        client, txid = await Caller.of(served), orphan(served, "ab")
        finished = client.begin("finish", txid, ["a"], 60_000)
        await asyncio.sleep(LONG_S)
        assert a.told(txid) == []
        await Bank("b").join(served)
        await finished
        assert a.told(txid) == ["abort"]


async def test_waiting_undos_leave_room_for_other_outcomes() -> None:
    async with serving_one(bounds=NodeBounds(deliveries_pending_max=4)) as served:
        a = await Bank("a").join(served)
        for _ in range(5):
            aborted_orphan(served, "ab")
        served.consensus.log.append(Decide(txid := new_txid(), Verdict.COMMIT, ("a",), "", "", 0))
        await a.hears("commit", txid)
        assert a.heard == [("commit", txid)]


async def test_stuck_undo_is_explained_and_can_be_closed() -> None:
    async with serving_one() as served:
        a, b = await Bank("a").join(served), await Bank("b", abort=FAILURE).join(served)
        client, txid = await Caller.of(served), aborted_orphan(served, "ab")
        await b.hears("abort", txid, times=2)
        why = explain_transaction(txid, {"n1": TRACE.read(await client.ask("trace", txid))}, None)
        assert "the warehouse is down" in why.about("b")
        assert why.about("a") == "a waits for the undo of the later step b."
        assert f"raftcoord txn close b {txid}" in " ".join(why.sentences)
        assert await client.ask("close", [[txid, ["b"]]], "ann", "undone by hand") == {"closed": 1}
        await a.hears("abort", txid)


async def test_step_is_not_asked_unless_it_is_recorded() -> None:
    async with serving_one() as served:
        a, b = await Bank("a", prepare=SILENCE).join(served), await Bank("b").join(served)
        client, txid = await Caller.of(served), new_txid()
        answer = client.begin("saga", txid, dict.fromkeys("ab"), 5000, "decided")
        await a.hears("prepare", txid)
        served.consensus.held = True
        a.speak(YES)
        await asyncio.sleep(4.5)
        served.consensus.held = False
        served.consensus.release()
        assert "no majority" in (await answer)[1]
        await a.hears("abort", txid)
        assert b.heard == []


async def test_overloaded_log_only_delays_a_step() -> None:
    async with serving_one() as served:
        await Bank("a").join(served)
        served.consensus.refusing = Overloaded("too many proposals")
        answer = (await Caller.of(served)).begin("saga", new_txid(), {"a": 1}, 5000, "decided")
        await asyncio.sleep(1)
        served.consensus.refusing = None
        assert (await answer)[0] == State.COMMITTED


async def test_unfinished_saga_is_not_forgotten() -> None:
    async with serving_one() as served:
        a = await Bank("a").join(served)
        txid = aborted_orphan(served, "ab")
        served.consensus.log.append(AdvanceHorizon(txid.ms + 1))
        assert served.consensus.ledger.state(txid) is State.ABORTED
        await Bank("b").join(served)
        await a.hears("abort", txid)
        await async_until(lambda: served.consensus.ledger.open_count == 0)
        served.consensus.log.append(AdvanceHorizon(txid.ms + 1))
        assert served.consensus.ledger.state(txid) is State.FORGOTTEN


async def test_abandoned_saga_is_aborted_before_the_horizon_passes_it() -> None:
    async with serving_one(bounds=NodeBounds(retire_every_ms=500)) as served:
        a = await Bank("a").join(served)
        txid = orphan(served, "a")
        served.clock.ms += RETENTION_MS_DEFAULT + 1000
        await a.hears("abort", txid)
        await async_until(lambda: served.consensus.ledger.state(txid) is State.FORGOTTEN)
