"""API misuse with each driver changes nothing, and raises a one-line error that says how to fix it."""

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from raftcoord import Aborted, AsyncClient, Client, LocalProtocolError
from raftcoord.config import Config
from raftcoord.databases.registry import DATABASES
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.databases.connections import (
    SERVERS,
    Made,
    add,
    async_drivers,
    commit,
    connected,
    execute_sql,
    import_or_skip,
    maybe_await,
    my,
    nightly,
    pg,
    sync_drivers,
)
from tests.support.until import until

CHANGE = "UPDATE accounts SET amount = amount + 1 WHERE name = '{}'"


def one_line_message(error: BaseException) -> str:
    """Return the message, which must be one line without a traceback. Only an error of the driver may be its cause."""
    text = str(error)
    assert "\n" not in text
    assert "Traceback" not in text
    cause = error.__cause__
    assert cause is None or any(driver.is_error_type(type(cause)) for each in DATABASES for driver in each.drivers)
    return text


CLOSED_INSIDE = "Nothing was committed; try the transaction again|closed inside the block, and may have committed first"
"""If the driver lets the application commit directly, raftcoord cannot tell whether it did."""


class TestSynchronous:
    @pytest.fixture
    def connection(self, driver: Made, bank: Bank) -> Iterator[Any]:
        made = driver[1](bank)
        yield made
        with contextlib.suppress(Exception):
            made.close()

    @pytest.mark.parametrize("driver", sync_drivers(), indirect=True)
    def test_block_continues_after_invalid_enlist(self, client: Client, bank: Bank, connection: Any) -> None:
        with client.transaction() as tx:
            for name in ("Bank", "b" * 33, "a.b", ""):
                with pytest.raises(LocalProtocolError, match="is not a name") as wrong:
                    tx.enlist(connection, name)
                one_line_message(wrong.value)
            given = tx.enlist(connection, "bank")
            for each in (connection, given):
                with pytest.raises(
                    LocalProtocolError, match=r"already enlisted as branch 'bank'.*enlist each"
                ) as twice:
                    tx.enlist(each, "other")
                one_line_message(twice.value)
            bank.add(given, 1)
        assert bank.balance() == 101

    @pytest.mark.parametrize("driver", sync_drivers("postgresql"), indirect=True)
    def test_enlist_rejects_failed_transaction(self, client: Client, bank: Bank, connection: Any) -> None:
        with pytest.raises(Exception, match="division by zero"):
            connection.cursor().execute("SELECT 1/0")
        with client.transaction() as tx:
            with pytest.raises(LocalProtocolError, match=r"failed transaction; call rollback\(\) before") as raised:
                tx.enlist(connection, "bank")
            one_line_message(raised.value)
            connection.rollback()
            bank.add(tx.enlist(connection, "bank"), 1)
        assert bank.balance() == 101

    @pytest.mark.parametrize("statement", ["LISTEN news", "CREATE TEMPORARY TABLE t (x int)"])
    @pytest.mark.parametrize("driver", sync_drivers("postgresql"), indirect=True)
    def test_unpreparable_work_aborts_with_advice(
        self, client: Client, bank: Bank, other: SqliteBank, connection: Any, statement: str
    ) -> None:
        def block() -> None:
            with client.transaction() as tx:
                other.add(tx.enlist(other.connect(), "other"), -1)
                bank.add(tx.enlist(connection, "bank"), 1)
                connection.cursor().execute(statement)

        with pytest.raises(Aborted, match="temporary objects and held cursors cannot be prepared; use them") as raised:
            block()
        assert raised.value.branch == "bank"
        one_line_message(raised.value)
        nothing_is_left(bank, other)

    @pytest.mark.parametrize("driver", sync_drivers(*SERVERS), indirect=True)
    def test_swallowed_deadlock_aborts_with_retry_advice(
        self, client: Client, bank: Bank, other: SqliteBank, connection: Any
    ) -> None:
        rival = rival_of(bank)
        codes: list[str] = []

        def block() -> None:
            with client.transaction() as tx:
                other.add(tx.enlist(other.connect(), "other"), -1)
                bank.add(tx.enlist(connection, "bank"), 1)
                crossing = threading.Thread(target=lambda: rival.cursor().execute(CHANGE.format("alice")))
                crossing.start()
                until_somebody_waits(bank)
                try:
                    connection.cursor().execute(CHANGE.format("bob"))
                except Exception as error:  # the mistake: the program continues
                    codes.append(str(error))
                crossing.join(20)

        with pytest.raises(Aborted) as raised:
            block()
        rival.rollback()
        rival.close()
        assert "eadlock" in codes[0]
        assert raised.value.branch == "bank"
        message = one_line_message(raised.value)
        assert "let the error propagate out of the block" in message or "try the transaction again" in message
        nothing_is_left(bank, other)
        bank.add(connection, 7)
        connection.commit()
        assert bank.balance() == 107

    @pytest.mark.parametrize("driver", sync_drivers(*SERVERS), indirect=True)
    def test_close_inside_block_rolls_back(
        self, client: Client, bank: Bank, other: SqliteBank, connection: Any
    ) -> None:
        def block() -> None:
            with client.transaction() as tx:
                other.add(tx.enlist(other.connect(), "other"), -1)
                bank.add(tx.enlist(connection, "bank"), 1)
                connection.close()

        with pytest.raises((Aborted, LocalProtocolError), match=CLOSED_INSIDE) as raised:
            block()
        assert "'bank'" in str(raised.value)
        one_line_message(raised.value)
        nothing_is_left(bank, other)

    @pytest.mark.parametrize("driver", sync_drivers(), indirect=True)
    def test_commit_inside_block_is_rejected_or_detected(
        self, client: Client, bank: Bank, other: SqliteBank, connection: Any
    ) -> None:
        def block() -> None:
            with client.transaction() as tx:
                other.add(tx.enlist(other.connect(), "other"), -1)
                given = tx.enlist(connection, "bank")
                given.commit()

        with pytest.raises(Exception, match=r"ended inside the block|cannot be used in a SQLite branch|XAER_RMFAIL"):
            block()
        nothing_is_left(bank, other)


