"""A node finds the instance that voted, and gives the outcome to another only if the voter cannot finish."""

import asyncio
import random
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from itertools import product
from typing import Any

import pytest

from raftcoord import AsyncClient, limits
from raftcoord._internal.env import Env
from raftcoord.admin.instance_reader import InstanceReader
from raftcoord.api.messages import voters
from raftcoord.config import Address
from raftcoord.core.tables.decisions import Decide
from raftcoord.limits import WorkerBounds
from raftcoord.node.participants.voters import _ALWAYS_POLLED_MAX
from raftcoord.participants.interface import Participant, Prepare, RepeatedVote, Reply, Request
from raftcoord.participants.interface.outages import DatabaseBusy
from raftcoord.participants.worker import Worker
from raftcoord.participants.worker.own_votes import FAILURES_MAX
from raftcoord.rpc.connection import Connection
from raftcoord.types import Payload, TxId, Verdict, Vote
from tests.node.local_consensus import Log
from tests.node.world import NO, NOW_MS, SILENCE, Bank, Caller, Served, new_txid, serving
from tests.support.memory import Here
from tests.support.until import async_until

VIRTUAL_TIMEOUT_S = 300

Store = dict[TxId, "Instance | None"]
"""The instance that has finished each branch, or None while the branch is prepared."""


class Instance(Participant):
    def __init__(self, store: Store, *, reports_repeats: bool) -> None:
        self.store = store
        self._reports_repeats = reports_repeats
        self.voted: set[TxId] = set()
        self.prepare_s = 0.0
        self._due: list[tuple[float, Request]] = []
        self.errors: list[Exception] = []
        """The errors of the next commits."""
        self.hangs_in: TxId | None = None
        self.worker: Worker
        self.task: asyncio.Task[None]

    def identity(self) -> str:
        return "ab" * 16

    def join(self, cluster: str) -> None:
        pass

    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        if self.store.get(txid):
            return Vote.no("it has finished")
        if txid in self.store:
            return RepeatedVote(*Vote.yes()) if self._reports_repeats else Vote.yes()
        self.store[txid] = None
        self.voted.add(txid)
        return Vote.yes()

    def commit(self, txid: TxId) -> None:
        if self.errors:
            raise self.errors.pop()
        self.abort(txid)

    def abort(self, txid: TxId) -> None:
        self.store[txid] = self.store.get(txid) or self

    def prepared(self) -> Collection[TxId]:
        return [txid for txid, finisher in self.store.items() if finisher is None]

    def run(self, batch: Sequence[Request]) -> Sequence[tuple[Request, Reply]]:
        now = asyncio.get_running_loop().time()
        for each in batch:
            if isinstance(each, Prepare):
                self._due.append((now + self.prepare_s, each))
            elif each.txid != self.hangs_in:
                self._due.append((max([now, *(at for at, earlier in self._due if earlier.txid == each.txid)]), each))
        due = [request for at, request in self._due if at <= now]
        self._due = [(at, request) for at, request in self._due if at > now]
        return super().run(due)

    def due_ms(self) -> int | None:
        return NOW_MS + 1 if self._due else None


class World:
    def __init__(self, nodes: list[Served], tasks: asyncio.TaskGroup) -> None:
        self.nodes = nodes
        self.store: Store = {}
        self.instances: list[Instance] = []
        self.reports_repeats = True
        self._tasks = tasks

    def make_instance(self) -> Instance:
        return Instance(self.store, reports_repeats=self.reports_repeats)

    async def start(self) -> Instance:
        instance = self.make_instance()
        addresses = [Address("127.0.0.1", served.node.client_port) for served in self.nodes]
        env = Env(self.nodes[0].clock, random.Random(len(self.instances)))
        instance.worker = Worker(instance, "stock", addresses, env, executor=Here())
        instance.task = self._tasks.create_task(instance.worker.run())
        self.instances.append(instance)
        await async_until(lambda: all(link.conn for link in instance.worker._nodes._links))
        await asyncio.sleep(0.1)
        return instance

    async def call(self, txid: TxId | None = None, *, at: int = -1) -> TxId:
        """Prepare a branch through a node, by default the last one, which is not the leader."""
        txid = txid or new_txid()
        await (await Caller.of(self.nodes[at])).ask("call", txid, "stock", 1, 120_000, 5_000)
        return txid

    async def commit(self, txid: TxId, *, at: int = -1) -> None:
        await (await Caller.of(self.nodes[at])).decide(txid, Verdict.COMMIT, "stock")

    async def finisher(self, txid: TxId, within_s: float) -> Instance | None:
        await asyncio.sleep(within_s)
        return self.store[txid]


