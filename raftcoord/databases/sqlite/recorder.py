"""Wrappers for sqlite3's connection and cursor that reject operations which a branch cannot prepare.

Triggers record the changes of a branch (file.py). They insert one row into raftcoord_touched for each changed row.
SQLite counts both in ``total_changes``, so this count must not grow by more than twice the number of recorded rows. If
it does, there was a change that no trigger saw.

A statement that triggers cannot record is refused with LocalProtocolError before it is executed, or found by this count
before the branch is prepared.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from typing import Any, Final, Self

from raftcoord.databases.programs import CannotPrepare, to_text
from raftcoord.databases.sqlite.file import REPLACE_PATTERN, VIRTUAL_TABLES_QUERY
from raftcoord.errors import LocalProtocolError

_LEADING_COMMENTS: Final = re.compile(r"(?:\s|;|--[^\n]*(?:\n|$)|/\*.*?(?:\*/|$))*", re.DOTALL)
_READ_KEYWORDS: Final = {"SELECT", "VALUES", "EXPLAIN"}
_WRITE_KEYWORDS: Final = {"INSERT", "REPLACE", "UPDATE", "DELETE", "WITH", "SAVEPOINT", "RELEASE"}
_ROLLBACK_TO_PATTERN: Final = re.compile(r"ROLLBACK\s+(?:TRANSACTION\s+)?TO\b", re.IGNORECASE)
_READ_ONLY_PRAGMA: Final = re.compile(
    r"PRAGMA\s+(?:\w+\.)?(?:(?:table_info|table_xinfo|table_list|index_list|index_info|index_xinfo|foreign_key_list|"
    r"foreign_key_check)\b(?!\s*=)|(?:foreign_keys|user_version|schema_version|journal_mode|encoding|database_list)\s*;?\s*$)",
    re.IGNORECASE,
)
"""Pragmas that only read."""
_OR_FAIL_PATTERN: Final = re.compile(r"\bFAIL\b", re.IGNORECASE)
"""The conflict clause OR FAIL: a statement that fails keeps the changes that it made before."""


class Recorder:
    """The connection wrapper that the application uses during a branch.

    It rejects statements that cannot be prepared, and detects changes that the triggers did not record.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._ended = False
        self._changes = 0
        """The increase in ``total_changes`` caused by statements executed through this wrapper."""
        self._counted, self._recorded = 0, 0
        """Counters that restart after each statement that may have rolled back changes.

        ``_counted`` is the increase in ``total_changes`` since the restart. ``_recorded`` is the number of rows in
        raftcoord_touched at the restart.
        """
        self._has_unrecorded_change = False
        """Whether a change was made that no trigger recorded."""
        self._has_virtual: bool | None = None
        self._checked = ""
        """The last statement that was found to change no virtual table."""
        self.row_factory = connection.row_factory

    @property
    def recorder(self) -> Self:
        """The Recorder itself. Framework wrappers expose their Recorder under the same attribute."""
        return self

    def end(self) -> None:
        """Refuse further statements."""
        self._ended = True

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

    @contextmanager
    def keep_last_rowid(self) -> Iterator[None]:
        """Restore ``last_insert_rowid()`` after raftcoord's own statement, since the application may still need it.

        Only an insert can set that value, so this inserts a copy of the row in raftcoord_open.
        """
        (rowid,) = self._fetch_one("SELECT last_insert_rowid()")
        yield
        before = self._connection.total_changes
        self._connection.execute(
            "REPLACE INTO raftcoord_open (rowid, changes, schema) "
            "SELECT :id, changes, schema FROM raftcoord_open WHERE last_insert_rowid() != :id LIMIT 1",
            {"id": rowid},
        ).close()
        self._changes += self._connection.total_changes - before

    def cursor(self, factory: Any = None) -> RecorderCursor:
        """Return a new cursor. A ``factory`` is refused, because its cursors could bypass the recorder."""
        if factory is not None:
            raise _unsupported_error("a custom cursor class", "use cursor() without an argument")
        return RecorderCursor(self, self._require_open().cursor())

    def execute(self, sql: str, parameters: Any = ()) -> RecorderCursor:
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Iterable[Any]) -> RecorderCursor:
        return self.cursor().executemany(sql, parameters)

    @property
    def in_transaction(self) -> bool:
        """True while the branch is open."""
        return self._connection.in_transaction

    @property
    def total_changes(self) -> int:
        return self._connection.total_changes

    def getlimit(self, category: int) -> int:
        """Forward to sqlite3's ``getlimit``, which Django 6 calls to size its batches."""
        return self._require_open().getlimit(category)

    def __getattr__(self, name: str) -> Any:
        if not hasattr(sqlite3.Connection, name):
            raise AttributeError(f"'Recorder' object has no attribute {name!r}")
        raise _unsupported_error(
            f"connection.{name}",
            "let the block commit, roll back and close the connection, and use execute() to change data",
        )

    def __enter__(self) -> Self:
        raise _unsupported_error("with connection:", "it would commit the transaction; let the block commit instead")

    def __exit__(self, *_: object) -> None:
        raise AssertionError("__enter__ always raises")

    def _require_open(self) -> sqlite3.Connection:
        if self._ended:
            raise LocalProtocolError(
                "the branch has ended, so the connection that enlist() returned is no longer valid; use your original "
                "connection"
            )
        return self._connection

    def _execute(self, real: sqlite3.Cursor, sql: str, parameters: Any) -> list[Any] | None:
        """Execute the statement. Return the result rows for a write, and None for a read.

        SQLite completes a write only once all its rows have been fetched.
        """
        conn = self._require_open()
        if not conn.in_transaction:  # SQLite would commit the statement at once
            raise LocalProtocolError(
                "the branch was rolled back by a statement that failed: a trigger with RAISE(ROLLBACK), OR ROLLBACK, "
                "or an interrupt. Let that error propagate out of the block. Nothing was changed by this statement"
            )
        if not _is_write_statement(sql):
            real.execute(sql, parameters)
            return None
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
        try:
            real.execute(sql, parameters)
            rows: list[Any] = real.fetchall()
        except BaseException:
            self._count_failed_statement(conn.total_changes - before, keeps_changes=bool(_OR_FAIL_PATTERN.search(sql)))
            raise
        changed = conn.total_changes - before
        self._changes += changed
        self._counted += changed
        if to_savepoint:
            self._reset_change_counters()
        return rows

    def _reject_virtual_table_write(self, sql: str, parameters: Any) -> None:
        """Raise LocalProtocolError if the compiled statement, including its triggers, writes to a virtual table."""
        if self._has_virtual is None:
            self._has_virtual = self._fetch_one(VIRTUAL_TABLES_QUERY) is not None
        if not self._has_virtual or sql == self._checked:
            return
        version = self._fetch_one("PRAGMA schema_version")[0]  # a cached EXPLAIN is not compiled again for a new schema
        with closing(self._connection.cursor()) as cursor:
            cursor.row_factory = None
            program = cursor.execute(f"EXPLAIN /* {version} */ {_strip_leading_comments(sql)}", parameters).fetchall()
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
        return number

    def _fetch_one(self, sql: str) -> Any:
        """Run the query and return its first row as a plain tuple, or None if there are no rows."""
        cursor = self._connection.cursor()
        cursor.row_factory = None
        try:
            return cursor.execute(sql).fetchone()
        finally:
            cursor.close()


