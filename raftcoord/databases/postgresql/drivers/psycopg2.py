"""The session for psycopg2."""

import contextlib
import inspect
import re
from collections.abc import Callable
from functools import cached_property
from typing import Final, Self

from raftcoord.databases import logins
from raftcoord.databases.postgresql import error_hooks
from raftcoord.databases.postgresql.drivers.base import (
    IDLE,
    IN_ERROR,
    PostgreSqlSyncSession,
    inline_values,
    libpq_accepts,
    libpq_defaults,
    not_replicated_error,
    parse_command_tag,
    translate_error,
)
from raftcoord.databases.protocols import ConnectionLost, Result, Statement, to_text
from raftcoord.databases.urls import INVALID_URL_MESSAGE
from raftcoord.errors import ConfigError

_FINISH_PREPARED_PATTERN: Final = re.compile(r"(COMMIT|ROLLBACK) PREPARED '([^']+)'")
_STATUS_READY: Final = 1
"""psycopg2's STATUS_READY: it has not begun a transaction."""
_LOW_SEVERITIES: Final = ("DEBUG", "LOG", "INFO", "NOTICE")
"""Severities below WARNING."""


class Psycopg2Session(PostgreSqlSyncSession):
    """A psycopg2 session.

    If a SQL statement ends the transaction, psycopg2 still treats the transaction as open until ``rollback()`` is
    called. However, the server logs a warning for a rollback outside a transaction. The session therefore begins an
    empty transaction before it calls ``rollback()``.
    """

    @classmethod
    def supports_option(cls, name: str, value: str) -> bool:
        import psycopg2.extensions

        return libpq_accepts(psycopg2.extensions.parse_dsn, psycopg2.ProgrammingError, name, value)

    @classmethod
    def connect(cls, url: str) -> Self:
        import psycopg2

        try:
            made = psycopg2.connect(
                url, connection_factory=error_hooks.psycopg2_connection_class(), **libpq_defaults(url)
            )
            made.autocommit = True
        except psycopg2.ProgrammingError:
            raise ConfigError(INVALID_URL_MESSAGE) from None
        except psycopg2.Error as error:  # psycopg2 does not distinguish a refused login from an outage
            raise ConnectionLost(f"{translate_error(error, None)} ({logins.ADVICE})") from None
        return cls(made)

    def _watch_statements(self) -> contextlib.AbstractContextManager[None]:
        return self._cursors.watch()

    def watch_use(self, on_use: Callable[[], None]) -> contextlib.AbstractContextManager[None]:
        return error_hooks.watch_cursor_factory(inspect.unwrap(self.connection), on_use)

    @cached_property
    def _cursors(self) -> error_hooks.Psycopg2Cursors:
        return error_hooks.Psycopg2Cursors(self.connection, self.record_error, self.record_start)

    def discard_notifications(self) -> None:
        self.connection.notifies.clear()

    def is_broken(self) -> bool:
        """Return whether the connection failed.

        psycopg2 sets ``closed`` to 1 after close(), and to 2 after a failure.
        """
        return bool(self.connection.closed != 1)

    def is_failed(self) -> bool:
        return bool(self.connection.get_transaction_status() == IN_ERROR)

    def is_in_transaction(self) -> bool:
        return bool(self.connection.status != _STATUS_READY or self.connection.get_transaction_status() != IDLE)

    def has_ended(self) -> bool:
        return not self.is_closed() and self.connection.get_transaction_status() == IDLE

    def clean(self) -> None:
        if self.connection.status != _STATUS_READY and self.connection.get_transaction_status() == IDLE:
            self._execute(Statement("BEGIN"))
        conn, was_autocommit = self.connection, self._original_autocommit
        super().clean()
        if was_autocommit:  # psycopg2 reset the session defaults when autocommit was turned off
            conn.set_session(conn.isolation_level, conn.readonly, conn.deferrable)

    def enter(self) -> None:
        try:
            super().enter()
        except self.connection.Error as error:
            raise translate_error(error, error.pgcode) from error

    def execute(self, statement: Statement) -> Result:
        """Execute the statement.

        For a ``replicated`` statement, any server warning raises NotReplicated, because psycopg2 does not report which
        server function issued the warning.
        """
        statement = inline_values(statement)  # psycopg2 would do the same
        if not statement.replicated:
            return self._execute(statement)
        received: list[str] = []
        kept, self.connection.notices = self.connection.notices, received
        try:
            result = self._execute(statement)
        finally:
            self.connection.notices = kept
            for notice in received:
                kept.append(notice)
        if not all(notice.startswith(_LOW_SEVERITIES) for notice in received):
            raise not_replicated_error()
        return result

    def _execute(self, statement: Statement) -> Result:
        import psycopg2
        import psycopg2.extensions

        conn = self.connection
        try:
            would_begin = self._needs_autocommit(statement) and conn.status == _STATUS_READY
            if would_begin and (ending := _FINISH_PREPARED_PATTERN.fullmatch(statement.sql)):
                (conn.tpc_commit if ending[1] == "COMMIT" else conn.tpc_rollback)(ending[2])
                conn.rollback()  # sends nothing, and delivers the notices
                return Result([], None, -1)
            with conn.cursor(cursor_factory=psycopg2.extensions.cursor) as cursor:
                if would_begin:  # inside `with connection:`, psycopg2 sends BEGIN even in autocommit mode
                    cursor.execute("ROLLBACK")
                if self.driver_begins and statement.sql == "COMMIT" and conn.status != _STATUS_READY:
                    cursor.execute("; ".join(statement.ahead))
                    conn.commit()  # after a COMMIT in SQL, the ORM's own would make the server log a warning
                    return Result([], "COMMIT", -1)
                after = ("BEGIN", statement.proof) if statement.proof and not conn.autocommit else ()
                cursor.execute("; ".join((*statement.ahead, statement.sql, *after)))
                rows = cursor.fetchall() if cursor.description else []
                if not after:
                    return Result(rows, parse_command_tag(cursor.statusmessage), cursor.rowcount)
            conn.rollback()
            return Result([], to_text(rows[0][0]) if rows else None, -1)
        except psycopg2.Error as error:
            raise translate_error(error, error.pgcode) from error
