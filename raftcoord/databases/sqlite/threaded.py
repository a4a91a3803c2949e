"""SQLite through aiosqlite: a SqliteSession that runs in the connection's thread.

During a branch, the Recorder replaces the sqlite3 connection inside aiosqlite's, so the application keeps its own
object. A cancelled protocol continues in the thread, and ``close`` runs after it.
"""

import contextlib
import weakref
from collections.abc import Callable
from functools import cached_property
from typing import Any

from raftcoord.databases import error_hooks
from raftcoord.databases.protocols import NeverSent, Result, SqlProgram, Statement
from raftcoord.databases.session import AsyncDriverSession
from raftcoord.databases.sqlite import DATABASE
from raftcoord.databases.sqlite.drivers import SqliteSession

_enlisted_sessions: weakref.WeakValueDictionary[int, AiosqliteSession] = weakref.WeakValueDictionary()
"""The session of each enlisted connection, keyed by the connection's ``id()``.

This detects a connection that two tasks enlist at once. ``in_transaction`` becomes true too late for that.
"""


class AiosqliteSession(AsyncDriverSession):
    """A session on an aiosqlite connection."""

    database = DATABASE
    freezes = True
    overlaps = False
    private_names = "_conn _connection _running _execute"
    _must_check_work = False

    @cached_property
    def _inner(self) -> SqliteSession:
        return SqliteSession(self.connection._conn, self.branch)

    def is_closed(self) -> bool:
        return self.connection._connection is None or not self.connection._running

    def was_closed_by_application(self) -> bool:
        return True

    def is_autocommit(self) -> bool:
        return self.connection.isolation_level is None

    async def commits_each_statement_async(self) -> bool:
        if self.is_in_transaction():
            return False
        return self.is_autocommit() or await self._run_in_thread(lambda: self.connection._conn.autocommit is True)

    def is_in_transaction(self) -> bool:
        return bool(self.connection.in_transaction)

    def abort_connection(self) -> None:
        """Do nothing, because there is no socket to shut down."""

    def check_changes_recorded(self) -> None:
        """Defer the check until the next statement, because it must run in the connection's thread."""
        self._must_check_work = True

    async def _run_in_thread[T](self, work: Callable[[], T]) -> T:
        if self.is_closed():
            raise NeverSent("the connection to the SQLite file was closed inside the block")
        must_check, self._must_check_work = self._must_check_work, False

        def check_and_run() -> T:
            if must_check:
                self._inner.check_changes_recorded()
            return work()

        result: T = await self.connection._execute(check_and_run)
        return result

    async def enter(self) -> None:
        if _enlisted_sessions.setdefault(id(self.connection), self) is not self:
            raise self.cannot_enlist_error("is enlisted in another transaction", "open a connection for each task")
        self.lock_wait_s = await self._run_in_thread(lambda: self._inner.lock_wait_s)
        await self._run_in_thread(self._inner.enter)
        self.connection._connection = _RecorderProxy(self._inner)

    async def execute(self, statement: Statement) -> Result:
        return await self._run_in_thread(lambda: self._inner.execute(statement))

    async def run[T](self, program: SqlProgram[T]) -> T:
        return await self._run_in_thread(lambda: self._inner.run(program))

    def watch_use(self, on_use: error_hooks.OnAsyncStart) -> contextlib.AbstractContextManager[None]:
        return error_hooks.watch_async_starts(self.connection, "_execute", on_use)

    async def count_writes(self) -> int:
        return await self._run_in_thread(self._inner.count_writes)

    async def clean(self) -> None:
        if _enlisted_sessions.get(id(self.connection), self) is self:
            await self._run_in_thread(self._inner.clean)
            self.connection._connection = self._inner.connection
            _enlisted_sessions.pop(id(self.connection), None)

    async def close(self) -> None:
        with contextlib.suppress(Exception):
            await self.connection.close()


class _RecorderProxy:
    """A proxy for the Recorder that adds the attributes aiosqlite needs."""

    _session: SqliteSession

    def __init__(self, session: SqliteSession) -> None:
        super().__setattr__("_session", session)

    def close(self) -> None:
        """Close the real connection. aiosqlite ends its thread even after a refusal, which leaves the file locked."""
        self._session.close()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._session.given, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._session.given, name, value)
