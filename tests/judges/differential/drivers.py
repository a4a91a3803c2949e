"""Runs a program on a driver's connection, in the connection's own transaction or in raftcoord's.

A program is a coroutine that takes a ``Db`` and returns what it has observed. On a synchronous driver it never
suspends. Where it awaits ``db.extra()``, the raftcoord run adds its steps, tasks, messages and other branches.
"""

import asyncio
import contextlib
import os
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch
from uuid import uuid4

import raftcoord
from raftcoord import testing
from raftcoord.client.transport.runtime import run_now
from raftcoord.integrations.sqlalchemy import JoinTicket
from raftcoord.outbox.messages import ensure_tables
from raftcoord.steps.functions.decorators import STEPS, TASKS
from tests.client.txn.joined.orm import Services, spend
from tests.databases.banks import Bank, SqliteBank
from tests.databases.connections import ASYNC, SYNC, maybe_await

EXTRAS = ("key", "step", "task", "message", "savepoint", "second", "service")
EXTRAS_WITHOUT_NODES = EXTRAS[:-2]

_ID = {
    "postgresql": "serial PRIMARY KEY",
    "mariadb": "INT AUTO_INCREMENT PRIMARY KEY",
    "sqlite": "INTEGER PRIMARY KEY",
}
_EMPTY = {
    "postgresql": ("DELETE FROM lines; DELETE FROM items; SELECT setval('items_id_seq', 1, false)",),
    "mariadb": ("DELETE FROM `lines`", "DELETE FROM items", "ALTER TABLE items AUTO_INCREMENT = 1"),
    "sqlite": ("DELETE FROM lines", "DELETE FROM items"),
}
_SETTINGS = {
    "postgresql": (
        "SELECT name, setting FROM pg_settings WHERE source = 'session' OR name ~ '^transaction_' ORDER BY name"
    ),
    "mariadb": (
        "SELECT @@autocommit, @@innodb_lock_wait_timeout, @@wait_timeout, @@sql_mode, @@time_zone, "
        "@@character_set_client, @@foreign_key_checks, /*M! @@tx_isolation, */ /*!80000 @@transaction_isolation, */ 1"
    ),
    "sqlite": "SELECT * FROM pragma_foreign_keys, pragma_busy_timeout, pragma_recursive_triggers, pragma_synchronous",
}


class Driver(NamedTuple):
    """A key of SYNC or ASYNC."""

    name: str
    is_async: bool

    @property
    def kind(self) -> str:
        return (ASYNC if self.is_async else SYNC)[self.name][0]

    def __str__(self) -> str:
        return f"{self.name}-async" if self.is_async and self.name in SYNC else self.name


class Db:
    """What a program uses. ``conn`` is the driver's connection, or the result of ``tx.enlist``.

    The table ``items (id, name, amount)`` has the rows (1, 'tea', 10), (2, 'cocoa', 20) and (3, 'mate', 30), with
    unique names. ``lines (item, amount)`` is empty, and its foreign key is deferred except in MariaDB.
    """

    def __init__(self, driver: Driver, conn: Any, bank: Bank) -> None:
        self.driver, self.conn, self.bank = driver, conn, bank
        self.extra: Callable[[], Awaitable[None]] = _nothing
        self.seen: list[Any] = []
        """Observations that count even if the program raises an exception."""

    async def cursor(self, *args: Any, **options: Any) -> Any:
        return await maybe_await(self.conn.cursor(*args, **options))

    async def execute(self, sql: str, *params: Any) -> Any:
        """Return a new cursor that has executed the statement."""
        cursor = await self.cursor()
        await maybe_await(cursor.execute(sql, *params))
        return cursor

    async def rows(self, sql: str) -> list[Any]:
        """Execute a statement with any driver, and return its rows."""
        if self.driver.name == "asyncpg":
            return [tuple(row) for row in await self.conn.fetch(sql)]
        cursor = await self.execute(sql)
        rows = list(await maybe_await(cursor.fetchall())) if cursor.description else []
        await maybe_await(cursor.close())
        return rows


async def _nothing() -> None:
    pass


