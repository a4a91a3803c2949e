"""Captures the rows that a SQLite branch changed at prepare, and replays them at commit.

While a branch is open, triggers (file.py) record the key of each row that it touches. Prepare reads the rows with these
keys twice: as the branch left them, and, after the rollback, as they were before. The differences are the work: keys to
delete and rows to insert.

Each change of a table has two digests of the rows with these keys. ``before`` shows at commit whether another program
has changed them; then nothing is written. ``after`` shows whether the result is exactly what the branch left; if not,
it is rolled back.

Values are copied as they are stored. A string is read and written as bytes, so that no encoding and no ``text_factory``
changes it. The application's own triggers are dropped while the rows are written, and created again in the same
transaction: the rows already contain their effects.
"""

from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from itertools import batched
from typing import Any, Final, NamedTuple

import msgpack
from msgpack import ExtType

from raftcoord.databases.protocols import CannotPrepare, SqlError, SqlProgram, Statement

REPLAY_FAILED: Final = "RAFTCOORD_REPLAY"
"""The SqlError code for prepared rows that cannot be replayed exactly. An operator must intervene."""

KEY_COLUMNS_MAX: Final = 8
"""The maximum number of primary key columns in a WITHOUT ROWID table, limited by raftcoord_touched."""

_FORMAT_VERSION: Final = 2
_TEXT_EXT_TYPE: Final = 1
_PARAMETERS_MAX: Final = 500
"""The maximum number of parameters per statement. Old SQLite versions allow only 999."""

_ROWID_ALIASES: Final = ("rowid", "oid", "_rowid_")
_VIRTUAL_GENERATED, _STORED_GENERATED = 2, 3

type Value = int | float | bytes | ExtType | None
"""A value as SQLite stores it. TEXT values are raw bytes wrapped in an ExtType."""


class SqlTable(NamedTuple):
    """A table, and the columns by which its rows are read and written."""

    name: str
    key: tuple[str, ...]
    """A rowid alias that no column shadows, or the primary key columns."""
    by_rowid: bool
    columns: tuple[str, ...]
    """Columns that can be written."""
    derived: tuple[str, ...]
    """Stored generated columns, which are only compared."""

    def sql_name(self) -> str:
        return f"main.{quote_name(self.name)}"

    def sql_key_columns(self) -> tuple[str, ...]:
        """Return the key columns as SQL identifiers.

        A rowid stays unquoted, because SQLite treats an unknown quoted name as a string.
        """
        return self.key if self.by_rowid else tuple(map(quote_name, self.key))

    def key_of(self, row: Sequence[Value]) -> tuple[Value, ...]:
        """Return the key of a row that ``read_rows_by_key`` has read."""
        return tuple(row[: len(self.key)])


class TableChanges(NamedTuple):
    """The changes to one table.

    ``keys`` identifies the touched rows. ``before`` and ``after`` are digests of those rows before and after the
    branch.
    """

    table: SqlTable
    keys: list[tuple[Value, ...]]
    before: bytes
    deleted: list[tuple[Value, ...]]
    inserted: list[tuple[Value, ...]]
    after: bytes


class ChangeSet(NamedTuple):
    """All changes made by a branch.

    ``sequence`` pairs table names with their new values in sqlite_sequence. Each value is wrapped in a list. An empty
    list means that the table has no row in sqlite_sequence.
    """

    changes: list[TableChanges]
    sequence: list[tuple[str, list[Any]]]

    def pack(self) -> bytes:
        packed: bytes = msgpack.packb([_FORMAT_VERSION, self.changes, self.sequence])
        return packed

    @classmethod
    def unpack(cls, stored: bytes) -> ChangeSet:
        """Decode the output of ``pack``. Raises SqlError if it is unreadable."""
        try:
            result = msgpack.unpackb(stored, use_list=False, strict_map_key=True)
            if result[0] != _FORMAT_VERSION:
                raise ValueError(
                    "the branch was prepared by another version of raftcoord, and only that version can finish it"
                )
            changes = [
                TableChanges(SqlTable(*table), list(keys), before, list(deleted), list(inserted), after)
                for table, keys, before, deleted, inserted, after in result[1]
            ]
            return cls(changes, list(result[2]))
        except Exception as error:
            raise SqlError(REPLAY_FAILED, f"the prepared branch cannot be read: {error}") from None


