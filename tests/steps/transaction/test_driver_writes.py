"""What counts as a step's write on a driver's own connection. See also test_writes_in_steps.py."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from typing import Any

import pytest

import raftcoord
from raftcoord import Attempt, LocalProtocolError
from tests.databases.connections import Made, async_drivers, connected, execute_sql
from tests.steps.engines import async_sessions_of
from tests.steps.provider import Provider, charge
from tests.steps.shop import SPEND, Shop
from tests.steps.transaction.test_writes_in_steps import READ, REFUSAL

pytestmark = pytest.mark.filterwarnings("ignore:the step .* reads through")

ASYNC_DRIVERS = pytest.mark.parametrize(
    "driver", async_drivers(always=("psycopg", "asyncpg", "aiomysql", "asyncmy", "aiosqlite")), indirect=True
)
WRITTEN = "the step test-perform has written through its own transaction"
actions: dict[str, Callable[[], Awaitable[object]]] = {}


@raftcoord.step(name="test-perform", refused=KeyError)
async def perform(key: str, action: str) -> None:
    await actions[action]()


perform.undo(lambda key, result: None)


@pytest.mark.parametrize("driver", ["pymysql"], indirect=True)
@pytest.mark.parametrize("body", [READ, SPEND])
def test_procedure_is_refused_only_if_it_writes(shop: Shop, provider: Provider, body: str) -> None:
    def buy(tx: Attempt) -> None:
        connection = shop.spend(tx)
        provider.hooks["charge"] = lambda: (cursor := connection.cursor(), cursor.execute("CALL run()"), cursor.close())
        tx.step(charge, "visa", 500)

    shop.orders.sql(f"CREATE PROCEDURE run() {body}")
    with pytest.raises(LocalProtocolError, match=REFUSAL) if body == SPEND else nullcontext():
        shop.client.run(buy, key="k")
    assert provider.paid == ([] if body == SPEND else [500])


@ASYNC_DRIVERS
async def test_write_on_asynchronous_connection_is_refused(shop: Shop, driver: Made) -> None:
    async def write_and_fail() -> None:
        await execute_sql(enlisted[-1], SPEND)
        raise KeyError

    async def buy(tx: Any) -> None:
        enlisted.append(await tx.enlist(connection, "orders"))
        with suppress(KeyError):
            await tx.step(perform, action)
        await execute_sql(enlisted[-1], SPEND)

    enlisted: list[Any] = []
    actions.update(
        read=lambda: execute_sql(enlisted[-1], READ),
        write=lambda: execute_sql(enlisted[-1], SPEND),
        fail=write_and_fail,
    )
    async with shop.async_client() as client, connected(driver, shop.orders) as connection:
        for action in ("write", "fail", "read"):
            with nullcontext() if action == "read" else pytest.raises(LocalProtocolError, match=WRITTEN):
                await client.run(buy, key=action, operation="buy")
    assert shop.spent == (1, 0)


@ASYNC_DRIVERS
@pytest.mark.parametrize("sql", [READ, SPEND])
async def test_only_the_writes_of_parallel_steps_count(shop: Shop, driver: Made, sql: str) -> None:
    has_read, can_end = asyncio.Event(), asyncio.Event()

    async def buy(tx: Any) -> None:
        enlisted = await tx.enlist(connection, "orders")

        async def read_and_wait() -> None:
            await execute_sql(enlisted, READ)
            has_read.set()
            await can_end.wait()

        actions.update(first=read_and_wait, second=lambda: execute_sql(enlisted, sql))
        first = asyncio.create_task(tx.step(perform, "first"))
        await has_read.wait()
        await tx.step(perform, "second")  # raftcoord writes its claim while the first step is running
        await execute_sql(enlisted, SPEND)
        can_end.set()
        await first

    async with shop.async_client() as client, connected(driver, shop.orders) as connection:
        with nullcontext() if sql == READ else pytest.raises(LocalProtocolError, match=WRITTEN):
            await client.run(buy)
    assert shop.spent == ((1, 0) if sql == READ else (0, 0))


@pytest.mark.parametrize("driver", ["asyncpg"], indirect=True)
@pytest.mark.parametrize("action", ["prepared", "copy", "many", "fetch"])
async def test_each_of_asyncpgs_ways_to_write_is_refused(shop: Shop, driver: Made, action: str) -> None:
    async def buy(tx: Any) -> None:
        await tx.enlist(connection, "orders")
        actions.update(
            prepared=(await connection.prepare(SPEND)).fetch,
            copy=lambda: connection.copy_records_to_table("accounts", records=[("zoe", 1)]),
            many=lambda: connection.executemany(SPEND, [()]),
            fetch=lambda: connection.fetchval(f"{SPEND} RETURNING $1::int", 1),
        )
        await tx.step(perform, action)

    async with shop.async_client() as client, connected(driver, shop.orders) as connection:
        with pytest.raises(LocalProtocolError, match=WRITTEN):
            await client.run(buy)


@pytest.mark.parametrize("driver", ["asyncpg", "aiosqlite", "aiomysql"], indirect=True)
async def test_write_on_the_connection_of_a_session_is_refused(shop: Shop) -> None:
    async def buy(session: Any) -> None:
        pooled = await (await session.connection()).get_raw_connection()
        actions["write"] = lambda: execute_sql(pooled.driver_connection, SPEND)
        await session.step(perform, "write")

    async with shop.async_client() as client, async_sessions_of(shop, client)() as session:
        with pytest.raises(LocalProtocolError, match=WRITTEN):
            await session.run(buy)
    assert shop.spent == (0, 0)


@pytest.mark.parametrize("driver", ["psycopg", "pg8000", "pymysql", "sqlite3"], indirect=True)
def test_write_through_an_earlier_cursor_is_refused(shop: Shop, provider: Provider) -> None:
    def buy(tx: Attempt) -> None:
        cursor = shop.spend(tx).cursor()
        provider.hooks["charge"] = lambda: cursor.execute(SPEND)
        tx.step(charge, "visa", 500)

    with pytest.raises(LocalProtocolError, match=REFUSAL):
        shop.client.run(buy)


@pytest.mark.parametrize("driver", ["asyncpg"], indirect=True)
async def test_write_of_a_blocking_step_through_the_loop_is_refused(
    shop: Shop, driver: Made, provider: Provider
) -> None:
    async def buy(tx: Any) -> None:
        await tx.enlist(connection, "orders")
        loop = asyncio.get_running_loop()
        provider.hooks["charge"] = lambda: asyncio.run_coroutine_threadsafe(connection.execute(SPEND), loop).result()
        await tx.step(charge, "visa", 500)

    async with shop.async_client() as client, connected(driver, shop.orders) as connection:
        with pytest.raises(LocalProtocolError, match=REFUSAL):
            await client.run(buy)
