"""The leader delivers decisions that are not complete, including those of an earlier leader."""

import asyncio
from dataclasses import replace
from functools import partial

import pytest

from raftcoord.core.tables.decisions import Complete, Decide
from raftcoord.errors import Unavailable
from raftcoord.limits import NodeBounds
from raftcoord.types import State, TxId, Verdict
from tests.node import world
from tests.node.local_consensus import Log
from tests.node.world import SILENCE, Bank, Caller, new_txid
from tests.support.until import async_until

SHORT = NodeBounds(acks_gather_ms=1)
serving = partial(world.serving, bounds=SHORT)
serving_one = partial(world.serving_one, bounds=SHORT)


def committed(*branches: str) -> Decide:
    return Decide(new_txid(), Verdict.COMMIT, branches, "", "", 0)


async def test_new_leader_delivers_open_decisions_immediately() -> None:
    """Otherwise its locks are held until the next sweep. No sweep runs here: the period is a minute."""
    log = Log("n1", "n2")
    async with serving(log) as (n1, n2):
        bank = await Bank("a").join(n2)
        made = committed("a")
        log.append(made)
        await n1.node.stop()
        log.lead(n2.consensus)
        await bank.hears("commit", made.txid)
        await async_until(lambda: n2.consensus.ledger.open_count == 0)


async def test_new_leader_catches_up_before_delivering() -> None:
    log = Log("n1", "n2")
    async with serving(log) as (_, n2):
        bank = await Bank("a").join(n2)
        n2.consensus.behind = True
        early, late = committed("a"), committed("a")
        log.append(early)
        log.lead(n2.consensus)
        log.append(late)
        await async_until(lambda: not n2.consensus.waiting)
        assert not n2.node.recovery.is_ready_leader
        assert bank.heard == []
        n2.consensus.behind = False
        n2.consensus.catch_up()
        await bank.hears("commit", early.txid)
        await bank.hears("commit", late.txid)


@pytest.mark.parametrize("how", ["refused", "not known"])
async def test_new_leader_retries_failed_barrier_and_then_delivers(how: str) -> None:
    log = Log("n1", "n2")
    async with serving(log, bounds=replace(SHORT, redrive_every_ms=5, ask_ms=10)) as (_, n2):
        bank, made = await Bank("a").join(n2), committed("a")
        log.append(made)
        n2.consensus.refusing = Unavailable("full") if how == "refused" else None
        n2.consensus.held = how == "not known"
        log.lead(n2.consensus)
        await async_until(lambda: n2.consensus.waiting or n2.consensus.refusing)
        n2.consensus.lose()
        n2.consensus.refusing, n2.consensus.held = None, False
        await bank.hears("commit", made.txid)


async def test_connecting_participant_gets_its_open_decisions() -> None:
    log = Log("n1")
    async with serving(log) as (n1,):
        await async_until(lambda: n1.node.recovery.is_ready_leader)
        made = [committed("a", "b") for _ in range(3)]
        for command in made:
            log.append(command)
        bank = await Bank("a").join(n1)
        for command in made:
            await bank.hears("commit", command.txid)
        decision = n1.decision(made[0].txid)
        assert decision is not None
        await async_until(lambda: n1.decision(made[0].txid).outstanding == ("b",))  # type: ignore[union-attr]


async def test_follower_runs_no_recovery() -> None:
    log = Log("n1", "n2")
    async with serving(log) as (n1, n2):
        at_leader, at_follower = Bank("a"), Bank("a")
        log.append(committed("a"))
        await at_follower.join(n2)
        await at_leader.join(n1)
        await async_until(lambda: n2.consensus.ledger.open_count == 0)
        assert at_follower.heard == []


async def test_open_decision_is_redelivered_within_two_periods() -> None:
    log = Log("n1")
    async with serving(log, bounds=replace(SHORT, redrive_every_ms=10)) as (n1,):
        bank = await Bank("a").join(n1)
        await async_until(lambda: n1.node.recovery.is_ready_leader)
        made = committed("a")  # its coordinator died after the decision
        log.append(made)
        await bank.hears("commit", made.txid)
        await async_until(lambda: n1.consensus.ledger.open_count == 0)


async def test_recent_decision_is_left_to_its_coordinator() -> None:
    log = Log("n1", "n2")
    async with serving(log) as (n1, n2):
        bank, client, txid = await Bank("a", commit=SILENCE).join(n1, n2), await Caller.of(n2), new_txid()
        await async_until(lambda: n1.node.recovery.is_ready_leader)
        assert (await client.submit(txid, "a"))[0] == State.COMMITTED
        await bank.hears("commit", txid)
        n1.node.recovery._run_periodic_sweep()
        await (await Caller.of(n1)).ask("node")
        assert bank.told(txid) == ["commit"]
        n1.node.recovery._run_periodic_sweep()  # the second sweep since: now it is the leader's
        await bank.hears("commit", txid, times=2)


async def test_sweep_skips_delivery_in_progress() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a", commit=SILENCE).join(served), await Caller.of(served), new_txid()
        await client.submit(txid, "a")
        await bank.hears("commit", txid)
        for _ in range(3):
            served.node.recovery._run_periodic_sweep()
        await client.ask("node")
        assert bank.told(txid) == ["commit"]


