"""The base classes and shared functions of the MariaDB and MySQL sessions."""

import abc
import contextlib
import math
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import cached_property
from itertools import takewhile
from typing import Any, Final, Self

from raftcoord import limits
from raftcoord.databases import error_hooks
from raftcoord.databases.instance_lock import InstanceLock
from raftcoord.databases.mariadb import DATABASE, MYSQL, instance_lock, pipeline
from raftcoord.databases.mariadb.options import CHARSET, SUPPORTED_OPTIONS, TIMEOUT_OPTIONS, parse_tls_options
from raftcoord.databases.options import TlsMode, TlsOptions
from raftcoord.databases.protocols import (
    UNFINISHED_RESULT,
    UNFINISHED_RESULT_MESSAGE,
    ConnectionLost,
    Result,
    SqlError,
    Statement,
    to_text,
)
from raftcoord.databases.session import NO_BRANCH, SAVEPOINT, BaseSession, DriverSession, execute
from raftcoord.databases.timeouts import CONNECT_TIMEOUT_S, statement_timeout
from raftcoord.databases.urls import INVALID_URL_MESSAGE, ConnectParams
from raftcoord.errors import ConfigError
from raftcoord.types import Branch

_CLIENT_ERRORS: Final = range(2000, 3000)
"""Errors of the client library, not of the server (MySQL reference manual, Client Error Message Reference)."""
OUT_OF_SYNC: Final = 2014
"""CR_COMMANDS_OUT_OF_SYNC: the C library has sent nothing, because the last result is unfinished."""
_NO_TLS_MESSAGE: Final = "the URL requires TLS, but the server does not offer it; configure TLS on the server"
_IN_TRANSACTION: Final = 1
"""SERVER_STATUS_IN_TRANS in the MySQL protocol."""
PROBE_TIMEOUT_S: Final = 2.0
"""The timeout for a probe that may never be answered (s)."""
_SET_REPEATABLE_READ: Final = "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ"
"""The isolation level for raftcoord's own connections. READ UNCOMMITTED would expose uncommitted markers."""
_READ_ISOLATION: Final = "SHOW SESSION VARIABLES WHERE variable_name IN ('tx_isolation', 'transaction_isolation')"
"""The variable's name depends on the server and its release."""
_SET_READ_COMMITTED: Final = "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED"
_DISCONNECT_CODES: Final = (1040, 1053, 1152, 1153, 1158, 1159, 1160, 1161, 1184, 1203, 1226, 1927, 3169, 4031)
"""The server closed the connection: too many connections, shutdown, aborted, packet errors, killed, timed out."""
_LOCK_WAIT_TIMEOUT: Final = 1205
_ROLLBACK_CODES: Final = (1020, _LOCK_WAIT_TIMEOUT, 1206, 1213, 1927)
"""The errors that can end a transaction: changed record, lock timeout, full lock table, deadlock, killed session."""
WRITES: Final = ("INSERT ", "UPDATE ")
COMBINABLE: Final = (*WRITES, "SELECT ", "SET ", "IF ", "SAVEPOINT ", "RELEASE ")
"""The kinds of raftcoord's own statements that can be part of a compound statement.

START TRANSACTION stays plain, because SQL proxies follow transactions by reading it. For COMMIT, see pipeline.py.
"""
INTERRUPTED_CODES: Final = ("1317", "1969")
"""KILL QUERY and max_statement_time. They can also end a compound statement after its COMMIT."""
_COMMIT_PATTERN: Final = re.compile(r"\bCOMMIT\b", re.IGNORECASE)


def translate_error(error: BaseException, code: object, server: str) -> SqlError | ConnectionLost:
    if code == OUT_OF_SYNC:
        return SqlError(UNFINISHED_RESULT, UNFINISHED_RESULT_MESSAGE)
    text = str(error.args[1]) if len(error.args) > 1 else str(error)
    text = text.strip().partition("\n")[0]
    if not isinstance(code, int) or code < 1000 or code in _CLIENT_ERRORS or code in _DISCONNECT_CODES:
        return ConnectionLost(f"the connection to {server} failed: {text or type(error).__name__}")
    return SqlError(str(code), text)


