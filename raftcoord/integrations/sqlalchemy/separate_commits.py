"""Refuses the commit of SQLAlchemy's own session if it has written to two databases that must commit together.

Those are attached engines without ``shared=True``, or any two if the session has scheduled a task. SQLAlchemy commits
its connections one at a time, in no fixed order. The check runs at the first of these commits, because the final flush
can still write or connect.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, RootTransaction, event, orm

from raftcoord.errors import LocalProtocolError
from raftcoord.integrations.sqlalchemy import internals, uncommitted
from raftcoord.integrations.sqlalchemy.atomic import Attached, is_shared
from raftcoord.integrations.sqlalchemy.session import Session

_HOME_ATTRIBUTE: Final = "_raftcoord_home"
"""The attribute of a root transaction that holds the connection in which it has stored a task."""
_CHECKED_ATTRIBUTE: Final = "_raftcoord_is_checked"
_CHANGES_ATTRIBUTE: Final = "_raftcoord_changes"
"""The attribute of a Connection that holds SQLite's ``total_changes`` at the start of its transaction."""
_WRITTEN_ATTRIBUTE: Final = "_raftcoord_is_written"
"""The attribute of a Connection that is true after a write in MariaDB or MySQL, whose servers do not report one."""


def record_home(transaction: orm.SessionTransaction, connection: Connection) -> None:
    """Record that the root ``transaction`` has stored a task through ``connection``."""
    setattr(transaction, _HOME_ATTRIBUTE, connection)


@event.listens_for(orm.Session, "after_begin")
def _after_begin(session: orm.Session, transaction: orm.SessionTransaction, connection: Connection) -> None:
    if isinstance(session, Session) or transaction.parent is not None:
        return
    if connection.dialect.name == "sqlite":
        setattr(connection, _CHANGES_ATTRIBUTE, _count_changes(connection))
    elif connection.dialect.name != "postgresql" and _needs_atomic_commit(connection):
        setattr(connection, _WRITTEN_ATTRIBUTE, False)
        if not event.contains(connection, "after_cursor_execute", _record_write):
            event.listen(connection, "after_cursor_execute", _record_write)
    if len(connections := dict(_list_committed(transaction))) > 1:
        for each in connections:
            event.listen(each, "commit", partial(_before_commit, transaction), insert=True)


def _list_committed(transaction: orm.SessionTransaction) -> Iterator[tuple[Connection, RootTransaction]]:
    """Yield the connections that the session commits, except those on which it only releases a savepoint."""
    for connection, begun, commits, _ in internals.connections_of(transaction).values():
        if commits and isinstance(begun, RootTransaction):
            yield connection, begun


def _needs_atomic_commit(connection: Connection) -> bool:
    return Attached.of(connection.dialect) is not None and not is_shared(connection.dialect)


def _count_changes(connection: Connection) -> int:
    return getattr(connection.connection.driver_connection, "total_changes", 0)


def _record_write(connection: Connection, cursor: Any, _sql: str, _values: object, context: Any, _many: bool) -> None:
    if cursor.rowcount > 0 if cursor.description is None else getattr(context, "is_crud", False):
        setattr(connection, _WRITTEN_ATTRIBUTE, True)


def _has_written(connection: Connection) -> bool:
    if connection.dialect.name == "postgresql":
        return connection.exec_driver_sql("SELECT txid_current_if_assigned()").scalar() is not None
    if connection.dialect.name == "sqlite":
        return _count_changes(connection) != getattr(connection, _CHANGES_ATTRIBUTE, 0)
    return getattr(connection, _WRITTEN_ATTRIBUTE, False)


def _before_commit(transaction: orm.SessionTransaction, _: Connection) -> None:
    is_plain_commit = internals.is_prepared(transaction) and not isinstance(transaction.session, Session)
    if not is_plain_commit or hasattr(transaction, _CHECKED_ATTRIBUTE):
        return
    setattr(transaction, _CHECKED_ATTRIBUTE, True)
    begun = {each: inner for each, inner in _list_committed(transaction) if not internals.is_autocommit(each)}
    try:
        _check_attached([each for each in begun if _needs_atomic_commit(each)])
        has_task = any(each.is_pending for each in uncommitted.list_operations(transaction))
        if has_task and (home := getattr(transaction, _HOME_ATTRIBUTE, None)) in begun:
            _check_beside_task({each: inner for each, inner in begun.items() if each is not home})
    except BaseException:
        for each in begun:  # after a failed commit, SQLAlchemy can return a connection to its pool without a rollback
            if not each.invalidated:
                each.connection.rollback()
        raise


def _check_attached(connections: list[Connection]) -> None:
    if len(connections) > 1 and len(written := list(filter(_has_written, connections))) > 1:
        names = sorted(str(found.branch) for each in written if (found := Attached.of(each.dialect)))
        raise LocalProtocolError(
            f"nothing was committed, because this session would commit its writes to {' and '.join(names)} "
            "separately, so a failure could leave only some of them. Create the session with "
            "sessionmaker(class_=raftcoord.integrations.sqlalchemy.Session, client=client), or commit after the "
            "writes to each database"
        )


def _check_beside_task(others: dict[Connection, RootTransaction]) -> None:
    if any(map(_has_written, others)):
        raise LocalProtocolError(
            "nothing was committed, because this session has scheduled a task and written to a second database, so "
            "the task would run even if that database's commit failed. Use raftcoord's Session or @atomic, or commit "
            "the other writes before you schedule the task"
        )
    for connection, begun in others.items():
        if connection.dialect.name not in ("postgresql", "sqlite"):  # a write may be undetected, so it commits first
            try:
                connection.dialect.do_commit(connection.connection)
            except Exception as error:
                raise internals.wrap_driver_error(connection, begun, error) from error
