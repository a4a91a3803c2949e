"""Watchers at any node receive outcomes as they are recorded, and are notified of gaps."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftcoord import AsyncClient, LocalProtocolError, OutcomesMissed, Overloaded, Unavailable, WatchedOutcome
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.decisions import Complete
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.core.tables.lost_range import LostRange, RecordLostOutcome
from raftcoord.core.tables.version import NEWEST
from raftcoord.limits import NodeBounds
from raftcoord.types import State, TxId, Verdict
from tests.node.decisions import decided
from tests.node.local_consensus import CLUSTER, Log
from tests.node.world import NOW_MS, Caller, Served, new_txid, serving
from tests.support.memory_store import fields
from tests.support.until import async_until

REAL_TIME = True

_BOUNDS = NodeBounds(watch_ms_max=300)


@asynccontextmanager
async def watched(bounds: NodeBounds = _BOUNDS) -> AsyncIterator[tuple[Log, list[Served], AsyncClient]]:
    log = Log("n1", "n2")
    async with serving(log, bounds=bounds) as served:
        addresses = [f"127.0.0.1:{one.node.client_port}" for one in served]
        async with AsyncClient.from_addresses(addresses, prefer="any") as client:
            yield log, served, client


async def test_outcome_returns_when_decision_is_recorded() -> None:
    async with watched() as (log, served, client):
        txid = new_txid()
        waiting = asyncio.create_task(client.outcome(txid))
        await async_until(lambda: any(one.consensus.events.wanted for one in served))
        await asyncio.sleep(0.4)  # longer than one question may wait
        assert not waiting.done()
        log.append(decided(txid, Verdict.ABORT))
        answer = await waiting
        assert (answer.state, answer.reason, answer.index) == (State.ABORTED, "sold out", len(log.entries))
        assert (await client.outcome(txid)).state is State.ABORTED
        await async_until(lambda: not any(one.consensus.events.wanted for one in served))


async def test_outcome_timeout_returns_undecided() -> None:
    async with watched() as (log, _, client):
        before = len(log.entries)
        assert (await client.outcome(new_txid(), timeout=0.7)).state is State.UNDECIDED
        assert all(command is None for _, command in log.entries[before:])


async def test_watch_is_ordered_and_complete_across_failover() -> None:
    """A node is lost on the way: the next one has the same log."""
    async with watched() as (log, served, client):
        txids = [new_txid() for _ in range(60)]
        seen: list[Any] = []

        async def follow() -> None:
            async for each in client.watch(after=0):
                seen.append(each)

        following = asyncio.create_task(follow())
        for number, txid in enumerate(txids):
            log.append(decided(txid, Verdict(number % 2), "a"))
            log.append(decided(txid, Verdict.ABORT))  # which comes too late
            if number == 30:
                await async_until(lambda: len(seen) > 10)
                used = next(one for one in served if one.consensus.events.wanted or one is served[0])
                await used.node.stop()
            await asyncio.sleep(0)
        await async_until(lambda: len(seen) == len(txids))
        following.cancel()
        assert [each.txid for each in seen] == txids
        assert [each.state for each in seen[:2]] == [State.ABORTED, State.COMMITTED]


async def test_watch_filters_by_txid_prefix() -> None:
    async with watched() as (log, _, client):
        others, wanted = new_txid(1_700_000_000_000), new_txid()
        log.append(decided(others))
        log.append(decided(wanted))
        async for each in client.watch(str(wanted)[:8], after=0):
            assert isinstance(each, WatchedOutcome)
            assert each.txid == wanted
            break


async def test_watch_includes_operator_recorded_outcome() -> None:
    """Otherwise a watcher of a transaction with a lost decision would wait indefinitely."""
    async with watched() as (log, _, client):
        lost = new_txid(NOW_MS - 1)
        for node in log.nodes:
            node.ledger = Ledger(fields(cluster=CLUSTER, version=NEWEST, gap=LostRange(1, 0, NOW_MS)))
        log.append(decided(lost))  # which is refused
        log.append(RecordLostOutcome(lost, Verdict.COMMIT, ("a",), "ann", "bank-a has it", NOW_MS))
        log.append(decided(new_txid()))
        async for each in client.watch(after=0):
            assert isinstance(each, WatchedOutcome)
            assert (each.txid, each.state) == (lost, State.COMMITTED)
            break


async def test_watch_reports_outcomes_missed_after_log_compaction() -> None:
    async with watched() as (log, _, client):
        for _ in range(5):
            log.append(decided(new_txid()))
        log.first = 3
        found = []
        async for each in client.watch(after=1):
            found.append(each)
            if len(found) == 3:
                break
        assert found[0] == OutcomesMissed(1, 3)
        assert [each.index for each in found[1:] if isinstance(each, WatchedOutcome)] == [4, 5]


async def test_watch_reports_forgotten_txid_as_forgotten() -> None:
    async with watched() as (log, _, client):
        txid = new_txid()
        log.append(decided(txid))
        log.append(AdvanceHorizon(txid.ms + 1))
        async for each in client.watch(after=0):
            assert isinstance(each, WatchedOutcome)
            assert (each.txid, each.state) == (txid, State.FORGOTTEN)
            break


async def test_interrupted_watch_reports_resume_index(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with watched() as (log, _, client):
        log.append(decided(new_txid()))
        begun, ask = len(log.entries), client.ask

        async def once(*given: Any, **options: Any) -> Any:
            monkeypatch.setattr(client, "ask", lost)
            return await ask(*given, **options)

        async def lost(*given: Any, **options: Any) -> Any:
            raise Unavailable("no node answers")

        monkeypatch.setattr(client, "ask", once)
        with pytest.raises(Unavailable) as caught:
            await anext(client.watch())
        assert caught.value.__notes__ == [f"to avoid missing outcomes, resume after log index {begun}"]
        monkeypatch.setattr(client, "ask", ask)
        log.append(decided(missed := new_txid()))
        assert (await anext(client.watch(after=begun))).txid == missed  # type: ignore[union-attr]


async def test_index_beyond_log_is_refused() -> None:
    async with watched() as (_, _, client):
        with pytest.raises(LocalProtocolError, match="beyond the end of this cluster's log"):
            await anext(aiter(client.watch(after=1000)))
        for prefix in ("x", "0" * 33):
            with pytest.raises(LocalProtocolError, match="is not a txid prefix"):
                await anext(aiter(client.watch(prefix)))


async def test_watchers_are_limited_and_freed_on_disconnect() -> None:
    async with watched(NodeBounds(watchers_max=3)) as (log, (served, _), _):
        caller = await Caller.of(served)
        waiting = [caller.begin("await", new_txid(), 20_000) for _ in range(3)]
        await async_until(lambda: served.consensus.events.wanted)
        refused = await caller.refused("await", new_txid(), 20_000)
        assert refused.code == "overloaded"
        assert isinstance(Overloaded(refused.message), Overloaded)
        caller.conn.close("gone")
        await asyncio.gather(*waiting, return_exceptions=True)
        log.append(None)
        await async_until(lambda: not served.consensus.events.wanted)


async def test_watch_responses_are_paged() -> None:
    async with watched(NodeBounds(listing_bytes_max=2_000)) as (log, (served, _), _):
        for _ in range(100):
            log.append(decided(new_txid(), Verdict.COMMIT, "a", "b"))
        caller, after, found = await Caller.of(served), 0, 0
        while after < 100:
            begun, upto, outcomes = await caller.ask("watch", after, "", 1000)
            assert begun == after
            assert 0 < len(outcomes) < 60
            after, found = upto, found + len(outcomes)
        assert found == 100


async def test_in_flight_refuses_too_many_open_commits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.node.handlers.watches._ROWS_MAX", 0)
    async with watched() as (log, (served, _), _):
        log.append(decided(new_txid(), Verdict.COMMIT, "a", "b"))
        caller = await Caller.of(served)
        assert (await caller.refused("in_flight", None, ["a", "b"])).code == "overloaded"


async def test_in_flight_returns_open_and_newer_decisions() -> None:
    async with watched() as (log, (served, _), _):
        caller = await Caller.of(served)

        async def asked(after: int | None) -> tuple[int, int, set[TxId]]:
            begun, upto, outcomes = await caller.ask("in_flight", after, ["a", "b"])
            return begun, upto, {TxId(outcome[0]) for outcome in outcomes}

        open_one, done, alone, aborted, elsewhere, later, last = (new_txid() for _ in range(7))
        for txid in (open_one, done, later):
            log.append(decided(txid, Verdict.COMMIT, "a", "b", "c"))
        log.append(decided(alone, Verdict.COMMIT, "a", "c"))
        log.append(decided(aborted, Verdict.ABORT))
        log.append(decided(elsewhere, Verdict.COMMIT, "b", "a", "c"))
        log.append(Complete(((done, ("a", "b", "c")), (elsewhere, ("a", "b")), (later, ("a",)))))
        begun, upto, found = await asked(None)
        assert (begun, found) == (upto, {open_one, later})
        log.append(decided(last, Verdict.COMMIT, "a", "b"))
        log.append(Complete(((last, ("a", "b")),)))
        log.append(decided(new_txid(), Verdict.COMMIT, "a", "c"))
        begun, now, found = await asked(upto)
        assert (begun, found) == (upto, {last})
        assert now >= upto + 3
        log.first = upto + 1  # the log was compacted
        assert (await asked(upto))[0] != upto