def error_code(error: BaseException) -> object:
    return error.args[0] if error.args else None


def _work_limit_s(work_ms: int) -> int:
    return math.ceil(max(work_ms, limits.SESSION_IDLE_MS) / 1000)


class MariaDbBase(BaseSession):
    """The base class for all MariaDB and MySQL sessions."""

    database = DATABASE
    _queried = False
    _mode_attribute = "autocommit_mode"
    """The connection attribute with the autocommit mode that the driver applies after reconnecting."""
    _suspended: tuple[bool | None, object] | None = None
    """The original autocommit mode and the server session id, saved for the duration of a branch."""

    def __init__(self, connection: Any, branch: Branch = NO_BRANCH) -> None:
        super().__init__(connection, branch)
        try:
            server = DATABASE if "mariadb" in self._server_version().lower() else MYSQL
        except Exception:  # the connection is closed, which check_fit reports
            server = DATABASE
        self.dialect, self._title = server.dialect, server.title

    def _server_version(self) -> str:
        """Return the version in the server's greeting."""
        return str(self.connection.get_server_info())

    def is_autocommit(self) -> bool:
        return bool(self.connection.get_autocommit())

    def has_explicit_transaction(self) -> bool:
        return bool(getattr(self.connection, "server_status", 0) & _IN_TRANSACTION)

    def _session_id(self) -> object:
        return self.connection.thread_id()

    def _suspend_autocommit(self) -> None:
        """Keep autocommit off even if the driver reconnects inside the transaction block.

        A call such as ``ping(reconnect=True)`` can open a new server session. XA START suspends autocommit only in the
        original session, so statements in the new session would otherwise commit immediately.
        """
        if (mode := getattr(self.physical_connection, self._mode_attribute, False)) is not False:
            self._suspended = mode, self._session_id()
            setattr(self.physical_connection, self._mode_attribute, False)

    def _resume_autocommit(self, *, is_closing: bool = False) -> None:
        if self._suspended is not None:
            (mode, session_id), self._suspended = self._suspended, None
            setattr(self.physical_connection, self._mode_attribute, mode)
            if not is_closing and session_id != self._session_id():
                raise ConnectionLost("the connection was reopened inside the block")

    @abc.abstractmethod
    def _new_cursor(self) -> Any:
        """Return a cursor that returns rows as tuples."""


