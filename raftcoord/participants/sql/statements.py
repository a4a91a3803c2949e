"""Runs raftcoord's own statements on a participant's connection, with their settings and time limits."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from raftcoord import limits
from raftcoord.databases.instance_lock import InstanceLock
from raftcoord.databases.protocols import Result, SqlError, Statement
from raftcoord.databases.session import DriverSession, execute, execute_statement
from raftcoord.errors import ConfigError

_LOCK_WAIT_MS: Final = 250
"""The database lock timeout, in milliseconds.

It is short because a blocked statement delays other transactions. A statement that times out is retried. MariaDB rounds
the timeout up to one second.
"""

STATEMENT_TIMEOUT_S: Final = 10.0
"""Timeout for raftcoord's own statements, in seconds.

COMMIT and user functions have separate limits. After a timeout the participant reconnects, so that it reaches the new
primary after a failover.
"""

_SERVER_MARGIN_S: Final = 2.0
"""How long before the server's time limits the participant applies its own, in seconds."""

_NOT_IN_TRANSACTION: Final = ("25001", "2D000")
"""PostgreSQL's errors for statements that cannot run in a transaction, such as CREATE INDEX CONCURRENTLY."""

_OWN_LOCK_WAIT: Final = "SELECT 1 FROM pg_catalog.pg_settings WHERE name = 'lock_timeout' AND source = 'session'"


class DatabaseNotReady(Exception):
    """The database is behind, or cannot commit. The request is retried, as it is after a lock timeout."""


@contextmanager
def override_timeout(session: DriverSession, seconds: float | None) -> Iterator[None]:
    """Override the statement timeout for the duration of the block. None disables the timeout."""
    usual, session.answer_s = session.answer_s, seconds
    try:
        yield
    finally:
        session.answer_s = usual


def _local_settings(session: DriverSession) -> list[str]:
    """Return the statements that set the lock timeout in each transaction, if the database needs them."""
    sql = session.database.statements.own.local_lock_wait
    return [sql.format(ms=_LOCK_WAIT_MS)] if sql else []


def apply_session_settings(session: DriverSession) -> None:
    """Set the lock timeout and the participant's other settings, unless each transaction sets them."""
    session.own_lock_wait_s = _LOCK_WAIT_MS / 1000
    if _local_settings(session):
        return
    statements = session.database.statements
    level = session.requested_isolation
    isolation = [statements.own.set_isolation.format(level=level)] if level else []
    for sql in (statements.lock_wait(_LOCK_WAIT_MS), *isolation, *statements.own.settings):
        execute(session, sql)


def prepare_begin(
    session: DriverSession, limit_s: float = 0.0, lock: InstanceLock | None = None, *, for_functions: bool = False
) -> list[str]:
    """Prepare the session for a transaction with the participant's lock timeout, and return the SQL that begins it.

    The server ends it if the participant goes silent, but allows ``limit_s`` for each call of the user's functions.
    """
    work_ms = round(min((limit_s + _SERVER_MARGIN_S) * 1000, limits.SERVER_TIMEOUT_MS_MAX))
    return session.begin_sql(lock, work_ms, _LOCK_WAIT_MS, for_functions=for_functions)


def write(session: DriverSession, *statements: str) -> None:
    """Run statements outside a transaction, durably and with the participant's lock timeout."""
    _execute_with(session, [*_local_settings(session), *session.database.statements.own.commit_settings], *statements)


def write_schema(session: DriverSession, sql: str) -> None:
    """Like ``write``, for a statement of the user's ``schema``. It keeps the settings of the earlier statements."""
    if settings := [] if session.is_in_transaction() else _local_settings(session):
        with suppress(SqlError):  # a shared server may hide its settings
            if execute(session, _OWN_LOCK_WAIT, reads=True).rows:
                settings = []
        # The usual commit settings are a query, and SET TRANSACTION cannot follow a query.
        ((level,),) = execute(session, "SHOW synchronous_commit", reads=True).rows
        # Setting it in any case makes the statement part of a transaction block.
        settings.append(f"SET LOCAL synchronous_commit = {'on' if level in ('off', 'local') else level}")
    try:
        _execute_with(session, settings, sql)
    except SqlError as error:
        if error.code not in _NOT_IN_TRANSACTION:
            raise
        raise ConfigError(
            f"a participant's schema runs in transactions, so that a failure leaves nothing behind, but {error}. Move "
            "that statement to a migration, or remove CONCURRENTLY"
        ) from None


def _execute_with(session: DriverSession, settings: list[str], *statements: str) -> None:
    if settings:
        execute(session, "; ".join([*settings, *statements]))  # one implicit transaction
    else:
        execute(session, *statements)


def read(session: DriverSession, sql: str, params: tuple[Any, ...] | dict[str, Any] = ()) -> Result:
    """Run a query outside a transaction, with the participant's lock timeout."""
    return execute_statement(session, Statement("; ".join([*_local_settings(session), sql]), params, reads=True))
