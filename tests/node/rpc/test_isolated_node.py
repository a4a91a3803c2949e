"""Clients whose node loses its peers, but still responds."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftcoord import AbortCause, AsyncClient, Client, Deadlock, TxId, Verdict, VoteKind
from raftcoord.api.operations import LOCK
from raftcoord.api.payloads import compute_digest
from raftcoord.core.tables.decisions import Decide
from raftcoord.core.tables.locks import Acquire, Expire, LockTable, Release
from raftcoord.types import TicketState
from tests.node.local_consensus import Log
from tests.node.world import SILENCE, YES, Bank, Caller, Clock, Served, decided, serving
from tests.support.until import async_until

LONG_S = 300
"""A timeout of which even a third would exceed the test's limit."""
OTHER = Acquire("a" * 32, 1, "other", 60_000, ("job",), False, 1, 0)


class World:
    """Two nodes, a participant, and a client that uses the first node."""

    def __init__(self, log: Log, nodes: list[Served], bank: Bank, client: Any) -> None:
        self.log, (self.first, self.second), self.bank, self.client = log, nodes, bank, client

    def start(self, function: Callable[..., Any], *args: Any, **options: Any) -> asyncio.Future[Any]:
        is_async = isinstance(self.client, AsyncClient)
        work = function(*args, **options) if is_async else asyncio.to_thread(function, *args, **options)
        return asyncio.ensure_future(work)

    def isolate(self, is_isolated: bool = True) -> None:
        first = self.first.consensus
        first.is_isolated = first.held = first.behind = is_isolated
        self.log.lead(self.second.consensus)
        if not is_isolated:
            first.catch_up()
            first.release()

    @property
    def locks(self) -> LockTable:
        return self.second.consensus.ledger[LockTable]


@asynccontextmanager
async def connected(kind: Any = AsyncClient, **script: Any) -> AsyncIterator[World]:
    clock = Clock()
    clock.ms = TxId.new().ms + 20_000
    async with serving(log := Log("n1", "n2"), clock=clock) as nodes, asyncio.timeout(15):
        client = kind.from_addresses([f"127.0.0.1:{each.node.client_port}" for each in nodes], prefer="any")
        world = World(log, nodes, await Bank("bank", **script).join(*nodes), client)
        try:
            await world.start(client.status, TxId.new())
            client._requests.nodes.in_use = client._requests.nodes.links[0]
            yield world
        finally:
            await world.start(client.close)


@pytest.mark.parametrize(
    ("kind", "method", "is_own_txid"),
    [(Client, "submit", False), (AsyncClient, "submit", True), (Client, "saga", False)],
)
async def test_submit_commits_at_the_majority(kind: Any, method: str, is_own_txid: bool) -> None:
    async with connected(kind, prepare=SILENCE) as world:
        txid = TxId.new() if is_own_txid else None
        running = world.start(getattr(world.client, method), {"bank": 1}, txid=txid, timeout=LONG_S)
        await async_until(lambda: world.bank.silent)
        world.first.consensus.held = True
        world.bank.speak(YES)
        await async_until(lambda: world.first.proposed(Decide))
        world.isolate()
        outcome = await running
        world.isolate(False)
        await async_until(lambda: world.bank.told(outcome.txid))
        assert outcome.committed
        assert set(world.bank.heard) == {("prepare", outcome.txid), ("commit", outcome.txid)}


async def test_submit_stays_during_slow_election() -> None:
    async with connected(prepare=SILENCE) as world:
        running = world.start(world.client.submit, {"bank": 1}, timeout=LONG_S)
        await async_until(lambda: world.bank.silent)
        world.log.lead(None)
        await async_until(lambda: world.second.consensus.waiting, "the client looks for a majority")
        world.log.lead(world.second.consensus)
        world.second.consensus.release()
        assert not (await asyncio.wait([running], timeout=0.8))[0]
        assert len(world.bank.silent) == 1
        world.bank.speak(YES)
        assert (await running).committed


async def test_moved_submit_still_waits_for_completion() -> None:
    async with connected(commit=SILENCE) as world:
        running = world.start(world.client.submit, {"bank": 1}, wait="completed", timeout=LONG_S)
        await async_until(lambda: world.bank.silent)
        world.isolate()
        await async_until(lambda: world.client._requests.nodes.in_use.node == "n2")
        assert not (await asyncio.wait([running], timeout=0.5))[0]
        world.bank.script["commit"] = True
        world.bank.speak(True)
        assert (await running).committed


