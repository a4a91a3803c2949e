"""Inserts rows for ``put`` and ``is_new`` in the caller's driver, SQLAlchemy or Django transaction.

A framework executes the statements itself, so that it begins its transaction and raises its own errors.
"""

import sys
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple

from raftcoord.databases import drivers, registry
from raftcoord.databases.database import Database
from raftcoord.databases.dialect import Dialect
from raftcoord.databases.failures import _candidate_error_codes
from raftcoord.databases.protocols import (
    NO_TABLE_CODES,
    UNFINISHED_RESULT_MESSAGE,
    ConnectionLost,
    Result,
    SqlError,
    SqlProgram,
    run,
)
from raftcoord.databases.session import (
    NO_BRANCH,
    AsyncDriverSession,
    BaseSession,
    DriverSession,
)
from raftcoord.databases.sqlite.recorder import Recorder
from raftcoord.errors import LocalProtocolError

_schemas: Final[weakref.WeakKeyDictionary[Any, dict[str, str]]] = weakref.WeakKeyDictionary()
"""A per-connection cache of each table's schema, so that only the first insert reads the catalog."""

_Rows = Sequence[Any] | None
"""A statement's rows, or None if it has no result set."""


class Row(NamedTuple):
    """A row to insert into ``table``.

    Attributes:
        function: The public function's name without ``_async``, for error messages.
        statements: Builds the SQL, given the schema-qualified table name.
        may_exist: Whether a duplicate key is tolerated.
    """

    function: str
    table: str
    statements: Callable[[Database, Dialect, str], Sequence[str]]
    may_exist: bool = False


def insert(connection: Any, row: Row) -> bool:
    """Insert ``row``, and return whether it is new.

    Raises LocalProtocolError if the connection is asynchronous, or would commit the row at once.
    """
    if _is_async_sqlalchemy(connection):
        raise _sync_mismatch_error(row, is_async=False)
    if _is_sqlalchemy(connection):
        return _insert_with_sqlalchemy(connection, row)
    if is_django := _is_django(connection):
        connection.ensure_connection()
    session = _wrap_connection(connection.connection if is_django else connection)
    if isinstance(session, AsyncDriverSession):
        raise _sync_mismatch_error(row, is_async=False)
    _check_transaction(session is not None and session.commits_each_statement())
    inserter = _RowInserter(session, row)
    with _keep_result(session):
        if isinstance(session, DriverSession):
            with suppress(SqlError, ConnectionLost):  # the driver raises its own error below
                session.run(inserter.locate_table())
        return inserter.insert(partial(_execute, connection))


async def insert_async(connection: Any, row: Row) -> bool:
    """Like ``insert``, for an asynchronous connection."""
    if _is_async_sqlalchemy(connection):
        outer = connection() if callable(connection) else connection  # a scoped session returns its session
        return bool(await outer.run_sync(_insert_with_sqlalchemy, row))
    if _is_django(connection):
        from asgiref.sync import sync_to_async

        def insert_blocking() -> bool:
            # Django connections are thread-local, and the transaction belongs to the sync thread's connection.
            return insert(sys.modules["django.db"].connections[connection.alias], row)

        return await sync_to_async(insert_blocking)()
    session = None if _is_sqlalchemy(connection) else _wrap_connection(connection)
    if not isinstance(session, AsyncDriverSession):
        raise _sync_mismatch_error(row, is_async=True)
    _check_transaction(await session.commits_each_statement_async())
    inserter = _RowInserter(session, row)
    async with session.keep_result():
        with suppress(SqlError, ConnectionLost):
            await session.run(inserter.locate_table())
        with inserter.guard_insert() as statements:
            return _was_inserted([await _execute_async(connection, sql, reads=row.may_exist) for sql in statements][-1])
    return False


@contextmanager
def _keep_result(session: BaseSession | None) -> Iterator[None]:
    """Preserve the application's last result. An asynchronous session is used from SQLAlchemy's greenlet."""
    with ExitStack() as stack:
        if isinstance(session, DriverSession):
            stack.enter_context(session.keep_result())
        elif isinstance(session, AsyncDriverSession):
            wait, keeping = sys.modules["sqlalchemy.util"].await_only, session.keep_result()
            wait(keeping.__aenter__())
            stack.push(lambda *error: wait(keeping.__aexit__(*error)))
        yield


class _RowInserter:
    """Locates the table for ``row`` on one connection and inserts the row. ``session`` is None for a SQLite branch."""

    def __init__(self, session: BaseSession | None, row: Row) -> None:
        if session is not None and session.has_unfinished_result() and not _may_share_connection(session):
            raise LocalProtocolError(f"{UNFINISHED_RESULT_MESSAGE}. Nothing was written")
        self._row = row
        self._database = session.database if session else registry.get_database("sqlite")
        self._dialect = session.dialect if session else self._database.dialect
        self._known: dict[str, str] = {}
        if session is not None:
            with suppress(TypeError):  # the connection does not support weak references
                self._known = _schemas.setdefault(session.physical_connection, {})
        self._schema = self._known.get(row.table, self._dialect.home)

    def locate_table(self) -> SqlProgram[None]:
        if self._row.table in self._known:
            return
        if found := (yield from self._dialect.find_table_prefixes(self._row.table, found_by_name=True)):
            self._schema = found[0]
            if len(found) == 1:  # otherwise the choice depends on search_path, which can change
                self._known[self._row.table] = self._schema

    def insert(self, execute: Callable[[str], _Rows]) -> bool:
        with self.guard_insert() as statements:
            return _was_inserted([execute(sql) for sql in statements][-1])
        return False

    @contextmanager
    def guard_insert(self) -> Iterator[Sequence[str]]:
        """Yield the SQL statements for the insert, and handle errors from executing them.

        A duplicate-key error is suppressed if ``row.may_exist`` is true. A missing-table error gets a note with advice.
        """
        try:
            yield self._row.statements(self._database, self._dialect, f"{self._schema}{self._row.table}")
        except Exception as error:
            codes = {
                *_candidate_error_codes(error),
                *_candidate_error_codes(error.__cause__ or error),
            }  # a framework wraps the driver's error
            if self._row.may_exist and codes & self._database.statements.steps.taken:
                return  # MariaDB and MySQL continue the transaction after this error
            if codes & NO_TABLE_CODES:
                self._known.clear()
                error.add_note("If the outbox tables are missing, create them with `raftcoord outbox init RESOURCE`")
            raise


