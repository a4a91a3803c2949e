"""Commit pauses give a multi-database reader a short window without commits, and delay commits no longer than that."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any, cast

import pytest

from raftcoord import COMMIT, AsyncClient, Client
from raftcoord.api import operations
from raftcoord.client.transport.runtime import run_now
from raftcoord.core.tables.decisions import Decide
from raftcoord.errors import Unavailable
from raftcoord.limits import NodeBounds
from raftcoord.node.access import callers
from raftcoord.node.ledger.replication import ReplicatedLedger
from raftcoord.node.timers import TimerQueue
from raftcoord.node.transactions.commit_pauses import CommitPauses
from raftcoord.rpc import codes
from raftcoord.rpc.codes import RpcError
from raftcoord.types import State, TxId, Verdict
from tests.node.local_consensus import Log
from tests.node.world import Caller, Served, new_txid, serving, serving_one
from tests.support.until import async_until

REAL_TIME = True

READER, ANOTHER = "a1" * 16, "b2" * 16
NAMES = ["ledger", "orders"]
LONG = NodeBounds(pause_ms_max=2_000)
"""Longer than any operation in these tests that is not paused."""


async def request_pause(caller: Caller, reader: str = READER, names: list[str] = NAMES) -> int:
    """Request a pause, and return its remaining time (ms)."""
    return int((await caller.ask("pause_commits", reader, names))["paused_ms"])


async def test_pause_delays_only_commits() -> None:
    async with serving_one(bounds=LONG) as served:
        caller, other = await Caller.of(served), await Caller.of(served)
        before = new_txid()
        await other.decide(before, Verdict.COMMIT, *NAMES)
        assert await request_pause(caller) > 0
        waiting = new_txid()
        commit = other.begin("decide", waiting, int(Verdict.COMMIT), [*NAMES, "audit"], "", 10_000)
        assert (await other.decide(new_txid(), Verdict.ABORT, *NAMES))[0] == State.ABORTED
        for names in ([], ["orders"], ["orders", "audit"]):
            assert (await other.decide(new_txid(), Verdict.COMMIT, *names))[0] == State.COMMITTED
        assert await other.ask("complete", before, NAMES) is True
        assert (await other.ask("resolve", new_txid(), 5_000))[0] == State.ABORTED
        assert await other.outcome(waiting) == State.UNDECIDED
        assert not commit.done()
        assert await request_pause(caller, names=[]) == 0
        assert (await commit)[0] == State.COMMITTED


@pytest.mark.part("quick")
async def test_pause_expires_after_reader_is_killed() -> None:
    async with serving_one() as served:
        caller, other = await Caller.of(served), await Caller.of(served)
        assert await request_pause(caller) > 0
        caller.conn.close("killed")
        txid = new_txid()
        commit = other.begin("decide", txid, int(Verdict.COMMIT), NAMES, "", 5_000)
        assert await other.outcome(txid) == State.UNDECIDED
        assert (await asyncio.wait_for(commit, 10))[0] == State.COMMITTED


async def test_resolve_during_pause_wins_over_paused_commit() -> None:
    async with serving_one(bounds=LONG) as served:
        caller, other = await Caller.of(served), await Caller.of(served)
        assert await request_pause(caller) > 0
        txid = new_txid()
        commit = other.begin("decide", txid, int(Verdict.COMMIT), NAMES, "", 10_000)
        assert (await other.ask("resolve", txid, 5_000))[0] == State.ABORTED
        await request_pause(caller, names=[])
        assert (await commit)[0] == State.ABORTED


async def test_paused_commit_returns_unavailable_if_proposal_is_refused() -> None:
    async with serving_one(bounds=LONG) as served:
        caller = await Caller.of(served)
        assert await request_pause(caller) > 0
        txid = new_txid()
        commit = caller.begin("decide", txid, int(Verdict.COMMIT), NAMES, "", 10_000)
        assert await caller.outcome(txid) == State.UNDECIDED
        served.consensus.refusing = Unavailable("this node has halted")
        await request_pause(caller, names=[])
        with pytest.raises(RpcError, match="this node has halted") as refused:
            await commit
        assert refused.value.code == codes.UNAVAILABLE


async def test_commit_near_deadline_skips_pause() -> None:
    async with serving_one(bounds=LONG) as served:
        caller = await Caller.of(served)
        assert await request_pause(caller) > 0
        answer = await caller.ask("decide", new_txid(), int(Verdict.COMMIT), NAMES, "", 3_900)
        assert answer[0] == State.COMMITTED


async def test_stopping_node_proposes_paused_commits() -> None:
    async with serving_one(bounds=LONG) as served:
        caller = await Caller.of(served)
        assert await request_pause(caller) > 0
        txid = new_txid()
        commit = caller.begin("decide", txid, int(Verdict.COMMIT), NAMES, "", 10_000)
        assert await caller.outcome(txid) == State.UNDECIDED
        await served.node.stop()
        assert served.decision(txid) is not None
        await asyncio.gather(commit, return_exceptions=True)  # its answer may be lost with the connection


# -- who gets one -------------------------------------------------------------------------------------------------


class _ManualClock:
    """A TimerQueue and a clock that the test moves."""

    def __init__(self) -> None:
        self.now = 100.0
        self._due: dict[object, tuple[float, Callable[[], None]]] = {}

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, ring: Callable[[], None]) -> object:
        alarm = object()
        self._due[alarm] = when, ring
        return alarm

    def cancel(self, alarm: object) -> None:
        self._due.pop(alarm, None)

    def move(self, seconds: float) -> None:
        self.now += seconds
        for alarm, (when, ring) in tuple(self._due.items()):
            if when <= self.now and alarm in self._due:
                del self._due[alarm]
                ring()


class _ProposalRecorder:
    """A ReplicatedLedger that only takes proposals."""

    def __init__(self) -> None:
        self.proposed: list[Decide] = []

    def propose(self, command: Decide, deadline: float, done: Any) -> None:
        self.proposed.append(command)


def pauses(
    bounds: NodeBounds = NodeBounds(),
) -> tuple[_ManualClock, _ProposalRecorder, Callable[..., int], CommitPauses]:
    """Return a clock, the proposal recorder, an ``ask(reader, *databases)`` function and the CommitPauses."""
    clock, taking = _ManualClock(), _ProposalRecorder()
    made = CommitPauses(cast("ReplicatedLedger", taking), cast("TimerQueue", clock), bounds)

    def ask(reader: str, *databases: str) -> int:
        answers: list[int] = []
        made.handle_request(
            operations.PauseCommitsRequest(reader, databases), cast("callers.Caller", None), answers.append
        )
        (answer,) = answers
        return answer

    return clock, taking, ask, made


def commit(clock: _ManualClock) -> tuple[Decide, float, Any]:
    return Decide(TxId.new(), COMMIT, tuple(NAMES), "", "", 0), clock.now + 5, None


@pytest.mark.parametrize("takes_s", [0.01, 0.1, 9.0], ids=["it lets go soon", "later", "never"])
def test_pauses_take_at_most_one_fifth_of_time(takes_s: float) -> None:
    clock, taking, ask, made = pauses()
    free = number = 0
    since: dict[str, float] = {}
    for step in range(20_000):
        for reader in [reader for reader, began in since.items() if clock.now - began >= takes_s]:
            ask(reader)
            del since[reader]
        if ask(reader := f"{step:032x}", *NAMES):
            since[reader] = clock.now
        number += 1
        before = len(taking.proposed)
        made.propose(*commit(clock))
        free += len(taking.proposed) - before == 1
        clock.move(0.001)
    assert 0.79 < free / number < 0.95
    clock.move(0.25)
    assert len(taking.proposed) == number


def test_shared_pause_ends_with_last_reader() -> None:
    clock, taking, ask, made = pauses()
    assert ask(READER, *NAMES) == 250
    clock.move(0.124)
    assert ask(ANOTHER, "orders", "audit") == 126
    made.propose(*commit(clock))
    clock.move(0.002)
    assert ask("c3" * 16, *NAMES) == 0
    assert ask(READER, *NAMES) == 124
    ask(READER)
    made.propose(*commit(clock))  # nobody reads both any more
    assert len(taking.proposed) == 1
    ask(ANOTHER)
    assert len(taking.proposed) == 2
    assert ask(READER, *NAMES) == 0


@pytest.mark.parametrize("count", [2, 3])
def test_readers_per_pause_are_limited(count: int) -> None:
    _, _, ask, _ = pauses(NodeBounds(pause_readers_max=2))
    answers = [ask(f"{number:032x}", *NAMES) for number in range(count)]
    assert [bool(answer) for answer in answers] == [True, True, False][:count]


# -- the clients --------------------------------------------------------------------------------------------------


@asynccontextmanager
async def three() -> AsyncIterator[tuple[list[Served], list[str]]]:
    async with serving(Log("n1", "n2", "n3"), bounds=LONG) as served:
        yield served, [f"127.0.0.1:{one.node.client_port}" for one in served]


async def held_at(one: Served) -> asyncio.Future[Any]:
    """A COMMIT that this node holds back."""
    caller, txid = await Caller.of(one), new_txid()
    made = caller.begin("decide", txid, int(Verdict.COMMIT), NAMES, "", 10_000)
    assert await caller.outcome(txid) == State.UNDECIDED
    return made


async def until_paused(served: Iterable[Served], ask: Callable[[], Awaitable[None]]) -> None:
    """A client does not wait long for a pause, so on a busy machine it may reach a node only when it asks again."""
    while not all(one.node._pauses._readers for one in served):
        await ask()


@pytest.mark.parametrize("is_synchronous", [False, True], ids=["asynchronous", "synchronous"])
async def test_client_requests_pause_from_every_node(is_synchronous: bool) -> None:
    async with three() as (served, addresses):
        if is_synchronous:
            with Client.from_addresses(addresses) as client:

                def pause(names: tuple[str, ...]) -> None:
                    run_now(client._requests.pause_commits(READER, names))

                await until_paused(served, lambda: asyncio.to_thread(pause, tuple(NAMES)))
                held = [await held_at(one) for one in served]
                await asyncio.to_thread(pause, ())
        else:
            async with AsyncClient.from_addresses(addresses) as client:
                await until_paused(served, lambda: client._requests.pause_commits(READER, tuple(NAMES)))
                held = [await held_at(one) for one in served]
                await client._requests.pause_commits(READER, ())
        assert [answer[0] for answer in await asyncio.gather(*held)] == [State.COMMITTED] * 3


async def test_unresponsive_node_does_not_block_reader() -> None:
    async with three() as (served, addresses), AsyncClient.from_addresses(addresses) as client:
        await client.status(new_txid())
        await served[1].node.stop()
        left = served[0], served[2]
        await until_paused(left, lambda: client._requests.pause_commits(READER, tuple(NAMES)))
        held = [await held_at(one) for one in left]
        await client._requests.pause_commits(READER, ())
        await async_until(lambda: all(each.done() for each in held))
