"""Creates and migrates raftcoord's tables in the databases of programs.

A migration only adds nullable columns. So processes of earlier releases keep working after it, and this release works
without it. The version is derived from the columns that exist: a table for it would need new grants, and could disagree
with the columns after a crash.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from raftcoord.databases.database import Database
from raftcoord.databases.session import DriverSession, execute
from raftcoord.databases.steps import text_of


class Column(NamedTuple):
    """A column that the tables have from ``version`` on."""

    version: int
    table: str
    name: str
    type: str

    def definition(self, database: Database) -> str:
        return f"{self.name} {database.statements.schema.text if self.type == 'TEXT' else self.type}"


MIGRATIONS: Final = (
    Column(2, "rc_steps", "source", "TEXT"),
    Column(2, "rc_steps", "follows", "INTEGER"),
    Column(2, "rc_steps", "undo_ms", "BIGINT"),
    Column(2, "rc_tasks", "source", "TEXT"),
    Column(2, "rc_tasks", "branches", "TEXT"),
    Column(2, "rc_keys", "operation", "TEXT"),
)
"""In the order in which they are added. Only append to it."""
VERSION: Final = MIGRATIONS[-1].version


def version(missing: Iterable[Column]) -> int:
    """The version of tables that lack these columns."""
    return min((column.version - 1 for column in missing), default=VERSION)


def columns_of(session: DriverSession, table: str) -> list[str]:
    """The column names of ``table``, or [] if it does not exist. The query does not wait for locks on the table."""
    statements = session.database.statements
    found = execute(session, statements.schema.columns.format(statements.outbox.text(table)), reads=True)
    return [text_of(name) for (name,) in found.rows]


def missing_columns(session: DriverSession, prefix: str, tables: Collection[str]) -> list[Column]:
    """The columns that ``tables`` lack. ``prefix``: their schema with a dot, or ""."""
    present = {table: columns_of(session, prefix + table) for table in tables}
    return [each for each in MIGRATIONS if each.table in present and each.name not in present[each.table]]