def _may_share_connection(session: BaseSession) -> bool:
    """Return whether psycopg may be busy with a pipeline or another task. The insert then works like any statement."""
    pgconn = getattr(session.connection, "pgconn", None)
    return pgconn is not None and bool(pgconn.pipeline_status or isinstance(session, AsyncDriverSession))


def _was_inserted(rows: _Rows) -> bool:
    return rows is None or bool(rows)


def _execute(connection: Any, sql: str) -> _Rows:
    with closing(connection.cursor()) as cursor:
        cursor.execute(sql)
        return list(cursor.fetchall()) if cursor.description else None


async def _execute_async(connection: Any, sql: str, *, reads: bool) -> _Rows:
    if reads and hasattr(connection, "fetch"):  # asyncpg
        return list(await connection.fetch(sql))
    if hasattr(connection, "execute"):
        cursor = await connection.execute(sql)
        return list(await cursor.fetchall()) if reads else None
    async with connection.cursor() as cursor:
        await cursor.execute(sql)
    return None


def _insert_with_sqlalchemy(given: Any, row: Row) -> bool:
    """Insert ``row`` through a synchronous session or connection. With an async engine, this runs in a greenlet."""
    try:
        connection = given if _is_instance(given, "sqlalchemy.engine", "Connection") else given.connection()
    except sys.modules["sqlalchemy.exc"].UnboundExecutionError:
        raise LocalProtocolError(
            "the session has no default engine; pass `session.connection(bind_arguments={'bind': engine})`. Nothing "
            "was written"
        ) from None
    if not connection.in_transaction():
        connection.begin()  # as the first statement would; a listener may send BEGIN
    pooled = connection.connection
    session = _wrap_connection(pooled.driver_connection if connection.dialect.is_async else pooled.dbapi_connection)
    if connection.dialect.driver == "asyncpg":  # SQLAlchemy sends BEGIN with the first statement
        _check_transaction(pooled.dbapi_connection.autocommit)
    elif isinstance(session, AsyncDriverSession):
        _check_transaction(sys.modules["sqlalchemy.util"].await_only(session.commits_each_statement_async()))
    else:
        _check_transaction(session is not None and session.commits_each_statement())

    def execute(sql: str) -> _Rows:
        options = {"no_parameters": True, "stream_results": False}
        with closing(connection.exec_driver_sql(sql, execution_options=options)) as result:
            return list(result) if result.returns_rows else None

    inserter = _RowInserter(session, row)
    with _keep_result(session):
        run(inserter.locate_table(), lambda statement: Result(list(execute(statement.sql) or ()), None, -1))
        return inserter.insert(execute)


def _is_instance(given: object, module: str, *classes: str) -> bool:
    """Check ``isinstance`` against classes of an optional module, without importing it."""
    return any(isinstance(given, getattr(sys.modules.get(module), name, ())) for name in classes)


def _is_sqlalchemy(given: object) -> bool:
    return _is_instance(given, "sqlalchemy.engine", "Connection") or _is_instance(
        given, "sqlalchemy.orm", "Session", "scoped_session"
    )


def _is_async_sqlalchemy(given: object) -> bool:
    return _is_instance(given, "sqlalchemy.ext.asyncio", "AsyncConnection", "AsyncSession", "async_scoped_session")


def _is_django(given: object) -> bool:
    is_default = _is_instance(given, "django.utils.connection", "ConnectionProxy")
    return is_default or _is_instance(given, "django.db.backends.base.base", "BaseDatabaseWrapper")


def _wrap_connection(connection: Any) -> BaseSession | None:
    """Return the session for a driver's connection, or None for a SQLite branch."""
    if isinstance(getattr(connection, "recorder", None), Recorder):
        return None
    try:
        return drivers.sync_or_async_session(connection, NO_BRANCH)
    except LocalProtocolError:
        if not type(connection).__module__.startswith(("sqlalchemy.", "django.")):
            raise
    raise LocalProtocolError(
        f"{type(connection).__name__} cannot be used; pass a SQLAlchemy session or connection, or Django's "
        "`connection`. Nothing was written"
    )


def _sync_mismatch_error(row: Row, *, is_async: bool) -> LocalProtocolError:
    kind, right = ("synchronous", row.function) if is_async else ("asynchronous", f"await {row.function}_async")
    return LocalProtocolError(f"the connection is {kind}; use `{right}(...)`. Nothing was written")


def _check_transaction(commits_each_statement: bool) -> None:
    if commits_each_statement:
        raise LocalProtocolError(
            "the connection is in autocommit mode with no open transaction, so the message would be sent even if your "
            "work is rolled back; disable autocommit, or begin a transaction first. Nothing was written"
        )
