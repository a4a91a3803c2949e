"""Branches on connections from SQLAlchemy's pools.

Protocol statements go directly to the driver's connection. When the connection returns to the pool, it is outside any
transaction, or was invalidated, which closes it. For asynchronous engines, everything here runs in SQLAlchemy's
greenlet, so both kinds share the code.
"""

import abc
import weakref
from typing import Any, Final

from sqlalchemy.engine import Connection
from sqlalchemy.pool import ManagesConnection, PoolResetState

from raftcoord.databases import drivers
from raftcoord.databases.postgresql.drivers.asyncpg import forget_ended_transaction
from raftcoord.databases.protocols import ConnectionLost, Result, SqlError, SqlProgram, Statement
from raftcoord.databases.session import AsyncDriverSession, DriverSession, OverlappingSession
from raftcoord.errors import LocalProtocolError
from raftcoord.integrations.sqlalchemy.internals import await_only, check_connection, forget_asyncpg_transaction
from raftcoord.types import Branch

_OPEN_KEY: Final = "raftcoord branch"
"""The ``info`` key that marks a pooled connection as having an open branch."""

_SESSIONS_KEY: Final = "raftcoord sessions"


def sessions_using(connection: Connection) -> weakref.WeakSet[Any]:
    """Return the ``Atomic`` of each session that uses this connection.

    There can be several, because some pools give the same connection to several sessions.
    """
    found: weakref.WeakSet[Any] = connection.info.setdefault(_SESSIONS_KEY, weakref.WeakSet())
    return found


def reject_open_branch(connection: object, record: ManagesConnection, state: PoolResetState) -> None:
    """Handle the pool's "reset" event: raise if a connection is returned with an open branch.

    The pool then closes the connection and logs the error.
    """
    record.info.pop(_SESSIONS_KEY, None)
    if _OPEN_KEY in record.info and not state.terminate_only:
        raise LocalProtocolError(
            f"a connection was closed because it was returned to its pool while branch {record.info[_OPEN_KEY]!r} was "
            "still open; call session.close() when you have finished with a session"
        )


def session(connection: Connection, branch: Branch) -> DriverSession:
    """Return the driver session for ``connection``. Raises LocalProtocolError for an unsupported driver."""
    check_connection(connection)
    driver_connection = connection.connection.driver_connection
    if not connection.dialect.is_async:
        direct = drivers.session(driver_connection, branch)
        return (_PooledOverlappingSession if direct.overlaps else _PooledSyncSession)(connection, direct)
    inner = drivers.async_session(driver_connection, branch)
    assert isinstance(inner, AsyncDriverSession)
    return (_PooledAsyncpgSession if connection.dialect.driver == "asyncpg" else _PooledAsyncSession)(connection, inner)


class _PooledSessionBase(DriverSession):
    """The base class for sessions on SQLAlchemy's pooled connections. ``connection`` is the driver's connection."""

    joined = True

    def __init__(self, outer: Connection, inner: DriverSession | AsyncDriverSession) -> None:
        super().__init__(inner.connection, inner.branch)
        self.database, self.dialect = inner.database, inner.dialect
        self.at_once, self.freezes = inner.at_once, inner.freezes
        self._outer = outer
        self._inner = inner
        self._info = outer.connection.info

    @property
    def driver_session(self) -> DriverSession | AsyncDriverSession:
        return self._inner

    @property
    def lock_wait_s(self) -> float:  # type: ignore[override]
        return self._inner.lock_wait_s

    def enter(self) -> None:
        """Flag the connection as having an open branch, so that the pool rejects its return until ``clean`` runs."""
        self._info[_OPEN_KEY] = self.branch

    def clean(self) -> None:
        """Restore the connection's original state, and clear its open-branch flag."""
        self._clean()
        self._info.pop(_OPEN_KEY, None)

    @abc.abstractmethod
    def _clean(self) -> None:
        """End any open transaction and restore the driver connection's original settings."""

    def is_closed(self) -> bool:
        """Return whether the connection is closed or has been invalidated by SQLAlchemy."""
        return self._outer.closed or self._outer.invalidated or self._inner.is_closed()

    def is_autocommit(self) -> bool:
        return self._inner.is_autocommit()

    def is_idle(self) -> bool:
        return self._inner.is_idle()

    def is_failed(self) -> bool:
        return self._inner.is_failed()

    def has_unfinished_result(self) -> bool:
        return self._inner.has_unfinished_result()

    def check_fit(self) -> None:
        """Check that a branch can begin on the connection.

        An event listener or the pool's ping may already have started a transaction. It becomes part of the branch if
        the database allows that. A connection that two sessions share is refused, because both would work in one
        branch.
        """
        if _OPEN_KEY in self._info:
            raise self.cannot_enlist_error(
                "is in another session's transaction", "use a pool that gives each session its own connection"
            )
        if self.database.joins:
            super().check_fit()
        else:
            self._inner.check_fit()
        if self.is_autocommit():  # the session may already have committed statements on it
            raise self.cannot_enlist_error(
                "is in autocommit mode",
                "use an engine without isolation_level='AUTOCOMMIT' or autocommit in connect_args",
            )

    def check_changes_recorded(self) -> None:
        self._inner.check_changes_recorded()

    def close(self) -> None:
        """Invalidate the connection, so that SQLAlchemy closes it and stops using it."""
        if not self._outer.closed:
            self._outer.invalidate()


