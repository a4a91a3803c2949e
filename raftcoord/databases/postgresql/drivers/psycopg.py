"""The sessions for psycopg 3, synchronous and asynchronous."""

import contextlib
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from functools import cache
from importlib import import_module
from typing import Any, Final, Self

from raftcoord.databases.application_writes import COUNT_CHANGES
from raftcoord.databases.error_hooks import OnAsyncStart, watch_async_starts
from raftcoord.databases.postgresql import error_hooks, plans
from raftcoord.databases.postgresql.drivers.base import (
    IDLE,
    IN_ERROR,
    NULL_CONTEXT,
    PREPARED_STATEMENTS_MAX,
    UNPREPARED_USES,
    PostgreSqlBase,
    PostgreSqlSyncSession,
    StandbyWarningWatcher,
    can_encode,
    count_use,
    first_line,
    inline_values,
    libpq_accepts,
    libpq_defaults,
    number_placeholders,
    parse_command_tag,
    translate_error,
)
from raftcoord.databases.protocols import (
    UNFINISHED_RESULT,
    UNFINISHED_RESULT_MESSAGE,
    ConnectionLost,
    LoginRefused,
    Result,
    SqlError,
    Statement,
)
from raftcoord.databases.session import NO_BRANCH, AsyncDriverSession, OverlappingSession, execute
from raftcoord.databases.timeouts import shut_down_socket, statement_timeout
from raftcoord.databases.urls import INVALID_URL_MESSAGE
from raftcoord.errors import ConfigError

_ACTIVE: Final = 1
_IN_TRANSACTION: Final = 2
"""Values of PGTransactionStatusType (libpq-fe.h)."""
_FATAL_ERROR: Final = 7
"""PGRES_FATAL_ERROR of ExecStatusType (libpq-fe.h)."""
_PLAN_USES: Final = 1_000
"""Cached plans are discarded after this many statements, because a plan made for a small table scans all rows."""
_HAS_ONLY_DRIVER_STATEMENTS: Final = (
    "SELECT bool_and(name ~ '^(_pg3|PGBOUNCER|raftcoord)_') FROM pg_catalog.pg_prepared_statements"
)
_CAN_LIST_STATEMENTS: Final = (
    "SELECT has_table_privilege('pg_catalog.pg_prepared_statements', 'SELECT') "
    "AND has_function_privilege('pg_catalog.pg_prepared_statement()', 'EXECUTE')"
)
_PSYCOPG_PACKAGES: Final = ("psycopg", "psycopg_binary", "psycopg_c")


class PsycopgBase(PostgreSqlBase):
    """The base class for synchronous and asynchronous psycopg 3 sessions."""

    _prepared: dict[str, bytes] | None = None
    """Prepared statement names on a reserved connection, keyed by SQL. None if psycopg manages them."""

    def _can_bind_values(self, statement: Statement) -> bool:
        if self.is_closed() or not can_encode(statement, is_utf8=self.connection.info.encoding == "utf-8"):
            return False
        if self._prepared is not None:
            return statement.sql in self._prepared or len(self._prepared) < PREPARED_STATEMENTS_MAX
        for kind in {type(each) for each in statement.values if each is not None}:
            if self.connection.adapters.get_dumper(kind, "s").__module__.partition(".")[0] not in _PSYCOPG_PACKAGES:
                return False  # the application's adapter may change a value, such as an empty string to NULL
        return self.is_in_transaction()  # otherwise BEGIN or the preamble would need its own round trip

    def check_fit(self) -> None:
        """Check that a branch can begin on the connection.

        If libpq's transaction status is IDLE, the connection is usable, so the remaining checks are skipped.
        """
        self.check_result_finished()
        if self.connection.pgconn.transaction_status != IDLE:
            super().check_fit()

    def is_idle(self) -> bool:
        return bool(self.connection.pgconn.transaction_status == IDLE) and not self.connection.autocommit

    def is_broken(self) -> bool:
        return bool(self.connection.broken)

    def is_failed(self) -> bool:
        return bool(self.connection.pgconn.transaction_status == IN_ERROR)

    def is_in_transaction(self) -> bool:
        return bool(self.connection.pgconn.transaction_status != IDLE)

    def has_ended(self) -> bool:
        return bool(self.connection.pgconn.transaction_status == IDLE)  # the status of a closed connection is UNKNOWN

    def has_unfinished_result(self) -> bool:
        """Return whether a stream, COPY or pipeline is open. A cursor would hang, or not wait for its result."""
        conn = self.connection
        is_busy = conn.lock.locked() or conn.pgconn.transaction_status == _ACTIVE or conn.pgconn.pipeline_status
        return bool(is_busy) and not conn.closed

    def _check_not_busy(self) -> None:
        if self.branch is not NO_BRANCH and self.has_unfinished_result():
            raise SqlError(UNFINISHED_RESULT, UNFINISHED_RESULT_MESSAGE)

    def _watch_standby_warning(self, statement: Statement) -> contextlib.AbstractContextManager[None]:
        conn = self.connection
        return (
            StandbyWarningWatcher(conn.add_notice_handler, conn.remove_notice_handler)
            if statement.replicated
            else NULL_CONTEXT
        )