class RecorderCursor:
    """A sqlite3.Cursor wrapper that executes its statements through a Recorder."""

    arraysize = 1

    def __init__(self, recorder: Recorder, real: sqlite3.Cursor) -> None:
        self._recorder = recorder
        self._real = real
        self._real.row_factory = recorder.row_factory
        self._rows: Iterator[Any] = iter(())
        self._many = -1

    @property
    def connection(self) -> Recorder:
        """The Recorder that created this cursor."""
        return self._recorder

    @property
    def description(self) -> Any:
        return self._real.description

    @property
    def lastrowid(self) -> int | None:
        """The id of the last inserted row. The row keeps this id when the branch is committed."""
        return self._real.lastrowid

    @property
    def rowcount(self) -> int:
        return self._real.rowcount if self._many < 0 else self._many

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        self._many = -1
        rows = self._recorder._execute(self._real, sql, parameters)
        self._rows = self._real if rows is None else iter(rows)
        return self

    def executemany(self, sql: str, seq_of_parameters: Iterable[Any], /) -> Self:
        if not _is_write_statement(sql):
            raise sqlite3.ProgrammingError("executemany() can only execute DML statements.")
        count = 0
        for parameters in seq_of_parameters:
            self._recorder._execute(self._real, sql, parameters)
            count += max(0, self._real.rowcount)
        self._many, self._rows = count, iter(())
        return self

    def fetchone(self) -> Any:
        """Return the next row, or None."""
        return next(self._rows, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        """Return the next ``size`` rows, or fewer if there are no more."""
        wanted = self.arraysize if size is None else size
        return [row for _, row in zip(range(wanted), self._rows, strict=False)]

    def fetchall(self) -> list[Any]:
        """Return the remaining rows."""
        return list(self._rows)

    def __iter__(self) -> Iterator[Any]:
        return self._rows

    def __next__(self) -> Any:
        return next(self._rows)

    def close(self) -> None:
        self._real.close()

    def executescript(self, sql_script: str, /) -> Self:
        """Raise LocalProtocolError, because ``executescript`` would commit the transaction."""
        raise _unsupported_error("executescript()", "it commits implicitly; use execute() for each statement")


def _is_write_statement(sql: str) -> bool:
    """Return True for a write or savepoint statement and False for a read. Raises LocalProtocolError for others."""
    rest = _strip_leading_comments(sql)
    word = re.match("[A-Za-z]*", rest)[0].upper()  # type: ignore[index]
    if word in _WRITE_KEYWORDS or _ROLLBACK_TO_PATTERN.match(rest):
        return True
    if word in _READ_KEYWORDS or _READ_ONLY_PRAGMA.match(rest):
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