class TouchedTable(NamedTuple):
    """The rows of one table that a branch touched, as they are at the end of the branch.

    ``more`` is the number of rows inserted minus the number of rows deleted.
    """

    table: SqlTable
    keys: list[tuple[Value, ...]]
    rows: set[bytes]
    more: int


class TouchedRows(NamedTuple):
    """All touched rows and the contents of sqlite_sequence at the end of the branch."""

    tables: list[TouchedTable]
    sequence: dict[str, list[Any]] | None


def read_touched_rows() -> SqlProgram[TouchedRows]:
    """Read the rows that the branch has touched. Call this inside the branch's transaction.

    Raises CannotPrepare if some of those rows cannot be identified or read back.
    """
    names = yield Statement(
        "SELECT tbl, sum(o0 IS NULL) - sum(n0 IS NULL) FROM main.raftcoord_touched GROUP BY tbl ORDER BY tbl",
        reads=True,
    )
    tables = []
    for name, more in names.rows:
        table = yield from describe_table(name)
        yield from _check_readable(table)
        keys = yield from _read_touched_keys(table)
        rows = yield from read_rows_by_key(table, keys)
        counted = yield Statement(
            f"SELECT count(*) FROM {table.sql_name()} WHERE ({', '.join(table.sql_key_columns())}) IN "
            f"({_recorded_keys_sql(table)})",
            (name,),
            reads=True,
        )
        _check_all_rows_captured(table, counted.rows[0][0] == len(rows))
        tables.append(TouchedTable(table, keys, rows, more))
    return TouchedRows(tables, (yield from _read_sequences()))


def compute_changes(end: TouchedRows) -> SqlProgram[ChangeSet]:
    """Compare the original rows with the branch's final rows (``end``), and return the differences.

    Call this after rolling back to the savepoint.
    """
    changes = []
    for table, keys, after, more in end.tables:
        before = yield from read_rows_by_key(table, keys)
        _check_all_rows_captured(table, len(after) - len(before) == more)
        deleted, inserted = sorted(before - after), sorted(after - before)
        if deleted or inserted:
            changes.append(
                TableChanges(
                    table,
                    keys,
                    _digest(before),
                    [table.key_of(_unpack_row(row)) for row in deleted],
                    [_unpack_row(row) for row in inserted],
                    _digest(after),
                )
            )
    now = yield from _read_sequences()
    if end.sequence is None or now is None:
        return ChangeSet(changes, [])
    # Include all changed tables: reinserting a row may advance a sequence that the branch did not change.
    names = {change.table.name for change in changes}
    names |= {name for name, values in end.sequence.items() if now.get(name) != values}
    return ChangeSet(changes, [(name, end.sequence.get(name, [])) for name in sorted(names)])


def apply(work: ChangeSet) -> SqlProgram[None]:
    """Apply a prepared branch's changes. Raises SqlError on failure, after which the caller must roll back.

    Call this in a transaction, with foreign keys and CHECK constraints off. They were checked when the branch was
    prepared.
    """
    for change in work.changes:
        try:
            yield from _apply_table_changes(change)
        except SqlError as error:
            if error.code == REPLAY_FAILED:
                raise
            raise _replay_error(change, f"cannot be written: {error}") from error.__cause__
    for name, values in work.sequence:
        yield Statement("DELETE FROM main.sqlite_sequence WHERE name = ?", (name,))
        for value in values:
            yield Statement("INSERT INTO main.sqlite_sequence (name, seq) VALUES (?, ?)", (name, value))


