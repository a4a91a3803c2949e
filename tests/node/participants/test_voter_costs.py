"""The work of finding voters does not grow with the number of instances."""

import asyncio
import sys
from collections.abc import Sequence

import pytest

from raftcoord.core.tables.decisions import Decide
from raftcoord.participants.worker import Worker
from raftcoord.types import TxId, Verdict
from tests.node.participants.test_voters import Instance, World, running
from tests.node.world import Bank, Caller, serving_one

VIRTUAL_TIMEOUT_S = 300


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[Sequence[TxId]]:
    """The txids of each VOTE_AGES request that an instance has received."""
    received: list[Sequence[TxId]] = []
    list_vote_ages = Worker.list_vote_ages

    def record(worker: Worker, txids: Sequence[TxId]) -> list[int | None]:
        received.append(txids)
        return list_vote_ages(worker, txids)

    monkeypatch.setattr(Worker, "list_vote_ages", record)
    return received


async def start_many(world: World, count: int) -> list[Instance]:
    instances = await asyncio.gather(*(world.start() for _ in range(count)))
    await asyncio.sleep(2)
    return instances


@pytest.mark.parametrize("count", [60, 120])
async def test_sweep_that_finds_a_running_transaction_starts_no_search(
    count: int, requests: list[Sequence[TxId]]
) -> None:
    async with running("n1") as world:
        voter = await world.start()
        *_, other = await start_many(world, count - 1)
        txid = await world.call()
        other.worker._agenda.request("sweep")
        await asyncio.sleep(0.01)
        assert txid in other.worker._doubts
        await world.commit(txid)
        assert await world.finisher(txid, 2) is voter
        assert txid not in other.worker._doubts
        assert not requests


async def test_searches_send_as_many_requests_to_20_instances_as_to_80(requests: list[Sequence[TxId]]) -> None:
    async with running() as world:
        client = await Caller.of(world.nodes[0])
        voter = await world.start()
        costs = []
        for more in (19, 60):
            await start_many(world, more)
            requests.clear()
            for _ in range(100):
                await client.decide(await world.call(), Verdict.COMMIT, "stock")  # this node has no record of the vote
                await asyncio.sleep(0.02)
            await asyncio.sleep(0.5)
            costs.append(len(requests))
            assert set(world.store.values()) == {voter}
        assert 0 < costs[1] < 1.3 * costs[0]


@pytest.mark.parametrize("count", [5, 40])
async def test_queries_of_all_instances_share_one_search(count: int, requests: list[Sequence[TxId]]) -> None:
    async with running("n1") as world:
        voter = await world.start()
        others = await start_many(world, count - 1)
        txid = await world.call()
        world.nodes[0].node.sessions.all_sessions("stock")[0].votes.take(txid)
        world.nodes[0].consensus.log.append(Decide(txid, Verdict.ABORT, (), "", "", 0))
        for other in others:
            other.worker._agenda.request("sweep")
        await asyncio.sleep(4 * count / 1000 + 0.05)
        assert world.store[txid] is voter
        assert requests == [[txid]] * count


async def test_calls_for_a_connection_are_the_same_with_5_and_200_instances() -> None:
    calls = 0

    def count(frame: object, event: str, argument: object) -> None:
        nonlocal calls
        calls += event == "call"

    async with serving_one() as served:
        sessions = served.node.sessions
        costs = []
        for numbers in (range(5), range(5, 200)):
            for number in numbers:
                bank = Bank("bank")
                bank.instance = str(number)
                await bank.join(served)
            last = sessions.all_sessions("bank")[-1]
            calls = 0
            before = sys.getprofile()
            sys.setprofile(count)
            try:
                sessions.remove(last, "it reconnects")
                sessions.add("bank", last.instance, last.endpoint)
            finally:
                sys.setprofile(before)
            costs.append(calls)
        assert costs[1] < 1.1 * costs[0]
