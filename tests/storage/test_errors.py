"""Storage errors are classified by code, not by text, and include advice."""

import errno
import sqlite3
from pathlib import Path
from typing import Any

import pytest

from raftcoord.errors import ConfigError, CorruptionError, RaftcoordError, StorageError
from raftcoord.storage.errors import (
    convert_open_errors,
    convert_read_error,
    convert_snapshot_error,
    convert_write_error,
)


def sqlite_error(code: int) -> sqlite3.Error:
    error = sqlite3.OperationalError("a text that means nothing")
    error.sqlite_errorcode = code
    error.sqlite_errorname = "SQLITE_SOMETHING"
    return error


PATH = Path("/data/n1/node.db")
FAULTS: list[tuple[Exception, type[RaftcoordError], str]] = [
    (sqlite_error(sqlite3.SQLITE_FULL), StorageError, "is full"),
    (sqlite_error(sqlite3.SQLITE_IOERR_FSYNC), StorageError, "SQLITE_SOMETHING"),
    (sqlite_error(sqlite3.SQLITE_IOERR_WRITE), StorageError, "dmesg"),
    (sqlite_error(sqlite3.SQLITE_READONLY_DBMOVED), StorageError, "start it again"),
    (sqlite_error(sqlite3.SQLITE_BUSY), StorageError, "close the other program"),
    (sqlite_error(sqlite3.SQLITE_CORRUPT), CorruptionError, "Move /data/n1 away"),
    (OSError(errno.ENOSPC, "x"), StorageError, "is full"),
    (OSError(errno.EDQUOT, "x"), StorageError, "is full"),
    (OSError(errno.EIO, "broken disk"), StorageError, "broken disk"),
]


@pytest.mark.parametrize(("fault", "kind", "named"), FAULTS)
def test_write_errors_are_classified_by_code(fault: Any, kind: type[RaftcoordError], named: str) -> None:
    error = convert_write_error(fault, PATH)
    assert type(error) is kind
    assert named in str(error)


@pytest.mark.parametrize(
    ("fault", "kind"),
    [
        (sqlite_error(sqlite3.SQLITE_CANTOPEN), ConfigError),
        (sqlite_error(sqlite3.SQLITE_READONLY), ConfigError),
        (sqlite_error(sqlite3.SQLITE_BUSY), ConfigError),
        (sqlite_error(sqlite3.SQLITE_NOTADB), CorruptionError),
        (sqlite_error(sqlite3.SQLITE_ERROR), CorruptionError),
        (sqlite_error(sqlite3.SQLITE_FULL), StorageError),
        (sqlite_error(sqlite3.SQLITE_IOERR), StorageError),
        (OSError(errno.EACCES, "x"), ConfigError),
        (OSError(errno.EROFS, "x"), ConfigError),
        (OSError(errno.EIO, "x"), StorageError),
        (OSError(errno.ENOSPC, "x"), StorageError),
    ],
)
def test_open_errors_are_classified_by_code(fault: Exception, kind: type[RaftcoordError]) -> None:
    with pytest.raises(kind), convert_open_errors(PATH):
        raise fault


def test_read_and_copy_errors_are_classified_by_code() -> None:
    corrupt = sqlite_error(sqlite3.SQLITE_CORRUPT)
    assert type(convert_read_error(corrupt, PATH)) is CorruptionError
    assert type(convert_read_error(sqlite_error(sqlite3.SQLITE_IOERR_READ), PATH)) is StorageError
    assert type(convert_snapshot_error(corrupt, PATH, Path("/tmp/copy-1.tmp"))) is CorruptionError
    assert type(convert_snapshot_error(OSError(errno.ENOSPC, "x"), PATH, Path("/tmp/copy-1.tmp"))) is StorageError


@pytest.mark.parametrize(
    ("fault", "full"), [(sqlite3.SQLITE_IOERR_SHMSIZE, PATH), (sqlite3.SQLITE_FULL, Path("/backups/copy.db"))]
)
def test_snapshot_error_names_full_disk(fault: int, full: Path) -> None:
    """SQLite creates a file next to node.db even when it only reads."""
    assert f"{full}: the disk" in str(convert_snapshot_error(sqlite_error(fault), PATH, Path("/backups/copy.db")))


def test_read_only_disk_is_not_called_full() -> None:
    with pytest.raises(StorageError, match="read-only") as raised, convert_open_errors(PATH):
        raise sqlite_error(sqlite3.SQLITE_IOERR_SHMSIZE)
    assert "full" not in str(raised.value)
