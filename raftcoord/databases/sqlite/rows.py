"""The rows that a SQLite branch changed: read before it is rolled back, and written again when it is committed.

While a branch is open, triggers (file.py) record the key of each row that it touches. Prepare reads the rows with these
keys twice: as the branch left them, and, after the rollback, as they were before. The differences are the work: keys to
delete and rows to insert.

Each change of a table has two digests of the rows with these keys. ``before`` shows at commit whether another program
has changed them; then nothing is written. ``after`` shows whether the result is exactly what the branch left; if not,
it is rolled back.

Values are copied as they are stored. A text is read and written as bytes, so that no encoding and no ``text_factory``
changes it. The program's own triggers are dropped while the rows are written, and created again in the same
transaction: the rows already contain their effects.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

import msgpack
from msgpack import ExtType

from raftcoord.databases.programs import CannotPrepare, SqlError, SqlProgram, Statement

REPLAY_FAILED: Final = "RAFTCOORD_REPLAY"
"""The code of an SqlError that needs an operator: the prepared rows cannot be written as they were."""

KEY_COLUMNS_MAX: Final = 8
"""Columns of the primary key of a table WITHOUT ROWID. The table raftcoord_touched has as many."""

_FORMAT: Final = 2
_TEXT: Final = 1
_PARAMETERS_MAX: Final = 500
"""In one statement. Old versions of SQLite take 999."""

_ROWIDS: Final = ("rowid", "oid", "_rowid_")
_VIRTUAL_GENERATED, _STORED_GENERATED = 2, 3
_T = TypeVar("_T")

Value: TypeAlias = int | float | bytes | ExtType | None
"""A value as SQLite stores it. An ExtType is a text, as bytes in the encoding of the file."""


class SqlTable(NamedTuple):
    """A table, and the columns by which its rows are read and written."""

    name: str
    key: tuple[str, ...]
    """The rowid, by a name that no column has, or the columns of the primary key."""
    by_rowid: bool
    columns: tuple[str, ...]
    """Columns that can be written."""
    derived: tuple[str, ...]
    """Stored generated columns, which are only compared."""

    def in_sql(self) -> str:
        return f"main.{quoted(self.name)}"

    def key_in_sql(self) -> tuple[str, ...]:
        """A rowid is not quoted: SQLite treats an unknown name in quotes as a text."""
        return self.key if self.by_rowid else tuple(map(quoted, self.key))

    def key_of(self, row: Sequence[Value]) -> tuple[Value, ...]:
        """The key of a row that ``rows_with_keys`` has read."""
        return tuple(row[: len(self.key)])


class RowsChange(NamedTuple):
    """The changes of one table. ``keys``: all rows that were touched; ``before`` and ``after``: their digests."""

    table: SqlTable
    keys: list[tuple[Value, ...]]
    before: bytes
    deleted: list[tuple[Value, ...]]
    inserted: list[tuple[Value, ...]]
    after: bytes


class Work(NamedTuple):
    """All changes of a branch.

    ``sequence``: the new values in sqlite_sequence for tables with AUTOINCREMENT, none or one.
    """

    changes: list[RowsChange]
    sequence: list[tuple[str, list[Any]]]

    def pack(self) -> bytes:
        packed: bytes = msgpack.packb([_FORMAT, self.changes, self.sequence])
        return packed

    @classmethod
    def unpack(cls, stored: bytes) -> Work:
        """Raises SqlError if ``stored`` cannot be read."""
        try:
            read = msgpack.unpackb(stored, use_list=False, strict_map_key=True)
            if read[0] != _FORMAT:
                raise ValueError(
                    "the branch was prepared by another version of raftcoord, and only that version can finish it"
                )
            changes = [
                RowsChange(SqlTable(*table), list(keys), before, list(deleted), list(inserted), after)
                for table, keys, before, deleted, inserted, after in read[1]
            ]
            return cls(changes, list(read[2]))
        except Exception as error:
            raise SqlError(REPLAY_FAILED, f"the prepared branch cannot be read: {error}") from None


class TouchedTable(NamedTuple):
    """The touched rows of one table at the end of the branch. ``more``: inserted minus deleted rows."""

    table: SqlTable
    keys: list[tuple[Value, ...]]
    rows: set[bytes]
    more: int


class Touched(NamedTuple):
    """All touched rows at the end of the branch. ``sequence``: see ``_sequence``."""

    tables: list[TouchedTable]
    sequence: dict[str, list[Any]] | None


def touched() -> SqlProgram[Touched]:
    """Read the touched rows, in the branch's transaction.

    Raises CannotPrepare for a table that cannot be written again.
    """
    names = yield Statement(
        "SELECT tbl, sum(o0 IS NULL) - sum(n0 IS NULL) FROM main.raftcoord_touched GROUP BY tbl ORDER BY tbl",
        reads=True,
    )
    tables = []
    for name, more in names.rows:
        table = yield from table_of(name)
        keys = yield from _touched_keys(table)
        rows = yield from rows_with_keys(table, keys)
        counted = yield Statement(
            f"SELECT count(*) FROM {table.in_sql()} WHERE ({', '.join(table.key_in_sql())}) IN "
            f"({_recorded_keys(table)})",
            (name,),
            reads=True,
        )
        _check_complete(table, counted.rows[0][0] == len(rows))
        tables.append(TouchedTable(table, keys, rows, more))
    return Touched(tables, (yield from _sequence()))


def work_of(end: Touched) -> SqlProgram[Work]:
    """The difference between the present rows and ``end``. Called after the branch was rolled back to its savepoint."""
    changes = []
    for table, keys, after, more in end.tables:
        before = yield from rows_with_keys(table, keys)
        _check_complete(table, len(after) - len(before) == more)
        deleted, inserted = sorted(before - after), sorted(after - before)
        if deleted or inserted:
            changes.append(
                RowsChange(
                    table,
                    keys,
                    _digest(before),
                    [table.key_of(_unpacked(row)) for row in deleted],
                    [_unpacked(row) for row in inserted],
                    _digest(after),
                )
            )
    now = yield from _sequence()
    if end.sequence is None or now is None:
        return Work(changes, [])
    # All changed tables, because inserting a row again may advance a sequence that the branch did not change.
    names = {change.table.name for change in changes}
    names |= {name for name, values in end.sequence.items() if now.get(name) != values}
    return Work(changes, [(name, end.sequence.get(name, [])) for name in sorted(names)])


def apply(work: Work) -> SqlProgram[None]:
    """Write the rows as the branch left them, or raise SqlError; the caller then rolls back.

    It runs in a transaction, with foreign keys and CHECK constraints off: they were checked when the branch
    was prepared.
    """
    for change in work.changes:
        try:
            yield from _apply(change)
        except SqlError as error:
            if error.code == REPLAY_FAILED:
                raise
            raise _failed(change, f"cannot be written: {error}") from error.__cause__
    for name, values in work.sequence:
        yield Statement("DELETE FROM main.sqlite_sequence WHERE name = ?", (name,))
        for value in values:
            yield Statement("INSERT INTO main.sqlite_sequence (name, seq) VALUES (?, ?)", (name, value))


def _apply(change: RowsChange) -> SqlProgram[None]:
    table = change.table
    if _digest((yield from rows_with_keys(table, change.keys))) != change.before:
        raise _failed(change, "have changed since the branch was prepared")
    triggers = yield Statement(
        "SELECT name, sql FROM main.sqlite_master WHERE type = 'trigger' AND tbl_name = ? COLLATE NOCASE "
        "AND substr(name, 1, 10) <> 'raftcoord_' ORDER BY rowid",
        (table.name,),
        reads=True,
    )
    for name, _ in triggers.rows:
        yield Statement(f"DROP TRIGGER main.{quoted(name)}")
    for keys in chunks(change.deleted, len(table.key)):
        where, params = with_keys(table, keys)
        yield Statement(f"DELETE FROM {table.in_sql()} WHERE {where}", params)
    names = (*table.key, *map(quoted, table.columns)) if table.by_rowid else tuple(map(quoted, table.columns))
    # Rows were read as key, columns, derived. The key of a table WITHOUT ROWID is also among its columns.
    first, end = 0 if table.by_rowid else len(table.key), len(table.key) + len(table.columns)
    for rows in chunks([row[first:end] for row in change.inserted], len(names)):
        texts, given = zip(*map(parameters, rows), strict=True)
        values = ", ".join(f"({', '.join(each)})" for each in texts)
        yield Statement(
            f"INSERT INTO {table.in_sql()} ({', '.join(names)}) VALUES {values}",
            tuple(value for params in given for value in params),
        )
    for _, sql in triggers.rows:
        yield Statement(sql)
    if _digest((yield from rows_with_keys(table, change.keys))) != change.after:
        raise _failed(change, "would differ from the rows that the branch wrote")


def _failed(change: RowsChange, what: str) -> SqlError:
    return SqlError(
        REPLAY_FAILED,
        f"rows of table {change.table.name!r} {what}; no part of the prepared branch is committed yet, and the file "
        "stays frozen",
    )


def rows_with_keys(table: SqlTable, keys: Iterable[tuple[Value, ...]]) -> SqlProgram[set[bytes]]:
    """The existing rows with these keys, each packed as one value: first the key, then the columns, then the
    derived ones.
    """
    columns = table.columns + table.derived
    found: set[bytes] = set()
    selected = ", ".join([*map(stored, table.key_in_sql()), *(stored(quoted(column)) for column in columns)])
    for some in chunks(keys, len(table.key)):
        where, params = with_keys(table, some)
        read = yield Statement(f"SELECT {selected} FROM {table.in_sql()} WHERE {where}", params, reads=True)
        found.update(msgpack.packb(values_of(row)) for row in read.rows)
    return found


def _unpacked(row: bytes) -> tuple[Value, ...]:
    values: tuple[Value, ...] = msgpack.unpackb(row, use_list=False)
    return values


def _digest(rows: set[bytes]) -> bytes:
    return sha256(b"".join(sorted(rows))).digest()


def table_of(name: str) -> SqlProgram[SqlTable]:
    """The table, as the file describes it now. Raises CannotPrepare if its rows cannot be identified."""
    found = yield Statement(f"PRAGMA main.table_xinfo({quoted(name)})", reads=True)
    columns = tuple(row[1] for row in found.rows if row[6] not in (_VIRTUAL_GENERATED, _STORED_GENERATED))
    derived = tuple(row[1] for row in found.rows if row[6] == _STORED_GENERATED)
    key = tuple(row[1] for row in sorted(found.rows, key=lambda row: int(row[5])) if row[5])
    taken = {row[1].lower() for row in found.rows}
    free = next((word for word in _ROWIDS if word not in taken), None)
    if free is None:
        raise CannotPrepare(
            f"table {name!r} has columns called rowid, oid and _rowid_, which hide the row id; rename one"
        )
    try:
        yield Statement(f"SELECT {free} FROM main.{quoted(name)} LIMIT 0", reads=True)
    except SqlError:
        if len(key) > KEY_COLUMNS_MAX:
            raise CannotPrepare(
                f"table {name!r} is WITHOUT ROWID, and its primary key has {len(key)} columns; at most "
                f"{KEY_COLUMNS_MAX} are supported"
            ) from None
        return SqlTable(name, key, False, columns, derived)
    return SqlTable(name, (free,), True, columns, derived)


def _recorded_keys(table: SqlTable) -> str:
    """SQL for the keys that the triggers recorded, each once. ?1 is the table's name."""
    sides = [", ".join(f"{side}{number}" for number in range(len(table.key))) for side in "on"]
    return " UNION ".join(
        f"SELECT {names} FROM main.raftcoord_touched WHERE tbl = ?1 AND {names[:2]} IS NOT NULL" for names in sides
    )


