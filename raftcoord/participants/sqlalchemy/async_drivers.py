"""Lets a participant's thread run raftcoord's statements on the connection of an asynchronous SQLAlchemy engine.

Each class passes the statements to the driver's asynchronous session, and waits for the result. It inherits the rules
for a participant's connection, such as its time limits, from the synchronous sessions of its database.
"""

import os
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from threading import Thread
from typing import Any, Final

from sqlalchemy import Engine, NullPool

from raftcoord._internal import versions
from raftcoord.databases import drivers
from raftcoord.databases.mariadb.drivers.base import MariaDbSyncSession
from raftcoord.databases.postgresql.dialect import FAILED_TRANSACTION
from raftcoord.databases.postgresql.drivers.asyncpg import AsyncpgSession, forget_ended_transaction
from raftcoord.databases.postgresql.drivers.base import PostgreSqlSyncSession, translate_error
from raftcoord.databases.postgresql.drivers.psycopg import PsycopgBase
from raftcoord.databases.protocols import Result, SqlError, Statement
from raftcoord.databases.session import NO_BRANCH, BaseSession, DriverSession
from raftcoord.databases.timeouts import shut_down_socket, statement_timeout

RunInLoop = Callable[[Callable[[], Any]], Any]
"""Calls a function in the connection's event loop, where it can use SQLAlchemy's adapter, and returns its result."""

_UNUSABLE_SAVEPOINT_CODE: Final = "3B001"
"""PostgreSQL's error for a missing savepoint, which sql/local_transaction.py attributes to the function."""


class BlockingSession(DriverSession):
    """``adapter`` is the DB-API connection that SQLAlchemy has wrapped around the driver's."""

    def __init__(self, adapter: Any, engine: Engine, run_in_loop: RunInLoop) -> None:
        super().__init__(adapter.driver_connection)
        self._adapter = adapter
        self._engine = engine
        self._run_in_loop = run_in_loop
        self._inner: Any = self._make_inner_session()
        # The loop can close its descriptor at any time, and a timeout must not shut down that number's next socket.
        self._fileno = os.dup(self._find_fileno())

    def _make_inner_session(self) -> BaseSession:
        return drivers.async_session(self.connection, NO_BRANCH)

    def _find_fileno(self) -> int:
        """Return the descriptor of the transport that ``private_names`` names."""
        versions.require_names(type(self.connection).__module__.partition(".")[0], self.connection, self.private_names)
        return int(getattr(self.connection, self.private_names).get_extra_info("socket").fileno())

    def fileno(self) -> int:
        return self._fileno

    def is_closed(self) -> bool:
        return self._fileno < 0 or self._inner.is_closed()

    def execute(self, statement: Statement) -> Result:
        result: Result = self._wait(lambda: self._inner.execute(statement))
        return result

    def _execute_all(self, statement: Statement) -> Result:
        """Enter the loop only once, because that costs more than a statement."""
        result: Result = self._run_in_loop(partial(super()._execute_all, statement))
        return result

    def _wait(self, work: Callable[[], Awaitable[Any]]) -> Any:
        return self._run_in_loop(lambda: self._adapter.run_async(lambda _: work()))

    def close(self, unfinished: Future[None] | None = None) -> None:
        """Shut the socket down, which works even if the loop has stopped.

        The descriptor stays open until ``unfinished`` has ended, because that work's timeouts still have its number.
        """
        fileno = self._fileno
        self._fileno = -1
        if fileno < 0:
            return
        with suppress(OSError):
            shut_down_socket(fileno)
        if unfinished is None:
            os.close(fileno)
        else:
            unfinished.add_done_callback(lambda _: os.close(fileno))


class _BlockingCursor:
    """Waits for each method of a driver's cursor. SQLAlchemy's own lacks ``nextset`` in early releases of 2.0."""

    def __init__(self, cursor: Any, wait: Callable[[Callable[[], Awaitable[Any]]], Any]) -> None:
        self._cursor = cursor
        self._wait = wait

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return lambda *arguments: self._wait(partial(getattr(self._cursor, name), *arguments))


class _AiomysqlSession(BlockingSession, MariaDbSyncSession):
    private_names = "_writer"

    @classmethod
    def _open_connection(cls, given: dict[str, Any], tls: object) -> Any:
        raise NotImplementedError("only SQLAlchemy opens these connections")

    def _new_cursor(self) -> Any:
        return _BlockingCursor(self._wait(self._inner._new_cursor().__aenter__), self._wait)

    def execute(self, statement: Statement) -> Result:
        if statement.reads and not statement.ahead:
            return super().execute(statement)
        return MariaDbSyncSession.execute(self, statement)

    def _execute(self, statement: Statement) -> Result:
        """Use no cursor, because that would report the server's notes, such as "table already exists", as warnings."""
        return Result([], None, self._wait(lambda: self.connection.query(statement.sql)))

    def _watch_statements(self) -> AbstractContextManager[None]:
        """Do nothing, because SQLAlchemy reports the statements and errors."""
        return nullcontext()

    def _set_driver_autocommit(self, *, is_on: bool) -> None:
        self._run_in_loop(lambda: self._adapter.autocommit(is_on))


class _AsyncmySession(_AiomysqlSession):
    private_names = "_transport"


class _PostgreSqlSession(BlockingSession, PostgreSqlSyncSession):
    needs_replacement = False
    """Whether the connection has prepared statements that its next request must not use."""

    def discard_prepared_statements(self) -> None:
        self.needs_replacement = True  # SQLAlchemy's statements for asyncpg can be discarded in no other way


