"""A planned stop loses no submit."""

import asyncio

from raftcoord.node.node import DRAIN_TIMEOUT_S
from raftcoord.rpc import codes
from raftcoord.rpc.codes import RpcError
from raftcoord.rpc.connection import CLOSING
from raftcoord.types import State
from tests.node.local_consensus import Log
from tests.node.world import SILENCE, YES, Bank, Caller, End, dial, new_txid, serving, serving_one
from tests.support.until import async_until


async def test_stop_waits_for_the_slowest_vote_of_a_default_submit() -> None:
    async with serving_one() as served:
        bank = await Bank("bank", prepare=SILENCE).join(served)
        answer = (await Caller.of(served)).submit(new_txid(), "bank")
        await async_until(lambda: bank.silent)
        stopping = asyncio.create_task(served.node.stop())
        await asyncio.sleep(3.9)
        bank.speak(YES)
        assert (await answer)[0] == State.COMMITTED
        await stopping


async def test_stop_does_not_wait_for_a_long_timeout() -> None:
    async with serving_one() as served:
        bank = await Bank("bank", prepare=SILENCE).join(served)
        answer = (await Caller.of(served)).submit(new_txid(), "bank", timeout_ms=60_000)
        await async_until(lambda: bank.silent)
        async with asyncio.timeout(DRAIN_TIMEOUT_S + 1):
            await served.node.stop()
        await asyncio.gather(answer, return_exceptions=True)


async def test_port_stays_open_while_clients_move_to_other_nodes() -> None:
    """A submit that crosses the close has an unknown result, so its client must abort it."""
    async with serving(Log("n1", "n2", "n3")) as (served, *_):
        client = await Caller.of(served)
        stopping = asyncio.create_task(served.node.stop())
        for _ in range(5):
            await asyncio.sleep(0.1)
            refusal = await client.refused("submit", new_txid(), {"bank": 1}, 5000, "decided")
            assert (refusal.code, "is stopping" in refusal.message) == (codes.UNAVAILABLE, True)
        await stopping


async def test_request_that_crosses_the_close_had_no_effect() -> None:
    async with serving_one() as served:
        bank = await Bank("bank", prepare=SILENCE).join(served)
        conn, _ = await dial(served, End(), "client", {"name": "test", CLOSING: True})
        running = Caller(conn).submit(new_txid(), "bank")
        await async_until(lambda: bank.silent)
        assert served.node._server is not None
        served.node._server.close()
        crossing = Caller(conn).submit(new_txid(), "bank")
        errors = await asyncio.gather(running, crossing, return_exceptions=True)
        found = [error.code for error in errors if isinstance(error, RpcError)]
        assert found == [codes.CONNECTION_LOST, codes.UNAVAILABLE]