class MariaDbSyncSession(MariaDbBase, DriverSession):
    """The base class for synchronous MariaDB and MySQL sessions."""

    sends_commit_alone = True
    _accepts_wait_timeout = False
    commits_implicitly = True
    _own_row = ""
    """The condition that finds the marked row of the last function."""
    _is_row_stored: bool | None = None
    """Whether that row has survived the end of the function's transaction, or None before such an end."""
    _has_met_rollback = False
    """Whether one of that function's errors has probably ended its transaction. An error has no server status."""
    _has_refused = False
    """Whether one of its commits or rollbacks was refused. The check for that has released its savepoint."""
    _plain_functions: frozenset[str] = frozenset()
    """The functions that have kept their transaction in their last probed call."""
    _is_galera = False
    _lock_scope = ""
    """The name of the database that the connection had at its start."""
    _connection_id = 0
    _held_lock = ""
    """The name of the lock that ``begin_sql`` has taken, as a literal, or ""."""
    _releases: Sequence[str] = ()
    """The assignments that release it, and remove the holder's statement limit."""
    _holds_writes = False
    """Whether ``begin_sql`` has turned autocommit off."""
    _init_command = ""
    """The URL's init_command, if ``apply_default_isolation`` runs it instead of the driver."""
    _isolation_check = ""
    """An assignment that fails if the session's level has changed."""
    _checked_functions: frozenset[str] = frozenset()
    _has_postponed_check = False

    @classmethod
    def supports_option(cls, name: str, value: str) -> bool:
        return name in SUPPORTED_OPTIONS or (name, value.lower()) == ("charset", CHARSET)

    @classmethod
    def connect(cls, url: str) -> Self:
        parsed = ConnectParams.parse(url, 3306)
        if not (command := parsed.options.get("init_command")):
            return cls._connect(url, parsed, {"init_command": _SET_REPEATABLE_READ})
        return cls._connect(url, parsed, {"init_command": command}, _SET_REPEATABLE_READ)

    @classmethod
    def connect_for_functions(cls, url: str) -> Self:
        """Like ``connect``, but the caller must call ``apply_default_isolation`` next."""
        parsed = ConnectParams.parse(url, 3306)
        made = cls._connect(url, parsed, {})
        made.runs_functions = True
        made._init_command = parsed.options.get("init_command") or ""
        return made

    @classmethod
    def _connect(cls, url: str, parsed: ConnectParams, arguments: dict[str, str], first_sql: str = "") -> Self:
        tls = parse_tls_options(parsed.options)
        given = _connect_arguments(parsed) | arguments
        try:
            made = cls(cls._open_connection(given, tls))
        except ConfigError:
            raise
        except TypeError, ValueError:
            raise ConfigError(INVALID_URL_MESSAGE) from None
        except Exception as error:
            server = MYSQL if url.startswith(MYSQL.name) else DATABASE
            raise translate_error(error, getattr(error, "errno", error_code(error)), server.title) from None
        try:
            with statement_timeout(made, float(given["connect_timeout"])):
                if tls is not None:
                    made._check_encryption(tls)
                if first_sql:
                    made.execute(Statement(first_sql))
        except BaseException:
            made.close()
            raise
        return made

    @classmethod
    @abc.abstractmethod
    def _open_connection(cls, given: dict[str, Any], tls: TlsOptions | None) -> Any:
        """Open a driver connection. ``given`` contains the arguments common to all drivers."""

    def take_over(self) -> None:
        super().take_over()
        if not self.runs_functions:
            self.execute(Statement(_SET_REPEATABLE_READ))

    def apply_default_isolation(self) -> None:
        """Replace the servers' stock level. The init_command runs afterwards, so that it can select that level too."""
        if self.read_isolation() == "REPEATABLE READ":
            execute(self, _SET_READ_COMMITTED)
        if self._init_command:
            execute(self, self._init_command)
            execute(self, "COMMIT", "SET autocommit = 1")

    def read_isolation(self) -> str:
        return self._read_isolation_variable()[1].replace("-", " ")

    def _read_isolation_variable(self) -> tuple[str, str]:
        name, value = execute(self, _READ_ISOLATION, reads=True).rows[0]
        return to_text(name), to_text(value)

    def _inspect_isolation(self) -> None:
        name, value = self._read_isolation_variable()
        if value == "READ-UNCOMMITTED" and self.runs_functions and not self.requested_isolation:
            execute(self, _SET_READ_COMMITTED)  # as in PostgreSQL; raftcoord must not read uncommitted branches
            value = "READ-COMMITTED"
        self.has_early_snapshot = value != "READ-COMMITTED"
        self._isolation_check = instance_lock.require_sql(f"@@session.{name} = _ascii'{value}'")

    def check_isolation_sql(self, function: str | None) -> list[str]:
        if function is not None and not self.at_once:
            if function in self._checked_functions:
                self._has_postponed_check = True
                return []
            self._checked_functions |= {function}
        return [f"SET {self._isolation_check}"]

    def is_isolation_change(self, error: SqlError) -> bool:
        return error.code == instance_lock.OUT_OF_RANGE

    @contextlib.contextmanager
    def hold_writes(self) -> Iterator[None]:
        """Keep autocommit off if a function reconnects. ``begin_sql`` turns it off for the current server session."""
        if not self.driver_begins:
            self._suspend_autocommit()
        yield
        try:
            self._resume_autocommit()
        except ConnectionLost:  # the requests are done, but the new server session lacks raftcoord's settings
            self.close()

    def begin_function(self, on_error: Callable[[Exception], None], own_row: str) -> None:
        self._own_row = own_row
        self._is_row_stored = None
        self._has_met_rollback = self._has_refused = False
        super().begin_function(on_error, own_row)

    def record_error(self, error: Exception) -> None:
        # A lock timeout usually leaves the transaction open. A lookup would then disturb the function.
        self._has_met_rollback |= self.can_roll_back(error) and self._error_code(error) != _LOCK_WAIT_TIMEOUT
        super().record_error(error)

    def _has_lost_transaction(self) -> bool:
        """After the transaction's end, look up whether that was a rollback. A commit must not stop the function."""
        is_open = self._reports_transaction()
        if self._is_row_stored is None and (self._has_met_rollback or not is_open):
            self._is_row_stored = True  # the lookup passes here too
            # The function may read ROW_COUNT() next. A ROLLBACK has changed no row, and ours restores its count of 0.
            if self._has_met_rollback or not getattr(self.connection, "affected_rows", int)():
                self._is_row_stored = self._may_have_committed()
                with contextlib.suppress(SqlError, ConnectionLost):
                    if self._is_row_stored and not is_open:
                        execute(self, "ROLLBACK")  # this also ends the lookup's transaction
        return self._is_row_stored is False

    def _may_have_committed(self) -> bool:
        try:
            return self._find_own_row()
        except SqlError, ConnectionLost:  # as after LOCK TABLES, which has committed the row
            return True

    def _refuse(self, method: str) -> None:
        """A function that has committed its row has its own transactions. A refusal would leave its work incomplete."""
        if self.on_error is None:
            return
        with contextlib.suppress(SqlError, ConnectionLost):
            if not self._has_refused and not self._release_savepoint() and self._may_have_committed():
                return
        self._has_refused = True
        super()._refuse(method)

    def has_function_ended_transaction(self, function: str) -> bool:
        """The server's status does not show an end by BEGIN, so each function's first call is probed too."""
        if function in self._plain_functions and self._is_row_stored is None and self._reports_transaction():
            return False
        is_open = self._release_savepoint()
        self._plain_functions = self._plain_functions | {function} if is_open else self._plain_functions - {function}
        return not is_open

    def _release_savepoint(self) -> bool:
        """Release the function's savepoint, and return whether it has still existed."""
        try:
            execute(self, f"RELEASE {SAVEPOINT}")
        except SqlError as error:
            if error.code != pipeline.NO_SAVEPOINT:
                raise
            return False
        return True

    def _reports_transaction(self) -> bool:
        """Return whether the server's last status has shown an open transaction. True if the driver hides it."""
        return bool(getattr(self.connection, "server_status", _IN_TRANSACTION) & _IN_TRANSACTION)

    def _find_own_row(self) -> bool:
        """A locking read neither uses a snapshot nor takes one."""
        sql = f"SELECT 1 FROM {self.schema_prefix}raftcoord_branches WHERE {self._own_row} FOR UPDATE"
        return bool(execute(self, sql, reads=True).rows)

    def is_own_lock_timeout(self, error: Exception, elapsed_s: float) -> bool:
        """MariaDB's NOWAIT has the same code. The server's timeout is a whole number of seconds."""
        return self._error_code(error) == _LOCK_WAIT_TIMEOUT and elapsed_s >= max(self.own_lock_wait_s, 1)

    def can_roll_back(self, error: Exception) -> bool:
        return self._error_code(error) in _ROLLBACK_CODES

    def was_rolled_back(self) -> bool:
        try:
            return self.is_closed() or not self._find_own_row()
        except SqlError, ConnectionLost:  # the caller then closes the connection, which rolls back
            return True

    def _watch_statements(self) -> AbstractContextManager[None]:
        return error_hooks.watch_cursors(self.connection, self.record_error, self.record_start)

    def combine_statements(self) -> None:
        if self.dialect is DATABASE.dialect:  # MySQL has compound statements only in stored programs
            with contextlib.suppress(SqlError), statement_timeout(self, self.answer_s):  # a proxy may refuse them
                self.at_once = self._execute_compound(["DO 0", "SELECT 1"], reads=True).rows == [(1,)]

    def expire_when_idle(self, work_ms: int = 0) -> None:
        try:
            limit_s = self._idle_limit_s(work_ms)
            if limit_s not in (0, self.expires_after_s):
                execute(self, f"SET {self._replace_wait_timeout_sql(limit_s)}")
                self.expires_after_s = limit_s
                self._accepts_wait_timeout = True
        except SqlError:
            if self.expires_after_s < math.inf:  # the earlier limit may be too short for this work
                raise
            self._wait_timeout_s_max = 0

    def inspect_server(self) -> None:
        ((database, number),) = execute(self, "SELECT HEX(DATABASE()), CONNECTION_ID()", reads=True).rows
        self._lock_scope = to_text(database or "")
        self.schema_prefix = f"`{bytes.fromhex(self._lock_scope).decode().replace('`', '``')}`."
        self._connection_id = int(number)
        rows = execute(self, "SHOW SESSION VARIABLES LIKE 'wsrep_on'", reads=True).rows
        self._is_galera = any(to_text(value) == "ON" for _, value in rows)
        self._inspect_isolation()

    def begin_sql(self, lock: InstanceLock | None, work_ms: int, wait_ms: int, *, for_functions: bool) -> list[str]:
        """With autocommit off, the writes that follow a rollback or a commit wait in a new transaction."""
        is_mysql = self.dialect is MYSQL.dialect
        self._holds_writes = for_functions and not self.driver_begins
        assignments = ["@@session.autocommit = 0"] if self._holds_writes else []
        self._releases = releases = []
        if lock is not None and not self._is_galera:
            self._held_lock = instance_lock.name_sql(lock.participant, self._lock_scope)
            assignments.append(instance_lock.acquire_sql(self._held_lock, lock.wait_ms, is_mysql=is_mysql))
            releases.append(instance_lock.release_sql(self._held_lock))
        if not self._accepts_wait_timeout:  # a refusal must not fail the statement that takes the lock
            self.expire_when_idle(work_ms)
        if self._accepts_wait_timeout and (limit_s := self._idle_limit_s(work_ms)):
            if lock is not None:
                limit_s = math.ceil(min(limit_s, lock.hold_ms / 1000))
            assignments.append(self._replace_wait_timeout_sql(limit_s))
            self.expires_after_s = limit_s
            if lock is not None:
                limit, no_limit = instance_lock.limit_statements_sql(_work_limit_s(work_ms), is_mysql=is_mysql)
                assignments.append(limit)
                releases.append(no_limit)
        statements = [] if self.driver_begins else [self.database.statements.own.begin]
        if assignments:
            statements.append(f"SET {', '.join(assignments)}")
        if lock is None:
            return statements
        if self.driver_begins and self.has_early_snapshot and self.at_once:  # others look up, and then begin again
            statements.append(instance_lock.DROP_SNAPSHOT)
        return [*statements, *self.relock_sql(lock)]

    def relock_sql(self, lock: InstanceLock) -> list[str]:
        return [instance_lock.write_row_sql(lock)] if self._is_galera else []

    def is_lock_refusal(self, error: SqlError, *, has_waited: bool) -> bool:
        if self._is_galera:
            return error.code in self.database.statements.locked
        return error.code == instance_lock.OUT_OF_RANGE

    def end_request(self) -> None:
        for sql in self._end_request_sql():
            execute(self, sql)
        self._forget_request()

    def _end_request_sql(self) -> list[str]:
        """Return the statement that undoes ``begin_sql`` and checks the level, if any is due. It can commit."""
        assignments = ["@@session.autocommit = 1"] if self._holds_writes else []
        if self.expires_after_s < math.inf:
            assignments.append(self._replace_wait_timeout_sql(self._wait_timeout_s_max))
        assignments += self._releases
        if self._has_postponed_check:
            assignments.append(self._isolation_check)
        return [f"SET {', '.join(assignments)}"] if assignments else []

    def _forget_request(self) -> None:
        self.expires_after_s = math.inf
        self._held_lock = ""
        self._releases = ()
        self._holds_writes = self._has_postponed_check = False

    def make_lock_breaker(self) -> Callable[[DriverSession], None] | None:
        """The server detects a closed connection only after the running statement has ended."""
        if not self._held_lock:
            return None
        is_holder = f"SELECT IS_USED_LOCK({self._held_lock}) = {self._connection_id}"
        kill = f"KILL {self._connection_id}"

        def break_lock(other: DriverSession) -> None:
            with contextlib.suppress(SqlError):  # the session may just have ended
                if execute(other, is_holder, reads=True).rows[0][0]:
                    execute(other, kill)

        return break_lock

    def end_stalled_holder(self, participant: str, limit_ms: int) -> bool:
        if self._is_galera:
            return False
        name = instance_lock.name_sql(participant, self._lock_scope)
        for number, sql in execute(self, instance_lock.find_stalled_holder_sql(name, limit_ms), reads=True).rows:
            if not _COMMIT_PATTERN.search(to_text(sql or "")):
                execute(self, f"KILL {int(number)}")
                return True
        return False

    def _idle_limit_s(self, work_ms: int) -> int:
        return min(_work_limit_s(work_ms), self._wait_timeout_s_max)

    def _replace_wait_timeout_sql(self, limit_s: int) -> str:
        """Return the assignment that sets wait_timeout, unless the user has changed it."""
        own, expected = "@@session.wait_timeout", min(self.expires_after_s, self._wait_timeout_s_max)
        return f"{own} = CAST(IF({own} = {expected}, {limit_s}, {own}) AS UNSIGNED)"

    @cached_property
    def _wait_timeout_s_max(self) -> int:
        """The server's wait_timeout, or 0 if the user has set one for this session, or the server refuses ours."""
        ((own, usual),) = execute(self, "SELECT @@session.wait_timeout, @@global.wait_timeout", reads=True).rows
        return int(own) if own == usual else 0

    def _check_encryption(self, tls: TlsOptions) -> None:
        """Raise ConnectionLost if the URL requires TLS but the connection is not encrypted.

        This covers a driver that falls back to plain text, and that ``_open_connection`` has not recognized.
        """
        rows = self.execute(Statement("SHOW SESSION STATUS LIKE 'Ssl_cipher'", reads=True)).rows
        if tls.mode is not TlsMode.DISABLED and not any(cipher for _, cipher in rows):
            raise ConnectionLost(f"the connection to {self._title} failed: {_NO_TLS_MESSAGE}")

    def is_closed(self) -> bool:
        return not self.connection.open

    def has_explicit_transaction(self) -> bool:
        """Return whether a transaction is open. If the driver hides the server status, probe with a savepoint."""
        if hasattr(self.connection, "server_status"):
            return super().has_explicit_transaction()
        try:
            execute(self, "SAVEPOINT raftcoord_probe", "RELEASE SAVEPOINT raftcoord_probe")
        except SqlError:
            return False
        return True

    def _error_code(self, error: Exception) -> object:
        return error_code(error)

    def execute(self, statement: Statement) -> Result:
        self._queried = self._queried or statement.outside
        if self.at_once and statement.ahead:
            return self._execute_combined(statement)
        try:
            if statement.ends or self.branch is NO_BRANCH:
                return self._execute(statement)
            with self.keep_result():
                return self._execute(statement)
        except Exception as error:
            raise translate_error(error, self._error_code(error), self._title) from error

    def can_share_commit(self) -> bool:
        """An ORM's connection has autocommit off, so a proxy keeps its server without reading the COMMIT."""
        return self.driver_begins and self.at_once and self.commit_through_orm is None and not self._is_galera

    def _commit_in_compound(self, ahead: Sequence[str]) -> Result:
        """Run ``ahead``, commit, and do the work of ``end_request``, until one of them fails."""
        try:
            result = self.execute(Statement(pipeline.compound_sql([*ahead, "COMMIT", *self._end_request_sql()])))
        except SqlError as error:
            if error.code in INTERRUPTED_CODES:
                raise ConnectionLost(f"{self._title} has interrupted a COMMIT: {error}") from error
            raise
        self._forget_request()
        return result

    def _execute_combined(self, statement: Statement) -> Result:
        """Combine consecutive statements if a compound statement can hold them, and send the others separately."""
        parts = [*statement.ahead, statement.sql]
        while len(parts) > 1:
            leading = list(takewhile(lambda sql: sql.startswith(COMBINABLE), parts))
            if len(leading) == len(parts):
                return self._execute_compound(parts, reads=statement.reads)
            if parts[len(leading) :] == ["COMMIT"] and self.driver_begins and self.can_share_commit():
                return self._commit_in_compound(leading)
            self.execute(Statement(pipeline.compound_sql(leading) if len(leading) > 1 else parts[0]))
            del parts[: max(len(leading), 1)]
        return self.execute(statement._replace(ahead=()))

    def _execute_compound(self, parts: list[str], *, reads: bool) -> Result:
        """Run ``parts`` until one fails, and return the result of the last. Only that one may return rows."""
        # The server reports the sum of all row counts, so an earlier write would hide an UPDATE that found no row.
        needs_count = not reads and any(sql.startswith(WRITES) for sql in parts[:-1])
        if needs_count:
            parts = [*parts, "SELECT ROW_COUNT()"]
        sql = pipeline.compound_sql(parts)
        try:
            if not (reads or needs_count):
                return self._execute(Statement(sql))
            with contextlib.closing(self._new_cursor()) as cursor:
                cursor.execute(sql)
                rows = [tuple(row) for row in cursor.fetchall()]
                cursor.nextset()  # the status of the compound statement
        except Exception as error:
            raise translate_error(error, self._error_code(error), self._title) from error
        return Result(rows, None, len(rows)) if reads else Result([], None, int(rows[0][0]))

    def _execute(self, statement: Statement) -> Result:
        with contextlib.closing(self._new_cursor()) as cursor:
            cursor.execute(statement.sql)
            rows = [tuple(row) for row in cursor.fetchall()] if cursor.description else []
            return Result(rows, None, len(rows) if cursor.description else cursor.rowcount)

    def enter(self) -> None:
        self._suspend_autocommit()

    def clean(self) -> None:
        self._resume_autocommit()
        if self._queried:
            self._queried = False
            self.connection.rollback()

    def close(self) -> None:
        self._resume_autocommit(is_closing=True)
        super().close()


def _connect_arguments(url: ConnectParams) -> dict[str, Any]:
    """Return the arguments of ``connect`` that are the same for all drivers. Raises ConfigError."""
    options = url.options
    given: dict[str, Any] = {
        "user": options.get("user") or url.user,
        "password": options.get("password") or url.password,
        "database": url.database,
        "unix_socket": options.get("unix_socket"),
        "autocommit": True,
        **{name: options.get_int(name, 1) for name in TIMEOUT_OPTIONS},
    }
    if not given["unix_socket"]:
        given.update(host=url.host, port=url.port)
    return {"connect_timeout": CONNECT_TIMEOUT_S} | {name: value for name, value in given.items() if value}


def tls_files(tls: TlsOptions) -> dict[str, str]:
    """Return the TLS settings for C-based drivers, keyed by the C library's option names."""
    tls.create_ssl_context()  # raises a descriptive error if a file is unusable
    files = {"cert": tls.cert, "key": tls.key, "cipher": tls.cipher}
    if tls.mode >= TlsMode.VERIFY_CA:
        files |= {"ca": tls.ca, "capath": tls.capath}
    return {name: value for name, value in files.items() if value}
