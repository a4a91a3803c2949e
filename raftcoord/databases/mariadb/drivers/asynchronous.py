"""The sessions for asyncmy and aiomysql."""

import asyncio
import contextlib
import secrets
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import cache
from typing import Any

from raftcoord.databases import error_hooks
from raftcoord.databases.mariadb import results
from raftcoord.databases.mariadb.drivers.base import PROBE_TIMEOUT_S, MariaDbBase, error_code, translate_error
from raftcoord.databases.protocols import ConnectionLost, Result, Statement
from raftcoord.databases.session import AsyncDriverSession


class _AsyncSession(MariaDbBase, AsyncDriverSession):
    """The base class for asynchronous MariaDB and MySQL sessions."""

    def abort_connection(self) -> None:
        self.connection.close()

    async def execute(self, statement: Statement) -> Result:
        self._queried = self._queried or statement.outside
        try:
            async with contextlib.nullcontext() if statement.ends else self.keep_result(), self._new_cursor() as cursor:
                await cursor.execute(statement.sql)
                rows = [tuple(row) for row in await cursor.fetchall()] if cursor.description else []
                return Result(rows, None, len(rows) if cursor.description else cursor.rowcount)
        except Exception as error:
            raise translate_error(error, error_code(error), self._title) from error

    def watch_use(self, on_use: error_hooks.OnAsyncStart) -> AbstractContextManager[None]:
        return error_hooks.watch_async_starts(self.connection, "_execute_command", on_use)

    async def enter(self) -> None:
        self._suspend_autocommit()

    async def clean(self) -> None:
        self._resume_autocommit()
        if self._queried:
            self._queried = False
            await self.connection.rollback()

    async def close(self) -> None:
        self._resume_autocommit(is_closing=True)
        with contextlib.suppress(Exception):
            self.connection.close()


class AsyncmySession(_AsyncSession):
    """An asyncmy session.

    asyncmy lets two tasks share a connection, in which case they can receive each other's responses. To detect this,
    the session has the server echo a random value before it runs a protocol.
    """

    private_names = "autocommit_mode _execute_command _result _affected_rows"
    _is_released = False
    _is_exclusive = False

    def on_application_done(self) -> None:
        self._is_released, self._is_exclusive = True, False

    async def check_exclusive_use(self) -> None:
        """Raise ConnectionLost if another task is reading from the connection.

        The check asks the server to echo a random value. Once it has succeeded after the application released the
        connection, later calls skip it.
        """
        if self._is_exclusive:
            return
        probe = secrets.token_hex(8)
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                answer = await self.execute(Statement(f"SELECT '{probe}'", reads=True))
        except TimeoutError:
            answer = None
        if answer is None or answer.rows != [(probe,)]:
            raise ConnectionLost(
                "another task is reading from this connection, so responses may be matched to the wrong statements"
            )
        self._is_exclusive = self._is_released

    def is_closed(self) -> bool:
        return not self.connection.connected

    def has_unfinished_result(self) -> bool:
        return bool(getattr(self.connection._result, "unbuffered_active", False))

    def keep_result(self) -> AbstractAsyncContextManager[None]:
        return contextlib.nullcontext() if self.has_unfinished_result() else results.keep_result_sets(self.connection)

    def _new_cursor(self) -> Any:
        from asyncmy.cursors import Cursor

        return self.connection.cursor(Cursor)


class AiomysqlSession(_AsyncSession):
    private_names = "autocommit_mode _execute_command _read_bytes _result _affected_rows"

    def is_closed(self) -> bool:
        return bool(self.connection.closed)

    def keep_result(self) -> AbstractAsyncContextManager[None]:
        return results.keep_result_async(self.connection)

    def _new_cursor(self) -> Any:
        return self.connection.cursor(_make_aiomysql_cursor_class())


@cache
def _make_aiomysql_cursor_class() -> type:
    """Return a cursor class that does not turn the server's warnings into Python's, which a filter can raise."""
    from aiomysql import Cursor

    async def ignore(*_: object) -> None: ...

    return type("Cursor", (Cursor,), {"_show_warnings": ignore})
