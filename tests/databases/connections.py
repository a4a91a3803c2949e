"""Connection factories for each driver, and driver-independent helpers for running statements."""

import contextlib
import dataclasses
import importlib
import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftcoord.databases import registry
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank

Made = tuple[str, Callable[[Bank], Any]]
"""A database kind, and a function that connects to a bank of that kind."""


def pg(bank: Bank) -> dict[str, Any]:
    assert isinstance(bank, PostgreSqlBank)
    return {"host": "127.0.0.1", "port": bank.server.port, "user": "postgres", "database": bank.database}


def my(bank: Bank) -> dict[str, Any]:
    assert isinstance(bank, MariaDbBank)
    return {"host": "127.0.0.1", "port": bank.server.port, "user": "root"}


def import_or_skip(name: str) -> Any:
    """mysqlclient and mariadb need C headers to be installed. Without them, their tests are skipped."""
    try:
        return importlib.import_module(name)
    except ImportError:
        pytest.skip(f"NOT TESTED: the driver {name}, which is not installed")


def _connector(bank: Bank, *, use_pure: bool) -> Any:
    if not use_pure and not import_or_skip("mysql.connector").HAVE_CEXT:
        pytest.skip("NOT TESTED: the C extension of mysql-connector, which cannot be loaded")
    return import_or_skip("mysql.connector").connect(database=bank.database, use_pure=use_pure, **my(bank))


SYNC: dict[str, Made] = {
    "psycopg": ("postgresql", lambda bank: import_or_skip("psycopg").connect(bank.url)),
    "psycopg2": ("postgresql", lambda bank: import_or_skip("psycopg2").connect(bank.url)),
    "pg8000": ("postgresql", lambda bank: import_or_skip("pg8000.dbapi").connect(**pg(bank))),
    "pymysql": ("mariadb", lambda bank: import_or_skip("pymysql").connect(database=bank.database, **my(bank))),
    "mysqlclient": ("mariadb", lambda bank: import_or_skip("MySQLdb").connect(database=bank.database, **my(bank))),
    "mariadb": ("mariadb", lambda bank: import_or_skip("mariadb").connect(database=bank.database, **my(bank))),
    "mysql-connector": ("mariadb", lambda bank: _connector(bank, use_pure=False)),
    "mysql-connector-pure": ("mariadb", lambda bank: _connector(bank, use_pure=True)),
    "sqlite3": ("sqlite", lambda bank: bank.connect()),
}
ASYNC: dict[str, Made] = {
    "psycopg": ("postgresql", lambda bank: import_or_skip("psycopg").AsyncConnection.connect(bank.url)),
    "asyncpg": ("postgresql", lambda bank: import_or_skip("asyncpg").connect(**pg(bank))),
    "asyncmy": ("mariadb", lambda bank: import_or_skip("asyncmy").connect(database=bank.database, **my(bank))),
    "aiomysql": ("mariadb", lambda bank: import_or_skip("aiomysql").connect(db=bank.database, **my(bank))),
    "sqlite3": ("sqlite", lambda bank: bank.connect()),
    "aiosqlite": ("sqlite", lambda bank: import_or_skip("aiosqlite").connect(bank.path, timeout=2)),
}
ON_MYSQL = "-on-mysql"
"""A suffix for a driver parameter that makes the ``bank`` fixture use MySQL instead of MariaDB."""

SERVERS = ("postgresql", "mariadb")


def nightly(*values: Any) -> list[Any]:
    """Test parameters that run nightly."""
    return [pytest.param(value, marks=pytest.mark.nightly) for value in values]


def sync_drivers(*kinds: str) -> list[Any]:
    """Return test parameters for the synchronous drivers, optionally limited to the database ``kinds``.

    One driver for each kind runs by default. The others run nightly.
    """
    return _parameters(SYNC, ("psycopg", "pymysql", "sqlite3"), kinds)


def async_drivers(*kinds: str, always: tuple[str, ...] = ("asyncpg", "sqlite3")) -> list[Any]:
    """Return test parameters for the asynchronous drivers. Only those in ``always`` run by default."""
    return _parameters(ASYNC, always, kinds)


def _parameters(drivers: dict[str, Made], always: tuple[str, ...], kinds: tuple[str, ...]) -> list[Any]:
    chosen = [name for name, (kind, _) in drivers.items() if not kinds or kind in kinds]
    chosen += [name + ON_MYSQL for name in chosen if name in ("pymysql", "mysql-connector", "aiomysql")]
    return [name if name in always else nightly(name)[0] for name in chosen]


@asynccontextmanager
async def connected(driver: Made, bank: Bank) -> AsyncIterator[Any]:
    connection = await maybe_await(driver[1](bank))
    try:
        yield connection
    finally:
        with contextlib.suppress(Exception):
            await maybe_await(connection.close())


async def maybe_await(result: Any) -> Any:
    """Return ``result``, awaiting it first if it is awaitable."""
    return await result if inspect.isawaitable(result) else result


async def add(connection: Any, amount: int) -> None:
    await execute_sql(connection, f"UPDATE accounts SET amount = amount + {amount} WHERE name = 'alice'")


async def execute_sql(connection: Any, sql: str) -> None:
    if hasattr(connection, "fetchrow"):
        await connection.execute(sql)
        return
    cursor = connection.cursor()
    if inspect.isawaitable(cursor):
        cursor = await cursor
    await maybe_await(cursor.execute(sql))
    await maybe_await(cursor.close())


async def commit(connection: Any) -> None:
    if not hasattr(connection, "fetchrow"):
        await maybe_await(connection.commit())


def the_only(module: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """Make this driver, named by its top-level module, the only installed one of its database.

    Returns the database's kind.
    """
    (found,) = [
        (database, driver)
        for database in registry.DATABASES
        for driver in database.drivers
        if driver.module.partition(".")[0] == module and not driver.asynchronous
    ]
    database, driver = found
    alone = dataclasses.replace(database, drivers=(driver,))
    known = tuple(alone if each is database else each for each in registry.DATABASES)
    monkeypatch.setattr(registry, "DATABASES", known)
    return database.name