class _PooledSyncSession(_PooledSessionBase):
    """A pooled session for a synchronous driver."""

    _inner: DriverSession

    def fileno(self) -> int:
        return self._inner.fileno()

    def enter(self) -> None:
        """Set up the connection for a branch. For SQLite, this routes SQLAlchemy's statements through the Recorder."""
        super().enter()
        self._inner.enter()
        self._set_dbapi_connection(self._inner.given)

    def execute(self, statement: Statement) -> Result:
        return self._inner.execute(statement)

    def _clean(self) -> None:
        self._set_dbapi_connection(self.connection)
        self._inner.clean()

    def close(self) -> None:
        """Restore the driver's original connection, and then invalidate it."""
        self._set_dbapi_connection(self.connection)
        super().close()

    def _set_dbapi_connection(self, connection: Any) -> None:
        if not self._outer.closed and not self._outer.invalidated:
            pooled: Any = self._outer.connection
            pooled.dbapi_connection = connection


class _PooledOverlappingSession(_PooledSyncSession, OverlappingSession):
    """A pooled session for a synchronous driver that can send a statement and read its response later."""

    _inner: OverlappingSession

    def send(self, statement: Statement) -> None:
        self._inner.send(statement)

    def read_result(self, statement: Statement) -> Result:
        return self._inner.read_result(statement)


class _PooledAsyncSession(_PooledSessionBase):
    """A pooled session for an asynchronous driver that begins transactions implicitly."""

    _inner: AsyncDriverSession

    def fileno(self) -> int:
        """Return the socket descriptor, which timeouts need. Only psycopg exposes it publicly."""
        connection = self.connection
        if self.database.server is None:
            return -1
        if hasattr(connection, "fileno"):
            return int(connection.fileno())
        transport = connection._transport if hasattr(connection, "_transport") else connection._writer.transport
        return int(transport.get_extra_info("socket").fileno())

    def enter(self) -> None:
        super().enter()
        if not self.database.joins:  # otherwise SQLAlchemy begins the transaction
            await_only(self._inner.enter())

    def on_application_done(self) -> None:
        self._inner.on_application_done()

    def run[T](self, steps: SqlProgram[T]) -> T:
        """Check that no other task is using the connection, and then run a SQL protocol.

        The check is needed because these statements bypass SQLAlchemy's own concurrency guard.
        """
        await_only(self._inner.check_exclusive_use())
        return super().run(steps)

    def execute(self, statement: Statement) -> Result:
        result: Result = await_only(self._inner.execute(statement))
        return result

    def _clean(self) -> None:
        await_only(self._inner.clean())


class _PooledAsyncpgSession(_PooledAsyncSession):
    """A pooled session for asyncpg. SQLAlchemy's adapter begins the transaction on its first statement."""

    _begun = False

    def is_autocommit(self) -> bool:
        """Return the autocommit mode that SQLAlchemy's adapter emulates."""
        return bool(self._adapter.autocommit)

    def execute(self, statement: Statement) -> Result:
        """Execute a statement.

        The first statement is sent through SQLAlchemy's adapter, so that the adapter begins the transaction.
        """
        if self._begun:
            return super().execute(statement)
        self._begun = True
        cursor = self._adapter.cursor()
        try:
            cursor.execute(statement.sql)
            rows = [tuple(row) for row in cursor.fetchall()] if statement.reads else []
        except Exception as error:
            code = getattr(error, "sqlstate", None)
            raise SqlError(code, str(error)) if code else ConnectionLost(str(error)) from None
        finally:
            cursor.close()
        return Result(rows, None, -1)

    def _clean(self) -> None:
        adapted = self._adapter
        forget_asyncpg_transaction(adapted, lambda: forget_ended_transaction(self.connection))
        adapted.rollback()

    @property
    def _adapter(self) -> Any:
        return self._outer.connection.dbapi_connection
