"""Checks the deferred foreign keys of a SQLite branch, as SQLite would at COMMIT.

SQLite counts the violations while the application works, but does not show the count before COMMIT. raftcoord rolls the
branch back before that, and writes its rows with foreign keys off. So when prepare tries the commit, it looks for new
violations itself: in the rows that the branch writes, and in rows that refer to the rows that it deletes.

A branch whose COMMIT would have failed is refused. A violation that existed before the branch does not count.
"""

import re
from collections.abc import Sequence
from typing import Final, NamedTuple
lazy import sqlite3

from raftcoord.databases.protocols import CannotPrepare, SqlProgram, Statement
from raftcoord.databases.sqlite.rows import (
    ChangeSet,
    SqlTable,
    TableChanges,
    Value,
    bind_values,
    decode_row,
    describe_table,
    key_condition,
    quote_name,
    raw_value_sql,
    split_into_batches,
)

_DEFERRED_PATTERN: Final = re.compile(r"\bDEFERRED\b", re.IGNORECASE)
_INTEGER_TYPE_PATTERN: Final = re.compile("INT", re.IGNORECASE)
"""Matches column types with integer affinity (sqlite.org/datatype3.html, section 3.1)."""


class ForeignKey(NamedTuple):
    """A foreign key in which ``columns`` of the table ``child`` reference ``keys`` of the table ``parent``.

    If ``keys`` is empty, the parent's primary key is referenced.
    """

    child: str
    columns: tuple[str, ...]
    parent: str
    keys: tuple[str, ...]


class ViolationCheck(NamedTuple):
    """A query for violations of ``foreign_key``. ``before`` holds the violations that predate the branch."""

    foreign_key: ForeignKey
    query: Statement
    before: frozenset[tuple[Value, ...]]


def list_deferred() -> SqlProgram[list[ForeignKey]]:
    """Return the foreign keys whose check may be deferred until COMMIT. Call this inside the branch's transaction."""
    if (yield Statement("PRAGMA foreign_keys", reads=True)).rows != [(1,)]:
        return []
    defer_all = (yield Statement("PRAGMA defer_foreign_keys", reads=True)).rows == [(1,)]
    found = yield Statement(
        'SELECT m.name, m.sql, f.id, f."table", f."from", f."to" FROM main.sqlite_master AS m, '
        "pragma_foreign_key_list(m.name) AS f WHERE m.type = 'table' ORDER BY m.name, f.id, f.seq",
        reads=True,
    )
    foreign_keys: dict[tuple[str, int], ForeignKey] = {}
    for child, sql, number, parent, column, key in found.rows:  # one row for each column
        if defer_all or _DEFERRED_PATTERN.search(sql):
            known = foreign_keys.get((child, number), ForeignKey(child, (), parent, ()))
            keys = known.keys if key is None else (*known.keys, key)
            foreign_keys[child, number] = known._replace(columns=(*known.columns, column), keys=keys)
    return list(foreign_keys.values())


def find_existing_violations(work: ChangeSet, foreign_keys: Sequence[ForeignKey]) -> SqlProgram[list[ViolationCheck]]:
    """Build the foreign key checks for the changes in ``work``, and record the violations that already exist."""
    checks = []
    for foreign_key in foreign_keys:
        for change in work.changes:
            if change.table.name.lower() == foreign_key.child.lower():
                for keys in split_into_batches(change.keys, len(change.table.key)):
                    where, params = key_condition(change.table, keys, "c.")
                    checks.append((yield from _build_check(foreign_key, change.table, where, params)))
            if change.table.name.lower() == foreign_key.parent.lower():
                named = yield from _resolve_parent_columns(foreign_key)
                child = yield from describe_table(foreign_key.child)
                for keys in split_into_batches(change.deleted, len(change.table.key)):
                    if removed := (yield from _find_removed_parent_keys(change, keys, named)):
                        where, params = yield from _child_rows_condition(named, removed)
                        checks.append((yield from _build_check(named, child, where, params)))
    return checks


def check_no_new_violations(checks: Sequence[ViolationCheck]) -> SqlProgram[None]:
    """Raise CannotPrepare if applying the changes has introduced foreign key violations."""
    for foreign_key, query, before in checks:
        if (yield from _find_violations(query)) - before:
            raise CannotPrepare(
                f"FOREIGN KEY constraint failed: rows of table {foreign_key.child!r} refer to rows that do not exist "
                f"in {foreign_key.parent!r}"
            ) from _integrity_error()


