"""Reads the cluster id and the members in a data directory, without a lock and without loading the storage engine."""

import contextlib
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from pathlib import Path

from raftcoord.core.tables.members import Members
from raftcoord.storage.records import DECODE_ERRORS, meta_crc, read_field, read_state
from raftcoord.storage.schema import DB_FILE, connect


def find_founded_cluster(directories: Iterable[Path]) -> tuple[str, Path]:
    """Return (cluster id, directory) for the first data directory that has a cluster id.

    Return ("", Path()) if there is no such directory. The result is intended for warnings, so the function raises no
    errors and does not disturb a running node. It reads node.db without a lock and ignores node.db-wal, so it may miss
    a cluster that was founded a moment ago.
    """
    for directory in directories:
        state = _peek_meta(directory / DB_FILE, "state", read_state)
        if state is not None and state.cluster:
            return state.cluster, directory
    return "", Path()


def read_stored_members(directories: Iterable[Path]) -> Members | None:
    """Return the newest membership in these data directories, reading without locks like ``find_founded_cluster``."""
    found = (_peek_meta(each / DB_FILE, "members", partial(read_field, "members")) for each in directories)
    return max(filter(None, found), key=lambda members: members.epoch, default=None)


def _peek_meta[T](db: Path, key: str, read: Callable[[bytes], T]) -> T | None:
    with contextlib.suppress(sqlite3.Error, OSError, *DECODE_ERRORS):
        if db.is_file():
            with closing(connect(db, "mode=ro&immutable=1")) as connection:
                [(value, crc)] = connection.execute("SELECT value, crc FROM meta WHERE key = ?", [key]).fetchall()
            if meta_crc(key, value) == crc:
                return read(value)
    return None
