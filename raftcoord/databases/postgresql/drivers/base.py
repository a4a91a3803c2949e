"""The base classes and shared functions of the PostgreSQL sessions."""

import contextlib
import re
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from raftcoord import limits
from raftcoord.databases.database import CONNECTION_NAME
from raftcoord.databases.error_descriptions import mark_quoted
from raftcoord.databases.failures import transient_cause
from raftcoord.databases.instance_lock import InstanceLock
from raftcoord.databases.options import Options
from raftcoord.databases.postgresql import DATABASE, error_hooks, instance_lock, silence
from raftcoord.databases.protocols import (
    CLOSED_IN_BLOCK_MESSAGE,
    BranchEnded,
    ConnectionLost,
    NotReplicated,
    SqlError,
    Statement,
    to_text,
)
from raftcoord.databases.session import BaseSession, DriverSession, execute
from raftcoord.databases.timeouts import CONNECT_TIMEOUT_S
from raftcoord.errors import AbortCause

_DISCONNECT_CLASSES: Final = ("08",)
_DISCONNECT_CODES: Final = ("53300", "57P01", "57P02", "57P03", "57P04", "57P05", "25P03", "25P04")
"""SQLSTATEs for connection exceptions, too many connections, and sessions terminated by the server."""
IDLE: Final = 0
IN_ERROR: Final = 3
"""Values of PGTransactionStatusType (libpq-fe.h)."""
STANDBY_WAIT_FUNCTION: Final = "SyncRepWaitForLSN"
"""The server function that warns about a cancelled wait for a standby.

The warning has no specific SQLSTATE, and its message is localized.
"""
PREPARED_STATEMENTS_MAX: Final = 64
UNPREPARED_USES: Final = 12
"""How many statements with values run unprepared first. Preparing would slow down a short-lived connection."""
_FORBID_COMMIT: Final = (
    "DECLARE raftcoord CURSOR WITH HOLD FOR SELECT current_setting('raftcoord refuses COMMIT in a function')"
)
"""COMMIT runs the queries of held cursors. This one fails, which rolls the transaction back."""
_UNBINDABLE_PATTERN: Final = re.compile(r"[\x00\ud800-\udfff]")


@dataclass
class _Usage:
    """raftcoord's use of one of the application's connections."""

    count: int = 0
    """The number of statements with values."""
    is_direct: bool = False
    """Whether the connection is known to reach the server without a pooler (psycopg)."""
    described: dict[str, Any] = field(default_factory=dict)
    """Unnamed statements whose parameter types are known, keyed by SQL (asyncpg)."""


_usages: Final[weakref.WeakKeyDictionary[Any, _Usage]] = weakref.WeakKeyDictionary()


def count_use(connection: Any) -> _Usage:
    usage = _usages.setdefault(connection, _Usage())
    usage.count += 1
    return usage


def can_encode(statement: Statement, *, is_utf8: bool) -> bool:
    """Return whether the values can be sent as parameters. A literal does not depend on the connection's encoding."""
    text = "".join([each for each in statement.values if isinstance(each, str)])
    return (is_utf8 or text.isascii()) and not _UNBINDABLE_PATTERN.search(text)


def inline_values(statement: Statement) -> Statement:
    if not statement.values:
        return statement
    return statement._replace(sql=statement.sql % tuple(map(DATABASE.statements.literal, statement.values)), values=())


def number_placeholders(statement: Statement) -> str:
    return statement.sql % tuple(f"${n + 1}" for n in range(len(statement.values)))


def not_replicated_error() -> NotReplicated:
    return NotReplicated(
        "57014", "the wait for the synchronous standby was cancelled, so only the primary has the change"
    )