def _send_simple_query(conn: Any, statement: Statement) -> None:
    """Send the statement and its ``ahead`` statements as one string, using the simple query protocol.

    This bypasses psycopg, so BEGIN is prepended whenever psycopg would have sent it.
    """
    sql, ahead = statement.sql, statement.ahead
    if ahead:
        sql = f"{'; '.join(ahead)}; {sql}"
    if (ahead or not statement.outside) and conn.pgconn.transaction_status == IDLE and not conn.autocommit:
        sql = f"{_begin_sql(conn)}; {sql}"
    conn.pgconn.send_query(sql.encode())


@cache
def _import_psycopg() -> Any:
    """Import the optional psycopg module lazily. The cache is faster than repeating an import statement."""
    return import_module("psycopg")


def _begin_sql(conn: Any) -> str:
    """Return the BEGIN statement that psycopg would send for this connection."""
    words = ["BEGIN"]
    if conn.isolation_level is not None:
        words += ["ISOLATION LEVEL", conn.isolation_level.name.replace("_", " ")]
    if conn.read_only is not None:
        words.append("READ ONLY" if conn.read_only else "READ WRITE")
    if conn.deferrable is not None:
        words.append("DEFERRABLE" if conn.deferrable else "NOT DEFERRABLE")
    return " ".join(words)


def _last_result(results: Any, conn: Any) -> Result:
    """Return the last result, or raise psycopg's exception if a statement failed and the rest were skipped."""
    last = results[-1]
    if last.status == _FATAL_ERROR:
        failed = next(result for result in results if result.status == _FATAL_ERROR)
        raise _import_psycopg().errors.error_from_result(failed, encoding=conn.info.encoding)
    touched = last.command_tuples
    return Result([], parse_command_tag((last.command_status or b"").decode()), -1 if touched is None else touched)


def _count_writes(conn: Any) -> Generator[Any, Any, int]:
    """Count through libpq, because the statement that waits for this count has the connection's lock."""
    psycopg = _import_psycopg()
    if conn.pgconn.transaction_status in (_ACTIVE, IN_ERROR) or conn.pgconn.pipeline_status:
        raise SqlError(UNFINISHED_RESULT, UNFINISHED_RESULT_MESSAGE)
    try:
        _send_simple_query(conn, Statement(COUNT_CHANGES))
        results = yield from psycopg.generators.execute(conn.pgconn)
        _last_result(results, conn)
    except psycopg.Error as error:
        raise translate_error(error, error.sqlstate) from error
    return sum(int(results[-1].get_value(row, 1)) for row in range(results[-1].ntuples))