def test_enlist_rejects_pool_with_advice(client: Client) -> None:
    asyncpg_pool, aiomysql_pool = import_or_skip("asyncpg.pool"), import_or_skip("aiomysql.pool")
    pg8000 = import_or_skip("pg8000.native")
    for wrong, instead in (
        (asyncpg_pool.Pool, r"enlist a connection from acquire\(\)"),
        (aiomysql_pool.Pool, r"enlist a connection from acquire\(\)"),
        (pg8000.Connection, r"pg8000\.dbapi\.connect\(\)"),
        (type("Engine", (), {"__module__": "sqlalchemy.engine.base"}), r"raftcoord\.integrations\.sqlalchemy"),
        (type("DatabaseWrapper", (), {"__module__": "django.db.backends"}), r"use raftcoord\.django,"),
    ):
        with client.transaction() as tx, pytest.raises(LocalProtocolError, match=instead) as raised:
            tx.enlist(object.__new__(wrong), "bank")
        assert "Nothing was changed" in one_line_message(raised.value)


class TestAsynchronous:
    @pytest.mark.parametrize("driver", async_drivers(), indirect=True)
    async def test_async_block_continues_after_invalid_enlist(
        self, config: Config, client: Client, driver: Made, bank: Bank
    ) -> None:
        async with (
            AsyncClient.from_config(config) as asynchronous,
            connected(driver, bank) as connection,
            asynchronous.transaction() as tx,
        ):
            with pytest.raises(LocalProtocolError, match="is not a name"):
                await tx.enlist(connection, "Bank")
            given = await tx.enlist(connection, "bank")
            with pytest.raises(LocalProtocolError, match="already enlisted as branch 'bank'"):
                await tx.enlist(connection, "other")
            await add(given, 1)
        assert bank.balance() == 101

    @pytest.mark.parametrize("driver", async_drivers(), indirect=True)
    async def test_open_transaction_is_refused_in_autocommit(
        self, config: Config, client: Client, driver: Made, bank: Bank
    ) -> None:
        async with (
            AsyncClient.from_config(config) as asynchronous,
            connected(driver, bank) as connection,
            asynchronous.transaction() as tx,
        ):
            if hasattr(connection, "set_autocommit"):
                await connection.set_autocommit(True)
            elif hasattr(connection, "execute_fetchall"):  # aiosqlite sets it only in its own thread
                await connection._execute(setattr, connection, "isolation_level", None)
            elif hasattr(connection, "isolation_level"):
                connection.isolation_level = None
            elif not hasattr(connection, "fetchrow"):
                await connection.autocommit(True)
            await execute_sql(connection, "BEGIN")
            await add(connection, 1)
            with pytest.raises(LocalProtocolError, match="has an open transaction"):
                await tx.enlist(connection, "bank")
        assert bank.balance() == 100

    @pytest.mark.parametrize("driver", async_drivers("postgresql"), indirect=True)
    async def test_enlist_rejects_failed_transaction(
        self, config: Config, client: Client, driver: Made, bank: Bank
    ) -> None:
        async with AsyncClient.from_config(config) as asynchronous, connected(driver, bank) as connection:
            await execute_sql(connection, "BEGIN")
            with pytest.raises(Exception, match="division by zero"):
                await execute_sql(connection, "SELECT 1/0")
            async with asynchronous.transaction() as tx:
                with pytest.raises(
                    LocalProtocolError, match=r"(failed transaction|open transaction).*rollback\(\) before"
                ):
                    await tx.enlist(connection, "bank")

    @pytest.mark.parametrize("driver", async_drivers("postgresql"), indirect=True)
    async def test_unpreparable_work_rolls_back(
        self, config: Config, client: Client, driver: Made, bank: Bank, other: SqliteBank
    ) -> None:
        async with AsyncClient.from_config(config) as asynchronous, connected(driver, bank) as connection:

            async def block() -> None:
                async with asynchronous.transaction() as tx:
                    other.add(await tx.enlist(other.connect(), "other"), -1)
                    await add(await tx.enlist(connection, "bank"), 1)
                    await execute_sql(connection, "LISTEN news")

            with pytest.raises(Aborted, match="cannot be prepared; use them outside the transaction") as raised:
                await block()
            one_line_message(raised.value)
            nothing_is_left(bank, other)
            await add(connection, 7)
            await commit(connection)
        assert bank.balance() == 107

    @pytest.mark.parametrize("driver", async_drivers(*SERVERS), indirect=True)
    async def test_close_inside_block_rolls_back(
        self, config: Config, client: Client, driver: Made, bank: Bank, other: SqliteBank
    ) -> None:
        async with AsyncClient.from_config(config) as asynchronous, connected(driver, bank) as connection:

            async def block() -> None:
                async with asynchronous.transaction() as tx:
                    other.add(await tx.enlist(other.connect(), "other"), -1)
                    await add(await tx.enlist(connection, "bank"), 1)
                    await maybe_await(connection.close())

            with pytest.raises((Aborted, LocalProtocolError), match=CLOSED_INSIDE) as raised:
                await block()
            one_line_message(raised.value)
        nothing_is_left(bank, other)


