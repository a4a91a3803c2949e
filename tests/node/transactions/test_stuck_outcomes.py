"""One party retries a failing outcome, and all such outcomes together take at most a tenth of the time."""

import asyncio
import math
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from operator import itemgetter
from typing import Any, NamedTuple

import pytest

from raftcoord.core.participant import TOOK_MS
from raftcoord.core.tables.decisions import Decide
from raftcoord.node.transactions.retry_queue import RetryQueue
from raftcoord.participants.interface import Prepare, Reply, Request
from raftcoord.participants.interface.outages import DatabaseBusy
from raftcoord.rpc.codes import INTERNAL, RpcError
from raftcoord.rpc.connection import Connection
from raftcoord.types import TxId, Verdict
from tests.node.participants import test_voters
from tests.node.participants.test_voters import Instance, World
from tests.node.world import NOW_MS, SILENCE, Bank, Caller, decided, new_txid, serving_one

VIRTUAL_TIMEOUT_S = 3_000


def now() -> float:
    return asyncio.get_running_loop().time()


class Attempt(NamedTuple):
    txid: TxId
    began: float
    took_s: float


class Shop(World):
    """Instances whose outcomes take turns, as with the lock of a DatabaseParticipant."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.failing: dict[TxId, float] = {}
        """How long each stuck outcome takes to fail."""
        self.failures: list[Attempt] = []
        self.error: Exception = RuntimeError("the provider is down")
        self.free_at = 0.0
        self.has_lock = True
        self.threads = 1

    def make_instance(self) -> Instance:
        return SlowInstance(self)

    def add_stuck(self, count: int, takes_s: float, *, is_awaited: bool = True) -> list[TxId]:
        """Add decided branches whose voter and coordinator are gone."""
        txids = [new_txid() for _ in range(count)]
        for txid in txids:
            self.store[txid] = None
            self.failing[txid] = takes_s
            self.nodes[0].consensus.log.append(Decide(txid, Verdict.ABORT, ("stock",) * is_awaited, "", "", 0))
        return txids

    async def commit_stuck(self, takes_s: float) -> TxId:
        txid = await self.call()
        self.failing[txid] = takes_s
        await self.commit(txid)
        return txid

    async def measure_share(self, seconds: float) -> float:
        """Return the share of the next ``seconds`` that failing attempts take."""
        began = now()
        await asyncio.sleep(seconds)
        return sum(each.took_s for each in self.failures if each.began >= began) / seconds

    async def retry(self, *txids: TxId) -> None:
        for served in self.nodes:
            await (await Caller.of(served)).ask("retry_outcomes", "stock", list(txids))


class SlowInstance(Instance):
    def __init__(self, shop: Shop) -> None:
        super().__init__(shop.store, reports_repeats=True)
        self._shop = shop
        self._parallel_calls = shop.threads
        self._running: list[tuple[float, Request]] = []
        self._free_at = 0.0

    def state_trouble(self) -> str:
        is_hung = not self._shop.has_lock and now() < self._free_at < now() + 25
        return "a function has exceeded its time limit" * is_hung

    def abort(self, txid: TxId) -> None:
        if txid in self._shop.failing:
            raise self._shop.error
        super().abort(txid)

    def run(self, batch: Sequence[Request]) -> Sequence[tuple[Request, Reply]]:
        shop = self._shop
        for request in batch:
            if same := [at for at, each in self._running if each == request]:  # a duplicate shares the call
                self._running.append((same[0], request))
                continue
            shop.free_at = max(shop.free_at if shop.has_lock else self._free_at, now())
            if request.txid in shop.failing and not isinstance(request, Prepare):
                shop.failures.append(Attempt(request.txid, shop.free_at, shop.failing[request.txid]))
                shop.free_at += shop.failing[request.txid]
            self._free_at = shop.free_at
            self._running.append((shop.free_at, request))
        due = [request for at, request in self._running if at <= now()]
        self._running = sorted((each for each in self._running if each[0] > now()), key=itemgetter(0))
        return super().run(due)

    def due_ms(self) -> int | None:
        return NOW_MS + math.ceil(1000 * (self._running[0][0] - now())) if self._running else None


@asynccontextmanager
async def running(instances: int) -> AsyncIterator[Shop]:
    async with test_voters.running("n1", "n2", kind=Shop) as shop:
        for _ in range(instances):
            await shop.start()
        yield shop


@pytest.mark.parametrize(("instances", "takes_s"), [(1, 2), (4, 2), (2, 10)])
async def test_one_stuck_order_takes_a_tenth_of_the_time(instances: int, takes_s: float) -> None:
    async with running(instances) as shop:
        await shop.commit_stuck(takes_s)
        await asyncio.sleep(5 * takes_s)
        assert len(shop.failures) <= 3
        assert 0.05 < await shop.measure_share(55 * takes_s) <= 0.1


async def test_stuck_order_that_looks_like_an_outage_is_paced_too() -> None:
    async with running(2) as shop:
        shop.error = TimeoutError()
        await shop.commit_stuck(2)
        await asyncio.sleep(30)
        assert await shop.measure_share(110) <= 0.1


async def test_end_of_an_outage_ends_the_pause() -> None:
    async with running(1) as shop:
        shop.error = TimeoutError()
        (instance,) = shop.instances
        instance.state_trouble = lambda: "the store is down" * bool(shop.failing)
        txid = await shop.commit_stuck(10)
        await asyncio.sleep(60)
        shop.failing.clear()
        assert await shop.finisher(txid, 6)


def test_outage_ends_one_pause_in_each_streak_of_failures() -> None:
    queue = RetryQueue[str](0.1, running_max=1, tolerated=0)
    queue.add("order", 2)
    for at_s, is_resumed in (0, True), (2, False), (600, True):
        queue.record_failure(at_s, cost_s=1)
        queue.resume_on_trial(at_s + 1)
        assert queue.is_due(at_s + 1) == is_resumed


@pytest.mark.parametrize("takes_s", [0.001, 2])
async def test_many_stuck_orders_take_a_tenth_of_the_time_even_under_a_new_leader(takes_s: float) -> None:
    async with running(2) as shop:
        shop.add_stuck(600, takes_s)
        await asyncio.sleep(2 + 6 * takes_s)
        seconds = 10 + 80 * takes_s
        shop.failures.clear()
        assert await shop.measure_share(seconds) <= 0.1
        assert 0 < len(shop.failures) < 21 * seconds
        shop.nodes[0].consensus.log.lead(shop.nodes[1].consensus)
        shop.failures.clear()
        await asyncio.sleep(seconds)
        assert sum(each.took_s for each in shop.failures) <= 0.1 * seconds + 5 * takes_s


async def test_participant_with_threads_is_retried_more_often() -> None:
    async with running(0) as shop:
        shop.threads = 8
        await shop.start()
        await shop.commit_stuck(2)
        await asyncio.sleep(10)
        assert 0.04 < await shop.measure_share(90) / shop.threads <= 0.1


@pytest.mark.parametrize("are_newer", [True, False])
async def test_inherited_outcomes_do_not_wait_for_the_stuck_ones_among_them(are_newer: bool) -> None:
    async with running(0) as shop:
        older, newer = shop.add_stuck(20, 3), shop.add_stuck(20, 3)
        healthy = newer if are_newer else older
        for txid in healthy:
            del shop.failing[txid]
        await asyncio.sleep(3)
        await shop.start()
        await asyncio.sleep(12)
        assert all(shop.store[txid] for txid in healthy)


async def test_one_success_ends_the_pause_for_all() -> None:
    async with running(2) as shop:
        shop.add_stuck(100, 2)
        await asyncio.sleep(20)
        shop.failing.clear()
        await asyncio.sleep(62)  # ten times the first three attempts, which ran together
        assert all(shop.store.values())


async def test_brief_failure_does_not_wait_for_a_stuck_order() -> None:
    async with running(2) as shop:
        await shop.commit_stuck(10)
        await asyncio.sleep(45)
        txid = await shop.commit_stuck(0.01)
        await asyncio.sleep(2)
        del shop.failing[txid]
        assert await shop.finisher(txid, 4)


@pytest.mark.parametrize("at", [0, 1], ids=["leader", "follower"])
async def test_outcome_of_a_killed_instance_does_not_wait_for_new_stuck_orders(at: int) -> None:
    async with running(2) as shop:
        shop.add_stuck(5, 2)
        await asyncio.sleep(15)
        txid = await shop.call(at=at)
        (voter,) = [each for each in shop.instances if txid in each.voted]
        voter.hangs_in = txid
        await shop.commit(txid, at=at)
        await asyncio.sleep(2)
        shop.add_stuck(5, 2)
        await voter.worker._nodes.stop()
        assert await shop.finisher(txid, 1)


async def test_outcome_of_a_dead_coordinator_does_not_wait_for_new_stuck_orders() -> None:
    async with running(2) as shop:
        shop.add_stuck(5, 2)
        await asyncio.sleep(15)
        txid = new_txid()
        await (await Caller.of(shop.nodes[1])).ask("call", txid, "stock", 1, 5_000, 5_000)
        shop.nodes[0].consensus.log.append(Decide(txid, Verdict.COMMIT, ("stock",), "", "", 0))
        await asyncio.sleep(3)
        shop.add_stuck(5, 2)
        assert await shop.finisher(txid, 10)


async def test_one_slow_failure_does_not_wait_for_the_whole_backlog() -> None:
    async with running(2) as shop:
        shop.add_stuck(40, 2)
        await asyncio.sleep(20)
        txid = await shop.call(at=0)
        shop.failing[txid] = 2
        await shop.commit(txid, at=0)
        await asyncio.sleep(2.2)
        del shop.failing[txid]
        assert await shop.finisher(txid, 60)


async def test_follower_delivers_if_the_leader_has_only_a_broken_instance() -> None:
    async with running(2) as shop:
        broken, healthy = shop.instances
        await healthy.worker._nodes._links[0].stop()
        broken.errors = [TimeoutError()] * 1000
        broken.state_trouble = lambda: "the store is down"
        shop.store[txid := new_txid()] = None
        shop.nodes[0].consensus.log.append(Decide(txid, Verdict.COMMIT, ("stock",), "", "", 0))
        assert await shop.finisher(txid, 40) is healthy


@pytest.mark.parametrize("names_it", [True, False])
async def test_operator_retries_at_once(names_it: bool) -> None:
    async with running(2) as shop:
        txids = shop.add_stuck(20 if names_it else 1, 10)
        await asyncio.sleep(60)
        del shop.failing[txids[0]]
        await shop.retry(*txids[:names_it])
        assert await shop.finisher(txids[0], 0.1)


async def test_operator_names_one_of_the_outcomes_that_no_node_delivers() -> None:
    async with running(1) as shop:
        txids = shop.add_stuck(8, 2, is_awaited=False)
        await asyncio.sleep(90)
        for txid in txids[:3]:
            del shop.failing[txid]
            await shop.retry(txid)
            assert await shop.finisher(txid, 2.1)


async def test_function_that_runs_past_its_limit_in_each_instance_is_paced() -> None:
    """An instance reports an outage while such a function blocks it, and the function's error comes much later."""
    async with running(2) as shop:
        shop.has_lock = False
        await shop.commit_stuck(30)
        await asyncio.sleep(100)
        assert len(shop.failures) <= 3
        assert await shop.measure_share(660) <= 0.1