class StandbyWarningWatcher:
    """A context manager that raises NotReplicated if the server warns that the wait for a standby was cancelled.

    ``add`` and ``remove`` register and unregister a notice handler.
    """

    __slots__ = ("_add", "_is_seen", "_remove")

    def __init__(self, add: Callable[[Any], object], remove: Callable[[Any], object]) -> None:
        self._add, self._remove, self._is_seen = add, remove, False

    def __enter__(self) -> None:
        self._add(self._on_notice)

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._remove(self._on_notice)
        if self._is_seen and error is None:
            raise not_replicated_error()

    def _on_notice(self, *given: Any) -> None:
        """Handle a notice. psycopg passes only the notice, whereas asyncpg passes the connection first."""
        source = given[0].source_function if len(given) == 1 else given[1].server_source_function
        self._is_seen = self._is_seen or source == STANDBY_WAIT_FUNCTION


NULL_CONTEXT: Final = contextlib.nullcontext()


def translate_error(error: Exception, code: object) -> SqlError | ConnectionLost:
    text = first_line(error)
    if not isinstance(code, str) or not code or code[:2] in _DISCONNECT_CLASSES or code in _DISCONNECT_CODES:
        lost = ConnectionLost(f"the connection to PostgreSQL failed: {text or type(error).__name__}")
        return mark_quoted(lost, text)
    return SqlError(code, text)


def first_line(error: Exception) -> str:
    given = error.args[0] if error.args else None
    text = given.get("M", error) if isinstance(given, dict) else error  # pg8000 has a dict of the message's fields
    return str(text).strip().partition("\n")[0]


def parse_command_tag(status: str | None) -> str | None:
    """Return the command tag without the number of rows."""
    return None if status is None else status.rstrip("0123456789 ")


def libpq_accepts(parse: Callable[[str], object], error: type[Exception], name: str, value: str) -> bool:
    """Return whether the driver's libpq accepts the option. The set of options depends on the libpq version."""
    try:
        parse(f"postgresql://{Options({name: value}).to_query_string()}")
    except error:
        return False
    return True


def libpq_defaults(url: str) -> dict[str, Any]:
    """Return the default ``connect`` arguments that the URL does not override."""
    defaults = {"connect_timeout": CONNECT_TIMEOUT_S, "fallback_application_name": CONNECTION_NAME}
    given = DATABASE.place.split(url)[1]
    return {name: value for name, value in defaults.items() if name not in given}


class PostgreSqlBase(BaseSession):
    """The base class for all PostgreSQL sessions except asyncpg's."""

    database = DATABASE
    dialect = DATABASE.dialect
    at_once = True
    _original_autocommit: bool | None = None
    """The original autocommit mode, or None if this session has not changed it."""

    def is_closed(self) -> bool:
        return bool(self.connection.closed)

    def is_autocommit(self) -> bool:
        return bool(self.connection.autocommit)

    def check_not_released(self) -> None:
        """Raise BranchEnded if the application closed the connection.

        In that case the branch's changes may already have been committed, because psycopg's ``with connection:``
        commits before closing.
        """
        if self.is_closed() and not self.is_broken():
            raise BranchEnded(CLOSED_IN_BLOCK_MESSAGE)

    def has_ended(self) -> bool:
        return not self.is_closed() and not self.is_in_transaction()

    def was_closed_by_application(self) -> bool:
        return not self.is_broken()

    def is_broken(self) -> bool:
        """Return whether a closed connection was closed by a failure, not by the application."""
        return False

    def _needs_autocommit(self, statement: Statement) -> bool:
        """Return whether the driver would start a transaction before a statement that must not run in one."""
        return statement.outside and not statement.ahead and not self.connection.autocommit


