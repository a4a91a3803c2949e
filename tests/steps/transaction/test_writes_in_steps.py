"""A step cannot write through its own transaction, because a retry that reuses its result would skip the write."""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

import pytest
from sqlalchemy import text

import raftcoord
from raftcoord import Attempt, LocalProtocolError
from tests.steps.engines import Account, async_sessions_of, sessions_of
from tests.steps.provider import Provider, charge, confirm
from tests.steps.shop import SPEND, SQLITE, Shop
from tests.steps.test_sqlalchemy import KINDS

DRIVERS = pytest.mark.parametrize(
    "driver", ["psycopg", "psycopg2", "pg8000", "pymysql", "pymysql-on-mysql", "sqlite3"], indirect=True
)
REFUSAL = "the step test-charge has written through its own transaction"
READ = "SELECT name, count(*) FROM accounts GROUP BY name"


def assert_refunded(shop: Shop, provider: Provider) -> None:
    assert (shop.spent, provider.paid, shop.run_worker(), provider.mails) == ((0, 0), [], [], {})


@DRIVERS
@pytest.mark.parametrize("name", ["orders", "stock"])
@pytest.mark.parametrize("is_caught", [False, True])
def test_write_on_enlisted_connection_is_refused(shop: Shop, provider: Provider, name: str, is_caught: bool) -> None:
    def buy(tx: Attempt) -> None:
        connection = shop.spend(tx, name)
        provider.hooks["charge"] = lambda: connection.cursor().execute(SPEND)
        with suppress(LocalProtocolError if is_caught else ()):
            tx.step(charge, "visa", 500)

    with pytest.raises(LocalProtocolError, match=REFUSAL):
        shop.client.run(buy, key="k")
    assert_refunded(shop, provider)


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
@pytest.mark.parametrize("write", ["TRUNCATE accounts", "CREATE SCHEMA tenant"])
def test_write_that_changes_no_row_is_refused(shop: Shop, provider: Provider, write: str) -> None:
    def buy(tx: Attempt) -> None:
        connection = shop.spend(tx)
        provider.hooks["charge"] = lambda: connection.execute(write)
        tx.step(charge, "visa", 500)

    with pytest.raises(LocalProtocolError, match=REFUSAL):
        shop.client.run(buy, key="k")
    assert_refunded(shop, provider)


@DRIVERS
def test_step_can_read_and_its_caller_can_write(shop: Shop, provider: Provider) -> None:
    def read(connection: Any) -> None:
        (cursor := connection.cursor()).execute(READ)
        assert cursor.fetchall()

    def buy(tx: Attempt) -> None:
        connection = shop.spend(tx)
        attributes = dict(getattr(connection, "__dict__", {}))
        provider.hooks["charge"] = lambda: read(connection)
        with pytest.warns(RuntimeWarning, match="the step test-charge reads through its own transaction"):
            tx.step(charge, "visa", 500)
        assert getattr(connection, "__dict__", {}).keys() == attributes.keys()
        connection.cursor().execute(SPEND)

    shop.client.run(buy, key="k")
    assert (shop.spent, provider.paid) == ((2, 0), [500])


@SQLITE
@pytest.mark.parametrize("work", ["task", "step"])
def test_task_or_step_in_a_step_is_refused(shop: Shop, provider: Provider, work: str) -> None:
    inner = raftcoord.step(name=f"inner-{work}")(lambda key: None)
    inner.undo(lambda key, result: None)

    def buy(tx: Attempt) -> None:
        provider.after["charge"] = lambda: tx.after_commit(confirm, "x") if work == "task" else tx.step(inner)
        tx.step(charge, "visa", 500)

    with pytest.raises(LocalProtocolError, match=REFUSAL):
        shop.client.run(buy, key="k")
    assert_refunded(shop, provider)


