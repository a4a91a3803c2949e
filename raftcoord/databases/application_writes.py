"""Detects the application's writes in a joined branch.

``Dialect.has_no_writes`` cannot do that, because raftcoord has already written the marker and perhaps a key.
"""

from __future__ import annotations

from typing import Final

from raftcoord.databases.dialect import Dialect
from raftcoord.databases.programs import SqlProgram, Statement

# In PostgreSQL, a statement that can write keeps a lock on its table. Reading a foreign table may write too.
_QUERIES: Final = {
    "postgresql": """SELECT 1 FROM pg_catalog.pg_locks l LEFT JOIN pg_catalog.pg_class c ON c.oid = l.relation
        WHERE l.pid = pg_backend_pid() AND l.locktype = 'relation' AND l.relation <> '{marks}'::regclass
        AND (l.mode NOT IN ('AccessShareLock', 'RowShareLock', 'SIReadLock') OR c.relkind = 'f')
        AND (c.oid IS NULL OR c.relkind NOT IN ('i', 't') AND c.relname <> '{keys}') LIMIT 1""",
    "sqlite": "SELECT 1 FROM raftcoord_touched WHERE tbl <> '{keys}' LIMIT 1",
}


def may_have_written(dialect: Dialect, key_table: str) -> SqlProgram[bool]:
    """Return False if the open branch is known to have written nothing except its marker and ``key_table``.

    MySQL and MariaDB do not show an ordinary user what a transaction has written, so the result there is True.
    """
    if (query := _QUERIES.get(dialect.name)) is None:
        return True
    return bool((yield Statement(query.format(marks=dialect.marks, keys=key_table), reads=True)).rows)
