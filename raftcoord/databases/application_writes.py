"""Detects the application's writes in a branch.

``Dialect.has_no_writes`` cannot do that, because raftcoord has already written the marker and perhaps a key.
"""

from typing import Final

from raftcoord.databases.dialect import Dialect
from raftcoord.databases.protocols import SqlProgram, Statement

# In PostgreSQL, a statement that can write keeps a lock on its table. Reading a foreign table may write too.
_QUERIES: Final = {
    "postgresql": """SELECT 1 FROM pg_catalog.pg_locks l LEFT JOIN pg_catalog.pg_class c ON c.oid = l.relation
        WHERE l.pid = pg_backend_pid() AND l.locktype = 'relation' AND l.relation <> '{marks}'::regclass
        AND (l.mode NOT IN ('AccessShareLock', 'RowShareLock', 'SIReadLock') OR c.relkind = 'f')
        AND (c.oid IS NULL OR c.relkind NOT IN ('i', 't') AND c.relname <> '{keys}') LIMIT 1""",
    "sqlite": "SELECT 1 FROM raftcoord_touched WHERE tbl <> '{keys}' LIMIT 1",
}
COUNT_WRITES: Final = (
    "SHOW SESSION STATUS WHERE Variable_name IN ('Com_insert', 'Com_insert_select', 'Com_update', 'Com_update_multi', "
    "'Com_delete', 'Com_delete_multi', 'Com_replace', 'Com_replace_select', 'Com_load')"
)
"""MySQL and MariaDB show an ordinary user only how many statements of each kind the session has run.

The counters include the statements inside procedures, so a CALL itself is not counted.
"""
COUNT_CHANGES: Final = """SELECT 'rows', coalesce(sum(n_tup_ins + n_tup_upd + n_tup_del), 0)::bigint
    FROM pg_catalog.pg_stat_xact_all_tables
    UNION ALL SELECT 'locks', count(*) FROM pg_catalog.pg_locks l JOIN pg_catalog.pg_class c ON c.oid = l.relation
    WHERE l.pid = pg_backend_pid() AND l.locktype = 'relation' AND c.relkind <> 'S'
    AND c.relnamespace <> 'pg_catalog'::regnamespace
    AND l.mode NOT IN ('AccessShareLock', 'RowShareLock', 'SIReadLock')"""
"""PostgreSQL's catalogs show schema changes. The locks show writes without counted rows, as in a foreign table.

Locks on sequences and catalogs do not count, because drawing a number or reading a large object takes them.
"""
FIND_WRITE: Final = """SELECT 1 FROM pg_catalog.pg_locks l LEFT JOIN pg_catalog.pg_class c ON c.oid = l.relation
    WHERE txid_current_if_assigned() IS NOT NULL AND l.pid = pg_backend_pid() AND l.locktype = 'relation'
    AND (l.mode = 'RowExclusiveLock' AND c.relkind <> 'S' OR c.oid IS NULL OR age(c.xmin) <= 0) LIMIT 1"""
"""Returns a row if PostgreSQL's transaction has changed a table or its definition. A row lock assigns an id too."""


def count_writes(dialect: Dialect) -> SqlProgram[int]:
    """Return the value to pass to ``may_have_written`` later. Only MySQL and MariaDB need a statement for it."""
    return 0 if dialect.name in _QUERIES else (yield from read_counter(dialect))


def read_counter(dialect: Dialect) -> SqlProgram[int]:
    """Return a server's count of the session's writes, which is comparable within one transaction."""
    query = COUNT_CHANGES if dialect.name == "postgresql" else COUNT_WRITES
    return sum(int(count) for _, count in (yield Statement(query, reads=True)).rows)


def may_have_written(dialect: Dialect, key_table: str, writes_before: int) -> SqlProgram[bool]:
    """Return False if the open branch is known to have written nothing except its marker and ``key_table``."""
    if (query := _QUERIES.get(dialect.name)) is None:
        return (yield from count_writes(dialect)) != writes_before
    return bool((yield Statement(query.format(marks=dialect.marks, keys=key_table), reads=True)).rows)
