"""The session for pg8000."""

import contextlib
import re
from itertools import takewhile
from typing import Final, Self

from raftcoord.databases.postgresql import error_hooks
from raftcoord.databases.postgresql.drivers.base import (
    STANDBY_WAIT_FUNCTION,
    PostgreSqlSyncSession,
    inline_values,
    not_replicated_error,
    translate_error,
)
from raftcoord.databases.postgresql.options import PG8000_OPTIONS, TARGET_SESSION_CONDITIONS, pg8000_arguments
from raftcoord.databases.protocols import ConnectionLost, Result, Statement, to_text
from raftcoord.databases.timeouts import CONNECT_TIMEOUT_S, statement_timeout
from raftcoord.databases.urls import ConnectParams

_TRANSACTION_END_PATTERN: Final = re.compile(r"(COMMIT|ROLLBACK)$|PREPARE TRANSACTION ")
"""Statements after which no transaction is open."""


class Pg8000Session(PostgreSqlSyncSession):
    """A session on a pg8000 DB-API connection. This driver does not expose command tags.

    If Ctrl-C or a signal handler interrupts a read, each later statement receives the response to the statement before
    it. ``execute`` detects this mismatch when the driver still reports an open transaction after a statement that ends
    the transaction.
    """

    sending_methods = ("execute_simple", "execute_unnamed", "execute_named")
    private_names = "_usock _transaction_status _backend_key_data handle_messages"

    @classmethod
    def supports_option(cls, name: str, value: str) -> bool:
        return name == "options" or name in PG8000_OPTIONS

    @classmethod
    def connect(cls, url: str) -> Self:
        import pg8000.dbapi

        parsed = ConnectParams.parse(url, 5432)
        wanted = parsed.options.get_choice("target_session_attrs", TARGET_SESSION_CONDITIONS)
        given_s = parsed.options.get_int("connect_timeout")
        timeout_s = CONNECT_TIMEOUT_S if given_s is None else given_s or None
        try:
            made = cls(pg8000.dbapi.connect(**pg8000_arguments(parsed), timeout=timeout_s))
        except (pg8000.dbapi.Error, OSError) as error:
            raise translate_error(error, _pg8000_sqlstate(error)) from None
        made.connection.autocommit = True
        made.connection._usock.settimeout(None)  # the timeout was for connecting; statements may take longer
        try:
            with statement_timeout(made, timeout_s):
                if wanted and not made.execute(Statement(f"SELECT {wanted}", reads=True)).rows[0][0]:
                    raise ConnectionLost(f"the session is not {parsed.options['target_session_attrs']}")
        except BaseException:
            made.close()
            raise
        return made

    def _watch_statements(self) -> contextlib.AbstractContextManager[None]:
        return error_hooks.watch_pg8000(self.connection, self.record_error, self.record_start)

    def handshake_pid(self) -> int:
        return int.from_bytes(self.connection._backend_key_data[:4])

    def is_closed(self) -> bool:
        return self.connection._usock is None  # it is None after close()

    def is_failed(self) -> bool:
        return bool(self.connection._transaction_status == b"E")

    def is_in_transaction(self) -> bool:
        return self.connection._transaction_status not in (b"I", None)  # None: before the first response

    def fileno(self) -> int:
        return int(self.connection._usock.fileno())

    def execute(self, statement: Statement) -> Result:
        import pg8000.dbapi

        statement = inline_values(statement)  # parameters would take two more round trips
        is_joined = bool(
            _TRANSACTION_END_PATTERN.match(statement.sql)
        )  # other statements are sent separately, because pg8000 would merge their result rows
        for sql in () if is_joined else statement.ahead:
            self.execute(Statement(sql))
        try:
            self._enable_autocommit_if_needed(statement)
            with contextlib.closing(self.connection.cursor()) as cursor:
                notices = self.connection.notices
                newest = notices[-1] if notices else None
                cursor.execute(
                    "; ".join((*statement.ahead, statement.sql, statement.proof)) if is_joined else statement.sql
                )
                if statement.replicated:
                    received = takewhile(lambda notice: notice is not newest, reversed(notices))
                    if any(notice.get(b"R") == STANDBY_WAIT_FUNCTION.encode() for notice in received):
                        raise not_replicated_error()
                if is_joined and self.is_in_transaction():
                    raise ConnectionLost(
                        "a response on this connection was never read, so later responses may be matched to the wrong "
                        "statements"
                    )
                rows = [tuple(row) for row in cursor.fetchall()] if cursor.description else []
                return Result(rows, to_text(rows[-1][0]) if statement.proof and rows else None, cursor.rowcount)
        except (pg8000.dbapi.Error, OSError) as error:
            raise translate_error(error, _pg8000_sqlstate(error)) from error


def _pg8000_sqlstate(error: Exception) -> str | None:
    given = error.args[0] if error.args else None
    code = given.get("C") if isinstance(given, dict) else None
    return code if isinstance(code, str) else None