class PsycopgSession(PsycopgBase, PostgreSqlSyncSession, OverlappingSession):
    """A synchronous psycopg 3 session. It prepares no statements behind a pooler."""

    sending_methods = ("wait",)
    _uses = 0
    _plans: plans.Plans | None = None

    def inspect_server(self) -> None:
        super().inspect_server()
        if not (self.driver_begins or self.connection.prepare_threshold is None or self.is_pooled()):
            self._plans = plans.Plans()

    def fill_template(self, template: str, values: Mapping[str, object]) -> list[str]:
        return super().fill_template(template, values) if self._plans is None else self._plans.fill(template, values)

    def recover_plans(self, error: SqlError) -> bool:
        if self._plans is None or error.code != plans.MISSING_PLAN or not (removals := self._plans.pause()):
            return False
        execute(self, "ROLLBACK")
        for sql in removals:
            with contextlib.suppress(SqlError):
                execute(self, sql)
        return True

    def can_defer(self) -> bool:
        conn = self.connection
        return conn.pgconn.transaction_status == _IN_TRANSACTION and not (
            conn.lock.locked() or conn.pgconn.pipeline_status
        )

    def can_chain(self, ahead: Sequence[str]) -> bool:
        return self._expects_read_committed and self.can_defer()

    def reserve(self) -> None:
        """Enable prepared statements and apply the preamble as session settings. Does nothing behind a pooler.

        The settings move to the session because a parameterized statement cannot be prefixed with a preamble.
        """
        if not self.is_pooled():
            settings = self.preamble.replace("SET TRANSACTION", "SET SESSION CHARACTERISTICS AS TRANSACTION")
            self.execute(Statement(settings.replace("SET LOCAL", "SET")))
            self.preamble, self._prepared = "", {}

    def _may_prepare(self) -> bool:
        if self.connection.prepare_threshold is None:
            return False
        if (usage := count_use(self.connection)).count == UNPREPARED_USES:
            usage.is_direct = (
                self.execute(Statement(f"SELECT 1 WHERE pg_backend_pid() = {self.handshake_pid()}")).touched == 1
            )
        return usage.is_direct

    def _execute_prepared(self, statement: Statement, names: dict[str, bytes]) -> Result:
        """Execute a prepared statement directly through libpq, which is faster than a cursor."""
        conn = self.connection
        self._uses += 1
        if self._uses % _PLAN_USES == 0:
            self.execute(Statement("DISCARD PLANS"))
        if (name := names.get(statement.sql)) is None:
            name = b"raftcoord_%d" % len(names)
            conn.pgconn.send_prepare(name, number_placeholders(statement).encode())
            self.read_result(statement)
            names[statement.sql] = name
        conn.pgconn.send_query_prepared(name, [None if v is None else str(v).encode() for v in statement.values])
        return self._read_rows(statement)

    def _read_rows(self, statement: Statement) -> Result:
        """Like ``read_result``, but also returns the rows of the last statement."""
        psycopg, conn = _import_psycopg(), self.connection
        results = conn.wait(psycopg.generators.execute(conn.pgconn))
        result = _last_result(results, conn)
        if not (statement.reads and results[-1].ntuples):
            return result
        loader = psycopg.adapt.Transformer(conn)
        loader.set_pgresult(results[-1])
        return result._replace(rows=loader.load_rows(0, results[-1].ntuples, tuple))

    def commit_and_begin(self, ahead: Sequence[str], make_opening: Callable[[], Statement]) -> Result | SqlError:
        """The server skips the opening if the commit fails."""
        psycopg, conn = _import_psycopg(), self.connection
        opening = make_opening()
        results: list[Any] = []
        try:
            conn.pgconn.send_query("; ".join((*ahead, "COMMIT", *opening.ahead, opening.sql)).encode())
            results = conn.wait(psycopg.generators.execute(conn.pgconn))
            return _last_result(results, conn)
        except psycopg.Error as error:
            failure = translate_error(error, error.sqlstate)
            if isinstance(failure, ConnectionLost) or not any(each.command_status == b"COMMIT" for each in results):
                raise failure from error
            failure.__cause__ = error
            return failure

    def discard_prepared_statements(self) -> None:
        if self.connection.prepare_threshold is None:
            return
        if not self.execute(Statement(_CAN_LIST_STATEMENTS, reads=True)).rows[0][0]:  # an error would end the request
            return
        # psycopg sends DEALLOCATE ALL, which would also remove the statements that the user has prepared.
        if self.execute(Statement(_HAS_ONLY_DRIVER_STATEMENTS, reads=True)).rows[0][0]:
            try:
                with statement_timeout(self, self.answer_s), self.connection.transaction(force_rollback=True):
                    pass
            except _import_psycopg().Error as error:
                raise translate_error(error, error.sqlstate) from error

    def count_writes(self) -> int:
        return int(self.connection.wait(_count_writes(self.connection)))

    def fileno(self) -> int:
        return int(self.connection.pgconn.socket)

    def _watch_statements(self) -> contextlib.AbstractContextManager[None]:
        return error_hooks.watch_psycopg(self.connection, self.record_error, self.record_start)

    def discard_notifications(self) -> None:
        self.connection.pgconn.notify_handler = None  # psycopg's own handler would collect them

    @classmethod
    def supports_option(cls, name: str, value: str) -> bool:
        return libpq_accepts(
            _import_psycopg().conninfo.conninfo_to_dict, _import_psycopg().ProgrammingError, name, value
        )

    @classmethod
    def connect(cls, url: str) -> Self:
        psycopg = _import_psycopg()
        try:
            return cls(psycopg.connect(url, autocommit=True, **libpq_defaults(url)))
        except psycopg.ProgrammingError:
            raise ConfigError(INVALID_URL_MESSAGE) from None
        except psycopg.Error as error:
            asked = error.pgconn is not None and (error.pgconn.needs_password or error.pgconn.used_password)
            if asked:  # libpq has no SQLSTATE here, but knows whether the server asked for a password
                raise LoginRefused(f"the server refuses the login: {first_line(error)}") from None
            raise translate_error(error, error.sqlstate) from None

    def send(self, statement: Statement) -> None:
        self._check_not_busy()
        try:
            _send_simple_query(self.connection, statement)
        except _import_psycopg().Error as error:
            raise translate_error(error, error.sqlstate) from error

    def read_result(self, statement: Statement) -> Result:
        conn = self.connection
        try:
            with self._watch_standby_warning(statement):
                return _last_result(conn.wait(_import_psycopg().generators.execute(conn.pgconn)), conn)
        except _import_psycopg().Error as error:
            raise translate_error(error, error.sqlstate) from error

    def execute(self, statement: Statement) -> Result:
        if statement.values and not self._can_bind_values(statement):
            statement = inline_values(statement)
        if not (statement.reads or statement.values):
            self.send(statement)
            return self.read_result(statement)
        self._check_not_busy()
        psycopg, conn = _import_psycopg(), self.connection
        try:
            if statement.values and self._prepared is not None:
                return self._execute_prepared(statement, self._prepared)
            # A cursor is slower, and would send an ORM's BEGIN in its own round trip.
            if (self.driver_begins or (statement.ahead and conn.autocommit)) and not statement.values:
                _send_simple_query(conn, statement)
                return self._read_rows(statement)
            self._enable_autocommit_if_needed(statement)
            with psycopg.Cursor(conn, row_factory=psycopg.rows.tuple_row) as cursor:
                if statement.values:
                    cursor.execute(statement.sql, statement.values, prepare=None if self._may_prepare() else False)
                    return Result(cursor.fetchall() if statement.reads else [], None, cursor.rowcount)
                cursor.execute("; ".join((*statement.ahead, statement.sql)), prepare=False)
                while cursor.nextset():
                    pass
                rows = cursor.fetchall() if cursor.description else []
                return Result(rows, parse_command_tag(cursor.statusmessage), cursor.rowcount)
        except psycopg.Error as error:
            raise translate_error(error, error.sqlstate) from error