@pytest.mark.parametrize("fault", ["frozen", "hung"])
async def test_time_in_the_queue_of_a_stalled_instance_causes_no_pause(fault: str) -> None:
    async with running(2) as shop:
        txid = await shop.call(at=0)
        shop.failing[txid] = 1
        (voter,) = [each for each in shop.instances if txid in each.voted]
        link = voter.worker._nodes._links[0]
        received: list[tuple[Any, ...]] = []
        serve = link.on_request

        def hold(conn: Connection, number: int, method: str, params: list[Any]) -> None:
            if fault == "hung" and method != "commit":
                serve(conn, number, method, params)
            else:
                received.append((conn, number, method, params))

        link.on_request = hold
        await shop.commit(txid, at=0)
        await asyncio.sleep(25)
        del link.on_request
        for request in received:
            link.on_request(*request)
        await asyncio.sleep(3)
        shop.failing.clear()
        assert await shop.finisher(txid, 25)


async def test_pause_follows_the_duration_that_the_instance_reports() -> None:
    async with serving_one() as served:
        bank = await Bank("stock", commit=SILENCE).join(served)
        txid = decided(served, "stock")
        for times in range(1, 5):
            await bank.hears("commit", txid, times)
            await asyncio.sleep(15)  # it waits behind other requests
            bank.speak(RpcError(INTERNAL, "the provider is down", {TOOK_MS: 300}))
            await asyncio.sleep(3.1)
            assert bank.silent


