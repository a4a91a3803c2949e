"""An outcome is redelivered until it is acknowledged, and no other response counts as an acknowledgement."""

import asyncio
import logging
from dataclasses import replace
from functools import partial

import pytest

from raftcoord.core.tables.damages import Heuristic
from raftcoord.core.tables.decisions import Complete, Decide
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.errors import Unavailable
from raftcoord.limits import NodeBounds
from raftcoord.rpc.codes import RpcError
from raftcoord.types import State, TxId, Verdict
from tests.node import world
from tests.node.local_consensus import Log
from tests.node.world import SILENCE, YES, Bank, Caller, Served, new_txid
from tests.support.until import async_until

BROKEN = RpcError("internal", "the disk is full")
NOT_PREPARED = RpcError("not_prepared", "never heard of it")


SHORT = NodeBounds(delivery_retry_ms_min=1, delivery_retry_ms_max=4, acks_gather_ms=1)
serving = partial(world.serving, bounds=SHORT)
serving_one = partial(world.serving_one, bounds=SHORT)


def outstanding(served: Served, txid: TxId) -> tuple[str, ...]:
    decision = served.decision(txid)
    assert decision is not None
    return decision.outstanding


async def test_commit_is_retried_until_acknowledged() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a", commit=BROKEN).join(served), await Caller.of(served), new_txid()
        assert (await client.submit(txid, "a"))[0] == State.COMMITTED
        await bank.hears("commit", txid, times=4)
        assert outstanding(served, txid) == ("a",)
        bank.script["commit"] = True
        await async_until(lambda: outstanding(served, txid) == ())


async def test_only_true_counts_as_acknowledgement() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a", commit="done").join(served), await Caller.of(served), new_txid()
        await client.submit(txid, "a")
        await bank.hears("commit", txid, times=3)
        assert outstanding(served, txid) == ("a",)


async def test_outcome_is_delivered_on_reconnect() -> None:
    async with serving_one(bounds=replace(SHORT, delivery_retry_ms_min=60_000, delivery_retry_ms_max=60_000)) as served:
        bank, client, txid = await Bank("a", commit=BROKEN).join(served), await Caller.of(served), new_txid()
        await client.submit(txid, "a")
        await bank.hears("commit", txid)
        bank.leave()
        bank.script["commit"] = True
        await async_until(lambda: not served.node.sessions.names())
        await bank.join(served)
        await bank.hears("commit", txid, times=2)
        await async_until(lambda: outstanding(served, txid) == ())


async def test_outcome_is_resent_after_lost_acknowledgement() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a", commit=SILENCE).join(served), await Caller.of(served), new_txid()
        await client.submit(txid, "a")
        await bank.hears("commit", txid)
        bank.leave()
        bank.script["commit"] = True
        await bank.join(served)
        await async_until(lambda: outstanding(served, txid) == ())


async def test_delivery_fails_over_from_hung_instance() -> None:
    async with serving_one(bounds=replace(SHORT, delivery_answer_ms=10)) as served:
        hangs, client, txid = await Bank("a", commit=SILENCE).join(served), await Caller.of(served), new_txid()
        await client.submit(txid, "a")
        await hangs.hears("commit", txid)
        other = Bank("a")
        other.instance = "a-2"
        await other.join(served)
        await other.hears("commit", txid)
        await async_until(lambda: outstanding(served, txid) == ())
        assert hangs.told(txid) == ["commit"]
        hangs.speak(True)  # too late to matter, and no bug


async def test_slow_retries_leave_room_for_new_outcomes() -> None:
    async with serving_one(bounds=replace(SHORT, deliveries_in_flight_max=4)) as served:
        bank = await Bank("a", commit=BROKEN).join(served)
        client = await Caller.of(served)
        for _ in range(6):
            await client.submit(failing := new_txid(), "a")
            await bank.hears("commit", failing)
        healthy = new_txid()
        bank.script["commit"] = lambda txid: True if txid == healthy else SILENCE
        await asyncio.sleep(0.1)  # on the virtual clock, every backoff ends
        await client.submit(healthy, "a")
        await async_until(lambda: outstanding(served, healthy) == ())
        assert len(bank.silent) == 2
        bank.script["commit"] = True
        bank.speak(True)
        await async_until(lambda: served.consensus.ledger.open_count == 0)


async def test_in_flight_deliveries_are_limited() -> None:
    async with serving_one(bounds=replace(SHORT, deliveries_in_flight_max=2)) as served:
        bank = await Bank("a", commit=SILENCE).join(served)
        client = await Caller.of(served)
        txids = [new_txid() for _ in range(5)]
        for txid in txids:
            await client.submit(txid, "a")
        await async_until(lambda: len(bank.silent) == 2)
        await client.ask("node")
        assert len(bank.silent) == 2
        bank.script["commit"] = True
        bank.speak(True)
        await async_until(lambda: served.consensus.ledger.open_count == 0)
        assert [heard[1] for heard in bank.heard if heard[0] == "commit"] == txids


