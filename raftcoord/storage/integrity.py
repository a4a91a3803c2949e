"""Integrity checks of a database file, which run before its content is used.

The checks read everything: the header, the schema, the structure and order (PRAGMA integrity_check), and every
checksum. They write nothing and do not let SQLite write, so a damaged file stays unchanged for an investigation. They
cannot detect a data directory that was replaced completely by an older copy.
"""

import sqlite3
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import Any, Final

from raftcoord.core.tables.table import RowFormat
from raftcoord.errors import ConfigError, CorruptionError
from raftcoord.storage.directory import ReadProgress
from raftcoord.storage.records import DECODE_ERRORS, Entry, get_epoch, log_crc, read_field
from raftcoord.storage.schema import NODE_DB_ID, PAGE_BYTES, file_format_version, meta_crc, schema, stored_tables

_HEADER_BYTES: Final = 100

ErrorFactory = Callable[[str], CorruptionError]


def check_header(path: Path, application_id: int, refuse: ErrorFactory) -> None:
    """Check the fixed fields of the SQLite file header (https://sqlite.org/fileformat2.html, section 1.3).

    Raises ConfigError for a newer format. SQLite itself accepts some damaged headers:

    - If the version byte is wrong, it opens the file as read-only.
    - If the encoding field is wrong, it decodes text incorrectly.
    - If the file is too short, it treats the database as empty.
    """
    with path.open("rb") as file:
        raw = file.read(_HEADER_BYTES)
    if len(raw) < _HEADER_BYTES or not raw.startswith(b"SQLite format 3\x00"):
        raise refuse("it is not a SQLite database" if raw else "it is empty")
    found_format = int.from_bytes(raw[60:64], "big")
    if raw[68:72] == application_id.to_bytes(4, "big") and found_format > file_format_version(application_id):
        raise _make_newer_format_error(path, found_format, file_format_version(application_id))
    journal = 2 if application_id == NODE_DB_ID else 1  # 2: write-ahead log
    fixed = (
        (16, PAGE_BYTES.to_bytes(2, "big") + bytes((journal, journal, 0, 64, 32, 32))),
        (44, bytes((0, 0, 0, 4)) + bytes(8)),  # schema format, default cache size, auto-vacuum
        (56, bytes((0, 0, 0, 1))),  # UTF-8
        (64, bytes(4)),
        (68, application_id.to_bytes(4, "big") + bytes(20)),
    )
    if not found_format or any(raw[at : at + len(expected)] != expected for at, expected in fixed):
        raise refuse("its header is not what raftcoord writes")


def _make_newer_format_error(path: Path, found_format: int, known: int) -> ConfigError:
    return ConfigError(
        f"{path} has format {found_format}, and this release of raftcoord reads format {known}: a newer release wrote "
        "it; start the node with that release"
    )


