"""The instances of a participant share a backlog, and still resolve the branches that the leader cannot deliver."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager

import pytest

from raftcoord._internal.env import Env
from raftcoord.config import Address
from raftcoord.limits import WorkerBounds
from raftcoord.participants import worker
from raftcoord.participants.interface import Participant
from raftcoord.participants.worker.in_doubt import BACKLOG_MIN, InDoubtBranches
from raftcoord.types import Payload, TxId, Verdict, Vote
from tests.node.world import Served, decided, new_txid, serving_one
from tests.support.memory import Here
from tests.support.until import async_until

VIRTUAL_TIMEOUT_S = 120


class SharedStore(Participant):
    """The state of all instances. It counts their calls."""

    def __init__(self, prepared: Collection[TxId]) -> None:
        self.branches = set(prepared)
        self.calls = Counter[str]()

    def identity(self) -> str:
        return "ab" * 16

    def join(self, cluster: str) -> None:
        pass

    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        raise AssertionError("nothing is submitted")

    def commit(self, txid: TxId) -> None:
        self.calls["commit"] += 1
        self.branches.discard(txid)

    def abort(self, txid: TxId) -> None:
        self.calls["abort"] += 1
        self.branches.discard(txid)

    def prepared(self) -> Collection[TxId]:
        self.calls["prepared"] += 1
        return list(self.branches)


@asynccontextmanager
async def running_instances(served: Served, store: SharedStore, count: int) -> AsyncIterator[None]:
    addresses = [Address("127.0.0.1", served.node.client_port)]
    workers = [
        worker.Worker(store, "stock", addresses, Env(served.clock, random.Random(seed)), executor=Here())
        for seed in range(count)
    ]
    async with asyncio.TaskGroup() as group:
        for each in workers:
            group.create_task(each.run())
        yield
        for each in workers:
            each.stop()


@pytest.mark.parametrize("instances", [2, 10])
async def test_backlog_is_committed_once_however_many_instances_start(instances: int) -> None:
    async with serving_one() as served:
        store = SharedStore([decided(served, "stock") for _ in range(2 * BACKLOG_MIN)])
        async with running_instances(served, store, instances):
            await asyncio.sleep(20)
        assert not store.branches
        assert store.calls["commit"] == 2 * BACKLOG_MIN
        assert store.calls["prepared"] <= 3 * instances


@pytest.mark.parametrize(("committed", "undecided"), [(0, 3), (2 * BACKLOG_MIN, 3), (0, BACKLOG_MIN)])
async def test_undecided_branches_are_aborted_after_their_grace(committed: int, undecided: int) -> None:
    async with serving_one() as served:
        orphans = [new_txid() for _ in range(undecided)]
        store = SharedStore([*orphans, *(decided(served, "stock") for _ in range(committed))])
        async with running_instances(served, store, 2):
            await asyncio.sleep(WorkerBounds.restored_grace_s + 0.5)
            assert not store.branches
        assert {served.decision(txid).verdict for txid in orphans} == {Verdict.ABORT}


def test_small_rest_of_a_backlog_is_queried_if_it_shrinks_slowly() -> None:
    txids = [new_txid() for _ in range(BACKLOG_MIN)]
    branches = InDoubtBranches(random.Random(0), WorkerBounds())
    branches.add_listed(set(txids), resolve_at=5.0, now=0.0)
    for txid in txids[:20]:
        branches.drop(txid)
    branches.add_listed(set(txids[20:]), resolve_at=6.0, now=1.0)
    assert branches.next_query_at() == 1.0


def test_backlog_keeps_a_branch_whose_prepare_is_repeated_during_a_listing() -> None:
    repeated, *others = (new_txid() for _ in range(BACKLOG_MIN))
    branches = InDoubtBranches(random.Random(0), WorkerBounds())
    branches.add_listed({repeated, *others}, resolve_at=5.0, now=0.0)
    for txid in others:
        branches.drop(txid)
    branches.add_listed(set(), resolve_at=6.0, now=1.0)
    branches.add_listed({repeated}, resolve_at=7.0, now=2.0)
    assert branches.next_query_at() == 2.0


async def test_few_branches_are_queried_at_once() -> None:
    async with serving_one() as served:
        store = SharedStore([decided(served, verdict=Verdict.ABORT) for _ in range(BACKLOG_MIN - 1)])
        await asyncio.sleep(60)  # a node that has just restarted first waits for the instances that have voted
        began = asyncio.get_running_loop().time()
        async with running_instances(served, store, 1):
            await async_until(lambda: not store.branches)
            assert asyncio.get_running_loop().time() - began < WorkerBounds.backlog_sweep_interval_s / 2
