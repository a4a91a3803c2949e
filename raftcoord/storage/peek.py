"""Reads the cluster id and the members in a data directory, without a lock and without loading the storage engine."""

import contextlib
import json
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

from raftcoord.core.tables.members import ClusterMembers, Members
from raftcoord.storage.schema import DB_FILE, connect, meta_crc


def find_founded_cluster(directories: Iterable[Path]) -> tuple[str, Path]:
    """Return (cluster id, directory) for the first data directory that has a cluster id.

    Return ("", Path()) if there is no such directory. The result is intended for warnings, so the function raises no
    errors and does not disturb a running node. It reads node.db without a lock and ignores node.db-wal, so it may miss
    a cluster that was founded a moment ago.
    """
    for directory in directories:
        if cluster := _peek_meta(directory / DB_FILE, "state", lambda state: str(state.get("cluster", ""))):
            return cluster, directory
    return "", Path()


def read_stored_members(directories: Iterable[Path]) -> Members | None:
    """Return the newest membership in these data directories, reading without locks like ``find_founded_cluster``."""
    found = (_peek_meta(each / DB_FILE, "members", ClusterMembers.fields["members"].read) for each in directories)
    return max(filter(None, found), key=lambda members: members.epoch, default=None)


def _peek_meta[T](db: Path, key: str, read: Callable[[Any], T]) -> T | None:
    """Pass the JSON value of a meta row to ``read``. Return None if the row is missing or damaged."""
    with contextlib.suppress(sqlite3.Error, OSError, ValueError, TypeError, LookupError, AttributeError):
        if db.is_file():
            with closing(connect(db, "mode=ro&immutable=1")) as connection:
                [(value, crc)] = connection.execute("SELECT value, crc FROM meta WHERE key = ?", [key]).fetchall()
            if meta_crc(key, value) == crc:
                return read(json.loads(value))
    return None
