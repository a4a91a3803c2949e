"""Hides raftcoord's statements from ``last_insert_rowid()``, ``changes()`` and ``total_changes()``.

SQLite has no statement that sets these counters. The first two describe the last write, so they are restored by a write
to raftcoord_open with the same last id and the same number of rows. The third can only grow, so it is counted here.
"""

import re
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property, lru_cache
from typing import Any, Final

from raftcoord.errors import LocalProtocolError

_EARLIER_CHANGES_MAX: Final = 10_000
"""The limit on an earlier transaction's ``changes()``, for a statement that reads it."""
_CARRIED_CHANGES_MAX: Final = 100
"""The limit after a block that only reads. Each such block writes that many rows to restore the value."""
_COUNTER_PATTERN: Final = re.compile(r"\b(total_)?changes\W*\(\W*\)", re.IGNORECASE)
_WRITE_ROWS: Final = (
    "WITH RECURSIVE raftcoord_rest(n) AS "
    "(SELECT :count - 1 WHERE :count UNION ALL SELECT n - 1 FROM raftcoord_rest WHERE n) "
    "REPLACE INTO raftcoord_open (rowid, changes, schema) SELECT CASE WHEN :id < 0 THEN :id + n ELSE :id - n END, "
    "coalesce((SELECT changes FROM raftcoord_open), 0), coalesce((SELECT schema FROM raftcoord_open), 0) "
    "FROM raftcoord_rest"
)
"""Writes ``count`` copies of the row in raftcoord_open. The last one has the rowid ``id``."""


def fetch_rows(connection: sqlite3.Connection, sql: str, parameters: Any = ()) -> list[Any]:
    """Run the statement, and return its rows as plain tuples."""
    cursor = connection.cursor()
    try:
        cursor.row_factory = None
        return cursor.execute(sql, parameters).fetchall()
    finally:
        cursor.close()


@lru_cache(maxsize=1)  # executemany repeats its statement
def _find_counters(sql: str) -> frozenset[str]:
    """Return the prefix of each counter function that the text may call: "total_" or the empty string."""
    return frozenset(_COUNTER_PATTERN.findall(sql))


class Counters:
    """The values that a connection's counters would have without raftcoord, during one branch."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self.total = connection.total_changes
        """The application's ``total_changes``."""
        self._left = self._read_real()
        """The real counters after raftcoord's last write. If they have changed, the application has written since."""
        self._hidden = self._left[0], min(self._left[1], _EARLIER_CHANGES_MAX)
        """The application's ``last_insert_rowid()`` and ``changes()`` before that write."""
        self._has_application_written = False
        self._overrides_total = False
        self.is_open = True
        """Whether the application is still working in the branch."""

    @contextmanager
    def hide_write(self) -> Iterator[None]:
        """Keep the application's values while raftcoord writes, so that they can be restored."""
        total, hidden = self.total, self._read()
        try:
            yield
        finally:
            self.total, self._hidden, self._left = total, hidden, self._read_real()

    def restore_rowid(self) -> None:
        """Restore ``last_insert_rowid()`` inside the branch.

        ``changes()`` is restored only on demand. Otherwise a loop of tasks after a large update takes quadratic time.
        It becomes 1 here, so that a later statement that changes no rows is detected.
        """
        with self.hide_write():
            self._write_rows(self._read()[0], 1)

    def restore_for(self, sql: str) -> None:
        """Restore the counters that the application's statement may read, directly or in a view or trigger."""
        for total in _find_counters(sql) | self._used_in_schema:
            if total:
                self._override_total()
            elif (wanted := self._read()) != self._read_real()[:2]:
                with self.hide_write():
                    self._write_rows(*wanted)

    def restore_at_end(self) -> None:
        """Restore the counters just before raftcoord ends a transaction. This may stop the recording."""
        rowid, changes = self._read()
        if not self._has_application_written:
            changes = min(changes, _CARRIED_CHANGES_MAX)
        if (rowid, changes) == self._read_real()[:2]:
            return
        with self.hide_write():
            fetch_rows(self._connection, "DELETE FROM raftcoord_touched")
            fetch_rows(self._connection, "DELETE FROM raftcoord_open")
            self._write_rows(rowid, changes or 1)
            for _ in range(1 if changes else 2):  # the second one deletes no rows
                fetch_rows(self._connection, "DELETE FROM raftcoord_open")

    def _read(self) -> tuple[int, int]:
        """Return the application's ``last_insert_rowid()`` and ``changes()``."""
        real = self._read_real()
        self._has_application_written |= real != self._left
        return self._hidden if real == self._left else real[:2]

    def _read_real(self) -> tuple[int, int, int]:
        ((rowid, changes),) = fetch_rows(self._connection, "SELECT last_insert_rowid(), changes()")
        return rowid, changes, self._connection.total_changes

    def _write_rows(self, rowid: int, count: int) -> None:
        fetch_rows(self._connection, _WRITE_ROWS, {"id": rowid, "count": count})

    @cached_property
    def _used_in_schema(self) -> frozenset[str]:
        sql = "SELECT CAST(sql AS BLOB) FROM sqlite_master WHERE sql LIKE '%changes%' AND name NOT GLOB 'raftcoord_*'"
        texts = [text.decode(errors="replace") for (text,) in fetch_rows(self._connection, sql)]
        return _find_counters(" ".join(texts))

    def _override_total(self) -> None:
        """Replace the SQL function. sqlite3 cannot remove the replacement, so it must also work after the branch."""
        if self._overrides_total:
            return
        try:
            self._connection.create_function(
                "total_changes", 0, lambda: self.total if self.is_open else self._connection.total_changes
            )
        except sqlite3.OperationalError:
            raise LocalProtocolError(
                "total_changes() cannot be used in a SQLite branch while a cursor has unread rows: use "
                "connection.total_changes. Nothing was changed"
            ) from None
        self._overrides_total = True
