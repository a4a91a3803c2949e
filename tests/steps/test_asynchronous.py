"""Keys, steps and tasks with AsyncClient."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import pytest

import raftcoord
from raftcoord import Aborted, AsyncAttempt
from tests.databases.connections import Made, add, async_drivers, connected
from tests.steps.provider import Provider, async_charge, async_confirm, charge, confirm
from tests.steps.shop import Shop

EACH = pytest.mark.parametrize("driver", async_drivers(always=("asyncpg", "asyncmy", "sqlite3")), indirect=True)
SERVER = pytest.mark.parametrize("driver", ["asyncpg"], indirect=True)


@EACH
@pytest.mark.parametrize("enlists", ["first", "last", "never"])
async def test_concurrent_duplicates_charge_once(shop: Shop, driver: Made, provider: Provider, enlists: str) -> None:
    async def spend(tx: AsyncAttempt) -> None:
        await add(await tx.enlist(await stack.enter_async_context(connected(driver, shop.orders)), "orders"), -1)

    async def buy(tx: AsyncAttempt) -> list[str]:
        if enlists == "first":
            await spend(tx)
        charges = await asyncio.gather(
            tx.step(charge, "visa", 1), tx.step(async_charge, "visa", 2), return_exceptions=True
        )
        for each in charges:
            if isinstance(each, BaseException):
                raise each
        await tx.after_commit(async_confirm, "awaited")
        tx.after_commit(confirm, "not awaited")
        if enlists == "last":
            await spend(tx)
        return sorted(map(str, charges))

    async with AsyncExitStack() as stack, shop.async_client(worker=True) as client:
        results = await asyncio.gather(*(client.run(buy, key="k", timeout=30) for _ in range(3)))
    assert results == [["charge-1", "charge-2"]] * 3
    assert (sorted(provider.paid), shop.spent) == ([1, 2], (enlists != "never", 0))
    assert sorted(provider.mails.values()) == ["awaited", "not awaited"]


@SERVER
async def test_undos_and_tasks_run_in_client_loop(shop: Shop) -> None:
    loops = []

    async def note(key: str, *_: Any) -> None:
        loops.append(asyncio.get_running_loop())

    step, task = raftcoord.step(name="note-loop")(note), raftcoord.task(name="note-loop")(note)
    step.undo(note)

    async def fail(tx: AsyncAttempt) -> None:
        await tx.step(step)
        raise KeyError

    async with shop.async_client(worker=True) as client:
        with pytest.raises(KeyError):
            await client.run(fail)
        await client.run(lambda tx: tx.after_commit(task))
    assert loops == [asyncio.get_running_loop()] * 3


@SERVER
async def test_cancelled_request_leaves_its_step_to_the_worker(shop: Shop, provider: Provider) -> None:
    charged = asyncio.Event()

    async def buy(tx: AsyncAttempt) -> None:
        await tx.step(charge, "visa", 500)
        charged.set()
        await asyncio.Event().wait()

    async with shop.async_client() as client:
        request = asyncio.create_task(client.run(buy, key="k"))
        await charged.wait()
        request.cancel()
        await asyncio.wait([request])
    assert (shop.run_worker(), provider.refunded) == ([], ["charge-1"])


@SERVER
async def test_block_with_a_running_step_is_aborted(shop: Shop, provider: Provider) -> None:
    called, respond = asyncio.Event(), asyncio.Event()

    @raftcoord.step(name="slow_charge")
    async def slow_charge(key: str) -> str:
        called.set()
        await respond.wait()
        return provider.charge(key, "visa", 500)

    slow_charge.undo(provider.refund)
    async with shop.async_client() as client:
        with pytest.raises(Aborted, match="still running"):  # noqa: PT012
            async with client.transaction() as tx:
                forgotten = asyncio.create_task(tx.step(slow_charge))
                await called.wait()
                asyncio.get_running_loop().call_later(0.2, respond.set)
        with pytest.raises(raftcoord.LocalProtocolError, match="is over"):
            await forgotten
    assert (shop.run_worker(), provider.paid) == ([], [])