class IntegrityChecker:
    """Runs the integrity checks on one file. ``refuse`` builds the exception to raise if the file is damaged."""

    def __init__(self, path: Path, connection: sqlite3.Connection, application_id: int, refuse: ErrorFactory) -> None:
        self._path = path
        self._connection = connection
        self._application_id = application_id
        self._refuse = refuse

    def close(self) -> None:
        self._connection.close()

    def check_schema(self) -> int:
        """Check that the tables are exactly those of schema.py for the file's format, and return the format.

        The format is read again here, because a change that is still in node.db-wal is not in the header.
        """
        [(form,)] = self._connection.execute("PRAGMA user_version").fetchall()
        if form > file_format_version(self._application_id):
            raise _make_newer_format_error(self._path, form, file_format_version(self._application_id))
        # One flipped bit turns a name into a blob. SQLite then still has the table, but cannot find it by name.
        rows = self._connection.execute("SELECT name, sql FROM sqlite_schema WHERE typeof(name) = 'text'").fetchall()
        if dict(rows) != {name.encode(): sql.encode() for name, sql in schema(self._application_id, form).items()}:
            raise self._refuse("its tables are not those that raftcoord makes")
        return int(form)

    def check_structure(self) -> None:
        """Check SQLite's pages, cells and free lists, and that each index matches its table.

        quick_check is not enough, because it skips the last of these checks. One flipped bit in the index can hide open
        decisions.
        """
        [(verdict,)] = self._connection.execute("PRAGMA integrity_check(1)").fetchall()
        if verdict != b"ok":
            raise self._refuse(f"integrity_check says {verdict.decode(errors='replace')!r}")

    def check_meta_keys(self, known: Collection[str]) -> None:
        """Check that the meta table has only the ``known`` keys. Any other row would be silently ignored."""
        for (key,) in self._connection.execute("SELECT key FROM meta").fetchall():
            if key not in {one.encode() for one in known}:
                raise self._refuse(f"its table meta has a row {key!r}, which raftcoord does not write")

    def read_meta[T](self, key: str, read: Callable[[bytes], T]) -> T:
        """Return the meta row ``key``, decoded by ``read``."""
        rows = self._connection.execute("SELECT value, crc FROM meta WHERE key = ?", (key,)).fetchall()
        try:
            [(value, crc)] = rows
            if meta_crc(key, value) == crc:
                return read(value)
        except DECODE_ERRORS:
            pass
        raise self._refuse(f"the row '{key}' of its table meta is missing or has a wrong checksum")

    def read_versioned_field(self, name: str, epoch: int) -> Any:
        """Return the value of the meta row ``name``, after checking that it has the expected ``epoch``.

        ``epoch`` comes from the 'state' row. It is 0 if that row has no epoch. In
        that case, any epoch is accepted, and the result is None if the row ``name`` does not exist.
        """
        if not epoch and not self._connection.execute("SELECT 1 FROM meta WHERE key = ?", (name,)).fetchall():
            return None
        value = self.read_meta(name, partial(read_field, name))
        found = get_epoch(name, value)
        if epoch and found != epoch:
            raise self._refuse(f"the row '{name}' of its table meta has epoch {found}, but epoch {epoch} was stored")
        return value

    def read_legacy_log(self) -> list[Entry]:
        """Read the log from a node.db that predates the journal, checking for bad checksums and missing entries."""
        log: list[Entry] = []
        for index, term, data, crc in self._connection.execute("SELECT idx, term, data, crc FROM log ORDER BY idx"):
            if log and index != log[-1].index + 1:
                raise self._refuse(f"log entries {log[-1].index + 1} to {index - 1} are missing")
            if not _is_valid(lambda: log_crc(index, term, data) == crc):  # noqa: B023 - called at once
                raise self._refuse(f"log entry {index} has a wrong checksum")
            log.append(Entry(data, index, term))
        if not log:
            raise self._refuse("its log is empty")
        return log

    def check_tables(self, form: int, reading: ReadProgress) -> None:
        """Check every row of the ledger's tables in a file of format ``form``."""
        for name, rows in stored_tables(form).items():
            self._check_key_type(name, rows.columns[0])
            if rows.is_large:
                self._check_large_table(name, rows, reading)
                continue
            for row in self._connection.execute(f"SELECT {', '.join(rows.columns)} FROM {name}"):
                if not _is_valid(lambda: rows.is_right(*row) and rows.unpack(*row)):  # noqa: B023 - called at once
                    raise self._refuse(f"{rows.called(*row)} has a wrong checksum")

    def _check_key_type(self, table: str, key: str) -> None:
        """Check that the keys of ``table`` have the type BLOB. Lookups would miss a key that was corrupted into TEXT.

        Other types sort before BLOB, and the key order is already verified, so checking the first key is enough.
        """
        first = self._connection.execute(f"SELECT typeof({key}), {key} FROM {table} ORDER BY {key} LIMIT 1").fetchall()
        if first and first[0][0] != b"blob":
            raise self._refuse(f"a key in its table {table} is not what was written: {first[0][1]!r}")

    def _check_large_table(self, name: str, rows: RowFormat, reading: ReadProgress) -> None:
        """Check the checksums of a large table. Its rows are decoded later, when they are needed."""
        [(total,)] = self._connection.execute(f"SELECT count(*) FROM {name}").fetchall()
        reading.begin(name, total)
        is_right = rows.is_right
        row: tuple[object, ...] = (b"",) * len(rows.columns)
        select = f"SELECT {', '.join(rows.columns)} FROM {name} ORDER BY {', '.join(rows.columns[: rows.keys])}"
        try:
            for reading.done, row in enumerate(self._connection.execute(select), 1):
                if not is_right(*row):
                    raise self._refuse(f"{rows.called(*row)} has a wrong checksum")
        except DECODE_ERRORS:
            raise self._refuse(f"{rows.called(*row)} is not what was written") from None


def _is_valid(holds: Callable[[], object]) -> bool:
    """Return whether ``holds()`` is true. A decoding error, as caused by a damaged value, counts as false."""
    try:
        return bool(holds())
    except DECODE_ERRORS:
        return False
