"""Clients whose node loses its peers, but still responds."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftcoord import AbortCause, AsyncClient, Client, Deadlock, State, TxId, Verdict, VoteKind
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
DECLINED = [int(VoteKind.NO), "declined", "voted-no", None]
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


def vote(participant: Bank, answer: Any) -> None:
    """Answer the pending prepare requests, and repeat that vote for later ones."""
    participant.script["prepare"] = answer
    participant.speak(answer)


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
        vote(world.bank, YES)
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
@pytest.mark.parametrize("key", [None, "order 1"])
async def test_submit_with_locks_runs_at_most_once_under_a_txid(stage: str, key: str | None) -> None:
    """The majority aborts it, and only a key begins another attempt."""
    async with connected(prepare=SILENCE) as world:
        world.log.append(OTHER if stage == "queued" else None)
        if stage == "unconfirmed":
            propose = world.first.consensus.propose

            def hold_lock_request(command: Any, *args: Any) -> None:
                world.first.consensus.held |= isinstance(command, Acquire)
                propose(command, *args)

            world.first.consensus.propose = hold_lock_request  # type: ignore[method-assign]
        running = world.start(world.client.submit, {"bank": 1}, key=key, locks=["job"], timeout=LONG_S)
        await asyncio.wait([running], timeout=1)
        (request,) = world.first.proposed(Acquire)
        txid = TxId.parse(request.lease)
        world.isolate()
        world.log.append(Release(OTHER.lease, (1,)))
        world.bank.script["prepare"] = YES
        outcome = await running
        assert (outcome.committed, outcome.txid == txid) == (key is not None, key is None)

        world.isolate(False)
        world.bank.speak(YES)
        await async_until(lambda: not world.locks and not world.first.node.transactions.running)
        assert (await world.client.status(txid)).state is State.ABORTED
        assert world.bank.heard.count(("prepare", txid)) <= 1
        assert "commit" not in world.bank.told(txid)
        assert txid not in [TxId.parse(each.lease) for each in world.second.proposed(Acquire)]


@pytest.mark.parametrize("late_vote", [YES, DECLINED], ids=["yes", "no"])
async def test_aborted_submit_keeps_its_lock_until_the_participant_has_rolled_back(late_vote: Any) -> None:
    async with connected(prepare=SILENCE, abort=SILENCE) as world:
        running = world.start(world.client.submit, {"bank": 1}, locks=["job"], timeout=LONG_S)
        await async_until(lambda: world.bank.silent)
        prepare = world.bank.silent.pop()
        world.isolate()
        assert not await running
        await asyncio.sleep(2)
        assert world.locks.holders("job")
        world.isolate(False)
        world.bank.reply(*prepare, late_vote)
        await asyncio.sleep(2)
        assert world.locks.holders("job")
        world.bank.script["abort"] = True
        world.bank.speak(True)
        await async_until(lambda: not world.locks)


async def test_moved_submit_waits_for_its_duplicate() -> None:
    async with connected(prepare=SILENCE) as world:
        running = world.start(world.client.submit, {"bank": 1}, txid=(txid := TxId.new()), timeout=LONG_S)
        caller = await Caller.of(world.second)
        caller.begin("submit", txid, {"bank": 1}, 60_000, "decided", compute_digest({"bank": 1})).cancel()
        await world.bank.hears("prepare", txid, times=2)
        world.isolate()
        assert not (await asyncio.wait([running], timeout=5))[0]
        world.bank.speak(YES)
        assert (await running).committed
        assert world.bank.heard.count(("prepare", txid)) == 2


async def test_moved_saga_keeps_its_refusal_and_is_undone_before_it_returns() -> None:
    async with connected() as world:
        card = await Bank("card", prepare=SILENCE).join(world.first, world.second)
        running = world.start(world.client.saga, {"bank": 1, "card": 2}, wait="completed", timeout=LONG_S)
        await async_until(lambda: card.silent)
        world.isolate()
        vote(card, DECLINED)
        outcome = await running
        assert (outcome.cause, outcome.branch, outcome.reason) == (AbortCause.VOTED_NO, "card", "declined")
        assert outcome.outstanding == ()
        assert set(world.bank.told(outcome.txid)) == {"abort"}


async def test_saga_that_cannot_record_its_next_step_continues_at_the_majority() -> None:
    async with connected(prepare=SILENCE) as world:
        card = await Bank("card").join(world.first, world.second)
        running = world.start(world.client.saga, {"bank": 1, "card": 2}, wait="completed", timeout=LONG_S)
        await async_until(lambda: world.bank.silent)
        world.isolate()
        vote(world.bank, YES)
        outcome = await running
        assert outcome.committed
        world.isolate(False)
        await async_until(lambda: not world.first.node.transactions.running)
        assert card.heard.count(("prepare", outcome.txid)) == 1
        assert {*world.bank.told(outcome.txid), *card.told(outcome.txid)} == {"commit"}


async def test_submit_that_the_majority_has_no_room_for_commits_after_the_partition() -> None:
    async with connected(prepare=SILENCE) as world:
        running = world.start(world.client.submit, {"bank": 1}, timeout=LONG_S)
        await async_until(lambda: world.bank.silent)
        world.second.node.transactions._running_max = 0
        world.isolate()
        vote(world.bank, YES)
        assert not (await asyncio.wait([running], timeout=10))[0]
        world.isolate(False)
        assert (await running).committed


async def test_submit_whose_participant_reaches_only_the_isolated_node_is_aborted_everywhere() -> None:
    async with connected() as world:
        near = await Bank("near", prepare=SILENCE).join(world.first)
        running = world.start(world.client.submit, {"near": 1}, timeout=LONG_S)
        await async_until(lambda: near.silent)
        world.isolate()
        vote(near, YES)
        outcome = await running
        assert (outcome.cause, outcome.branch) == (AbortCause.NOT_CONNECTED, "near")
        world.isolate(False)
        await near.hears("abort", outcome.txid)
        assert "commit" not in near.told(outcome.txid)


@pytest.mark.parametrize("heals_first", [False, True])
async def test_no_vote_keeps_its_reason(heals_first: bool) -> None:
    async with connected(prepare=SILENCE, abort=SILENCE) as world:
        running = world.start(world.client.submit, {"bank": 1}, timeout=LONG_S)
        await async_until(lambda: world.bank.silent)
        world.isolate()
        await async_until(lambda: len(world.bank.silent) == 2)
        world.isolate(not heals_first)
        vote(world.bank, DECLINED)
        assert (await running).reason == "declined"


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