@asynccontextmanager
async def running[W: World](*names: str, kind: type[W] = World) -> AsyncIterator[W]:
    async with serving(Log(*(names or ("n1", "n2")))) as nodes, asyncio.TaskGroup() as tasks:
        await asyncio.sleep(60)
        yield (world := kind(nodes, tasks))
        for instance in world.instances * 2:
            instance.worker.stop()


async def test_ordinary_transactions_need_no_other_message(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as world:
        await world.start()
        await world.start()
        client = await Caller.of(world.nodes[-1])
        methods = set()
        receive = Connection.receive

        def record(conn: Connection, message: Any) -> None:
            methods.update(each for each in message[1:3] if isinstance(each, str))
            receive(conn, message)

        monkeypatch.setattr(Connection, "receive", record)
        await asyncio.gather(*(client.submit(new_txid(), "stock", wait="completed") for _ in range(20)))
        await asyncio.sleep(5)
        assert set(world.store.values()) == set(world.instances)
        assert methods - {"ping", "report"} == {"submit", "prepare", "commit"}


async def test_node_without_a_record_asks_for_the_voter() -> None:
    async with running() as world:
        await world.start()
        second = await world.start()
        world.nodes[-1].node.sessions.all_sessions("stock")[0].has_outage = True  # the vote goes to the second
        txid = await world.call()
        await world.commit(txid, at=0)
        assert await world.finisher(txid, 0.1) is second


async def test_sweep_of_another_instance_leaves_the_branch_to_the_voter() -> None:
    """No decision names this branch, so only a query brings its outcome."""
    async with running() as world:
        voter = await world.start()
        txid = await world.call()
        world.nodes[0].consensus.log.append(Decide(txid, Verdict.ABORT, (), "", "", 0))
        await world.start()
        assert await world.finisher(txid, 0.1) is voter


async def test_voter_that_reconnects_last_keeps_its_branch() -> None:
    async with running("n1") as world:
        voter = await world.start()
        txid = await world.call()
        await world.start()
        (link,) = voter.worker._nodes._links
        await link.stop()
        world.nodes[0].node.sessions.live_sessions("stock")[-1].endpoint.close("the network has failed")
        await world.commit(txid)
        await asyncio.sleep(1)
        link.start()
        assert await world.finisher(txid, 0.5) is voter


@pytest.mark.parametrize("reports_repeats", [True, False])
@pytest.mark.parametrize("after_s", [0.05, 1])
async def test_repeated_prepare_does_not_change_the_voter(reports_repeats: bool, after_s: float) -> None:
    async with running() as world:
        world.reports_repeats = reports_repeats
        await world.start()
        second = await world.start()
        first_session = world.nodes[0].node.sessions.all_sessions("stock")[0]
        first_session.has_outage = True
        txid = await world.call(at=0)
        first_session.has_outage = False
        await asyncio.sleep(after_s)
        await world.call(txid)
        await world.commit(txid)
        assert await world.finisher(txid, 0.1) is second


@pytest.mark.parametrize("reports_repeats", [True, False])
async def test_voter_cancels_a_refused_order_that_has_reached_two_nodes(reports_repeats: bool) -> None:
    """The other participant refuses while the prepares are queued, running, or still on their way."""
    async with running() as world:
        world.reports_repeats = reports_repeats
        instances = [await world.start(), await world.start()]
        shop = await Bank("shop", prepare=SILENCE).join(*world.nodes)
        world.nodes[0].node.sessions._by_name["stock"].reverse()  # the nodes prefer different instances
        callers = [await Caller.of(served) for served in world.nodes]
        for first_s, second_s, apart_s in product((0, 0.01, 0.3), (0.025, 0.1), (0, 0.05)):
            instances[0].prepare_s = first_s
            instances[1].prepare_s = second_s
            for ordered in (callers, callers[::-1]):
                txid = new_txid()
                for caller in ordered:
                    caller.submit(txid, "stock", "shop").cancel()
                    await asyncio.sleep(apart_s)
                await async_until(lambda: len(shop.silent) == 2)
                shop.reply(*shop.silent.pop(), NO)
                await asyncio.sleep(0.5)
                shop.speak(NO)
                finisher = await world.finisher(txid, 1)
                assert finisher is not None
                assert all(txid not in each.voted for each in instances if each is not finisher)
        assert all(each.voted for each in instances)


async def test_prepare_that_follows_the_search_for_an_abort_is_refused() -> None:
    async with running() as world:
        slow = await world.start()
        late = await world.start()
        slow.hangs_in = txid = new_txid()
        world.nodes[-1].consensus.behind = True
        await (await Caller.of(world.nodes[0])).decide(txid, Verdict.ABORT, "stock")
        await asyncio.sleep(0.1)
        world.nodes[-1].node.sessions.all_sessions("stock")[0].has_outage = True
        await world.call(txid)
        assert not late.voted


async def test_large_fleet_that_cannot_report_repeats_is_searched_after_a_disconnect() -> None:
    async with running("n1", "n2", "n3") as world:
        world.reports_repeats = False
        await asyncio.gather(*(world.start() for _ in range(_ALWAYS_POLLED_MAX + 1)))
        txid = await world.call()
        (voter,) = [each for each in world.instances if each.voted]
        await world.nodes[-1].node._close()
        sessions = world.nodes[0].node.sessions.all_sessions("stock")
        next(each for each in sessions if each.instance == voter.worker._instance.id).failed_prepares.add(0.1)
        await asyncio.sleep(0.1)
        await world.call(txid, at=0)
        await world.commit(txid, at=0)
        assert await world.finisher(txid, 0.3) is voter


@pytest.mark.parametrize(
    ("error", "count", "is_kept"),
    [
        (RuntimeError("it fails"), FAILURES_MAX - 1, True),
        (RuntimeError("it fails"), 100, False),
        (DatabaseBusy("a row is locked"), FAILURES_MAX + 1, True),
    ],
)
async def test_voter_loses_the_branch_only_after_repeated_failures(error: Exception, count: int, is_kept: bool) -> None:
    async with running() as world:
        voter = await world.start()
        txid = await world.call()
        other = await world.start()
        voter.errors = [error] * count
        await world.commit(txid)
        assert await world.finisher(txid, 2) is (voter if is_kept else other)


async def test_silent_voter_loses_the_branch_after_five_seconds() -> None:
    async with running() as world:
        voter = await world.start()
        txid = await world.call()
        other = await world.start()
        for link in voter.worker._nodes._links:
            link.on_request = lambda *_: None  # as in a frozen process
        await world.commit(txid)
        assert await world.finisher(txid, 4.9) is None
        assert await world.finisher(txid, 0.2) is other


async def test_voter_with_a_slow_prepare_is_probed_before_it_counts_as_silent() -> None:
    async with running() as world:
        voter = await world.start()
        voter.prepare_s = 9
        caller = await Caller.of(world.nodes[-1])
        caller.begin("call", txid := new_txid(), "stock", 1, 120_000, 20_000).cancel()
        await asyncio.sleep(0.1)
        await world.start()
        await asyncio.sleep(6)
        await caller.decide(txid, Verdict.ABORT, "stock")
        assert await world.finisher(txid, 4) is voter


async def test_voter_that_is_busy_with_one_function_keeps_the_branch_longer() -> None:
    async with running() as world:
        voter = await world.start()
        voter.hangs_in = txid = await world.call()
        other = await world.start()
        await world.commit(txid)
        assert await world.finisher(txid, 19.9) is None
        assert await world.finisher(txid, 0.2) is other


async def test_voter_that_answers_other_requests_keeps_the_branch_longer() -> None:
    async with running("n1") as world:
        voter = await world.start()
        voter.hangs_in = txid = await world.call()
        later = [await world.call() for _ in range(6)]
        other = await world.start()
        await world.commit(txid)
        for each in later:
            assert await world.finisher(txid, 3) is None
            await world.commit(each)
        assert await world.finisher(txid, 2.5) is other
        assert {world.store[each] for each in later} == {voter}


async def test_operator_lists_the_branches_despite_a_frozen_instance() -> None:
    async with running("n1", "n2", "n3") as world:
        frozen = await world.start()
        txid = await world.call()
        await world.start()
        for link in frozen.worker._nodes._links:
            link.on_request = lambda *_: None
        addresses = [f"127.0.0.1:{each.node.client_port}" for each in world.nodes]
        async with AsyncClient.from_addresses(addresses) as client:
            assert await InstanceReader(client, "stock").list_txids(10) == ([txid], 0)


async def test_stop_waits_twenty_seconds_at_most(caplog: pytest.LogCaptureFixture) -> None:
    async with running() as world:
        voter = await world.start()
        txid = await world.call()
        other = await world.start()
        voter.worker.stop()
        await asyncio.sleep(limits.VOTER_WAIT_MS / 1000 - 0.1)
        assert not voter.task.done()
        await asyncio.sleep(0.2)
        assert voter.task.done()
        assert f"The oldest is transaction {txid}" in caplog.text
        await world.commit(txid)
        assert await world.finisher(txid, 0.1) is other


async def test_stop_does_not_wait_for_a_branch_that_another_instance_has_finished() -> None:
    async with running() as world:
        voter = await world.start()
        txid = await world.call()
        other = await world.start()
        other.abort(txid)
        voter.worker.stop()
        await asyncio.wait_for(voter.task, WorkerBounds.sweep_interval_s / 10)


async def test_unknown_notification_closes_the_connection() -> None:
    async with running("n1") as world:
        (link,) = (await world.start()).worker._nodes._links
        conn = link.conn
        assert conn is not None
        conn.notify(voters.ABORTED, [])
        await async_until(lambda: conn.closed)