async def test_voter_that_cannot_work_asks_for_the_first_try_only_once() -> None:
    async with running(2) as shop:
        shop.failing[txid := new_txid()] = 2
        await (await Caller.of(shop.nodes[1])).ask("call", txid, "stock", 1, 5_000, 5_000)
        (voter,) = [each for each in shop.instances if txid in each.voted]
        voter.state_trouble = lambda: "the store is down"
        voter.worker._health.report_changes()
        await asyncio.sleep(1)
        await shop.commit(txid, at=0)
        await asyncio.sleep(60)
        assert await shop.measure_share(110) <= 0.1


async def test_first_retry_is_left_to_the_leader() -> None:
    async with running(2) as shop:
        await shop.commit_stuck(0.3)
        await asyncio.sleep(3)
        assert len(shop.failures) <= 3


async def test_new_instance_ends_the_pause() -> None:
    async with running(1) as shop:
        txid = await shop.commit_stuck(10)
        await asyncio.sleep(60)
        shop.failing.clear()
        await shop.start()
        assert await shop.finisher(txid, 0.1)


async def test_follower_retries_while_the_leader_has_no_connection() -> None:
    async with running(1) as shop:
        txid = await shop.commit_stuck(0.01)
        await asyncio.sleep(10)
        assert [each.node.delivery.count_pending("stock") for each in shop.nodes] == [1, 0]
        await shop.instances[0].worker._nodes._links[0].stop()
        shop.failing.clear()
        assert await shop.finisher(txid, 6)


async def test_caller_at_a_follower_is_answered_after_the_leader_has_delivered() -> None:
    async with running(2) as shop:
        shop.failing[txid := new_txid()] = 0.01
        submit = (await Caller.of(shop.nodes[1])).submit(txid, "stock", timeout_ms=60_000, wait="completed")
        await asyncio.sleep(10)
        assert not submit.done()
        shop.failing.clear()
        await asyncio.wait_for(submit, 6)
        assert not any(each.node.delivery.count_pending("stock") for each in shop.nodes)


@pytest.mark.parametrize("error", [TimeoutError(), DatabaseBusy("a row is locked")], ids=["function", "lock"])
async def test_instances_share_the_tenth_for_outcomes_that_no_node_delivers(error: Exception) -> None:
    async with running(4) as shop:
        shop.error = error
        (txid,) = shop.add_stuck(1, 1, is_awaited=False)
        await asyncio.sleep(60)
        assert 0.02 < await shop.measure_share(200) <= 0.1
        assert not any(each.node.delivery.count_pending("stock") for each in shop.nodes)
        shop.failing.clear()
        await shop.retry()
        assert await shop.finisher(txid, 6)