async def test_full_delivery_queue_drops_oldest_outcome() -> None:
    async with serving_one(bounds=replace(SHORT, deliveries_pending_max=2)) as served:
        delivery, txids = served.node.delivery, [new_txid() for _ in range(3)]
        for txid in txids[:2]:
            delivery.deliver(txid, Verdict.ABORT, "a")
        assert delivery.count_pending("a") == 2
        delivery.deliver(txids[2], Verdict.ABORT, "a")
        assert delivery.count_pending("a") == 2
        bank = await Bank("a").join(served)
        await async_until(lambda: delivery.count_pending("a") == 0)
        assert {txid for _, txid in bank.heard} == set(txids[1:])


async def test_concurrent_deliveries_are_deduplicated() -> None:
    async with serving_one() as served:
        bank, txid = await Bank("a", abort=SILENCE).join(served), new_txid()
        for _ in range(3):
            served.node.delivery.deliver(txid, Verdict.ABORT, "a")
        await bank.hears("abort", txid)
        bank.speak(True)
        await async_until(lambda: served.node.delivery.count_pending("a") == 0)
        assert bank.told(txid) == ["abort"]


async def test_delivery_stops_when_another_node_completes_branch() -> None:
    async with serving(Log("n1", "n2")) as (n1, _):
        bank, client, txid = await Bank("a", commit=BROKEN).join(n1), await Caller.of(n1), new_txid()
        await client.submit(txid, "a")
        await bank.hears("commit", txid, times=2)
        n1.consensus.log.append(Complete(((txid, ("a",)),)))
        await async_until(lambda: n1.node.delivery.count_pending("a") == 0)


# -- damage -------------------------------------------------------------------------------------------------------


async def test_not_prepared_is_damage_and_never_acknowledgement(caplog: pytest.LogCaptureFixture) -> None:
    """Treating "no such transaction" as success would hide that the other branches committed alone."""
    async with serving_one() as served:
        await Bank("a", commit=NOT_PREPARED).join(served)
        client, txid = await Caller.of(served), new_txid()
        with caplog.at_level(logging.CRITICAL):
            await client.submit(txid, "a")
            await async_until(lambda: list(served.consensus.ledger.damages()))
        (damage,) = served.consensus.ledger.damages()
        assert (damage.txid, damage.branch, damage.acknowledged_by) == (txid, "a", "")
        assert "never heard of it" in damage.what
        assert outstanding(served, txid) == ("a",)
        assert [record for record in caplog.records if "DAMAGE" in record.message]
        assert await client.outcome(txid) is State.COMMITTED


async def test_damage_is_recorded_once_and_retried_slowly(caplog: pytest.LogCaptureFixture) -> None:
    async with serving_one(bounds=replace(SHORT, damage_retry_ms=2)) as served:
        bank, client, txid = await Bank("a", commit=NOT_PREPARED).join(served), await Caller.of(served), new_txid()
        with caplog.at_level(logging.CRITICAL):
            await client.submit(txid, "a")
            await bank.hears("commit", txid, times=4)
        assert len([record for record in caplog.records if "DAMAGE" in record.message]) == 1
        assert len(served.proposed(Heuristic)) == 1
        assert served.proposed(Complete) == []
        bank.script["commit"] = True  # a person has put it right
        await async_until(lambda: outstanding(served, txid) == ())


async def test_failed_damage_record_is_retried() -> None:
    async with serving_one(bounds=replace(SHORT, damage_retry_ms=2)) as served:
        bank, client, txid = await Bank("a", commit=SILENCE).join(served), await Caller.of(served), new_txid()
        await client.submit(txid, "a")
        await bank.hears("commit", txid)
        served.consensus.refusing = Unavailable("no leader")
        bank.script["commit"] = NOT_PREPARED
        bank.speak(NOT_PREPARED)
        await bank.hears("commit", txid, times=3)
        assert not list(served.consensus.ledger.damages())
        served.consensus.refusing = None
        await async_until(lambda: list(served.consensus.ledger.damages()))


async def test_abort_of_committed_branch_is_damage() -> None:
    async with serving_one() as served:
        bank = await Bank("a", prepare=[1, ""], abort=RpcError("already_committed", "it is")).join(served)
        await Bank("b", prepare=[0, "no", "voted-no", None]).join(served)
        client, txid = await Caller.of(served), new_txid()
        await client.submit(txid, "a", "b")
        await async_until(lambda: list(served.consensus.ledger.damages()))
        assert bank.told(txid) == ["abort"]


