"""A node's in-memory history of recent transactions."""

from dataclasses import replace

from raftcoord.api.messages.tracing import StepKind
from raftcoord.limits import NodeBounds
from raftcoord.rpc.codes import RpcError
from raftcoord.types import State
from tests.node.world import NOW_MS, SILENCE, Bank, Caller, new_txid, serving_one
from tests.support.until import async_until

BOUNDS = NodeBounds()


async def kinds(client: Caller, txid: bytes) -> list[str]:
    return [step[0] for step in (await client.ask("trace", txid))["steps"]]


async def test_trace_eviction_spares_open_transactions() -> None:
    async with serving_one(bounds=replace(BOUNDS, traces_max=3)) as served:
        bank, client = await Bank("a").join(served), await Caller.of(served)
        silent, open_txid = await Bank("b", commit=SILENCE).join(served), new_txid()
        await client.submit(open_txid, "b")
        await silent.hears("commit", open_txid)
        ended = [new_txid() for _ in range(5)]
        for txid in ended:
            served.clock.ms += 1
            await client.submit(txid, "a", wait="completed")
            await async_until(lambda: served.consensus.ledger.open_count == 1)
        assert len(bank.heard) == 10
        known = [txid for txid in (open_txid, *ended) if await kinds(client, txid)]
        assert known == [open_txid, *ended[-2:]]
        assert (await client.ask("trace", open_txid))["since_ms"] == NOW_MS + 4


async def test_repeated_steps_are_merged() -> None:
    async with serving_one(bounds=replace(BOUNDS, delivery_retry_ms_min=1, delivery_retry_ms_max=1)) as served:
        bank, client = await Bank("a", commit=RpcError("internal", "no")).join(served), await Caller.of(served)
        txid = new_txid()
        await client.submit(txid, "a")
        await bank.hears("commit", txid, times=20)
        steps = {step[0]: step for step in (await client.ask("trace", txid))["steps"]}
        assert steps[StepKind.SENT][4] >= 20
        assert list(steps) == ["submitted", "asked", "voted", "decided", "sent", "postponed"]


async def test_disabled_tracing_creates_no_events() -> None:
    async with serving_one(bounds=replace(BOUNDS, traces_max=0)) as served:
        assert not served.node.events.transactions_wanted
        _, client, txid = await Bank("a").join(served), await Caller.of(served), new_txid()
        assert (await client.submit(txid, "a"))[0] == State.COMMITTED
        assert await kinds(client, txid) == []