@pytest.mark.parametrize("driver", ["asyncpg"], indirect=True)
async def test_early_release_to_asyncpg_pool_is_reported(
    config: Config, client: Client, driver: Made, bank: Bank, other: SqliteBank
) -> None:
    async with (
        AsyncClient.from_config(config) as asynchronous,
        import_or_skip("asyncpg").create_pool(min_size=1, max_size=1, **pg(bank)) as pool,
    ):

        async def block() -> None:
            async with asynchronous.transaction() as tx:
                other.add(await tx.enlist(other.connect(), "other"), -1)
                async with pool.acquire() as connection:
                    await add(await tx.enlist(connection, "bank"), 1)

        with pytest.raises(LocalProtocolError, match="returned to the pool inside the block; return it after"):
            await block()
        nothing_is_left(bank, other)
        async with pool.acquire() as connection, asynchronous.transaction() as tx:
            await add(await tx.enlist(connection, "bank"), 7)
            other.add(await tx.enlist(other.connect(), "other"), -7)
    assert (bank.balance(), other.balance()) == (107, 93)


@pytest.mark.parametrize("name", ["asyncmy", *nightly("aiomysql")])
@pytest.mark.parametrize("driver", ["asyncmy"], indirect=True)
async def test_early_release_to_mariadb_pool_rolls_back(
    config: Config, client: Client, driver: Made, bank: Bank, other: SqliteBank, name: str
) -> None:
    module = import_or_skip(name)
    database = {"aiomysql": {"db": bank.database}, "asyncmy": {"database": bank.database}}[name]  # type: ignore[attr-defined]
    pool = await module.create_pool(minsize=1, maxsize=1, **my(bank), **database)
    async with AsyncClient.from_config(config) as asynchronous:

        async def block() -> None:
            async with asynchronous.transaction() as tx:
                other.add(await tx.enlist(other.connect(), "other"), -1)
                async with pool.acquire() as connection:
                    await add(await tx.enlist(connection, "bank"), 1)

        with contextlib.suppress(ResourceWarning), pytest.raises((Aborted, LocalProtocolError)) as raised:
            await block()
        one_line_message(raised.value)
        nothing_is_left(bank, other)
    pool.terminate()
    await pool.wait_closed()


def nothing_is_left(bank: Bank, other: SqliteBank) -> None:
    """Wait until both banks are unchanged. The server may need a moment to notice that a session has ended."""
    assert (bank.balance(), other.balance()) == (100, 100)
    assert not bank.prepared()
    assert not other.prepared()


def rival_of(bank: Bank) -> Any:
    """Return a connection that holds bob's row, and is not chosen as the victim of a deadlock."""
    bank.sql("INSERT INTO accounts VALUES ('bob', 100)")
    if isinstance(bank, PostgreSqlBank):
        made = psycopg.connect(bank.url)
        made.execute("SET deadlock_timeout = '100s'")  # so that the other one waits for it
        made.execute(CHANGE.format("bob"))  # type: ignore[arg-type]
        return made
    assert isinstance(bank, MariaDbBank)
    bank.sql("CREATE TABLE big (x INT PRIMARY KEY)")
    bank.sql("INSERT INTO big VALUES " + ", ".join(f"({number})" for number in range(1, 201)))
    rival = bank.connect()
    rival.begin()
    rival.cursor().execute("UPDATE big SET x = x + 1000")  # the server keeps the transaction with more changes
    rival.cursor().execute(CHANGE.format("bob"))
    return rival


def until_somebody_waits(bank: Bank) -> None:
    """Wait until a session waits for a lock. MariaDB updates the list of all databases only every 100 ms."""
    if bank.kind == "postgresql":
        waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
    else:
        waiting = "SELECT 1 FROM information_schema.processlist WHERE db = DATABASE() AND info LIKE 'UPDATE accounts%'"
    until(lambda: bank.sql(waiting), "somebody waits for a lock")
