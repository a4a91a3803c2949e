"""Deferred foreign keys of a SQLite branch, which SQLite would check at COMMIT.

SQLite counts the violations while the program works, but does not show the count before COMMIT. raftcoord rolls the
branch back before that, and writes its rows with foreign keys off. So when prepare tries the commit, it looks for new
violations itself: in the rows that the branch writes, and in rows that refer to the rows that it deletes.

A branch whose COMMIT would have failed is refused. A violation that existed before the branch does not count.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from raftcoord.databases.programs import CannotPrepare, SqlProgram, Statement
from raftcoord.databases.sqlite.rows import (
    RowsChange,
    SqlTable,
    Value,
    Work,
    chunks,
    parameters,
    quoted,
    stored,
    table_of,
    values_of,
    with_keys,
)

_DEFERRED: Final = re.compile(r"\bDEFERRED\b", re.IGNORECASE)
_INTEGER: Final = re.compile("INT", re.IGNORECASE)
"""In the declared type of a column with integer affinity (sqlite.org/datatype3.html, section 3.1)."""


class ForeignKey(NamedTuple):
    """``columns`` of table ``child`` refer to ``keys`` of table ``parent``, or to its primary key if
    ``keys`` is empty.
    """

    child: str
    columns: tuple[str, ...]
    parent: str
    keys: tuple[str, ...]


class ViolationCheck(NamedTuple):
    """A query for violations of ``foreign_key``, and the ``before`` rows that it found before the branch
    was committed.
    """

    foreign_key: ForeignKey
    query: Statement
    before: frozenset[tuple[Value, ...]]


def deferred() -> SqlProgram[list[ForeignKey]]:
    """The foreign keys that a COMMIT of this connection would check. In the branch's transaction."""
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
        if defer_all or _DEFERRED.search(sql):
            known = foreign_keys.get((child, number), ForeignKey(child, (), parent, ()))
            keys = known.keys if key is None else (*known.keys, key)
            foreign_keys[child, number] = known._replace(columns=(*known.columns, column), keys=keys)
    return list(foreign_keys.values())


def violations_before(work: Work, foreign_keys: Sequence[ForeignKey]) -> SqlProgram[list[ViolationCheck]]:
    """The checks for ``work``, with the violations that exist before it is applied."""
    checks = []
    for foreign_key in foreign_keys:
        for change in work.changes:
            if change.table.name.lower() == foreign_key.child.lower():
                for keys in chunks(change.keys, len(change.table.key)):
                    where, params = with_keys(change.table, keys, "c.")
                    checks.append((yield from _check(foreign_key, change.table, where, params)))
            if change.table.name.lower() == foreign_key.parent.lower():
                named = yield from _with_keys_named(foreign_key)
                child = yield from table_of(foreign_key.child)
                for keys in chunks(change.deleted, len(change.table.key)):
                    if removed := (yield from _removed(change, keys, named)):
                        where, params = yield from _referring(named, removed)
                        checks.append((yield from _check(named, child, where, params)))
    return checks


def check_after(checks: Sequence[ViolationCheck]) -> SqlProgram[None]:
    """Raise CannotPrepare if there are new violations, now that the work is applied."""
    for foreign_key, query, before in checks:
        if (yield from _violations(query)) - before:
            raise CannotPrepare(
                f"FOREIGN KEY constraint failed: rows of table {foreign_key.child!r} refer to rows that do not exist "
                f"in {foreign_key.parent!r}"
            )


def _check(
    foreign_key: ForeignKey, child: SqlTable, where: str, params: tuple[object, ...]
) -> SqlProgram[ViolationCheck]:
    """For the rows of ``child`` that match ``where``.

    Unary plus: SQLite compares by the parent's affinity and collation.
    """
    named = yield from _with_keys_named(foreign_key)
    pairs = zip(named.keys, named.columns, strict=True)
    refers = " AND ".join(f"p.{quoted(parent)} = +c.{quoted(column)}" for parent, column in pairs)
    not_null = " AND ".join(f"c.{quoted(column)} IS NOT NULL" for column in named.columns)
    names = [*(f"c.{name}" for name in child.key_in_sql()), *(f"c.{quoted(column)}" for column in named.columns)]
    query = Statement(
        f"SELECT {', '.join(map(stored, names))} FROM {child.in_sql()} AS c WHERE {where} AND {not_null} "
        f"AND NOT EXISTS (SELECT 1 FROM main.{quoted(named.parent)} AS p WHERE {refers})",
        params,
        reads=True,
    )
    return ViolationCheck(named, query, (yield from _violations(query)))


def _violations(query: Statement) -> SqlProgram[frozenset[tuple[Value, ...]]]:
    found = yield query
    return frozenset(tuple(values_of(row)) for row in found.rows)


def _removed(
    change: RowsChange, keys: list[tuple[Value, ...]], foreign_key: ForeignKey
) -> SqlProgram[list[tuple[Value, ...]]]:
    """The values that rows of the child can refer to now, and not after the rows with ``keys`` are deleted."""
    where, params = with_keys(change.table, keys)
    names = ", ".join(stored(quoted(name)) for name in foreign_key.keys)
    read = yield Statement(f"SELECT {names} FROM {change.table.in_sql()} WHERE {where}", params, reads=True)
    columns = [name.lower() for name in change.table.columns]
    if any(
        name.lower() not in columns for name in foreign_key.keys
    ):  # a generated column: ``inserted`` does not have it
        return [tuple(values_of(row)) for row in read.rows]
    places = [len(change.table.key) + columns.index(name.lower()) for name in foreign_key.keys]
    inserted = {tuple(row[place] for place in places) for row in change.inserted}
    return [values for row in read.rows if (values := tuple(values_of(row))) not in inserted]


def _referring(foreign_key: ForeignKey, removed: list[tuple[Value, ...]]) -> SqlProgram[tuple[str, tuple[object, ...]]]:
    """The condition for rows of the child that may refer to ``removed``: exact for integers, and otherwise all rows."""
    if len(foreign_key.columns) > 1 or not all(type(values[0]) is int for values in removed):
        return "1", ()
    read = yield Statement(f"PRAGMA main.table_info({quoted(foreign_key.child)})", reads=True)
    declared = next((row[2] for row in read.rows if row[1].lower() == foreign_key.columns[0].lower()), "")
    if not _INTEGER.search(declared):
        return "1", ()
    texts, params = parameters([values[0] for values in removed])
    return f"c.{quoted(foreign_key.columns[0])} IN ({', '.join(texts)})", params


def _with_keys_named(foreign_key: ForeignKey) -> SqlProgram[ForeignKey]:
    """With the columns of the parent's primary key in ``keys``, if it is empty."""
    if foreign_key.keys:
        return foreign_key
    read = yield Statement(f"PRAGMA main.table_info({quoted(foreign_key.parent)})", reads=True)
    return foreign_key._replace(keys=tuple(row[1] for row in sorted(read.rows, key=lambda row: int(row[5])) if row[5]))