SESSION_WRITES: dict[str, Callable[[Any], Any]] = {
    "statement": lambda session: session.execute(text(SPEND)),
    "pending object": lambda session: session.add(Account(name="zoe", amount=1)),
    "changed object": lambda session: setattr(session.get(Account, "alice"), "amount", 0),
    "deleted object": lambda session: session.delete(session.get(Account, "alice")),
    "flush": lambda session: (session.add(Account(name="zoe", amount=1)), session.flush()),
}


@KINDS
@pytest.mark.parametrize("write", SESSION_WRITES)
def test_write_through_session_is_refused(shop: Shop, provider: Provider, write: str) -> None:
    with sessions_of(shop)() as session:
        provider.hooks["charge"] = lambda: SESSION_WRITES[write](session)
        with pytest.raises(LocalProtocolError, match=REFUSAL):
            session.run(lambda session: session.step(charge, "visa", 500), key="k", operation="order")
    assert_refunded(shop, provider)


@pytest.mark.parametrize("driver", ["asyncpg", "aiosqlite", "aiomysql"], indirect=True)
@pytest.mark.parametrize("write", [*SESSION_WRITES, "none"])
@pytest.mark.filterwarnings("ignore:the step .* reads through")
async def test_write_through_asynchronous_session_is_refused(shop: Shop, write: str) -> None:
    @raftcoord.step(name=f"write-{write.replace(' ', '-')}")
    async def writer(key: str) -> None:
        await session.run_sync(SESSION_WRITES.get(write, lambda session: session.execute(text(READ))))

    writer.undo(lambda key, result: None)

    async def buy(session: Any) -> None:
        await session.step(writer)
        await session.execute(text(SPEND))

    async with shop.async_client() as client, async_sessions_of(shop, client)() as session:
        with suppress(LocalProtocolError):
            await session.run(buy, key="k")
    assert shop.spent == ((1, 0) if write == "none" else (0, 0))


@SQLITE
@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("writes", [False, True])
def test_change_to_unflushed_object_is_refused(shop: Shop, provider: Provider, is_new: bool, writes: bool) -> None:
    def buy(session: Any) -> None:
        account = Account(name="zoe") if is_new else session.get(Account, "alice")
        account.amount = 1
        session.add(account)
        provider.hooks["charge"] = lambda: setattr(account, "amount", 2) if writes else account.amount
        session.step(charge, "visa", 500)

    expected = pytest.raises(LocalProtocolError, match=REFUSAL) if writes else nullcontext()
    with sessions_of(shop)(autoflush=False) as session, expected:
        session.run(buy, key="k")
    assert provider.paid == ([] if writes else [500])


@pytest.mark.parametrize("driver", ["aiosqlite"], indirect=True)
async def test_change_to_object_of_asynchronous_session_is_refused(shop: Shop, provider: Provider) -> None:
    async def buy(session: Any) -> None:
        account = await session.get(Account, "alice")
        provider.hooks["charge"] = lambda: setattr(account, "amount", 2)
        await session.step(charge, "visa", 500)

    async with shop.async_client() as client, async_sessions_of(shop, client)() as session:
        with pytest.raises(LocalProtocolError, match=REFUSAL):
            await session.run(buy, key="k")
    assert_refunded(shop, provider)


@pytest.mark.parametrize("driver", ["aiosqlite"], indirect=True)
async def test_caller_can_change_objects_while_its_step_runs_in_a_task(shop: Shop) -> None:
    has_begun, has_changed = asyncio.Event(), asyncio.Event()

    @raftcoord.step(name="wait-for-change")
    async def wait_for_change(key: str) -> None:
        has_begun.set()
        await has_changed.wait()

    wait_for_change.undo(lambda key, result: None)

    async def buy(session: Any) -> None:
        account = await session.get(Account, "alice")
        running = asyncio.create_task(session.step(wait_for_change))
        await has_begun.wait()
        account.amount -= 1
        has_changed.set()
        await running

    async with shop.async_client() as client, async_sessions_of(shop, client)() as session:
        await session.run(buy, key="k")
    assert shop.spent == (1, 0)