def _touched_keys(table: SqlTable) -> SqlProgram[list[tuple[Value, ...]]]:
    names = [f"o{number}" for number in range(len(table.key))]
    read = yield Statement(
        f"SELECT {', '.join(map(stored, names))} FROM ({_recorded_keys(table)})", (table.name,), reads=True
    )
    return [tuple(values_of(row)) for row in read.rows]


def _check_complete(table: SqlTable, is_complete: bool) -> None:
    """The triggers must have recorded every change, and the recorded keys must find every row."""
    if not is_complete:
        raise CannotPrepare(f"some changed rows of table {table.name!r} could not be read back")


def _sequence() -> SqlProgram[dict[str, list[Any]] | None]:
    """The values in sqlite_sequence by table, or None if no table of this file has AUTOINCREMENT."""
    exists = yield Statement("SELECT 1 FROM main.sqlite_master WHERE name = 'sqlite_sequence'", reads=True)
    if not exists.rows:
        return None
    read = yield Statement("SELECT name, seq FROM main.sqlite_sequence ORDER BY rowid", reads=True)
    values: dict[str, list[Any]] = {}
    for name, value in read.rows:
        values.setdefault(name, []).append(value)
    return values


# -- SQL --------------------------------------------------------------------------------------------------------------


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def stored(name: str) -> str:
    """SQL for two result columns: the value, a text as its bytes, and whether it is a text."""
    return f"CASE typeof({name}) WHEN 'text' THEN CAST({name} AS BLOB) ELSE {name} END, typeof({name}) = 'text'"