class _PsycopgSession(_PostgreSqlSession, PsycopgBase):
    def _find_fileno(self) -> int:
        return int(self.connection.fileno())

    def _set_driver_autocommit(self, *, is_on: bool) -> None:
        self._run_in_loop(lambda: self._adapter.set_autocommit(is_on))


class _UnnamedStatementSession(AsyncpgSession):
    """Reads without asyncpg's cache. A pooler would lose its named statements, and no query is repeated anyway."""

    async def _fetch(self, sql: str) -> Any:
        prepared = await self.connection.prepare(sql, name="")
        # A pooler switches sessions here if asyncpg has closed an earlier statement, so the SQL must be sent again.
        with suppress(AttributeError):  # before asyncpg 0.29
            prepared._state.mark_unprepared()
        return await prepared.fetch()


class _AsyncpgSession(_PostgreSqlSession):
    """asyncpg has no autocommit mode. SQLAlchemy's adapter imitates one, so it must track each transaction."""

    private_names = "_transport"

    def _make_inner_session(self) -> BaseSession:
        versions.require_names("SQLAlchemy", self._adapter, "_start_transaction _transaction")
        return _UnnamedStatementSession(self.connection)

    def borrow(self) -> None:
        super().borrow()
        if isinstance(self._engine.pool, NullPool):
            # SQLAlchemy's setup for PgBouncer relies on a new connection, and so on new statements, per transaction.
            self.set_autocommit(is_on=True)
            with statement_timeout(self, self.answer_s):
                self.needs_replacement = self.is_pooled()

    def is_autocommit(self) -> bool:
        return bool(self._adapter.autocommit)

    def _set_driver_autocommit(self, *, is_on: bool) -> None:
        self._adapter.autocommit = is_on
        if self._adapter.autocommit != is_on:  # the adapter has returned to the engine's level, which is AUTOCOMMIT
            self._adapter.isolation_level = None

    def is_in_transaction(self) -> bool:
        return not self.is_closed() and bool(self._inner.is_in_transaction())

    def handshake_pid(self) -> int:
        return int(self.connection.get_server_pid())

    def execute(self, statement: Statement) -> Result:
        result: Result = self._run_in_loop(lambda: self._execute_in_loop(statement))
        return result

    def _execute_in_loop(self, statement: Statement) -> Result:
        if statement.sql == "COMMIT" and statement.ahead and self.is_in_transaction():
            return self._commit_with_statements(statement)
        if statement.sql in ("COMMIT", "ROLLBACK"):
            if statement.ahead:
                super().execute(Statement("; ".join(statement.ahead)))
            _call_adapter(self._adapter.commit if statement.sql == "COMMIT" else self._adapter.rollback)
            return Result([], statement.sql, -1)
        if not (self.is_autocommit() or self.is_in_transaction()) and self._adapter._transaction is None:
            _call_adapter(lambda: self._wait(self._adapter._start_transaction))
        if statement.reads and statement.sql.startswith("SET LOCAL "):
            return self._read_with_setting(statement)
        return super().execute(statement)

    def _commit_with_statements(self, statement: Statement) -> Result:
        """Send COMMIT in the same round trip as ``statement.ahead``, and reset the adapter as its ``commit`` does."""
        try:
            return super().execute(statement)
        except SqlError as error:
            # asyncpg does not report that a function has left the transaction failed, so its RELEASE was deferred.
            if error.code == FAILED_TRANSACTION:
                raise SqlError(_UNUSABLE_SAVEPOINT_CODE, error.text) from error
            raise
        finally:
            if not self.is_closed() and forget_ended_transaction(self.connection):
                self._adapter._transaction = None
                if hasattr(self._adapter, "_started"):  # SQLAlchemy 2.0
                    self._adapter._started = False

    def _read_with_setting(self, statement: Statement) -> Result:
        """Run the two statements of ``statements.read``. asyncpg returns rows only for a single statement."""
        setting, _, query = statement.sql.partition("; ")
        if self.is_in_transaction():
            return super().execute(Statement(query, reads=True, ahead=(setting,)))
        try:
            return super().execute(Statement(query, reads=True, ahead=("BEGIN", setting)))
        finally:
            super().execute(Statement("COMMIT"))


def _call_adapter(method: Callable[[], object]) -> None:
    try:
        method()
    except Exception as error:
        raise translate_error(error, getattr(error.__cause__, "sqlstate", None)) from error


def _borrow_sqlite3_connection(adapter: Any, engine: Engine, run_in_loop: RunInLoop) -> DriverSession:
    """Use the connection inside aiosqlite's, so that raftcoord's statements do not pass through two more threads."""
    versions.require_names("aiosqlite", adapter.driver_connection, "_conn")
    return drivers.session(adapter.driver_connection._conn, NO_BRANCH)


def find_worker_thread(adapter: Any) -> Thread | None:
    """Return the thread of an aiosqlite connection. Before aiosqlite 0.22, the connection is that thread."""
    thread = getattr(adapter.driver_connection, "_thread", adapter.driver_connection)
    return thread if isinstance(thread, Thread) else None


SESSIONS: Final[dict[str, Callable[[Any, Engine, RunInLoop], DriverSession]]] = {
    "asyncpg": _AsyncpgSession,
    "psycopg": _PsycopgSession,
    "aiomysql": _AiomysqlSession,
    "asyncmy": _AsyncmySession,
    "aiosqlite": _borrow_sqlite3_connection,
}
"""The constructors of the sessions, keyed by SQLAlchemy's name for the driver."""
