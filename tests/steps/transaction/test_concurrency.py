"""Nothing outlives its transaction, with AsyncClient and with AsyncSession."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import Any
from unittest import mock

import pytest
from sqlalchemy import text

import raftcoord
from raftcoord import LocalProtocolError, Unavailable
from tests.steps.engines import Account, async_sessions_of
from tests.steps.provider import CardDeclined, Provider, async_charge, charge, confirm
from tests.steps.shop import SPEND, Shop
from tests.support.until import async_until

SERVER = pytest.mark.parametrize("driver", ["asyncpg"], indirect=True)
EACH = pytest.mark.parametrize("driver", ["asyncpg", "aiomysql", "sqlite3"], indirect=True)
BOTH = pytest.mark.parametrize("entry", ["client", "session"])


@asynccontextmanager
async def runner(shop: Shop, entry: str) -> AsyncIterator[Any]:
    async with shop.async_client() as client, async_sessions_of(shop, client)() as session:
        if entry == "client":
            yield lambda work, attempts=1: client.run(work, key="k", operation="order", timeout=60, attempts=attempts)
        else:
            yield lambda work, attempts=1: session.run(work, key="k", operation="order", attempts=attempts)


def savepoint(tx: Any) -> Any:
    return tx.savepoint() if hasattr(tx, "savepoint") else tx.begin_nested()


@EACH
@BOTH
async def test_refusal_in_gather_undoes_all_charges(shop: Shop, provider: Provider, entry: str) -> None:
    tasks: list[asyncio.Task[Any]] = []

    async def work(tx: Any) -> None:
        steps = [tx.step(async_charge, "declined", 1), *(tx.step(charge, "visa", cents) for cents in range(5))]
        tasks.extend(map(asyncio.create_task, steps))
        await asyncio.gather(*tasks)

    async with runner(shop, entry) as run:
        with pytest.raises(CardDeclined):
            await run(work)
        calls = len(provider.calls)
        await asyncio.wait(tasks)
    assert (shop.run_worker(), provider.paid, len(provider.calls), len(set(provider.calls))) == ([], [], calls, calls)


@EACH
async def test_session_runs_steps_and_statements_concurrently(shop: Shop, provider: Provider) -> None:
    async def work(session: Any) -> None:
        session.add(Account(name="carol"))
        await asyncio.gather(*(session.step(charge, "visa", cents) for cents in (1, 2)), session.execute(text(SPEND)))

    provider.hooks["charge"] = threading.Barrier(2, timeout=30).wait
    async with runner(shop, "session") as run:
        await run(work)
    assert (shop.run_worker(), sorted(provider.paid), shop.spent) == ([], [1, 2], (1, 0))


@SERVER
@BOTH
async def test_asyncio_task_cannot_join_next_attempt(shop: Shop, provider: Provider, entry: str) -> None:
    strays: list[asyncio.Task[Any]] = []
    is_retry = asyncio.Event()

    async def stray(tx: Any) -> None:
        await is_retry.wait()
        await tx.step(charge, "visa", 500)

    async def work(tx: Any) -> None:
        if not strays:
            strays.append(asyncio.create_task(stray(tx)))
            raise Unavailable("try again")
        is_retry.set()
        with pytest.raises(LocalProtocolError, match="is over"):
            await strays[0]

    async with runner(shop, entry) as run:
        await run(work, attempts=2)
    assert not provider.calls


@SERVER
@BOTH
async def test_cancelled_step_is_undone_without_second_call(shop: Shop, provider: Provider, entry: str) -> None:
    release = threading.Event()

    async def work(tx: Any) -> None:
        provider.hooks["charge"] = lambda: (provider.hooks.clear(), release.wait(60))
        first = asyncio.create_task(tx.step(charge, "visa", 1))
        await async_until(lambda: not provider.hooks)
        first.cancel()
        await tx.step(async_charge, "visa", 2)
        release.set()

    async with runner(shop, entry) as run:
        await run(work)
    assert (shop.run_worker(), provider.paid, len(provider.calls)) == ([], [2], 2)


@SERVER
@BOTH
@pytest.mark.parametrize("is_shared", [True, False])
async def test_savepoint_rollback_rejects_concurrent_work(
    shop: Shop, provider: Provider, entry: str, is_shared: bool
) -> None:
    is_open, is_paid = asyncio.Event(), asyncio.Event()

    async def extra(tx: Any) -> None:
        if not is_shared:
            await is_paid.wait()
        with suppress(KeyError):
            async with savepoint(tx):
                await asyncio.gather(tx.step(charge, "visa", 1), tx.step(charge, "visa", 2))
                is_open.set()
                await is_paid.wait()
                raise KeyError

    async def pay(tx: Any) -> None:
        if is_shared:
            await is_open.wait()
        await tx.step(charge, "visa", 950)
        is_paid.set()

    async with runner(shop, entry) as run:
        with pytest.raises(LocalProtocolError, match="another task") if is_shared else nullcontext():
            await run(lambda tx: asyncio.gather(extra(tx), pay(tx)))
    assert (shop.run_worker(), provider.paid) == ([], [] if is_shared else [950])


@SERVER
@BOTH
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_forgotten_await_prevents_the_commit(shop: Shop, provider: Provider, entry: str) -> None:
    async with runner(shop, entry) as run:
        for method, *arguments in (("step", charge, "visa", 2), ("call", "bank", []), ("fence", "orders", None)):

            async def work(tx: Any, method: Any = method, arguments: Any = arguments) -> None:
                await tx.step(charge, "visa", 1)
                getattr(tx, method)(*arguments)

            with pytest.raises(LocalProtocolError, match=rf"`await` is missing before \w+\.{method}"):
                await run(work)
    assert provider.paid == []


@SERVER
async def test_step_cancelled_before_start_allows_commit(shop: Shop, provider: Provider) -> None:
    async with shop.async_client() as client, client.transaction(timeout=60) as tx:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(tx.step(charge, "visa", 1), 0)
        await tx.step(charge, "visa", 2)
    assert provider.paid == [2]


@SERVER
async def test_unawaited_after_commit_survives_later_savepoint_rollback(shop: Shop, provider: Provider) -> None:
    async with shop.async_client() as client, client.transaction(timeout=60) as tx:
        await tx.step(charge, "visa", 1)
        tx.after_commit(confirm, "kept")
        with suppress(CardDeclined):
            async with tx.savepoint():
                tx.after_commit(confirm, "taken back")
                await tx.step(charge, "declined", 2)
    assert (shop.run_worker(), list(provider.mails.values())) == ([], ["kept"])


async def test_mock_of_a_transaction_has_awaitable_methods() -> None:
    tx = mock.create_autospec(raftcoord.AsyncTransaction, instance=True)
    await tx.step(charge)
    tx.step.assert_awaited_once()


@SERVER
async def test_unfinished_savepoint_rollback_prevents_commit(shop: Shop, provider: Provider) -> None:
    is_paid, may_fail, has_failed = asyncio.Event(), asyncio.Event(), asyncio.Event()
    strays: list[asyncio.Task[None]] = []

    async def extra(tx: Any) -> None:
        async with tx.savepoint():
            await tx.step(charge, "visa", 1)
            is_paid.set()
            await may_fail.wait()
            has_failed.set()
            raise KeyError

    async def work(tx: Any) -> None:
        strays.append(asyncio.create_task(extra(tx)))
        await is_paid.wait()
        async with tx._operations.turn:  # as during a statement, so the rollback must wait
            may_fail.set()
            await has_failed.wait()

    async with runner(shop, "client") as run:
        with pytest.raises(raftcoord.Aborted, match="the rollback of a savepoint"):
            await run(work)
        await asyncio.gather(*strays, return_exceptions=True)
    assert (shop.run_worker(), provider.paid) == ([], [])