@pytest.mark.parametrize("stage", ["unconfirmed", "queued", "preparing"])
async def test_submit_with_locks_runs_once(stage: str) -> None:
    async with connected(prepare=SILENCE) as world:
        world.first.consensus.held, txid = stage == "unconfirmed", TxId.new()
        world.log.append(OTHER if stage == "queued" else None)
        running = world.start(world.client.submit, {"bank": 1}, txid=txid, locks=["job"], timeout=LONG_S)
        await asyncio.wait([running], timeout=1)
        world.isolate()
        world.log.append(Release(OTHER.lease, (1,)))
        assert not (await asyncio.wait([running], timeout=5))[0]
        world.bank.speak(YES)
        assert (await running).committed
        world.isolate(False)
        await async_until(lambda: not world.locks)
        assert (await world.client.submit({"bank": 1}, txid=txid)).committed
        assert world.bank.heard.count(("prepare", txid)) == 1


async def test_moved_submit_waits_for_its_duplicate() -> None:
    async with connected(prepare=SILENCE) as world:
        world.first.consensus.held, txid = True, TxId.new()
        running = world.start(world.client.submit, {"bank": 1}, txid=txid, locks=["job"], timeout=LONG_S)
        await async_until(lambda: world.first.proposed(Acquire))
        caller = await Caller.of(world.second)
        caller.begin("submit", txid, {"bank": 1}, 60_000, "decided", compute_digest({"bank": 1}), ["job"]).cancel()
        await async_until(lambda: world.bank.silent)
        world.isolate()
        await asyncio.wait([running], timeout=3)
        world.bank.speak(YES)
        assert (await running).committed


async def test_moved_saga_keeps_its_refusal_and_is_undone_before_it_returns() -> None:
    async with connected() as world:
        card = await Bank("card", prepare=SILENCE).join(world.first, world.second)
        running = world.start(world.client.saga, {"bank": 1, "card": 2}, wait="completed", timeout=LONG_S)
        await async_until(lambda: card.silent)
        world.isolate()
        card.speak([int(VoteKind.NO), "declined", "voted-no", None])
        outcome = await running
        assert (outcome.cause, outcome.branch, outcome.reason) == (AbortCause.VOTED_NO, "card", "declined")
        assert [method for method, _ in world.bank.heard][:2] == ["prepare", "abort"]


async def test_saga_that_cannot_record_its_next_step_aborts_at_the_majority() -> None:
    async with connected(prepare=SILENCE) as world:
        card = await Bank("card").join(world.first, world.second)
        running = world.start(world.client.saga, {"bank": 1, "card": 2}, wait="completed", timeout=LONG_S)
        await async_until(lambda: world.bank.silent)
        world.isolate()
        world.bank.speak(YES)
        outcome = await running
        assert outcome.cause is AbortCause.UNAVAILABLE
        assert "abort" in world.bank.told(outcome.txid)
        assert ("prepare", outcome.txid) not in card.heard


@pytest.mark.parametrize("obstacle", ["absent participant", "overload"])
async def test_submit_that_cannot_move_commits_after_the_partition(obstacle: str) -> None:
    async with connected() as world:
        await Bank("near").join(world.first)
        world.log.append(OTHER)
        name = "near" if obstacle == "absent participant" else "bank"
        running = world.start(world.client.submit, {name: 1}, locks=["job"], timeout=LONG_S)
        await async_until(lambda: len(world.locks) == 2)
        world.second.node.transactions._running_max = 0 if obstacle == "overload" else 100
        world.isolate()
        world.log.append(Release(OTHER.lease, (1,)))
        assert not (await asyncio.wait([running], timeout=10))[0]
        world.isolate(False)
        assert (await running).committed


async def test_proposal_is_handed_over_only_for_the_same_payloads() -> None:
    async with connected() as world:
        world.first.consensus.held = True
        running = world.start(world.client.submit, {"bank": 1}, txid=(txid := TxId.new()))
        await async_until(lambda: world.first.proposed(Decide))
        caller = await Caller.of(world.first)
        for amount in 1, 2:
            assert ("proposal" in await caller.ask("hand_over", txid, compute_digest({"bank": amount}))) == (
                amount == 1
            )
        running.cancel()


@pytest.mark.parametrize("heals_first", [False, True])
async def test_no_vote_keeps_its_reason_and_releases_the_lock(heals_first: bool) -> None:
    async with connected(prepare=SILENCE, abort=SILENCE) as world:
        running = world.start(world.client.submit, {"bank": 1}, locks=["job"], timeout=LONG_S)
        await async_until(lambda: world.bank.silent)
        world.isolate()
        await asyncio.wait([running], timeout=3.03)
        world.isolate(not heals_first)
        world.bank.speak([int(VoteKind.NO), "declined", "voted-no", None])
        assert (await running).reason == "declined"
        world.isolate(False)
        await async_until(lambda: not world.locks)


