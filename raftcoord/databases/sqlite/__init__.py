"""SQLite."""

from __future__ import annotations

from typing import Any, Final

from raftcoord.databases.database import Database, Driver, ParticipantSql, Statements
from raftcoord.databases.sqlite.dialect import TRANSIENT, Sqlite
from raftcoord.databases.sqlite.file import SqliteChecks
from raftcoord.databases.urls import FilePlace

_BUSY_S: Final = 5.0
"""The timeout of sqlite3.connect, for the file lock (s)."""
_PLACE: Final = FilePlace(("sqlite",))


def _opened(module: Any, url: str) -> Any:
    return module.connect(_PLACE.file(url), timeout=_BUSY_S)


DATABASE: Final = Database(
    name="sqlite",
    title="SQLite",
    place=_PLACE,
    dialect=Sqlite(),
    checks=SqliteChecks(),
    statements=Statements(
        locked=frozenset({"SQLITE_CONSTRAINT_TRIGGER", "SQLITE_BUSY"}),  # the frozen file, and another writer in it
        lock_wait=lambda ms: f"PRAGMA busy_timeout = {ms}",
        own=ParticipantSql(
            "BEGIN IMMEDIATE", ("PRAGMA journal_mode = WAL", "PRAGMA fullfsync = 1")
        ),  # macOS: sync to the disk itself
    ),
    drivers=(
        Driver(
            "sqlite",
            "sqlite3",
            "sqlite3",
            "raftcoord.databases.sqlite.drivers:SqliteSession",
            _opened,
            everywhere=True,
            tops=("sqlite3", "_sqlite3"),
            sqlalchemy=("pysqlite",),
        ),
        Driver(
            "sqlite",
            "aiosqlite",
            "aiosqlite",
            "raftcoord.databases.sqlite.threaded:AiosqliteSession",
            _opened,
            asynchronous=True,
            class_name="Connection",
            sqlalchemy=("aiosqlite",),
        ),
    ),
    transient=TRANSIENT,
    django="sqlite",
)
