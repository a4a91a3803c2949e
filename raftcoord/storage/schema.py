"""The SQL of node.db and of snapshots: tables, formats, and connections.

A reader compares the schema of a file with the exact texts here before it trusts any row.

    meta  key -> JSON text, readable in a sqlite3 shell; 'identity' never changes, 'state' changes with every commit
    ...   the tables of the ledger (core/tables), each row with a checksum
    log   only before FIRST_JOURNAL_FORMAT: one row per log entry, with a checksum over idx, term and data

A snapshot has meta and the ledger tables, without their indexes.
"""

import os
import sqlite3
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote
from zlib import crc32

from raftcoord._internal import portable
from raftcoord._internal.sqlite_version import require_sqlite
from raftcoord.core.tables.table import RowFormat
from raftcoord.core.tables.version import NEWEST
lazy from raftcoord.core.ledger import TABLES  # peek.py needs no table

DB_FILE: Final = "node.db"
FIRST_JOURNAL_FORMAT: Final = 3
"""The first format of node.db whose log is in the journal."""

NODE_DB_ID: Final = int.from_bytes(b"rcDB", "big")
SNAPSHOT_ID: Final = int.from_bytes(b"rcSN", "big")
"""SQLite application ids, which identify the kind of file."""

PAGE_BYTES: Final = 4096

_SMALL_INSERT_ROWS: Final = 64
"""An INSERT of at most this many rows is not split."""

_CREATE_META: Final = "CREATE TABLE meta(key TEXT PRIMARY KEY, value BLOB NOT NULL, crc INTEGER NOT NULL) WITHOUT ROWID"
_CREATE_LOG: Final = (
    "CREATE TABLE log(idx INTEGER PRIMARY KEY, term INTEGER NOT NULL, data BLOB NOT NULL, crc INTEGER NOT NULL)"
)


def stored_tables(form: int = NEWEST) -> dict[str, RowFormat]:
    """Return the ledger tables that have rows in a file of this format, keyed by name."""
    return {table.name: table.rows for table in TABLES if table.rows is not None and table.rows.since <= form}


def file_format_version(application_id: int, version: int = NEWEST) -> int:
    """Return the file format number for this file type and cluster ``version``.

    The format number is stored as SQLite's user_version, and normally equals the cluster version. The exception is
    version FIRST_JOURNAL_FORMAT. That version did not change the snapshot format, so its snapshots keep the previous
    number.
    """
    return FIRST_JOURNAL_FORMAT - 1 if version == FIRST_JOURNAL_FORMAT and application_id == SNAPSHOT_ID else version


def schema(application_id: int, form: int) -> dict[str, str]:
    """Return the CREATE statements for this file type and format, keyed by table or index name."""
    is_node_db = application_id == NODE_DB_ID
    tables = (
        {"meta": _CREATE_META, "log": _CREATE_LOG}
        if is_node_db and form < FIRST_JOURNAL_FORMAT
        else {"meta": _CREATE_META}
    )
    for name, rows in stored_tables(form).items():
        tables[name] = rows.sql
        tables.update(rows.indexes if is_node_db else {})
    return tables


def meta_crc(key: str, value: bytes) -> int:
    """Return the checksum of a meta row."""
    return crc32(value, crc32(key.encode()))


def uri(path: Path, query: str) -> str:
    """Return ``path`` as a SQLite file URI with the parameters ``query``, such as "mode=ro"."""
    return f"file://{quote(os.fsencode(path.absolute()))}?{query}"  # Path.as_uri would import urllib.request


def check_sqlite_version() -> None:
    """Raise ConfigError if SQLite lacks the name sqlite_schema. Every file would otherwise look damaged."""
    require_sqlite((3, 33), "a node's ledger")


def connect(path: Path, query: str, *, wait_s: float = 5.0) -> sqlite3.Connection:
    """Open an autocommit connection that any thread may use, with a busy timeout of ``wait_s``.

    Text columns are returned as bytes. A flipped byte then fails our checksum instead of a decoder.
    """
    check_sqlite_version()
    connection = sqlite3.connect(
        uri(path, query),
        uri=True,
        isolation_level=None,
        check_same_thread=False,
        timeout=wait_s,
    )
    connection.text_factory = bytes
    return connection


def create_tables(connection: sqlite3.Connection, application_id: int, version: int) -> None:
    """Create the tables in an empty file, for a cluster of ``version``.

    The caller has set page size and journal mode.
    """
    form = file_format_version(application_id, version)
    connection.execute(f"PRAGMA application_id={application_id}")
    connection.execute(f"PRAGMA user_version={form}")
    for sql in schema(application_id, form).values():
        connection.execute(sql)


def upgrade_tables(connection: sqlite3.Connection, form: int, version: int) -> None:
    """Change the tables of node.db from format ``form`` to those of ``version``, inside the caller's transaction."""
    there, wanted = schema(NODE_DB_ID, form), schema(NODE_DB_ID, version)
    for name, sql in wanted.items():
        if name not in there:
            connection.execute(sql)
    for name in there.keys() - wanted.keys():
        connection.execute(f"DROP TABLE {name}")
    connection.execute(f"PRAGMA user_version={version}")


def sync_file(path: Path) -> None:
    """Sync a file or a directory to disk. A new file name is durable only after its directory is synced."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        portable.sync_file(descriptor)
    finally:
        os.close(descriptor)


class BulkInsert:
    """An INSERT of many rows with as few calls into SQLite as possible.

    The sqlite3 module releases the interpreter lock in every call, and a busy event loop takes up to 5 ms to hand it
    back. With executemany, 200 rows take most of a second; one statement waits only a few times.

    Each number of rows needs its own compiled statement, so the numbers are powers of two. NULL rows fill up the last
    statement, which skips them.

    ``verb`` is a prefix such as "INSERT INTO log"; ``columns`` is the number of values in a row; ``rows_max`` is the
    number of rows in one statement, a power of two.
    """

    def __init__(self, verb: str, *, columns: int, rows_max: int) -> None:
        row = f"({','.join('?' * columns)})"
        self._columns = columns
        self._rows_max = rows_max
        self._statements = {
            1 << power: f"{verb} SELECT * FROM (VALUES {','.join([row] * (1 << power))}) WHERE column1 IS NOT NULL"
            for power in range(rows_max.bit_length())
        }

    def run(self, connection: sqlite3.Connection, rows: Sequence[tuple[Any, ...]]) -> None:
        """Insert ``rows`` in order. The first value of a row must not be None."""
        done = 0
        while done < len(rows):
            size = self._next_batch_size(len(rows) - done)
            part = rows[done : done + size]
            values = [value for row in part for value in row]
            values.extend([None] * (self._columns * (size - len(part))))
            connection.execute(self._statements[size], values)
            done += size

    def _next_batch_size(self, left: int) -> int:
        """Return the row count of the next INSERT, a power of two, when ``left`` rows remain.

        A large statement is halved if more than an eighth would be padding, because a NULL row costs half as much as a
        real one.
        """
        size = min(1 << (left - 1).bit_length(), self._rows_max)
        return size if (size - left) * 8 <= size or size <= _SMALL_INSERT_ROWS else size // 2