def _integrity_error() -> Exception:
    """Return the exception that sqlite3 raises if COMMIT finds a violation."""
    error = sqlite3.IntegrityError("FOREIGN KEY constraint failed")
    error.sqlite_errorcode = sqlite3.SQLITE_CONSTRAINT_FOREIGNKEY
    error.sqlite_errorname = "SQLITE_CONSTRAINT_FOREIGNKEY"
    return error


def _build_check(
    foreign_key: ForeignKey, child: SqlTable, where: str, params: tuple[object, ...]
) -> SqlProgram[ViolationCheck]:
    """Build the violation check for the rows of ``child`` that match ``where``.

    The unary plus makes SQLite compare with the parent column's affinity and collation.
    """
    named = yield from _resolve_parent_columns(foreign_key)
    pairs = zip(named.keys, named.columns, strict=True)
    refers = " AND ".join(f"p.{quote_name(parent)} = +c.{quote_name(column)}" for parent, column in pairs)
    not_null = " AND ".join(f"c.{quote_name(column)} IS NOT NULL" for column in named.columns)
    names = [
        *(f"c.{name}" for name in child.sql_key_columns()),
        *(f"c.{quote_name(column)}" for column in named.columns),
    ]
    query = Statement(
        f"SELECT {', '.join(map(raw_value_sql, names))} FROM {child.sql_name()} AS c WHERE {where} AND {not_null} "
        f"AND NOT EXISTS (SELECT 1 FROM main.{quote_name(named.parent)} AS p WHERE {refers})",
        params,
        reads=True,
    )
    return ViolationCheck(named, query, (yield from _find_violations(query)))


def _find_violations(query: Statement) -> SqlProgram[frozenset[tuple[Value, ...]]]:
    found = yield query
    return frozenset(tuple(decode_row(row)) for row in found.rows)


def _find_removed_parent_keys(
    change: TableChanges, keys: Sequence[tuple[Value, ...]], foreign_key: ForeignKey
) -> SqlProgram[list[tuple[Value, ...]]]:
    """Return the referenced values that disappear from the parent table when the rows with ``keys`` are deleted."""
    where, params = key_condition(change.table, keys)
    names = ", ".join(raw_value_sql(quote_name(name)) for name in foreign_key.keys)
    result = yield Statement(f"SELECT {names} FROM {change.table.sql_name()} WHERE {where}", params, reads=True)
    columns = [name.lower() for name in change.table.columns]
    if any(name.lower() not in columns for name in foreign_key.keys):  # generated columns are missing from ``inserted``
        return [tuple(decode_row(row)) for row in result.rows]
    places = [len(change.table.key) + columns.index(name.lower()) for name in foreign_key.keys]
    inserted = {tuple(row[place] for place in places) for row in change.inserted}
    return [values for row in result.rows if (values := tuple(decode_row(row))) not in inserted]


def _child_rows_condition(
    foreign_key: ForeignKey, removed: list[tuple[Value, ...]]
) -> SqlProgram[tuple[str, tuple[object, ...]]]:
    """Return a SQL condition, with parameters, for the child rows that may reference the ``removed`` parent keys.

    The condition matches all rows unless the foreign key is a single integer column.
    """
    if len(foreign_key.columns) > 1 or not all(type(values[0]) is int for values in removed):
        return "1", ()
    result = yield Statement(f"PRAGMA main.table_info({quote_name(foreign_key.child)})", reads=True)
    declared = next((row[2] for row in result.rows if row[1].lower() == foreign_key.columns[0].lower()), "")
    if not _INTEGER_TYPE_PATTERN.search(declared):
        return "1", ()
    texts, params = bind_values([values[0] for values in removed])
    return f"c.{quote_name(foreign_key.columns[0])} IN ({', '.join(texts)})", params


def _resolve_parent_columns(foreign_key: ForeignKey) -> SqlProgram[ForeignKey]:
    """Return ``foreign_key`` with empty ``keys`` replaced by the parent's primary key columns."""
    if foreign_key.keys:
        return foreign_key
    result = yield Statement(f"PRAGMA main.table_info({quote_name(foreign_key.parent)})", reads=True)
    return foreign_key._replace(
        keys=tuple(row[1] for row in sorted(result.rows, key=lambda row: int(row[5])) if row[5])
    )
