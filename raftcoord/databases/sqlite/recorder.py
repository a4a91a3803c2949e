"""Wrappers for sqlite3's connection and cursor that reject operations which a branch cannot prepare.

Triggers record the changes of a branch (file.py). They insert one row into raftcoord_touched for each changed row.
SQLite counts both in ``total_changes``, so this count must not grow by more than twice the number of recorded rows. If
it does, there was a change that no trigger saw.

A statement that triggers cannot record is refused with LocalProtocolError before it is executed, or found by this count
before the branch is prepared. In other respects the wrappers behave like the objects that they wrap.
"""

import inspect
import re
import sqlite3
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from itertools import islice
from types import BuiltinMethodType, MethodType
from typing import Any, Final, Self, cast

from raftcoord.databases.protocols import BranchEnded, CannotPrepare, to_text
from raftcoord.databases.sqlite.counters import Counters, fetch_rows
from raftcoord.databases.sqlite.file import REPLACE_PATTERN, VIRTUAL_TABLES_QUERY
from raftcoord.errors import LocalProtocolError

_LEADING_COMMENTS: Final = re.compile(r"(?:\s|;|--[^\n]*(?:\n|$)|/\*.*?(?:\*/|$))*", re.DOTALL)
_WRITE_KEYWORDS: Final = {"INSERT", "REPLACE", "UPDATE", "DELETE", "SAVEPOINT", "RELEASE"}
_REFUSED_PATTERN: Final = re.compile(
    r"[^A-Z]|(?:ALTER|ANALYZE|ATTACH|BEGIN|COMMIT|CREATE|DETACH|DROP|END|PRAGMA|REINDEX|ROLLBACK|VACUUM)\b",
    re.IGNORECASE,
)
"""All of SQLite's other statements except queries. A word that is not listed here gives SQLite's syntax error."""
_WRITING_WITH_PATTERN: Final = re.compile(r"WITH\b.*(?:INSERT|INTO|UPDATE|DELETE)\b", re.IGNORECASE | re.DOTALL)
_ROLLBACK_TO_PATTERN: Final = re.compile(r"ROLLBACK\s+(?:TRANSACTION\s+)?TO\b", re.IGNORECASE)
_ALLOWED_PRAGMA: Final = re.compile(
    r"PRAGMA\s+(?:\w+\.)?(?:(?:table_info|table_xinfo|table_list|index_list|index_info|index_xinfo|foreign_key_list|"
    r"foreign_key_check|integrity_check|quick_check)\b(?!\s*=)|(?:foreign_keys|user_version|schema_version|"
    r"journal_mode|encoding|database_list|application_id|auto_vacuum|busy_timeout|cache_size|collation_list|"
    r"compile_options|data_version|freelist_count|function_list|locking_mode|page_count|page_size|read_uncommitted|"
    r"defer_foreign_keys(?:\s*=\s*(?:1|ON|TRUE|YES))?)\s*;?\s*$)",
    re.IGNORECASE,
)
"""Pragmas that only read, and ``defer_foreign_keys``, which lasts until the end of the transaction."""
_FORWARDED_PATTERN: Final = re.compile(
    r"create_\w+|set_\w+|[gs]etlimit|getconfig|interrupt|(?:enable_)?load_extension|\w*Error|Warning|autocommit|"
    r"in_transaction|row_factory|text_factory"
)
"""The attributes of sqlite3.Connection that neither change data nor end the transaction."""
_OR_FAIL_PATTERN: Final = re.compile(r"\bFAIL\b", re.IGNORECASE)
"""The conflict clause OR FAIL: a statement that fails keeps the changes that it made before."""

_ROLLED_BACK_MESSAGE: Final = (
    "the branch was rolled back by a statement that failed: a trigger with RAISE(ROLLBACK), OR ROLLBACK, or an "
    "interrupt. Let that error propagate out of the block"
)
_RECORDER_FIELDS: Final = {
    *("_connection", "_counters", "_isolation_level", "_changes", "_counted", "_recorded", "_last"),
    *("_has_unrecorded_change", "_has_virtual", "_checked"),
}
"""The Recorder's own attributes. All other assignments go to the connection."""