async def test_abort_of_forgotten_commit_is_not_damage(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Found by the simulator: a txid is used again when its COMMIT is forgotten, at a node that does not
    know that yet.
    """
    async with serving_one() as served:
        committed = await Bank("a", prepare=SILENCE, abort=RpcError("already_committed", "it is")).join(served)
        refusing = await Bank("b", prepare=SILENCE).join(served)
        client, txid = await Caller.of(served), new_txid()
        with caplog.at_level(logging.CRITICAL):
            asked = asyncio.ensure_future(client.refused("submit", txid, {"a": 1, "b": 1}, 5000, "decided"))
            await async_until(lambda: committed.silent and refusing.silent)
            served.consensus.log.append(AdvanceHorizon(txid.ms + 1))
            refusing.speak([0, "it was finished here", "voted-no", None])
            await committed.hears("abort", txid)
            await async_until(lambda: served.node.delivery.count_pending("a") == 0)
            assert (await asked).code == "in_doubt"
        assert not list(served.consensus.ledger.damages())
        assert not [record for record in caplog.records if record.levelno >= logging.CRITICAL]


# -- acknowledgements into the ledger -----------------------------------------------------------------------------


async def test_acknowledgements_are_batched() -> None:
    async with serving_one(bounds=replace(SHORT, acks_gather_ms=60_000, acks_gathered_max=4)) as served:
        await Bank("a").join(served)
        await Bank("b").join(served)
        client = await Caller.of(served)
        for _ in range(3):
            await client.submit(new_txid(), "a", "b", wait="completed")
        assert served.proposed(Complete) == []
        await client.submit(new_txid(), "a", "b", wait="completed")
        await async_until(lambda: served.proposed(Complete))
        (made,) = served.proposed(Complete)
        assert sum(len(branches) for _, branches in made.acks) >= 4


async def test_acknowledgements_survive_leader_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.node.transactions.completion._RETRY_MS", 2)
    async with serving_one() as served:
        bank, client, txid = await Bank("a", commit=SILENCE).join(served), await Caller.of(served), new_txid()
        await client.submit(txid, "a")
        await bank.hears("commit", txid)
        served.consensus.refusing = Unavailable("no leader")
        bank.speak(True)
        await async_until(lambda: served.node.completion.pending_count)
        served.consensus.refusing = None
        await async_until(lambda: outstanding(served, txid) == ())


async def test_acks_in_doubt_are_proposed_again_with_newer_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftcoord.node.transactions.completion._RETRY_MS", 2)
    monkeypatch.setattr("raftcoord.node.transactions.completion._DEADLINE_MS", 20)
    async with serving_one(bounds=replace(SHORT, acks_gathered_max=2)) as served:
        txids = [new_txid() for _ in range(4)]
        for txid in txids:
            served.consensus.log.append(Decide(txid, Verdict.COMMIT, ("a", "b"), "", "", 0))
        served.consensus.held = True
        completion = served.node.completion
        completion.add(txids[0], "a")
        completion.add(txids[1], "a")
        for txid in txids:
            completion.add(txid, "b")
        completion.add(txids[2], "a")
        completion.add(txids[3], "a")
        await async_until(lambda: len(served.proposed(Complete)) > 1)
        served.consensus.lose()
        served.consensus.held = False
        await async_until(lambda: served.consensus.ledger.open_count == 0)


async def test_full_ack_buffer_drops_oldest() -> None:
    async with serving_one(bounds=replace(SHORT, acks_held_max=2, acks_gather_ms=60_000)) as served:
        txids = [new_txid() for _ in range(3)]
        for txid in txids:
            served.consensus.log.append(Decide(txid, Verdict.COMMIT, ("a",), "", "", 0))
        for txid in txids[:2]:
            served.node.completion.add(txid, "a")
        assert served.node.completion.pending_count == 2
        served.node.completion.add(txids[2], "a")
        assert served.node.completion.pending_count == 2


async def test_unneeded_acknowledgement_is_not_proposed() -> None:
    async with serving_one() as served:
        known, unknown = new_txid(), new_txid()
        served.consensus.log.append(Decide(known, Verdict.COMMIT, ("a",), "", "", 0))
        served.node.completion.add(known, "stranger")
        served.node.completion.add(unknown, "a")
        assert served.node.completion.pending_count == 0


# -- sessions -----------------------------------------------------------------------------------------------------


async def test_reconnect_replaces_stale_session() -> None:
    async with serving_one() as served:
        bank = await Bank("a").join(served)
        old = bank.conns[0]
        await bank.join(served)
        await async_until(lambda: old.closed)
        assert served.node.sessions.names() == ["a"]
        assert (await (await Caller.of(served)).submit(new_txid(), "a"))[0] == State.COMMITTED


async def test_least_loaded_instance_is_picked() -> None:
    async with serving_one() as served:
        busy = await Bank("a", prepare=SILENCE).join(served)
        client = await Caller.of(served)
        first = client.submit(new_txid(), "a")
        await async_until(lambda: busy.silent)
        idle = Bank("a")
        idle.instance = "a-2"
        await idle.join(served)
        txid = new_txid()
        assert (await client.submit(txid, "a"))[0] == State.COMMITTED
        assert idle.heard[0] == ("prepare", txid)
        busy.speak(YES)
        await first
