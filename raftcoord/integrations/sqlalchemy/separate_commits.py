"""Refuses the commit of SQLAlchemy's own session if it has written to two databases that must commit together.

Those are attached engines without ``shared=True``, or any two if the session has scheduled a task. SQLAlchemy commits
its connections one at a time, in no fixed order. The check runs at the first of these commits, because the final flush
can still write or connect.
"""

from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, RootTransaction, event, exc, orm

from raftcoord.databases.application_writes import COUNT_WRITES, FIND_WRITE
from raftcoord.databases.postgresql.dialect import FAILED_TRANSACTION
from raftcoord.errors import LocalProtocolError
from raftcoord.integrations.sqlalchemy import internals, uncommitted
from raftcoord.integrations.sqlalchemy.atomic import Attached, is_shared
from raftcoord.integrations.sqlalchemy.failures import sqlstate
from raftcoord.integrations.sqlalchemy.session import Session

_HOME_ATTRIBUTE: Final = "_raftcoord_home"
"""The attribute of a root transaction that holds the connection in which it has stored a task."""
_WRITES_ATTRIBUTE: Final = "_raftcoord_writes"
"""The attribute of a Connection that holds its count of writes at the start of its transaction."""
_REFUSAL: Final = (
    "nothing was committed, because this session would commit {} separately, so a failure could leave only some of "
    "them. Use sessionmaker(class_=raftcoord.integrations.sqlalchemy.Session, client=client), or commit between them"
)


def record_home(transaction: orm.SessionTransaction, connection: Connection) -> None:
    """Record that the root ``transaction`` has stored a task through ``connection``."""
    if not hasattr(transaction, _HOME_ATTRIBUTE):
        setattr(transaction, _HOME_ATTRIBUTE, connection)
        _watch_commits(transaction)


@event.listens_for(orm.Session, "after_begin")
def _after_begin(session: orm.Session, transaction: orm.SessionTransaction, connection: Connection) -> None:
    if isinstance(session, Session) or transaction.parent is not None:
        return
    name = connection.dialect.name
    if name == "sqlite" or (name != "postgresql" and _needs_atomic_commit(connection)):  # SQLite's count is free
        setattr(connection, _WRITES_ATTRIBUTE, _count_writes(connection))
    _watch_commits(transaction)


def _watch_commits(transaction: Any) -> None:
    """Listen to a transaction's connections if they must commit together. The application may keep them afterwards."""
    begun = _list_committed(transaction)
    if len(begun) < 2 or not (hasattr(transaction, _HOME_ATTRIBUTE) or sum(map(_needs_atomic_commit, begun)) > 1):
        return

    def close(*args: Any, **options: Any) -> None:
        vars(transaction).pop("close", None)  # the cycle would keep the session in memory
        for each in begun:
            event.remove(each, "commit", listener)
        original(*args, **options)

    listener = partial(_before_commit, transaction)
    original, transaction.close = transaction.close, close
    for each in begun:
        event.listen(each, "commit", listener, insert=True)


def _list_committed(transaction: orm.SessionTransaction) -> dict[Connection, RootTransaction]:
    """Return the connections that the session commits, except those on which it only releases a savepoint."""
    entries = internals.connections_of(transaction).values()
    return {each: begun for each, begun, commits, _ in entries if commits and isinstance(begun, RootTransaction)}


def _needs_atomic_commit(connection: Connection) -> bool:
    return Attached.of(connection.dialect) is not None and not is_shared(connection.dialect)


def _count_writes(connection: Connection) -> int:
    if connection.dialect.name == "sqlite":
        return getattr(connection.connection.driver_connection, "total_changes", 0)
    return sum(int(count) for _, count in connection.exec_driver_sql(COUNT_WRITES))


def _has_written(connection: Connection) -> bool:
    if connection.dialect.name != "postgresql":
        before = getattr(connection, _WRITES_ATTRIBUTE, None)
        return before is not None and _count_writes(connection) != before
    try:
        return connection.exec_driver_sql(FIND_WRITE).first() is not None
    except exc.DBAPIError as error:
        if sqlstate(error) != FAILED_TRANSACTION:
            raise
        return False  # after an error that the application has caught, COMMIT stores nothing


def _before_commit(transaction: orm.SessionTransaction, _: Connection) -> None:
    is_plain_commit = internals.is_prepared(transaction) and not isinstance(transaction.session, Session)
    begun = _list_committed(transaction)
    if not is_plain_commit or not all(each.is_active for each in begun.values()):  # only the first commit checks
        return
    begun = {each: inner for each, inner in begun.items() if not internals.is_autocommit(each)}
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
        raise LocalProtocolError(_REFUSAL.format(f"its writes to {' and '.join(names)}"))


def _check_beside_task(others: dict[Connection, RootTransaction]) -> None:
    if any(map(_has_written, others)):
        raise LocalProtocolError(_REFUSAL.format("a task and its writes to a second database"))
    for connection, begun in others.items():
        if connection.dialect.name not in ("postgresql", "sqlite"):  # a write may be undetected, so it commits first
            try:
                connection.dialect.do_commit(connection.connection)
            except Exception as error:
                raise internals.wrap_driver_error(connection, begun, error) from error
