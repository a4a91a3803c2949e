"""Reads rows from an open node.db. Every row's checksum is verified, and reads see all completed writes."""

from __future__ import annotations

import contextlib
import heapq
import sqlite3
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import closing
from functools import cache
from operator import itemgetter
from pathlib import Path
from typing import Any, Final

from raftcoord.core.tables.decision import (
    GROUP_FLAG,
    ROWS,
    TXID_UPPER_BOUND,
    Decision,
    decode_decisions,
    group_lookup_sql,
)
from raftcoord.core.tables.table import RowFormat, Table, TableContent
from raftcoord.errors import LocalProtocolError
from raftcoord.storage.errors import convert_read_error, corruption_error
from raftcoord.storage.records import DECODE_ERRORS
from raftcoord.storage.schema import connect, stored_tables

_GROUP_FLAGS: Final = (GROUP_FLAG, GROUP_FLAG + 1)
_FLAGS_BY_STATE: Final[dict[str, tuple[int, ...]]] = {
    "aborted": (0, 2, 8),
    "committed": (1, 3, 5, 7, 9),
    "open": (2, 3, 7),
}

_SELECT: Final = f"SELECT {', '.join(ROWS.columns)} FROM decisions"
_SELECT_NEWEST: Final = f"{_SELECT} WHERE txid < ? ORDER BY txid DESC"
_NEWEST_WITH_FLAGS: Final = f"{_SELECT} INDEXED BY decisions_by_flags WHERE flags = ? AND txid < ? ORDER BY txid DESC"
_SELECT_TXID_AT_OFFSET: Final = "SELECT txid FROM decisions WHERE txid >= ? ORDER BY txid LIMIT 1 OFFSET ?"