def _apply_table_changes(change: TableChanges) -> SqlProgram[None]:
    table = change.table
    if _digest((yield from read_rows_by_key(table, change.keys))) != change.before:
        raise _replay_error(change, "have changed since the branch was prepared")
    triggers = yield Statement(
        "SELECT name, sql FROM main.sqlite_master WHERE type = 'trigger' AND tbl_name = ? COLLATE NOCASE "
        "AND substr(name, 1, 10) <> 'raftcoord_' ORDER BY rowid",
        (table.name,),
        reads=True,
    )
    for name, _ in triggers.rows:
        yield Statement(f"DROP TRIGGER main.{quote_name(name)}")
    for keys in split_into_batches(change.deleted, len(table.key)):
        where, params = key_condition(table, keys)
        yield Statement(f"DELETE FROM {table.sql_name()} WHERE {where}", params)
    names = (*table.key, *map(quote_name, table.columns)) if table.by_rowid else tuple(map(quote_name, table.columns))
    # Rows were read as key, columns, derived. The key of a table WITHOUT ROWID is also among its columns.
    first, end = 0 if table.by_rowid else len(table.key), len(table.key) + len(table.columns)
    for rows in split_into_batches([row[first:end] for row in change.inserted], len(names)):
        texts, given = zip(*map(bind_values, rows), strict=True)
        values = ", ".join(f"({', '.join(each)})" for each in texts)
        yield Statement(
            f"INSERT INTO {table.sql_name()} ({', '.join(names)}) VALUES {values}",
            tuple(value for params in given for value in params),
        )
    for _, sql in triggers.rows:
        yield Statement(sql)
    if _digest((yield from read_rows_by_key(table, change.keys))) != change.after:
        raise _replay_error(change, "would differ from the rows that the branch wrote")


def _replay_error(change: TableChanges, what: str) -> SqlError:
    return SqlError(
        REPLAY_FAILED,
        f"rows of table {change.table.name!r} {what}; no part of the prepared branch is committed yet, and the file "
        "stays frozen",
    )


def read_rows_by_key(table: SqlTable, keys: Iterable[tuple[Value, ...]]) -> SqlProgram[set[bytes]]:
    """Return the existing rows with these keys.

    Each row is a msgpack array of its key, its writable columns and its stored generated columns.
    """
    columns = table.columns + table.derived
    found: set[bytes] = set()
    selected = ", ".join(
        [*map(raw_value_sql, table.sql_key_columns()), *(raw_value_sql(quote_name(column)) for column in columns)]
    )
    for some in split_into_batches(keys, len(table.key)):
        where, params = key_condition(table, some)
        result = yield Statement(f"SELECT {selected} FROM {table.sql_name()} WHERE {where}", params, reads=True)
        found.update(msgpack.packb(decode_row(row)) for row in result.rows)
    return found


def _unpack_row(row: bytes) -> tuple[Value, ...]:
    values: tuple[Value, ...] = msgpack.unpackb(row, use_list=False)
    return values


def _digest(rows: set[bytes]) -> bytes:
    return sha256(b"".join(sorted(rows))).digest()


def describe_table(name: str) -> SqlProgram[SqlTable]:
    """Read the table's current definition. Raises CannotPrepare if its rows cannot be identified."""
    found = yield Statement(f"PRAGMA main.table_xinfo({quote_name(name)})", reads=True)
    columns = tuple(row[1] for row in found.rows if row[6] not in (_VIRTUAL_GENERATED, _STORED_GENERATED))
    derived = tuple(row[1] for row in found.rows if row[6] == _STORED_GENERATED)
    key = tuple(row[1] for row in sorted(found.rows, key=lambda row: int(row[5])) if row[5])
    taken = {row[1].lower() for row in found.rows}
    free = next((word for word in _ROWID_ALIASES if word not in taken), None)
    if free is None:
        raise CannotPrepare(
            f"table {name!r} has columns called rowid, oid and _rowid_, which hide the row id; rename one"
        )
    try:
        yield Statement(f"SELECT {free} FROM main.{quote_name(name)} LIMIT 0", reads=True)
    except SqlError:
        if len(key) > KEY_COLUMNS_MAX:
            raise CannotPrepare(
                f"table {name!r} is WITHOUT ROWID, and its primary key has {len(key)} columns; at most "
                f"{KEY_COLUMNS_MAX} are supported"
            ) from None
        return SqlTable(name, key, False, columns, derived)
    return SqlTable(name, (free,), True, columns, derived)