class PostgreSqlSyncSession(PostgreSqlBase, DriverSession):
    """The base class for synchronous PostgreSQL sessions."""

    allow_commit_sql = ("CLOSE ALL",)  # a function may have closed the cursor in the same way
    _user_timeout_ms = 0
    """The tcp_user_timeout that ``limit_silence`` has set, or 0."""
    _can_check_client = False
    _expects_read_committed = False

    def handshake_pid(self) -> int:
        """Return the backend pid from the BackendKeyData message."""
        return int(self.connection.info.backend_pid)

    def is_pooled(self) -> bool:
        """Return whether the connection goes through a pooler.

        A pooler's handshake contains a pid that differs from the real backend pid.
        """
        ((pid,),) = self.execute(Statement("SELECT pg_backend_pid()", reads=True, outside=True)).rows
        return int(pid) != self.handshake_pid()

    def can_defer(self) -> bool:
        return not (self.is_closed() or self.has_ended() or self.is_failed() or self.has_unfinished_result())

    def limit_silence(self, limit_ms: int) -> None:
        changed = execute(self, silence.limit_session_sql(limit_ms, self.handshake_pid()), reads=True).rows
        if any(to_text(name) == "tcp_user_timeout" for name, _ in changed):
            self._user_timeout_ms = limit_ms

    def inspect_server(self) -> None:
        if not (self.driver_begins or self.requested_isolation):  # a driver sends its own level with each BEGIN
            level = execute(self, "SHOW default_transaction_isolation", reads=True).rows[0][0]
            self._expects_read_committed = to_text(level) == "read committed"
        with contextlib.suppress(SqlError):
            execute(self, f"SELECT {instance_lock.CHECK_CLIENT}")
            self._can_check_client = True

    def begin_sql(self, lock: InstanceLock | None, work_ms: int, wait_ms: int, *, for_functions: bool) -> list[str]:
        limits_sql = instance_lock.limits_sql(
            wait_ms,
            has_lock=lock is not None,
            can_check_client=self._can_check_client,
            extends_tcp_limit=0 < self._user_timeout_ms < work_ms,
        )
        idle_ms = max(work_ms, limits.SESSION_SILENT_MS)
        if lock is not None:
            idle_ms = round(min(idle_ms, lock.hold_ms))
        times = {"wait": lock.wait_ms if lock else 0, "idle": idle_ms, "work": work_ms}
        statements = [] if self.driver_begins else ["BEGIN"]
        if lock is None:
            statements += self.fill_template(f"SELECT {limits_sql}", times)
        elif self._expects_read_committed:
            template = instance_lock.lock_at_read_committed_sql(lock.participant, limits_sql)
            statements += self.fill_template(template, times)
        elif self.is_in_transaction():
            statements.append(instance_lock.lock_after_listeners_sql(lock.participant, limits_sql).format_map(times))
        else:
            statements.append(instance_lock.lock_before_snapshot_sql(lock.participant, limits_sql).format_map(times))
        if for_functions:
            statements.append(_FORBID_COMMIT)
        return ["; ".join(statements)]

    def end_function(self) -> None:
        if self.has_ended():  # the function's own error would not say what to change
            self._record_refusal("COMMIT or ROLLBACK")
        self.on_error = None

    def _has_lost_transaction(self) -> bool:
        return self.has_ended()

    def is_isolation_change(self, error: SqlError) -> bool:
        return self._expects_read_committed and error.code == instance_lock.DIVISION_BY_ZERO

    def read_isolation(self) -> str:
        """The failed transaction accepts no query. Any level makes the next connection lock before its snapshot."""
        return "REPEATABLE READ"

    def is_lock_refusal(self, error: SqlError, *, has_waited: bool) -> bool:
        return has_waited and error.code in self.database.statements.locked

    def end_stalled_holder(self, participant: str, limit_ms: int) -> bool:
        return bool(execute(self, instance_lock.end_stalled_holder_sql(participant, limit_ms), reads=True).rows)

    def is_own_lock_timeout(self, error: Exception, elapsed_s: float) -> bool:
        is_locked = transient_cause(error) is AbortCause.LOCKED
        return is_locked and error_hooks.is_lock_timeout(error) and elapsed_s >= self.own_lock_wait_s

    def enter(self) -> None:
        if self.connection.autocommit:
            self._set_autocommit(autocommit=False)

    def clean(self) -> None:
        if not self.connection.autocommit and (self.is_in_transaction() or self.is_closed()):
            self.connection.rollback()
        if self._original_autocommit is not None:
            self.connection.autocommit, self._original_autocommit = self._original_autocommit, None

    def _enable_autocommit_if_needed(self, statement: Statement) -> None:
        if self._needs_autocommit(statement):
            self._set_autocommit(autocommit=True)

    def _set_autocommit(self, *, autocommit: bool) -> None:
        if self._original_autocommit is None:
            self._original_autocommit = not autocommit
        self.connection.autocommit = autocommit