class Reader:
    """A read-only connection to the node.db at ``path``.

    Methods raise CorruptionError, or StorageError if the disk fails.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection = connect(path, "mode=ro")

    def close(self) -> None:
        self._connection.close()

    def read_item(self, table: type[Table], key: Any) -> Any:
        """Return the item of ``table`` with this key, or None."""
        rows, sql = _build_key_query(table.name)
        found = self._fetch_items(rows, sql, rows.key(key))
        if found or rows is not ROWS:
            return found[0] if found else None
        if (decision := self._find_in_groups(key)) is not None:
            return decision
        found = self._fetch_items(rows, sql, rows.key(key))  # a write may have moved it out of its group meanwhile
        return found[0] if found else None

    def read_newest_decisions(self, state: str | None, limit: int, before: bytes | None) -> list[Decision]:
        """Return the newest ``limit`` decisions in ``state`` with a txid below ``before``; see NodeDb.decisions."""
        if limit < 1 or (state is not None and state not in _FLAGS_BY_STATE):
            raise LocalProtocolError(
                f"cannot list {limit} decisions in state {state!r}: use a limit of 1 or more, and one of "
                f"{', '.join(_FLAGS_BY_STATE)}, or no state for all"
            )
        below = TXID_UPPER_BOUND if before is None else before
        with self._convert_errors(), contextlib.ExitStack() as cursors:

            def cursor(sql: str, *parameters: object) -> sqlite3.Cursor:
                # Closed at the end: an unfinished cursor would keep this connection on an old state of the database.
                return cursors.enter_context(closing(self._connection.execute(sql, parameters)))

            if state is None:
                return self._merge_newest(
                    cursor(_SELECT_NEWEST, below), self._read_groups_around(below, _GROUP_FLAGS), limit, below
                )
            flags = _FLAGS_BY_STATE[state]
            rows = [cursor(_NEWEST_WITH_FLAGS, each, below) for each in flags]
            around = self._read_groups_around(below, flags) if before else []
            return self._merge_newest(heapq.merge(*rows, key=itemgetter(0), reverse=True), around, limit, below)

    def _merge_newest(
        self, rows: Iterable[Any], around: Iterable[Decision], limit: int, below: bytes
    ) -> list[Decision]:
        """Merge ``rows`` and ``around``, and return the newest ``limit`` decisions older than the txid ``below``.

        ``around`` holds decisions that are already decoded. ``rows`` must be in descending key order. A row can hold
        several decisions, and its key starts with the newest of their txids. So when the merge reaches a row, it has
        already read every decision that is newer than the row's key.
        """
        newest: list[Decision] = []
        waiting = sorted(decision for decision in around if decision.txid < below)
        for row in rows:
            while waiting and waiting[-1].txid > row[0][:16]:
                newest.append(waiting.pop())
            if len(newest) >= limit:
                break
            waiting += self._verify_and_unpack(ROWS, decode_decisions, row)
            waiting.sort()
        return (newest + waiting[::-1])[:limit]

    def txid_after(self, above: bytes, count: int) -> bytes | None:
        """Skip ``count`` decision rows, starting at ``above``, and return the next row's txid, or None."""
        found = self._fetch_rows(_SELECT_TXID_AT_OFFSET, (above, count))
        return bytes(found[0][0][:16]) if found else None

    def load_table(
        self, table: type[Table], fields: Mapping[str, Any], older: Callable[[Any], Any], keep: int
    ) -> TableContent:
        """Load the items of ``table`` that a node keeps in memory, and return them together with ``fields``.

        For a large table (``rows.many``), only the newest ``keep`` items and the pinned items are loaded. The function
        ``older`` fetches any other item by key when it is needed.
        """
        rows = table.rows
        if rows is None:
            return TableContent(fields)
        if rows.many is None:
            return TableContent(
                fields, self._fetch_items(rows, f"SELECT {', '.join(rows.columns)} FROM {table.name}", ())
            )
        newest = self.read_newest_decisions(None, keep, None)
        floor = b"" if len(newest) < keep else bytes(newest[-1].txid)
        pinned = self._fetch_items(rows, f"{_SELECT} {rows.many.pinned} AND txid < ? ORDER BY txid DESC", (floor,))
        return TableContent(fields, newest + pinned, floor, older)

    def _find_in_groups(self, txid: bytes) -> Decision | None:
        """Return the decision of ``txid`` if a grouped row has it.

        Txids with one timestamp fill many groups whose ranges overlap, and decoding all of them would be slow. So a
        group is decoded only if it contains the txid's bytes, or if it is damaged and must be reported.
        """
        condition, parameters = group_lookup_sql(txid)
        for row in self._fetch_rows(f"{_SELECT} {condition}", parameters):
            _, _, record, _ = row
            with contextlib.suppress(*DECODE_ERRORS):
                if txid not in record and ROWS.is_right(*row):
                    continue
            decisions: list[Decision] = self._verify_and_unpack(ROWS, decode_decisions, row)
            for decision in decisions:
                if decision.txid == txid:
                    return decision
        return None

    def _read_groups_around(self, txid: bytes, flags: Container[int]) -> list[Decision]:
        """Return all decisions in the grouped rows whose txid range includes ``txid``.

        A row is skipped unless the value of its flags column is in ``flags``.
        """
        condition, parameters = group_lookup_sql(txid)
        rows = self._fetch_rows(f"{_SELECT} {condition}", parameters)
        return [
            decision
            for row in rows
            if row[1] in flags
            for decision in self._verify_and_unpack(ROWS, decode_decisions, row)
        ]

    def _fetch_rows(self, sql: str, parameters: tuple[Any, ...] = ()) -> list[Any]:
        with self._convert_errors():
            return self._connection.execute(sql, parameters).fetchall()

    def _fetch_items(self, rows: RowFormat, sql: str, parameters: tuple[Any, ...]) -> list[Any]:
        return [self._verify_and_unpack(rows, rows.unpack, row) for row in self._fetch_rows(sql, parameters)]

    def _verify_and_unpack(self, rows: RowFormat, unpack: Callable[..., Any], row: tuple[Any, ...]) -> Any:
        """Decode ``row`` with ``unpack`` after checking its checksum."""
        with contextlib.suppress(*DECODE_ERRORS):
            if rows.is_right(*row):
                return unpack(*row)
        raise corruption_error(self._path, f"{rows.called(*row)} has a wrong checksum")

    @contextlib.contextmanager
    def _convert_errors(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, UnicodeDecodeError) as error:
            raise convert_read_error(error, self._path) from error


@cache
def _build_key_query(table: str) -> tuple[RowFormat, str]:
    rows = stored_tables()[table]
    key = " AND ".join(f"{column} = ?" for column in rows.columns[: rows.keys])
    return rows, f"SELECT {', '.join(rows.columns)} FROM {table} WHERE {key}"