async def test_large_sweep_runs_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    log = Log("n1", "n2")
    async with serving(log, bounds=replace(SHORT, redrive_step=10, redrive_step_ms=60_000)) as (_, n2):
        made = [committed("a") for _ in range(35)]
        for command in made:
            log.append(command)
        bank = await Bank("a").join(n2)
        looked: list[TxId] = []
        park = n2.node.recovery._park
        monkeypatch.setattr(n2.node.recovery, "_park", lambda seen: (looked.append(seen.txid), park(seen)))
        log.lead(n2.consensus)
        await async_until(lambda: looked)
        await (await Caller.of(n2)).ask("node")
        assert len(looked) == 10
        while n2.node.recovery._sweep is not None:
            n2.node.recovery._step()
        await async_until(lambda: n2.consensus.ledger.open_count == 0)
        assert {txid for _, txid in bank.heard} == {command.txid for command in made}


async def test_leader_change_keeps_undecided_transactions() -> None:
    """A leader change must not roll back undecided transactions: their coordinators may still be running."""
    log = Log("n1", "n2")
    async with serving(log) as (n1, n2):
        bank, client, txid = await Bank("a", prepare=SILENCE).join(n1, n2), await Caller.of(n1), new_txid()
        answer = client.submit(txid, "a")
        await bank.hears("prepare", txid)
        log.lead(n2.consensus)
        await async_until(lambda: n2.node.recovery.is_ready_leader)
        bank.speak([1, ""])
        assert (await answer)[0] == State.COMMITTED
        await bank.hears("commit", txid)


async def test_backlog_leaves_room_for_new_deliveries() -> None:
    log = Log("n1", "n2")
    async with serving(log, bounds=replace(SHORT, deliveries_pending_max=8, redrive_every_ms=5)) as (_, n2):
        made = [committed("a") for _ in range(20)]
        for command in made:
            log.append(command)
        bank = await Bank("a", commit=SILENCE).join(n2)
        log.lead(n2.consensus)
        await async_until(lambda: bank.silent)
        await asyncio.sleep(0.05)
        assert n2.node.delivery.count_pending("a") == 4
        bank.script["commit"] = True
        bank.speak(True)
        await async_until(lambda: n2.consensus.ledger.open_count == 0)
        assert {txid for _, txid in bank.heard} == {command.txid for command in made}


async def test_sweep_skips_decisions_of_disconnected_participants(monkeypatch: pytest.MonkeyPatch) -> None:
    """20,000 open decisions of 64 participants that never came back made every transaction 30 times slower."""
    log = Log("n1")
    async with serving(log) as (n1,):
        await async_until(lambda: n1.node.recovery.is_ready_leader)
        for _ in range(300):
            log.append(committed("gone-1", "gone-2"))
        for _ in range(2):
            n1.node.recovery._run_periodic_sweep()
        await async_until(lambda: n1.node.recovery._sweep is None)
        looked: list[object] = []
        outstanding = n1.node.delivery.find_awaited
        monkeypatch.setattr(n1.node.delivery, "find_awaited", lambda *of: (looked.append(of), outstanding(*of))[1])
        monkeypatch.setattr(n1.node.recovery, "_park", looked.append)
        bank = await Bank("a").join(n1)
        for _ in range(3):
            n1.node.recovery._run_periodic_sweep()
        made = committed("a")
        assert looked == []
        monkeypatch.undo()
        log.append(made)
        for _ in range(2):
            n1.node.recovery._run_periodic_sweep()
        await bank.hears("commit", made.txid)
        back = await Bank("gone-1").join(n1)
        await async_until(lambda: len(back.heard) == 300)


async def test_connecting_participant_gets_recent_decisions() -> None:
    log = Log("n1")
    async with serving(log) as (n1,):
        await async_until(lambda: n1.node.recovery.is_ready_leader and n1.node.recovery._sweep is None)
        n1.node.recovery._timers.cancel(n1.node.recovery._timer)  # no period passes
        made = committed("a")
        log.append(made)
        bank = await Bank("a").join(n1)
        await bank.hears("commit", made.txid)


async def test_dropped_delivery_is_retried() -> None:
    """Delivery and the acknowledgements drop the oldest when they hold too much."""
    log = Log("n1")
    async with serving(log, bounds=replace(SHORT, redrive_every_ms=5)) as (n1,):
        bank = await Bank("a").join(n1)
        await async_until(lambda: n1.node.recovery.is_ready_leader)
        n1.node.completion.add = lambda txid, branch: None  # type: ignore[method-assign]  # the acknowledgement is lost
        made = committed("a")
        log.append(made)
        await bank.hears("commit", made.txid, times=3)
        del n1.node.completion.add  # type: ignore[method-assign]
        await async_until(lambda: n1.consensus.ledger.open_count == 0)
        await async_until(lambda: not n1.node.recovery._parked and not n1.node.recovery._handed)


async def test_completed_decisions_are_purged(monkeypatch: pytest.MonkeyPatch) -> None:
    """The branches of databases are completed by clients: no participant of that name ever connects."""
    monkeypatch.setattr("raftcoord.node.transactions.recovery._PURGE_SLACK", 10)
    log = Log("n1")
    async with serving(log) as (n1,):
        await async_until(lambda: n1.node.recovery.is_ready_leader)
        still_open = committed("db")
        log.append(still_open)
        for _ in range(100):
            made = committed("db")
            log.append(made)
            for _ in range(2):
                n1.node.recovery._run_periodic_sweep()
            log.append(Complete(((made.txid, ("db",)),)))
        parked = n1.node.recovery._parked["db"]
        assert len(parked) <= 14
        assert still_open.txid in parked


async def test_former_leader_clears_recovery_state() -> None:
    log = Log("n1", "n2")
    async with serving(log, bounds=replace(SHORT, redrive_every_ms=5)) as (n1, n2):
        log.append(committed("gone"))
        await async_until(lambda: n1.node.recovery._parked)
        log.lead(n2.consensus)
        await async_until(lambda: n2.node.recovery._parked and not n1.node.recovery._parked)