def _recorded_keys_sql(table: SqlTable) -> str:
    """Return a query for the distinct keys that the triggers recorded. Parameter ?1 is the table name."""
    sides = [", ".join(f"{side}{number}" for number in range(len(table.key))) for side in "on"]
    return " UNION ".join(
        f"SELECT {names} FROM main.raftcoord_touched WHERE tbl = ?1 AND {names[:2]} IS NOT NULL" for names in sides
    )


def _read_touched_keys(table: SqlTable) -> SqlProgram[list[tuple[Value, ...]]]:
    names = [f"o{number}" for number in range(len(table.key))]
    result = yield Statement(
        f"SELECT {', '.join(map(raw_value_sql, names))} FROM ({_recorded_keys_sql(table)})", (table.name,), reads=True
    )
    return [tuple(decode_row(row)) for row in result.rows]


def _check_readable(table: SqlTable) -> SqlProgram[None]:
    """Raise CannotPrepare if the connection's authorizer hides a column. SQLite then compiles its name as NULL."""
    columns = ", ".join(map(quote_name, table.columns))
    program = yield Statement(f"EXPLAIN SELECT {columns} FROM {table.sql_name()} NOT INDEXED", reads=True)
    if any(row[1] == "Null" for row in program.rows):
        raise CannotPrepare(
            f"the connection's authorizer hides a column of table {table.name!r}, so the changed rows cannot be read "
            "back; call set_authorizer(None) before the block ends"
        )


def _check_all_rows_captured(table: SqlTable, is_complete: bool) -> None:
    """Raise CannotPrepare if the recorded keys do not account for every changed row."""
    if not is_complete:
        raise CannotPrepare(f"some changed rows of table {table.name!r} could not be read back")


def _read_sequences() -> SqlProgram[dict[str, list[Any]] | None]:
    """Return the values in sqlite_sequence by table, or None if no table of this file has AUTOINCREMENT."""
    exists = yield Statement("SELECT 1 FROM main.sqlite_master WHERE name = 'sqlite_sequence'", reads=True)
    if not exists.rows:
        return None
    result = yield Statement("SELECT name, seq FROM main.sqlite_sequence ORDER BY rowid", reads=True)
    values: dict[str, list[Any]] = {}
    for name, value in result.rows:
        values.setdefault(name, []).append(value)
    return values


# -- SQL --------------------------------------------------------------------------------------------------------------


def quote_name(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def raw_value_sql(name: str) -> str:
    """Return two select expressions for a column: its value (TEXT cast to BLOB), and whether it is TEXT."""
    return f"CASE typeof({name}) WHEN 'text' THEN CAST({name} AS BLOB) ELSE {name} END, typeof({name}) = 'text'"


def decode_row(row: Sequence[Any]) -> list[Value]:
    """Return the values of a row whose columns were selected with ``raw_value_sql``."""
    return [
        ExtType(_TEXT_EXT_TYPE, value) if is_text else value for value, is_text in zip(row[::2], row[1::2], strict=True)
    ]


def bind_values(values: Sequence[Value]) -> tuple[list[str], tuple[Any, ...]]:
    """Return a SQL placeholder for each value, and the parameters to bind."""
    texts = ["CAST(? AS TEXT)" if isinstance(value, ExtType) else "?" for value in values]
    return texts, tuple(value.data if isinstance(value, ExtType) else value for value in values)


def key_condition(table: SqlTable, keys: Sequence[tuple[Value, ...]], prefix: str = "") -> tuple[str, tuple[Any, ...]]:
    """Return a condition that matches ``keys``, and its parameters. ``prefix`` qualifies the column names."""
    each = [bind_values(key) for key in keys]
    params = tuple(value for _, given in each for value in given)
    names = [prefix + name for name in table.sql_key_columns()]
    if len(names) == 1:
        return f"{names[0]} IN ({', '.join(texts[0] for texts, _ in each)})", params
    values = ", ".join(f"({', '.join(texts)})" for texts, _ in each)
    return f"({', '.join(names)}) IN (VALUES {values})", params


def split_into_batches[T](rows: Iterable[T], width: int) -> Iterator[tuple[T, ...]]:
    """Split ``rows`` into batches that fit one statement, given ``width`` parameters per row."""
    return batched(rows, max(1, _PARAMETERS_MAX // width), strict=False)