async def test_coordinator_without_ticket_does_not_release_the_lock() -> None:
    async with connected(prepare=SILENCE, abort=SILENCE) as world:
        world.first.consensus.held, txid = True, TxId.new()
        for node, timeout_ms in (world.first, 1_200), (world.second, 60_000):
            (await Caller.of(node)).begin("submit", txid, {"bank": 1}, timeout_ms, "decided", "", ["job"]).cancel()
        await async_until(lambda: world.first.proposed(Decide))
        world.first.consensus.held = False
        world.first.consensus.release()
        await asyncio.wait([world.start(async_until, lambda: not world.locks.holders("job"))], timeout=0.3)
        assert world.locks.holders("job"), "the participant has not rolled back"


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_decision_moves_to_the_majority(kind: Any) -> None:
    async with connected(kind) as world:
        world.isolate()
        assert (await world.start(world.client.decide, TxId.new(), Verdict.COMMIT, timeout=LONG_S)).committed


async def test_watcher_moves_to_the_majority() -> None:
    async with connected() as world:
        watching = world.start(anext, world.client.watch(after=len(world.log.entries)))
        world.isolate()
        txid = decided(world.second)
        assert (await watching).txid == txid


async def test_lock_waiter_moves_and_keeps_its_place() -> None:
    async with connected() as world:
        world.log.append(OTHER)
        waiting = world.start(world.client.lock("job", timeout=LONG_S, ttl=LONG_S).acquire)
        await async_until(lambda: len(world.locks) == 2)
        world.log.append(OTHER._replace(number=2, flow=2))
        world.isolate()
        world.log.append(Release(OTHER.lease, (1,)))
        assert (await waiting).token == world.locks.holders("job")[0].token


async def test_isolated_node_does_not_report_a_grant() -> None:
    async with connected() as world:
        request = OTHER.lease, 1, ["job"], False, "other", 1, 60_000, 50
        caller = await Caller.of(world.first)
        assert [(await caller.ask("lock", *request))[1] for _ in range(2)] == [TicketState.HELD] * 2
        world.isolate()
        assert (await caller.refused("lock", *request)).code == "unavailable"


async def test_client_rejects_a_grant_that_outlasted_its_lease() -> None:
    """The grant arrives late, while the renewals confirm a waiting ticket with the same number."""
    async with connected() as world:
        locking, lock = world.client._locking, world.client.lock("job", timeout=LONG_S, ttl=1)
        ask, now = locking.ask, locking.now

        async def answer_late(operation: Any, *args: Any, timeout: float) -> Any:
            locking.ask = ask
            granted = await ask(LOCK, *args, timeout=timeout)
            (request,), (lease,) = world.first.proposed(Acquire), world.locks.leases.values()
            for command in Expire(((lease.id, lease.renewed),)), OTHER, request:
                world.log.append(command)
            skipped.append(1)
            lock.renewed(locking.now())
            return granted

        skipped: list[int] = []
        locking.ask, locking.now = answer_late, lambda: now() + len(skipped)
        waiting = world.start(lock.acquire)
        await asyncio.wait([waiting], timeout=0.2)
        assert not lock.held
        assert len(world.first.proposed(Acquire)) == 1, "the ticket keeps its place in the queue"
        world.log.append(Release(OTHER.lease, (1,)))
        assert (await waiting).held


async def test_late_copy_of_a_lock_request_is_cleared_without_deadlock() -> None:
    async with connected() as world:
        world.isolate()
        async with world.client.lock("job", timeout=2, ttl=LONG_S):
            pass
        world.isolate(False)
        assert len(world.locks.holders("job")) == 1
        async with world.client.lock("job", timeout=LONG_S, ttl=LONG_S):
            with pytest.raises(Deadlock):
                await world.client.lock("job").acquire()


async def test_late_copy_forms_no_deadlock_with_a_later_lock() -> None:
    async with connected() as world:
        world.isolate()
        job = await world.client.lock("job", timeout=2, ttl=LONG_S).acquire()
        async with world.client.lock("report", timeout=2, ttl=LONG_S):
            await job.release()
            world.log.append(OTHER)
            world.log.append(OTHER._replace(number=2, names=("report",)))
            world.isolate(False)
            waiting = world.locks.ticket(OTHER.lease, 2)
            assert waiting is not None
            assert waiting.state == TicketState.WAITING


# The synchronous client needs real sockets.
test_submit_commits_at_the_majority.REAL_TIME = test_decision_moves_to_the_majority.REAL_TIME = True