class Recorder:
    """The connection wrapper that the application uses during a branch.

    It rejects statements that cannot be prepared, and detects changes that the triggers did not record.
    """

    def __init__(self, connection: sqlite3.Connection, counters: Counters) -> None:
        self._connection = connection
        self._counters = counters
        self._isolation_level = connection.isolation_level
        self._changes = 0
        """The increase in ``total_changes`` caused by statements executed through this wrapper."""
        self._counted, self._recorded = 0, 0
        """Counters that restart after each statement that may have rolled back changes.

        ``_counted`` is the increase in ``total_changes`` since the restart. ``_recorded`` is the number of rows in
        raftcoord_touched at the restart.
        """
        self._last = (-1, 0)
        """``total_changes`` and the number of rows in raftcoord_touched when they were last counted."""
        self._has_unrecorded_change = False
        """Whether a change was made that no trigger recorded."""
        self._has_virtual: bool | None = None
        self._checked = ""
        """The last statement that was found to change no virtual table."""

    @property
    def recorder(self) -> Self:
        """The Recorder itself. Framework wrappers expose their Recorder under the same attribute."""
        return self

    def end(self) -> None:
        """Refuse further statements."""
        self._counters.is_open = False

    def check(self) -> None:
        """Raise CannotPrepare unless all of the branch's changes went through this wrapper and were recorded."""
        begun = self._fetch_one(
            "SELECT changes, schema = (SELECT schema_version FROM pragma_schema_version) FROM raftcoord_open"
        )
        if not begun or not begun[1] or self._connection.total_changes - begun[0] != self._changes:
            raise CannotPrepare("statements bypassed the connection that enlist() returned; use only that connection")
        self._detect_unrecorded_changes()
        if self._has_unrecorded_change:
            raise CannotPrepare(
                "the branch changed rows that triggers cannot record, either in an internal SQLite or raftcoord table "
                "or after a trigger with RAISE(IGNORE). Such changes cannot be prepared"
            )

    def execute_hidden(self, sql: str) -> int:
        """Execute and record one of raftcoord's statements, without changing the counters. Returns its row count."""
        if not self._require_open().in_transaction:  # savepoints catch this, so the application's error propagates
            raise BranchEnded(_ROLLED_BACK_MESSAGE)
        with self._counters.hide_write(), closing(self._connection.cursor()) as cursor:
            self._execute(cursor, sql, (), is_hidden=True)
            count, before = cursor.rowcount, self._connection.total_changes
        self._counters.restore_rowid()
        self._changes += self._connection.total_changes - before
        return count

    def cursor(self, factory: Any = None) -> RecorderCursor:
        """Return a new cursor. A ``factory`` is refused, because its cursors could bypass the recorder."""
        if factory is not None:
            raise _unsupported_error("a custom cursor class", "use cursor() without an argument")
        return RecorderCursor(self, self._require_open().cursor())

    def execute(self, sql: str, parameters: Any = ()) -> RecorderCursor:
        self._reject_override("execute")
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Iterable[Any]) -> RecorderCursor:
        self._reject_override("executemany")
        return self.cursor().executemany(sql, parameters)

    def _reject_override(self, name: str) -> None:
        """Refuse a subclass's method. It cannot run, because its ``super()`` would bypass the recorder."""
        connection = inspect.unwrap(cast("Any", self._connection))  # OpenTelemetry's ``connect`` returns a proxy
        if not isinstance(getattr(connection, name), BuiltinMethodType):
            raise _unsupported_error(
                f"the overridden method {type(connection).__name__}.{name}()",
                f"give it another name and let it call self.{name}(), or skip it with cursor().{name}()",
            )

    def blobopen(self, *args: Any, readonly: bool = False, **kwargs: Any) -> sqlite3.Blob:
        """Open a blob for reading. Writing is refused, because it runs no triggers."""
        if not readonly:
            raise _unsupported_error("a writable blob", "pass readonly=True, or change the value with UPDATE")
        return self._require_open().blobopen(*args, readonly=True, **kwargs)

    @property
    def total_changes(self) -> int:
        """The number of rows changed, without raftcoord's rows in this branch."""
        return self._counters.total

    @property
    def isolation_level(self) -> Any:
        """The application's setting, which the connection gets back when the branch ends."""
        return self._isolation_level

    def __getattr__(self, name: str) -> Any:
        if name == "_connection" or name.startswith("__"):  # copy and pickle ask for these
            raise AttributeError(f"'Recorder' object has no attribute {name!r}")
        if hasattr(sqlite3.Connection, name) and not _FORWARDED_PATTERN.fullmatch(name):
            raise _unsupported_error(
                f"connection.{name}",
                "let the block commit, roll back and close the connection, and use execute() to change data",
            )
        found = getattr(self._connection, name)
        if isinstance(found, MethodType) and found.__self__ is self._connection:
            return MethodType(found.__func__, self)  # a subclass's statements must be recorded too
        return found

    def __setattr__(self, name: str, value: Any) -> None:
        if name in _RECORDER_FIELDS:
            super().__setattr__(name, value)
        elif name == "isolation_level":
            self._require_open()
            if value is None and self._isolation_level is not None:
                raise _unsupported_error("isolation_level = None", "it would commit; set it before the block")
            with closing(sqlite3.connect(":memory:", isolation_level=value)) as validated:
                self._isolation_level = validated.isolation_level
        elif name == "autocommit" and value != getattr(self._connection, name, value):
            raise _unsupported_error("a change of autocommit", "set it before the block")
        elif name != "autocommit" or not hasattr(self._connection, name):  # assigning True again would commit
            setattr(self._connection, name, value)

    def __enter__(self) -> Self:
        raise _unsupported_error("with connection:", "it would commit the transaction; let the block commit instead")

    def __exit__(self, *_: object) -> None:
        raise AssertionError("__enter__ always raises")

    def _require_open(self) -> sqlite3.Connection:
        if not self._counters.is_open:
            raise LocalProtocolError(
                "the branch has ended, so the connection that enlist() returned is no longer valid; use your original "
                "connection"
            )
        return self._connection

    def _execute(self, real: sqlite3.Cursor, sql: str, parameters: Any, *, is_hidden: bool = False) -> list[Any] | None:
        """Execute the statement. Return the result rows for a write, as plain tuples, and None for a read.

        SQLite completes a write only once all its rows have been fetched.
        """
        is_write = _is_write_statement(sql)
        self._before_statement(sql, is_hidden=is_hidden)
        if not is_write:
            real.execute(sql, parameters)
            return None
        row_factory, real.row_factory = real.row_factory, None
        try:
            with self._record(sql, parameters):
                real.execute(sql, parameters)
                return real.fetchall()
        finally:
            real.row_factory = row_factory

    def _execute_many(self, real: sqlite3.Cursor, sql: str, many: Iterable[Any]) -> None:
        def record_each() -> Generator[Any]:
            for parameters in many:
                self._before_statement(sql)
                with self._record(sql, parameters):
                    yield parameters  # sqlite3 executes the statement before it asks for the next parameters

        _is_write_statement(sql)  # sqlite3 itself rejects a query
        self._require_open()
        with closing(record_each()) as recorded:
            real.executemany(sql, recorded)

    def _before_statement(self, sql: str, *, is_hidden: bool = False) -> None:
        conn = self._require_open()
        if not conn.in_transaction:  # SQLite would commit the statement at once
            raise LocalProtocolError(f"{_ROLLED_BACK_MESSAGE}. Nothing was changed by this statement")
        if not is_hidden:
            before = conn.total_changes
            try:
                self._counters.restore_for(sql)
            finally:
                self._changes += conn.total_changes - before

    @contextmanager
    def _record(self, sql: str, parameters: Any) -> Iterator[None]:
        """Check a write before the ``with`` block executes it, and count its changes afterwards."""
        conn = self._connection
        to_savepoint = bool(_ROLLBACK_TO_PATTERN.match(_strip_leading_comments(sql)))
        if to_savepoint:
            self._detect_unrecorded_changes()
        elif REPLACE_PATTERN.search(sql) and self._fetch_one("PRAGMA recursive_triggers") != (1,):
            raise _unsupported_error(
                "REPLACE in a file with user-defined triggers",
                "set PRAGMA recursive_triggers = ON before enlisting the connection, or use ON CONFLICT ... DO UPDATE",
            )
        self._reject_virtual_table_write(sql, parameters)
        before = conn.total_changes
        rows = self._last[1] if self._last[0] == before else self._count_recorded_rows()
        try:
            yield
        except BaseException:
            changed = conn.total_changes - before
            self._count_failed_statement(changed, keeps_changes=bool(_OR_FAIL_PATTERN.search(sql)))
            if conn.in_transaction and self._recorded > rows:  # SQLite has kept the changes
                self._counters.total += changed - (self._recorded - rows)
            raise
        changed = conn.total_changes - before
        self._changes += changed
        self._counted += changed
        if to_savepoint:
            self._reset_change_counters()
        elif changed:
            self._counters.total += changed - (self._count_recorded_rows() - rows)

    def _reject_virtual_table_write(self, sql: str, parameters: Any) -> None:
        """Raise LocalProtocolError if the compiled statement, including its triggers, writes to a virtual table."""
        if self._has_virtual is None:
            self._has_virtual = self._fetch_one(VIRTUAL_TABLES_QUERY) is not None
        if not self._has_virtual or sql == self._checked:
            return
        version = self._fetch_one("PRAGMA schema_version")[0]  # a cached EXPLAIN is not compiled again for a new schema
        program = fetch_rows(self._connection, f"EXPLAIN /* {version} */ {_strip_leading_comments(sql)}", parameters)
        if any(to_text(row[1]) == "VUpdate" for row in program):
            raise _unsupported_error(
                "a statement or trigger that writes to a virtual table, such as an FTS5 index,",
                "update that table after the commit, for example in a task",
            )
        self._checked = sql

    def _count_failed_statement(self, changed: int, *, keeps_changes: bool) -> None:
        """Update the change counters after a failed statement.

        ``changed`` is the amount by which the statement increased SQLite's ``total_changes``. ``keeps_changes`` is true
        if SQLite keeps those changes despite the failure, instead of undoing them.
        """
        self._changes += changed
        if not self._connection.in_transaction:  # OR ROLLBACK has ended the branch, which its prepare reports
            return
        kept = 2 * (self._count_recorded_rows() - self._recorded) - self._counted
        self._has_unrecorded_change = self._has_unrecorded_change or kept < (changed if keeps_changes else 0)
        self._reset_change_counters()

    def _detect_unrecorded_changes(self) -> None:
        self._has_unrecorded_change = self._has_unrecorded_change or self._counted > 2 * (
            self._count_recorded_rows() - self._recorded
        )

    def _reset_change_counters(self) -> None:
        self._counted, self._recorded = 0, self._count_recorded_rows()

    def _count_recorded_rows(self) -> int:
        number: int = self._fetch_one("SELECT coalesce(max(rowid), 0) FROM raftcoord_touched")[0]
        self._last = self._connection.total_changes, number
        return number

    def _fetch_one(self, sql: str) -> Any:
        """Run the query and return its first row as a plain tuple, or None if there are no rows."""
        return next(iter(fetch_rows(self._connection, sql)), None)