def values_of(row: Sequence[Any]) -> list[Value]:
    """The values of a row whose columns were selected with ``stored``."""
    return [ExtType(_TEXT, value) if is_text else value for value, is_text in zip(row[::2], row[1::2], strict=True)]


def parameters(values: Sequence[Value]) -> tuple[list[str], tuple[Any, ...]]:
    """``values`` for a statement: a SQL expression for each, and the parameters to bind."""
    texts = ["CAST(? AS TEXT)" if isinstance(value, ExtType) else "?" for value in values]
    return texts, tuple(value.data if isinstance(value, ExtType) else value for value in values)


def with_keys(table: SqlTable, keys: Sequence[tuple[Value, ...]], prefix: str = "") -> tuple[str, tuple[Any, ...]]:
    """The condition for rows that have one of ``keys``, and its parameters. ``prefix``: for the names of columns."""
    each = [parameters(key) for key in keys]
    params = tuple(value for _, given in each for value in given)
    names = [prefix + name for name in table.key_in_sql()]
    if len(names) == 1:
        return f"{names[0]} IN ({', '.join(texts[0] for texts, _ in each)})", params
    values = ", ".join(f"({', '.join(texts)})" for texts, _ in each)
    return f"({', '.join(names)}) IN (VALUES {values})", params


def chunks(rows: Iterable[_T], width: int) -> Iterator[list[_T]]:
    """``rows`` in lists that fit into one statement. ``width``: the parameters of one row."""
    rest = iter(rows)
    while chunk := list(islice(rest, max(1, _PARAMETERS_MAX // width))):
        yield chunk
