"""The SQLAlchemy connection of one request. It detects when a function would lose a write without an error."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from sqlalchemy import Connection, CursorResult, NestedTransaction, RootTransaction, event
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session

from raftcoord.databases.session import DriverSession
from raftcoord.errors import LocalProtocolError


class _Writes(NamedTuple):
    """The writes of a transaction. A rollback to a savepoint restores the earlier value."""

    kept: int = 0
    has_dropped: bool = False
    """Whether a second session has discarded some by closing."""


class Checkout(Connection):
    """Refuses statements after a rollback of the request. A session would otherwise begin a transaction, and commit."""

    may_begin = True
    driver_session: DriverSession | None = None
    """During a request, receives the start and the error of each statement, even if the function catches it."""
    before_transaction: Callable[[], None] | None = None
    """Called at each statement before which a plain session would have begun its transaction."""
    writes = _Writes()

    def begin(self) -> RootTransaction:
        if not self.may_begin:
            raise InvalidRequestError(
                "the request's transaction has ended. If a second session has rolled it back, use begin_nested() of "
                "the function's session instead"
            )
        return super().begin()

    def commit(self) -> None:
        if self.in_transaction():  # a function that commits is not called again, so its later writes must be stored
            self.may_begin = True
        super().commit()

    def begin_nested(self) -> NestedTransaction:
        if not self.in_transaction():
            self.begin()
        return _Savepoint(self)

    def execute(self, *arguments: Any, **keywords: Any) -> Any:
        return self._observe(super().execute, *arguments, **keywords)

    def exec_driver_sql(self, *arguments: Any, **keywords: Any) -> Any:
        return self._observe(super().exec_driver_sql, *arguments, **keywords)

    def scalar(self, *arguments: Any, **keywords: Any) -> Any:
        return self._observe(super().scalar, *arguments, **keywords)

    def _observe(self, method: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        if self.before_transaction is not None and not self.in_nested_transaction():
            self.before_transaction()
        if self.driver_session is not None:
            self.driver_session.record_start()
        result = method(*arguments, **keywords)
        if _is_write(result):
            self.writes = self.writes._replace(kept=self.writes.kept + 1)
        return result

    @contextmanager
    def refuse_dropped_writes(self, own: Session) -> Iterator[None]:
        """Raise LocalProtocolError after the block, if closing another session than ``own`` has discarded writes.

        Outside raftcoord, such a session keeps its writes if it is bound to ``session.connection()``, and discards them
        if it is bound to ``session.get_bind()``. Here these are the same object, so the intention is unknown.
        """
        event.listen(own, "after_begin", _mark_own_savepoint)
        yield
        if self.writes.has_dropped:
            raise LocalProtocolError(
                "a second session on the function's connection was closed with uncommitted writes, which discards "
                "them. Call that session's commit() or rollback() before it is closed"
            )


class _Savepoint(NestedTransaction):
    connection: Checkout
    is_own = False
    """Whether it belongs to the session that the function has received."""

    def __init__(self, connection: Checkout) -> None:
        super().__init__(connection)
        self._before = connection.writes

    def rollback(self) -> None:
        if self.is_active:
            self.connection.writes = self._before
        super().rollback()

    def close(self) -> None:
        if self.is_active:
            is_dropping = not self.is_own and self.connection.writes != self._before
            self.connection.writes = self._before._replace(has_dropped=True) if is_dropping else self._before
        super().close()


def _mark_own_savepoint(session: Session, transaction: object, connection: Connection) -> None:
    if isinstance(savepoint := connection.get_nested_transaction(), _Savepoint):
        savepoint.is_own = True


def _is_write(result: object) -> bool:
    if not isinstance(result, CursorResult):
        return False
    context = result.context
    return context.is_crud or (context.is_text and not result.returns_rows and result.rowcount > 0)


def report_error(context: ExceptionContext) -> None:
    """Pass the error of a request's statement to its ``driver_session``. This is a ``handle_error`` listener."""
    connection = context.connection
    if isinstance(connection, Checkout) and connection.driver_session and context.sqlalchemy_exception:
        connection.driver_session.record_error(context.sqlalchemy_exception)