class RecorderCursor:
    """A sqlite3.Cursor wrapper that executes its statements through a Recorder."""

    def __init__(self, recorder: Recorder, real: sqlite3.Cursor) -> None:
        self._recorder = recorder
        self._real = real
        self._rows: Iterator[Any] | None = None
        """The unread rows of a write. None if the rows come from the real cursor."""

    @property
    def connection(self) -> Recorder:
        """The Recorder that created this cursor."""
        return self._recorder

    def __getattr__(self, name: str) -> Any:
        if name == "_real" or name.startswith("__"):  # copy and pickle ask for these
            raise AttributeError(f"'RecorderCursor' object has no attribute {name!r}")
        return getattr(self._real, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in ("_recorder", "_real", "_rows"):
            super().__setattr__(name, value)
        else:
            setattr(self._real, name, value)

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        self._rows = None
        if rows := self._recorder._execute(self._real, sql, parameters):
            self._rows = iter(rows)
        return self

    def executemany(self, sql: str, seq_of_parameters: Iterable[Any], /) -> Self:
        self._rows = None
        self._recorder._execute_many(self._real, sql, seq_of_parameters)
        return self

    def fetchone(self) -> Any:
        """Return the next row, or None."""
        return next(self, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        """Return the next ``size`` rows, or fewer if there are no more."""
        wanted = self._real.arraysize if size is None else size
        if self._rows is None:
            return self._real.fetchmany(wanted)
        return list(islice(self, wanted if wanted > 0 else None))

    def fetchall(self) -> list[Any]:
        """Return the remaining rows."""
        return self._real.fetchall() if self._rows is None else list(self)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        if self._rows is None:
            return next(self._real)
        row, row_factory = next(self._rows), self._real.row_factory
        return row if row_factory is None else row_factory(self._real, row)

    def close(self) -> None:
        self._rows = None
        self._real.close()

    def executescript(self, sql_script: str, /) -> Self:
        """Raise LocalProtocolError, because ``executescript`` would commit the transaction."""
        raise _unsupported_error("executescript()", "it commits implicitly; use execute() for each statement")


def _is_write_statement(sql: str) -> bool:
    """Return True for a write or savepoint statement and False for a read. Raises LocalProtocolError for others."""
    rest = _strip_leading_comments(sql)
    word = re.match("[A-Za-z]*", rest)[0].upper()  # type: ignore[index]
    if word in _WRITE_KEYWORDS or _ROLLBACK_TO_PATTERN.match(rest) or _WRITING_WITH_PATTERN.match(rest):
        return True
    if not _REFUSED_PATTERN.match(rest) or _ALLOWED_PRAGMA.match(rest):
        return False
    raise _unsupported_error(
        f"the statement {word or sql[:20]!r}",
        "a branch supports only SELECT, INSERT, REPLACE, UPDATE, DELETE, WITH and savepoints",
    )


def _strip_leading_comments(sql: str) -> str:
    """Strip leading whitespace, semicolons and comments from ``sql``."""
    return sql[_LEADING_COMMENTS.match(sql).end() :]  # type: ignore[union-attr]


def _unsupported_error(what: str, instead: str) -> LocalProtocolError:
    return LocalProtocolError(f"{what} cannot be used in a SQLite branch: {instead}. Nothing was changed")
