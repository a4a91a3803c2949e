"""Large payloads for a participant that pauses take a bounded amount of memory, and abort nothing."""

import asyncio
from collections import Counter

import pytest

from raftcoord.limits import ConnectionBounds
from raftcoord.rpc import codes
from raftcoord.rpc.codes import RpcError
from raftcoord.types import State
from tests.node.world import Bank, Caller, new_txid, serving_one
from tests.support.until import async_until

PAYLOAD = "x" * 1_000_000


@pytest.mark.parametrize("instances", [1, 4, 12])
def test_payloads_for_paused_participant_commit_or_are_refused(instances: int) -> None:
    async def main() -> None:
        async with serving_one() as served:
            banks = [Bank("bank") for _ in range(instances)]
            for number, bank in enumerate(banks):
                bank.instance = str(number)
                await bank.join(served)
                bank.conns[0]._transport.pause_reading()
            client = await Caller.of(served)
            txids = [new_txid() for _ in range(240)]
            asked = [client.begin("submit", txid, {"bank": PAYLOAD}, 60_000, "decided") for txid in txids]
            await async_until(lambda: asked[-1].done())
            unsent = sum(conn.unsent_bytes for conn in served.node._server.connections)
            limit = ConnectionBounds.unsent_requests_bytes_max * (1 if instances == 1 else 2)
            assert unsent < limit + 2 * instances * len(PAYLOAD)
            for bank in banks:
                bank.conns[0]._transport.resume_reading()
            results = await asyncio.gather(*asked, return_exceptions=True)
            kinds = Counter(each.code if isinstance(each, RpcError) else State(each[0]) for each in results)
            assert set(kinds) == {State.COMMITTED, codes.OVERLOADED}
            assert sum(served.decision(txid) is not None for txid in txids) == kinds[State.COMMITTED]
            assert State((await client.submit(new_txid(), "bank"))[0]) is State.COMMITTED

    asyncio.run(main())


def test_hung_participant_leaves_room_for_another_that_pauses() -> None:
    async def main() -> None:
        async with serving_one() as served:
            hung = await Bank("hung").join(served)
            paused = await Bank("paused").join(served)
            for bank in hung, paused:
                bank.conns[0]._transport.pause_reading()
            client = await Caller.of(served)
            stuck = [client.begin("submit", new_txid(), {"hung": PAYLOAD}, 60_000, "decided") for _ in range(100)]
            await async_until(lambda: stuck[-1].done())
            asked = [client.begin("submit", new_txid(), {"paused": PAYLOAD}, 60_000, "decided") for _ in range(15)]
            await client.ask("node")  # all submits have arrived
            for bank in hung, paused:
                bank.conns[0]._transport.resume_reading()
            assert {State(answer[0]) for answer in await asyncio.gather(*asked)} == {State.COMMITTED}
            await asyncio.gather(*stuck, return_exceptions=True)

    asyncio.run(main())
