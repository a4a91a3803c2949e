"""A node finds the instance that voted, and gives the outcome to another only if the voter cannot finish."""

import asyncio
import random
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftcoord import limits
from raftcoord._internal.env import Env
from raftcoord.api.messages import voters
from raftcoord.config import Address
from raftcoord.core.tables.decisions import Decide
from raftcoord.limits import WorkerBounds
from raftcoord.participants.interface import Participant, Prepare, Reply, Request
from raftcoord.participants.interface.outages import DatabaseBusy
from raftcoord.participants.worker import Worker
from raftcoord.participants.worker.own_votes import FAILURES_MAX
from raftcoord.rpc.connection import Connection
from raftcoord.types import Payload, TxId, Verdict, Vote
from tests.node.local_consensus import Log
from tests.node.world import Caller, Served, new_txid, serving
from tests.support.memory import Here
from tests.support.until import async_until

VIRTUAL_TIMEOUT_S = 300

Store = dict[TxId, "Instance | None"]
"""The instance that has finished each branch, or None while the branch is prepared."""


class Instance(Participant):
    def __init__(self, store: Store) -> None:
        self.store = store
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
        self.store.setdefault(txid, None)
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
        return super().run([each for each in batch if isinstance(each, Prepare) or each.txid != self.hangs_in])


class World:
    def __init__(self, nodes: list[Served], tasks: asyncio.TaskGroup) -> None:
        self.nodes = nodes
        self.store: Store = {}
        self.instances: list[Instance] = []
        self._tasks = tasks

    async def start(self) -> Instance:
        instance = Instance(self.store)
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
async def running(*names: str) -> AsyncIterator[World]:
    async with serving(Log(*(names or ("n1", "n2")))) as nodes, asyncio.TaskGroup() as tasks:
        await asyncio.sleep(60)
        yield (world := World(nodes, tasks))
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


async def test_repeated_prepare_does_not_change_the_voter() -> None:
    async with running() as world:
        await world.start()
        second = await world.start()
        first_session = world.nodes[0].node.sessions.all_sessions("stock")[0]
        first_session.has_outage = True
        txid = await world.call(at=0)
        first_session.has_outage = False
        await asyncio.sleep(1)
        await world.call(txid)
        await world.commit(txid)
        assert await world.finisher(txid, 0.1) is second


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


@pytest.mark.parametrize("params", [[1], [b"short"], [bytes(16)] * (voters.TXIDS_MAX + 1)])
async def test_invalid_notification_closes_the_connection(params: list[Any]) -> None:
    async with running("n1") as world:
        (link,) = (await world.start()).worker._nodes._links
        conn = link.conn
        assert conn is not None
        conn.notify(voters.OPEN_VOTES, params)
        await async_until(lambda: conn.closed)