class AsyncPsycopgSession(PsycopgBase, AsyncDriverSession):
    """A session on psycopg 3's AsyncConnection."""

    _on_use: OnAsyncStart | None = None

    @contextlib.contextmanager
    def watch_use(self, on_use: OnAsyncStart) -> Iterator[None]:
        self._on_use = on_use
        try:
            with watch_async_starts(self.connection, "wait", on_use):
                yield
        finally:
            self._on_use = None

    async def count_writes(self) -> int:
        return int(await self.connection.wait(_count_writes(self.connection)))

    def abort_connection(self) -> None:
        shut_down_socket(self.connection.fileno())

    async def execute(self, statement: Statement) -> Result:
        if self._on_use is not None:  # a simple query is sent before ``wait``
            await self._on_use()
        self._check_not_busy()
        psycopg, conn = _import_psycopg(), self.connection
        if statement.values and not self._can_bind_values(statement):
            statement = inline_values(statement)
        try:
            if not (statement.reads or statement.values):
                _send_simple_query(conn, statement)
                with self._watch_standby_warning(statement):
                    return _last_result(await conn.wait(psycopg.generators.execute(conn.pgconn)), conn)
            if self._needs_autocommit(statement):
                await self._set_autocommit(autocommit=True)
            async with psycopg.AsyncCursor(conn, row_factory=psycopg.rows.tuple_row) as cursor:
                await cursor.execute(
                    "; ".join((*statement.ahead, statement.sql)), statement.values or None, prepare=False
                )
                while cursor.nextset():
                    pass
                rows = await cursor.fetchall() if cursor.description else []
                return Result(rows, parse_command_tag(cursor.statusmessage), cursor.rowcount)
        except psycopg.Error as error:
            raise translate_error(error, error.sqlstate) from error

    async def enter(self) -> None:
        if self.connection.autocommit:
            await self._set_autocommit(autocommit=False)

    async def _set_autocommit(self, *, autocommit: bool) -> None:
        if self._original_autocommit is None:
            self._original_autocommit = not autocommit
        await self.connection.set_autocommit(autocommit)

    async def clean(self) -> None:
        if not self.connection.autocommit and self.is_in_transaction():
            await self.connection.rollback()
        if self._original_autocommit is not None:
            await self.connection.set_autocommit(self._original_autocommit)
            self._original_autocommit = None

    async def close(self) -> None:
        with contextlib.suppress(Exception):
            await self.connection.close()
