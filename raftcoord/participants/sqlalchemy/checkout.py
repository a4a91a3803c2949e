"""The SQLAlchemy connection of one request. It detects when a function would lose a write without an error."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, CursorResult, NestedTransaction, RootTransaction, event
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.engine.cursor import CursorFetchStrategy, FullyBufferedCursorFetchStrategy
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session
from sqlalchemy.sql.expression import ReleaseSavepointClause

from raftcoord.databases.application_writes import COUNT_WRITES
from raftcoord.databases.session import DriverSession
from raftcoord.errors import LocalProtocolError
from raftcoord.participants.sql.read_only import run_on_driver

_WRITE_QUERIES: Final = {
    # A savepoint gets a transaction id when it first writes or locks a row, and its rollback releases that id.
    "postgresql": "SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid'",
    "sqlite": "SELECT total_changes()",
    "mariadb": COUNT_WRITES,
    "mysql": COUNT_WRITES,
}


class _Writes(NamedTuple):
    """The writes of a transaction. A rollback to a savepoint restores the earlier value."""

    kept: int = 0
    possible: int = 0
    """The statements that have returned rows. Only the database can tell whether they have written."""
    has_dropped: bool = False
    """Whether a second session has discarded some by closing."""


class Checkout(Connection):
    """Refuses statements after a rollback of the request. A session would otherwise begin a transaction, and commit."""

    may_begin = True
    driver_session: DriverSession | None = None
    """During a request, receives the start and the error of each statement, even if the function catches it."""
    writes = _Writes()
    may_have_failed = False
    """Whether a statement of the request has failed, or may have done so without an error that SQLAlchemy reports."""
    refusal: str | None = None
    """Why the function must fail when it returns."""
    _omits_release = False

    @cached_property
    def endings(self) -> list[Callable[[bool], None]]:
        """The functions that run the sessions' listeners after the request. They receive whether it has committed."""
        return []

    def begin(self) -> RootTransaction:
        if not self.may_begin:
            raise InvalidRequestError(
                "the request's transaction has ended. If a second session has rolled it back, use begin_nested() of "
                "the function's session instead"
            )
        return super().begin()

    def commit(self) -> None:
        if self.in_transaction():  # in MariaDB and MySQL, a function can commit and still finish its branch
            self.may_begin = True
        super().commit()

    def begin_nested(self) -> NestedTransaction:
        if not self.in_transaction():
            self.begin()
        return _Savepoint(self)

    @contextmanager
    def omit_last_release(self) -> Iterator[None]:
        """Send no RELEASE for the block's commit of the function's session, because raftcoord's own includes it.

        After an error it is still sent, so that the session's commit fails as a plain one does.
        """
        self._omits_release = True
        try:
            yield
        finally:
            self._omits_release = False

    def _can_omit_release(self) -> bool:
        savepoint = self.get_nested_transaction()
        if not isinstance(savepoint, _Savepoint) or savepoint.is_inner or self.may_have_failed or self.invalidated:
            return False
        session = self.driver_session
        if session is None or not session.has_socket:  # SQLite has no round trip to save
            return False
        return not (session.is_failed() or session.has_ended() or session.has_unfinished_result())

    def execute(self, statement: Any, *arguments: Any, **keywords: Any) -> Any:
        if self._omits_release and isinstance(statement, ReleaseSavepointClause) and self._can_omit_release():
            self._omits_release = False
            return None
        return self._observe(super().execute, statement, *arguments, **keywords)

    def exec_driver_sql(self, *arguments: Any, **keywords: Any) -> Any:
        return self._observe(super().exec_driver_sql, *arguments, **keywords)

    def scalar(self, *arguments: Any, **keywords: Any) -> Any:
        return self._observe(super().scalar, *arguments, **keywords)

    def _observe(self, method: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        savepoint = self.get_nested_transaction()
        is_watched = isinstance(savepoint, _Savepoint) and savepoint.watch_statement()
        if self.driver_session is not None:
            self.driver_session.record_start()
        result = method(*arguments, **keywords)
        if _is_write(result):
            self.writes = self.writes._replace(kept=self.writes.kept + 1)
        elif not isinstance(result, CursorResult) or result.returns_rows:
            self.writes = self.writes._replace(possible=self.writes.possible + 1)
            if is_watched and self.dialect.name == "sqlite":
                _finish_statement(result)
        return result

    @contextmanager
    def refuse_dropped_writes(self, own: Session) -> Iterator[None]:
        """Raise LocalProtocolError after the block for ``refusal``, or if closing a second session has dropped writes.

        Outside raftcoord, such a session keeps its writes if it is bound to ``session.connection()``, and discards them
        if it is bound to ``session.get_bind()``. Here these are the same object, so the intention is unknown.
        """
        event.listen(own, "after_begin", _mark_own_savepoint)
        yield
        if self.refusal is not None:
            raise LocalProtocolError(self.refusal)
        if self.writes.has_dropped:
            raise LocalProtocolError(
                "a second session on the function's connection was closed with uncommitted writes or row locks, "
                "which discards them. Call that session's commit() or rollback() before it is closed"
            )


class _Savepoint(NestedTransaction):
    connection: Checkout
    is_own = False
    """Whether it belongs to the session that the function has received."""

    def __init__(self, connection: Checkout) -> None:
        # An outermost one that is not the function's comes from get_bind(), whose plain session discards writes too.
        self.is_inner = connection.in_nested_transaction()
        self._is_postgresql = connection.dialect.name == "postgresql"
        self._first_count: object = None
        parent = connection.get_nested_transaction()
        super().__init__(connection)
        self._before = connection.writes
        self._unchanged_parent = parent if isinstance(parent, _Savepoint) and parent._is_unchanged() else None

    def _is_unchanged(self) -> bool:
        """Return whether this savepoint is watched by a counter, which shows no write so far."""
        return self._first_count is not None and self._count_writes() == self._first_count

    def watch_statement(self) -> bool:
        """Return whether ``close`` may need the database's count of writes. Call this before each statement."""
        if self.is_own or not self.is_inner:
            return False
        if self._first_count is None and not self._is_postgresql:
            self._first_count = self._count_writes()
        return True

    def _count_writes(self) -> object:
        """Return the database's count, or None if the transaction has failed, and so has no writes to keep."""
        with suppress(Exception):
            return run_on_driver(self.connection.connection, _WRITE_QUERIES[self.connection.dialect.name])
        return None

    def rollback(self) -> None:
        if self.is_active:
            self.connection.writes = self._before
        super().rollback()
        if self._unchanged_parent is not None:  # the counters include the writes that were just rolled back
            self._unchanged_parent._first_count = self._count_writes()
            self._unchanged_parent = None

    def close(self) -> None:
        if not self.is_active:
            super().close()
            return
        writes = self.connection.writes
        self.connection.writes = self._before
        is_dropping = writes._replace(possible=self._before.possible) != self._before
        is_unknown = writes != self._before and not is_dropping and self.is_inner and not self.is_own
        count = self._count_writes() if is_unknown else None
        super().close()
        if count is not None:
            is_dropping = count != (self._count_writes() if self._is_postgresql else self._first_count)
        if is_dropping and not self.is_own:
            self.connection.writes = self._before._replace(has_dropped=True)


def _mark_own_savepoint(session: Session, transaction: object, connection: Connection) -> None:
    if isinstance(savepoint := connection.get_nested_transaction(), _Savepoint):
        savepoint.is_own = True


def _finish_statement(result: object) -> None:
    """Read the rows into the result's buffer, because SQLite counts a statement's writes only when it ends."""
    if isinstance(result, CursorResult) and type(result.cursor_strategy) is CursorFetchStrategy:
        result.cursor_strategy = FullyBufferedCursorFetchStrategy(result.cursor)


def _is_write(result: object) -> bool:
    if not isinstance(result, CursorResult):
        return False
    context = result.context
    return context.is_crud or (context.is_text and not result.returns_rows and result.rowcount > 0)


def report_error(context: ExceptionContext) -> None:
    """Pass the error of a request's statement to its ``driver_session``. This is a ``handle_error`` listener."""
    connection = context.connection
    if isinstance(connection, Checkout) and connection.driver_session and context.sqlalchemy_exception:
        connection.may_have_failed = True
        connection.driver_session.record_error(context.sqlalchemy_exception)
