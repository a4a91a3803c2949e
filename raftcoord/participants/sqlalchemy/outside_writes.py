"""Refuses a function's writes through the other connections of its SQLAlchemy engine; see sql/read_only.py.

A statement that bypasses SQLAlchemy, as on a ``raw_connection()``, is stopped only if the function has checked its
connection out.
"""

import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, Dialect, Engine, RootTransaction, event
from sqlalchemy.pool import PoolProxiedConnection
from sqlalchemy.sql.expression import ReleaseSavepointClause, RollbackToSavepointClause, SavepointClause

from raftcoord.databases import drivers
from raftcoord.databases.application_writes import COUNT_WRITES
from raftcoord.databases.postgresql.dialect import FAILED_TRANSACTION
from raftcoord.databases.session import NO_BRANCH
from raftcoord.participants.sql.read_only import READ_ONLY_CODES, Call, find_call, find_codes, run_on_driver, track_call
from raftcoord.participants.sqlalchemy.checkout import Checkout, report_error

_WHY: Final = (
    "a participant's function has tried to write, or to lock a row, through another session or connection of its "
    "engine. That write would stay after a no vote, so it was not stored. Use the session that the function receives. "
    "If the write must stay, use a second engine"
)
_NEEDS_TOP_LEVEL_CODE: Final = "25001"
"""PostgreSQL's error for VACUUM in a transaction, or for a new isolation level in a savepoint."""
_IN_TRANSACTION_CODE: Final = "1568"
"""MariaDB's and MySQL's error for SET TRANSACTION in an open transaction."""
_SAVEPOINT: Final = "SAVEPOINT raftcoord_read_only"
_SAVEPOINT_CLAUSES: Final = (SavepointClause, ReleaseSavepointClause, RollbackToSavepointClause)
_INFO_KEY: Final = "raftcoord_read_only"
"""The key of a ``_ReadOnlySession`` in a pooled connection's ``info``."""


def watch_engine(engine: Engine) -> None:
    """Add the listeners that ``refuse_outside_writes`` and ``Checkout`` need, unless the engine has them."""
    for name, listener in (_LISTENERS | {"handle_error": report_error}).items():
        if listener not in getattr(engine.dialect.dispatch, name):
            event.listen(engine, name, listener, insert=True)


def refuse_outside_writes(engine: Engine) -> AbstractContextManager[None]:
    """Raise LocalProtocolError if the block or one of its tasks tries such a write, even if it catches the error."""
    pool = engine.pool  # dispose() replaces it
    if "connect" not in vars(pool):
        # A checkout listener would count as the application's, and those cost round trips elsewhere.
        pool.connect = partial(_check_out, engine.dialect, pool.connect)  # type: ignore[method-assign]
    return track_call(Call(engine.dialect, _WHY))  # only the engine's execution_options() copies share its dialect


def _check_out(dialect: Dialect, connect: Callable[[], PoolProxiedConnection]) -> PoolProxiedConnection:
    pooled = connect()
    if (call := find_call(dialect)) is None:
        return pooled
    if dialect.name == "postgresql":
        # A reference cycle would keep a connection that the function has not closed out of its pool.
        pooled.commit = partial(_commit_unless_written, call, weakref.proxy(pooled))  # type: ignore[method-assign]
    elif _INFO_KEY not in pooled.info:
        try:
            _ReadOnlySession(dialect, pooled)
        except BaseException as error:
            pooled.invalidate(error)
            raise
    return pooled


def _execute(name: str, *arguments: Any) -> bool:
    """Run a statement of the engine under the function's restriction. Return False if it has none."""
    context = arguments[-1]
    if context is None or isinstance(connection := context.root_connection, Checkout):
        return False
    try:
        info = connection.info
    except NotImplementedError:  # SQLAlchemy is inspecting the server on its first connection
        return False
    dialect = connection.dialect
    if (call := find_call(dialect)) is None:
        if _INFO_KEY in info:
            info[_INFO_KEY].resume_writing()
        return False
    try:
        with _restrict(call, connection, context):
            later = [each for each in getattr(dialect.dispatch, name) if each is not _LISTENERS[name]]
            if not any(listener(*arguments) for listener in later):
                getattr(dialect, name)(*arguments)
    except Exception as error:
        if find_codes(error) & READ_ONLY_CODES:
            call.refuse()
        if _NEEDS_TOP_LEVEL_CODE in find_codes(error) and dialect.name == "postgresql":
            return False
        raise
    return True


_LISTENERS: Final = {name: partial(_execute, name) for name in ("do_execute", "do_executemany", "do_execute_no_params")}


def _restrict(call: Call, connection: Connection, context: Any) -> AbstractContextManager[None]:
    """Return a context manager in which the statement of ``context`` cannot write."""
    if isinstance(getattr(context.compiled, "statement", None), _SAVEPOINT_CLAUSES):
        return nullcontext()  # releasing raftcoord's savepoint would release the application's too
    if connection.dialect.name == "postgresql":
        return _read_only_statement(connection.connection, is_text=context.is_text)
    session = connection.info.get(_INFO_KEY) or _ReadOnlySession(connection.dialect, connection.connection)
    session.identify_transaction(connection)
    if session.has_writable_transaction() and not context.execution_options.get("stream_results"):
        return _undo_writes(call, connection.connection)
    return nullcontext()


# -- PostgreSQL


