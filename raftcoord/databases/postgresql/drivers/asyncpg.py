"""The session for asyncpg.

asyncpg never starts a transaction by itself. A branch begins with asyncpg's own transaction object, so that
``async with connection.transaction()`` inside the block is a savepoint, as usual.
"""

import contextlib
from collections.abc import Iterator
from typing import Any, Final

from raftcoord.databases.error_hooks import OnAsyncStart, report_async_start
from raftcoord.databases.postgresql import DATABASE
from raftcoord.databases.postgresql.drivers.base import (
    NULL_CONTEXT,
    PREPARED_STATEMENTS_MAX,
    UNPREPARED_USES,
    StandbyWarningWatcher,
    can_encode,
    count_use,
    inline_values,
    number_placeholders,
    parse_command_tag,
    translate_error,
)
from raftcoord.databases.protocols import (
    RETURNED_TO_POOL_MESSAGE,
    BranchEnded,
    NeverSent,
    NotReplicated,
    Result,
    Statement,
    to_text,
)
from raftcoord.databases.session import NO_BRANCH, AsyncDriverSession
from raftcoord.types import Branch

_POOL_PROXY_CLASS: Final = "PoolConnectionProxy"
"""The wrapper that asyncpg's pool hands out. Its _con is None after the connection was returned."""
_SENDING_METHODS: Final = {
    "query", "prepare", "bind", "execute", "bind_execute", "bind_execute_many", "copy_in", "copy_out"
}  # fmt: skip


class AsyncpgSession(AsyncDriverSession):
    """An asyncpg session, on a plain or pooled connection."""

    database = DATABASE
    dialect = DATABASE.dialect
    at_once = True
    private_names = "_protocol _get_statement _stmt_exclusive_section"
    _transaction: Any = None

    def __init__(self, connection: Any, branch: Branch = NO_BRANCH) -> None:
        super().__init__(connection, branch)
        self._inner = connection._con if type(connection).__name__ == _POOL_PROXY_CLASS else connection

    @property
    def physical_connection(self) -> Any:
        return self._inner

    def is_closed(self) -> bool:
        try:
            return bool(self.connection.is_closed())
        except Exception:  # it was returned to its pool
            return True

    def is_autocommit(self) -> bool:
        return False  # asyncpg has no such mode

    def commits_each_statement(self) -> bool:
        """Return True outside an explicit transaction, because asyncpg never begins one implicitly."""
        return not self.has_explicit_transaction()

    def is_in_transaction(self) -> bool:
        return bool(self.connection.is_in_transaction())

    def has_ended(self) -> bool:
        return not self.is_closed() and not self.is_in_transaction()

    def abort_connection(self) -> None:
        self.connection.terminate()

    async def enter(self) -> None:
        self._transaction = self.connection.transaction()
        try:
            await self._transaction.start()
        except Exception as error:
            raise translate_error(error, getattr(error, "sqlstate", None)) from error

    async def execute(self, statement: Statement) -> Result:
        self._check_not_returned_to_pool()
        try:
            if statement.reads:
                if statement.ahead:
                    await self.connection.execute("; ".join(statement.ahead))
                rows = [tuple(row) for row in await self._fetch(inline_values(statement).sql)]
                return Result(rows, None, len(rows))
            inner = self._inner
            with (
                StandbyWarningWatcher(inner.add_log_listener, inner.remove_log_listener)
                if statement.replicated
                else NULL_CONTEXT
            ):
                if statement.values:
                    status = await self._execute_with_values(statement)
                else:
                    status = await self.connection.execute("; ".join((*statement.ahead, statement.sql)))
        except NotReplicated:
            raise
        except Exception as error:
            raise translate_error(error, getattr(error, "sqlstate", None)) from error
        number = status.rpartition(" ")[2]
        return Result([], parse_command_tag(status), int(number) if number.isdigit() else -1)

    async def _fetch(self, sql: str) -> Any:
        return await self.connection.fetch(sql)

    async def _execute_with_values(self, statement: Statement) -> str:
        """Execute the statement in one round trip, and return its status.

        With parameters, asyncpg's ``execute`` needs a second round trip for their types, or a named statement, which a
        pooler or DISCARD ALL would lose. So the types are read once, and the statement stays unnamed. Until then, the
        values are literals, which are sent past the methods that tracers record.
        """
        inner, sql = self._inner, statement.sql
        usage = count_use(inner)
        known = usage.described
        if sql not in known and usage.count > UNPREPARED_USES and len(known) < PREPARED_STATEMENTS_MAX:
            known[sql] = await inner._get_statement(
                number_placeholders(statement), None, use_cache=False, ignore_custom_codec=True
            )
        is_utf8 = inner.get_settings().client_encoding in ("UTF8", "'utf-8'")  # PgBouncer repeats asyncpg's spelling
        if not (hasattr(known.get(sql), "mark_unprepared") and can_encode(statement, is_utf8=is_utf8)):
            return str(await inner._protocol.query(inline_values(statement).sql, None))
        known[sql].mark_unprepared()  # so that the SQL is sent with each execution
        _, status, _ = await inner._protocol.bind_execute(
            state=known[sql], args=statement.values, portal_name="", limit=0, return_extra=True, timeout=None
        )
        return to_text(status)

    def _check_not_returned_to_pool(self) -> None:
        """Check that the connection has not been returned to its pool.

        Raises BranchEnded if the application returned it. Raises NeverSent if the pool reclaimed it after a disconnect.
        """
        if type(self.connection).__name__ == _POOL_PROXY_CLASS and self.connection._con is None:
            if self._inner.is_closed():
                raise NeverSent("the connection to PostgreSQL failed: it was closed by the server or the network")
            raise BranchEnded(RETURNED_TO_POOL_MESSAGE)

    @contextlib.contextmanager
    def watch_use(self, on_use: OnAsyncStart) -> Iterator[None]:
        protocol = self._inner._protocol
        self._inner._protocol = _WatchedProtocol(protocol, on_use)
        try:
            yield
        finally:
            self._inner._protocol = protocol

    async def count_writes(self) -> int:
        """The statement that waits for this count has already entered asyncpg's guard against concurrent use."""
        guard, self._inner._stmt_exclusive_section = self._inner._stmt_exclusive_section, NULL_CONTEXT
        try:
            return await super().count_writes()
        finally:
            self._inner._stmt_exclusive_section = guard

    async def clean(self) -> None:
        transaction, self._transaction = self._transaction, None
        if transaction is not None and (self.is_closed() or not forget_ended_transaction(self._inner)):
            await transaction.rollback()

    async def close(self) -> None:
        with contextlib.suppress(Exception):
            self.connection.terminate()  # close() would wait for answers that may never come


class _WatchedProtocol:
    """A proxy for the object through which a connection, its prepared statements and its cursors send statements."""

    def __init__(self, protocol: Any, on_use: OnAsyncStart) -> None:
        self._protocol, self._on_use = protocol, on_use

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._protocol, name)
        return report_async_start(found, self._on_use) if name in _SENDING_METHODS else found


def forget_ended_transaction(connection: Any) -> bool:
    """Discard asyncpg's transaction object if no transaction is open. Return whether it was discarded.

    Calling the object's ``rollback`` instead would cost a round trip and make the server log a warning.
    """
    if connection.is_in_transaction() or not hasattr(connection, "_top_xact"):
        return False
    connection._top_xact = None
    return True
