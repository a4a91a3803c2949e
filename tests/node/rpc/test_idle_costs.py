"""Idle instances and clients add no Python calls to a transaction."""

import asyncio
import sys
from pathlib import Path

import pytest

from raftcoord.tls.authority import Authority
from raftcoord.tls.principals import Principal
from raftcoord.types import State, Verdict
from tests.node.local_consensus import Log
from tests.node.world import Bank, Caller, new_txid, serving, serving_one
from tests.tls.connections import open_as

TRANSACTIONS = 20
GAP_S = 0.04
"""Short enough for all transactions to fit between two of the checks that visit each connection once a second."""


async def count_calls(client: Caller, bank: str | None) -> float:
    """Return the calls per transaction. Without ``bank``, a transaction is only a decision."""
    calls = 0

    def count(frame: object, event: str, argument: object) -> None:
        nonlocal calls
        calls += event == "call"

    await asyncio.sleep(3.05 - asyncio.get_running_loop().time() % 1)
    before = sys.getprofile()
    sys.setprofile(count)
    try:
        for _ in range(TRANSACTIONS):
            answer = await (client.submit(new_txid(), bank) if bank else client.decide(new_txid(), Verdict.COMMIT))
            assert State(answer[0]) is State.COMMITTED
            await asyncio.sleep(GAP_S)
    finally:
        sys.setprofile(before)
    return calls / TRANSACTIONS


@pytest.mark.parametrize("idle", ["instances", "clients"])
async def test_calls_are_the_same_with_5_and_400(idle: str) -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        await Bank("bank").join(served)
        costs = []
        for numbers in (range(5), range(5, 400)):
            for number in numbers:
                if idle == "clients":
                    await (await Caller.of(served)).decide(new_txid())
                else:
                    bank = Bank("bank")
                    bank.instance = str(number)
                    await bank.join(served)
            await client.decide(new_txid())
            costs.append(await count_calls(client, "bank"))
        assert costs[1] < 1.1 * costs[0]


async def test_idle_connections_of_the_same_certificate_add_no_calls(tmp_path: Path) -> None:
    authority = Authority.init(tmp_path, "test")
    authority.issue(Principal.parse("node:n1"))
    web = authority.issue(Principal.parse("client:web"))
    async with serving(Log("n1"), certificates=tmp_path) as (served,):
        costs = []
        for more in (5, 95):
            callers = [Caller(await open_as(served, web)) for _ in range(more)]
            for caller in callers:
                await caller.decide(new_txid())
            costs.append(await count_calls(callers[-1], None))
        assert costs[1] < 1.1 * costs[0]