class Program(NamedTuple):
    """``drivers`` has names or kinds of database. ``before`` sets the connection up, outside the transaction."""

    run: Callable[[Db], Awaitable[Any]]
    drivers: Collection[str]
    before: Callable[[Db], Awaitable[Any]] | None

    @property
    def name(self) -> str:
        return self.run.__name__

    def runs_on(self, driver: Driver) -> bool:
        return driver.kind in self.drivers or str(driver) in self.drivers


class Programs(list[Program]):
    """A list that is also the decorator of its programs."""

    def __call__(self, *drivers: str, before: Callable[[Db], Awaitable[Any]] | None = None) -> Callable[[Any], Any]:
        return lambda run: self.append(Program(run, drivers, before))


class Observed(NamedTuple):
    """``result`` is the program's return value, or the exception that it or the commit raised."""

    result: Any
    seen: list[Any]
    warnings: list[str]
    connection: Any
    data: Any

    def comparable(self) -> Observed:
        if not isinstance(error := self.result, Exception):
            return self
        return self._replace(result=(type(error).__module__, type(error).__name__))


def charge(key: str) -> str:
    return key


def refund(key: str, charged: str) -> None:
    pass


def confirm(key: str) -> None:
    pass


class World(contextlib.ExitStack):
    """A home database, a second database and a joined service. Without nodes, only the home database."""

    def __init__(self, bank: Bank, directory: Path, *, has_nodes: bool) -> None:
        super().__init__()
        self.bank, kind = bank, bank.kind
        deferred = "" if kind == "mariadb" else "DEFERRABLE INITIALLY DEFERRED"
        self._lines = "`lines`" if kind == "mariadb" else "lines"
        bank.sql(f"CREATE TABLE items (id {_ID[kind]}, name VARCHAR(50) UNIQUE, amount INT)")
        bank.sql(
            f"CREATE TABLE {self._lines} (item INT, amount INT, FOREIGN KEY (item) REFERENCES items (id) {deferred})"
        )
        ensure_tables(bank.other)
        for registry in (STEPS, TASKS):
            self.enter_context(patch.dict(registry, clear=True))
        self._charge, self._confirm = raftcoord.step(name="charge")(charge), raftcoord.task(name="confirm")(confirm)
        self._charge.undo(refund)
        self.has_nodes = has_nodes
        self._options: dict[str, Any] = {"resources": {"home": bank.url}, "home": "home"}
        if has_nodes:
            self._start_cluster(directory)
        else:
            self.enter_context(contextlib.closing(bank))
            with patch.dict(os.environ, RAFTCOORD_URL="none"):
                self._config = self.enter_context(testing.cluster({"home": bank.url})).config
        self._client = self.enter_context(raftcoord.Client.from_config(self._config, **self._options))
        self._loop = self.enter_context(asyncio.Runner())
        self._async_client: Any = None

    def _start_cluster(self, directory: Path) -> None:
        others = {name: SqliteBank(directory / f"{name}.db") for name in ("orders", "stock")}
        self._services = self.enter_context(Services({**others, "home": self.bank}))
        self._stock = self._services.sessions("stock")
        self._second = self.enter_context(contextlib.closing(others["orders"].connect()))
        self._options["resources"]["orders"] = others["orders"].url
        self._config = self._services.cluster.config

    def observe(self, program: Program, driver: Driver, extras: Collection[str] | None, runs: int) -> list[Observed]:
        """Run the program ``runs`` times on one new connection. If ``extras`` is None, do not use raftcoord."""
        work = self._observe(program, driver, extras, runs)
        if not driver.is_async:
            return run_now(work)
        if self._async_client is None:
            self._async_client = self._loop.run(self._open_async_client())
        return self._loop.run(work)

    async def _open_async_client(self) -> Any:
        client = await raftcoord.AsyncClient.from_config(self._config, **self._options).__aenter__()
        self.callback(lambda: self._loop.run(client.__aexit__(None, None, None)))
        return client

    async def _observe(self, program: Program, driver: Driver, extras: Any, runs: int) -> list[Observed]:
        conn = await maybe_await((ASYNC if driver.is_async else SYNC)[driver.name][1](self.bank))
        try:
            if program.before is not None:
                await program.before(Db(driver, conn, self.bank))
                await _end(conn, "commit")
            return [await self._observe_once(program, Db(driver, conn, self.bank), extras) for _ in range(runs)]
        finally:
            with contextlib.suppress(Exception):
                await maybe_await(conn.close())

    async def _observe_once(self, program: Program, db: Db, extras: Collection[str] | None) -> Observed:
        conn, kind = db.conn, self.bank.kind
        for sql in (*_EMPTY[kind], "INSERT INTO items (name, amount) VALUES ('tea', 10), ('cocoa', 20), ('mate', 30)"):
            self.bank.sql(sql)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            warnings.simplefilter("ignore", ResourceWarning)
            try:
                result = await (_run_plain(program, db) if extras is None else self._run(program, db, extras))
            except Exception as error:
                result = error
        db.conn = conn
        try:
            state: Any = await _read_state(db)
        except Exception as error:
            state = repr(error)
        data = self.bank.sql("SELECT * FROM items ORDER BY id"), sorted(self.bank.sql(f"SELECT * FROM {self._lines}"))
        return Observed(result, db.seen, [str(each.message) for each in caught], state, data)

    async def _run(self, program: Program, db: Db, extras: Collection[str]) -> Any:
        conn, results = db.conn, []

        async def work(tx: Any) -> None:
            db.conn = await maybe_await(tx.enlist(conn, "home"))
            db.extra = self._make_extra(tx, extras)
            async with entered(tx.savepoint() if "savepoint" in extras else contextlib.nullcontext()):
                results.append(await program.run(db))

        options: dict[str, Any] = {"attempts": 1, "timeout": 60}
        if "key" in extras:
            options |= {"key": str(uuid4()), "operation": "order"}
        if db.driver.is_async:
            await self._async_client.run(work, **options)
        else:
            self._client.run(lambda tx: run_now(work(tx)), **options)
        return results[0]

    def _make_extra(self, tx: Any, extras: Collection[str]) -> Callable[[], Coroutine[Any, Any, None]]:
        once = {"second", "service"}.intersection(extras)

        async def extra() -> None:
            if "step" in extras:
                await maybe_await(tx.step(self._charge))
            if "task" in extras:
                await maybe_await(tx.after_commit(self._confirm))
            if "message" in extras:
                await maybe_await(tx.publish("orders", "key", {}))
            if "savepoint" in extras:
                with contextlib.suppress(ZeroDivisionError):
                    async with entered(tx.savepoint()):
                        raise ZeroDivisionError
            if "second" in once:
                (await maybe_await(tx.enlist(self._second, "orders"))).execute("UPDATE accounts SET amount = 1")
            if "service" in once:
                await maybe_await(tx.http("stock", self._serve))
            once.clear()

        return extra

    def _serve(self, headers: dict[str, str]) -> Any:
        ticket = JoinTicket(headers)
        with self._stock() as session:
            session.run_joined(spend, ticket)
        return SimpleNamespace(status_code=200, headers=ticket.receipt(200))


@contextlib.asynccontextmanager
async def entered(manager: Any) -> AsyncIterator[Any]:
    """Enter a synchronous or asynchronous context manager."""
    if hasattr(manager, "__aenter__"):
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value


async def _run_plain(program: Program, db: Db) -> Any:
    if db.driver.name == "asyncpg":
        async with db.conn.transaction():
            return await program.run(db)
    if db.driver.kind == "sqlite":
        await db.rows("BEGIN")
    elif db.driver.name == "psycopg":
        await db.rows("SET LOCAL raftcoord.plain = 1")  # or its transaction() would not be a savepoint
    try:
        result = await program.run(db)
        await _end(db.conn, "commit")
    except Exception:
        await _end(db.conn, "rollback")
        raise
    return result


async def _end(conn: Any, how: str) -> None:
    if hasattr(conn, how):
        await maybe_await(getattr(conn, how)())


async def _read_state(db: Db) -> Any:
    """Return the connection's settings after the transaction."""
    modes = [getattr(db.conn, name, None) for name in ("autocommit", "isolation_level", "read_only", "in_transaction")]
    settings = await db.rows(_SETTINGS[db.driver.kind])
    await _end(db.conn, "rollback")
    return [each for each in modes if not callable(each)], settings