@contextmanager
def _read_only_statement(pooled: PoolProxiedConnection, *, is_text: bool) -> Iterator[None]:
    """Use a read-only savepoint or transaction. A setting of the session would reach a pooler's other clients."""
    driver: Any = pooled.dbapi_connection
    session = drivers.sync_or_async_session(pooled.driver_connection, NO_BRANCH)
    is_alone = driver.autocommit and not session.is_in_transaction()
    is_functions_checkout = "commit" in vars(pooled)  # see _check_out
    if is_text and is_functions_checkout and not is_alone:
        # The text may create or end a savepoint, so raftcoord's cannot enclose it.
        _make_transaction_read_only(driver)
        yield
        return
    if is_alone:
        run_on_driver(driver, "BEGIN READ ONLY")
    else:
        run_on_driver(driver, _SAVEPOINT, "SET TRANSACTION READ ONLY")
    try:
        yield
    except Exception as error:
        with suppress(Exception):  # after other errors of the server, the application's rollback ends the savepoint
            if is_alone:
                run_on_driver(driver, "ROLLBACK")
            elif find_codes(error) & {*READ_ONLY_CODES, _NEEDS_TOP_LEVEL_CODE}:
                run_on_driver(driver, f"ROLLBACK TO {_SAVEPOINT}", f"RELEASE {_SAVEPOINT}")
            elif not session.is_failed():
                run_on_driver(driver, f"RELEASE {_SAVEPOINT}")
        raise
    if not session.has_ended():
        run_on_driver(driver, "COMMIT" if is_alone else f"RELEASE {_SAVEPOINT}")


def _make_transaction_read_only(driver: Any) -> None:
    try:
        run_on_driver(driver, "SET TRANSACTION READ ONLY")
    except Exception as error:
        if FAILED_TRANSACTION not in find_codes(error):  # the statement may be the rollback to a savepoint
            raise


def _commit_unless_written(call: Call, pooled: Any) -> None:
    """Commit, unless a statement that has bypassed SQLAlchemy has written."""
    driver = pooled.dbapi_connection
    if call.is_running and _has_transaction_id(driver):
        driver.rollback()
        call.refuse()
    driver.commit()


def _has_transaction_id(driver: Any) -> bool:
    try:
        return run_on_driver(driver, "SELECT txid_current_if_assigned()")[0][0] is not None
    except Exception:  # a failed transaction stores nothing
        driver.rollback()
        return False


# -- MariaDB, MySQL and SQLite


class _ReadOnlySession:
    """Makes a connection read-only until it returns to its pool, or until the application uses it outside a function.

    MariaDB and MySQL cannot restrict one statement of a transaction, and a further statement would discard the rest of
    a streamed result.
    """

    def __init__(self, dialect: Dialect, pooled: Any) -> None:
        self._driver = pooled.dbapi_connection
        self._record = pooled._connection_record  # SQLAlchemy has only this private name
        self._info = pooled.info
        self._is_sqlite = dialect.name == "sqlite"
        self._was_in_transaction = not self._is_sqlite and self._is_in_transaction()
        self._first_transaction: RootTransaction | None = None
        if self._is_sqlite:
            self._setting = query = "PRAGMA query_only"
        else:
            variable = "@@session.tx_read_only" if dialect.is_mariadb else "@@session.transaction_read_only"  # type: ignore[attr-defined]
            self._setting = f"SET {variable}"
            query = f"SELECT {variable}"
        self._original = int(run_on_driver(self._driver, query)[0][0])
        self._info[_INFO_KEY] = self
        if self._record is not None:  # it is detached otherwise
            self._record.finalize_callback.append(self._check_in)
        run_on_driver(self._driver, f"{self._setting} = 1")

    def _is_in_transaction(self) -> bool:
        try:
            run_on_driver(self._driver, "SET TRANSACTION READ ONLY")
        except Exception as error:
            if _IN_TRANSACTION_CODE not in find_codes(error):
                raise
            return True
        return False

    def identify_transaction(self, connection: Connection) -> None:
        """Record SQLAlchemy's object for the first transaction. At a checkout, it does not exist yet."""
        if self._was_in_transaction and self._first_transaction is None:
            self._first_transaction = connection.get_transaction()

    def has_writable_transaction(self) -> bool:
        """Return whether a transaction is still open that has begun before the setting, which it therefore ignores."""
        return self._was_in_transaction and (self._first_transaction is None or self._first_transaction.is_active)

    def resume_writing(self) -> None:
        run_on_driver(self._driver, f"{self._setting} = {self._original}")
        del self._info[_INFO_KEY]
        if not (self._is_sqlite or self.has_writable_transaction()):
            self._driver.commit()  # a transaction that the function has begun would stay read-only

    def _check_in(self, driver: object) -> None:
        if self._info.get(_INFO_KEY) is not self:
            return
        try:
            self.resume_writing()
        except BaseException as error:  # the pool would lose this slot if the callback raised
            self._record.invalidate(error)


@contextmanager
def _undo_writes(call: Call, pooled: PoolProxiedConnection) -> Iterator[None]:
    """Roll a statement back if the server has counted it as a write."""
    driver = pooled.dbapi_connection
    before = run_on_driver(driver, _SAVEPOINT, COUNT_WRITES)
    yield
    if run_on_driver(driver, COUNT_WRITES) != before:
        run_on_driver(driver, f"ROLLBACK TO {_SAVEPOINT}")
        call.refuse()
