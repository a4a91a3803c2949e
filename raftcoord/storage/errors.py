"""Converts SQLite and OS errors to actionable raftcoord errors.

Each message names the file, the cause and the next step. The code looks at error codes, not at texts: SQLite's texts
change between versions, and "disk I/O error" stands for thirty codes.
"""

import errno
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from raftcoord.errors import ConfigError, CorruptionError, RaftcoordError, StorageError

RESCUE_SECTION: Final = "'A damaged ledger' in the manual"

NO_SPACE: Final = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
_NO_ACCESS: Final = {errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR, errno.EEXIST, errno.EISDIR, errno.ELOOP}
_CORRUPTION_CODES: Final = {
    sqlite3.SQLITE_CORRUPT,
    sqlite3.SQLITE_NOTADB,
    sqlite3.SQLITE_ERROR,  # "no such column" and the like: the stored schema is not ours
    sqlite3.SQLITE_FORMAT,
    sqlite3.SQLITE_TOOBIG,
    sqlite3.SQLITE_MISMATCH,
    sqlite3.SQLITE_CONSTRAINT,
}


def primary_code(error: sqlite3.Error) -> int:
    """Return SQLite's primary result code (https://sqlite.org/rescode.html), or 0 if the error has none."""
    code: int = getattr(error, "sqlite_errorcode", 0)
    return code & 0xFF


def corruption_error(path: Path, what: str) -> CorruptionError:
    """Return the error for a file whose content is damaged, so that the node must not use it."""
    return CorruptionError(
        f"{path} is damaged: {what}. Nothing was changed. Once the other nodes are up to date, stop this one if it is "
        f"running. Move {path.parent} away, start the node again and run "
        f"`raftcoord node replace {path.parent.name}`: it then copies the ledger from the others. If no majority is "
        "left, do not start it again: `raftcoord recover` continues with the remaining data. If no healthy node is "
        f"up to date, first read {RESCUE_SECTION}"
    )


def snapshot_error(path: Path, what: str) -> CorruptionError:
    """Return the error for a snapshot that cannot be used."""
    return CorruptionError(
        f"the copy of the ledger in {path} cannot be used: {what}. Nothing was changed; fetch it again"
    )


def convert_write_error(error: sqlite3.Error | OSError, path: Path) -> RaftcoordError:
    """Return the error for a failed write or sync: CorruptionError if the file is damaged, else StorageError."""
    if isinstance(error, sqlite3.Error) and primary_code(error) in {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB}:
        return corruption_error(path, f"SQLite found it malformed while writing ({error})")
    return StorageError(
        f"cannot write {path}: {_describe_cause(error, path)}; {_describe_free_space(path.parent)}. The node stops, "
        f"because after a failed sync it is unknown what is on disk; {_suggest_remedy(error)} and start it again: no "
        "acknowledged data is lost"
    )


def convert_read_error(error: sqlite3.Error | UnicodeDecodeError, path: Path) -> RaftcoordError:
    """Return the error for a failed read.

    The sqlite3 module raises UnicodeDecodeError for messages that quote damaged bytes.
    """
    if isinstance(error, UnicodeDecodeError) or primary_code(error) in _CORRUPTION_CODES:
        return corruption_error(path, f"SQLite cannot read it ({error})")
    return StorageError(
        f"cannot read {path}: {_describe_cause(error, path)}; {_suggest_remedy(error)} and start the node again"
    )


def convert_snapshot_error(
    error: sqlite3.Error | OSError | UnicodeDecodeError, node_db: Path, target: Path
) -> RaftcoordError:
    """Return the error for a failed snapshot: CorruptionError if node.db is damaged, otherwise StorageError."""
    if isinstance(error, UnicodeDecodeError):
        return convert_read_error(error, node_db)
    if isinstance(error, sqlite3.Error) and primary_code(error) in _CORRUPTION_CODES:
        return corruption_error(node_db, f"SQLite found it malformed while copying it ({error})")
    # To read node.db, SQLite creates a file next to it.
    place = node_db if _cannot_extend_shm(error) else target
    return StorageError(
        f"the ledger cannot be copied to {target}. {place}: {_describe_cause(error, place)}; "
        f"{_describe_free_space(place.parent)}. The node continues without it. To get one, {_suggest_remedy(error)}"
    )


@contextmanager
def convert_open_errors(path: Path) -> Iterator[None]:
    """Convert SQLite and OS errors from opening ``path`` to CorruptionError, ConfigError or StorageError."""
    try:
        yield
    except UnicodeDecodeError as error:
        raise convert_read_error(error, path) from error
    except sqlite3.Error as error:
        code = primary_code(error)
        if code in _CORRUPTION_CODES:
            raise corruption_error(path, f"SQLite cannot read it ({error})") from error
        if code in {sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM}:
            raise _make_access_error(path, str(error)) from error
        if code in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}:
            raise ConfigError(
                f"{path} is locked by another program, perhaps a sqlite3 shell: close that (`fuser {path}` names it) "
                "and start the node again"
            ) from error
        raise _make_open_error(error, path) from error
    except OSError as error:
        if error.errno in _NO_ACCESS:
            raise _make_access_error(path, str(error)) from error
        raise _make_open_error(error, path) from error


def _make_open_error(error: sqlite3.Error | OSError, path: Path) -> StorageError:
    return StorageError(
        f"cannot open {path}: {_describe_cause(error, path)}; {_describe_free_space(path.parent)}. Nothing is lost; "
        f"{_suggest_remedy(error)} and start the node again"
    )


def _make_access_error(path: Path, why: str) -> ConfigError:
    return ConfigError(
        f"the data directory {path.parent} cannot be used: {why}. It must be a directory on a local disk that this "
        "user may write; change its permissions, or data_dir in cluster.yaml"
    )


def _describe_cause(error: sqlite3.Error | OSError, path: Path) -> str:
    if _is_disk_full(error) or (_cannot_extend_shm(error) and _read_free_bytes(path.parent) == 0):
        return "the disk, a quota or a file size limit is full"
    if _cannot_extend_shm(error):
        return "the disk does not accept writes (SQLITE_IOERR_SHMSIZE)"
    if isinstance(error, sqlite3.Error):
        return f"{error} ({getattr(error, 'sqlite_errorname', type(error).__name__)})"
    return str(error)


def _is_disk_full(error: sqlite3.Error | OSError) -> bool:
    if isinstance(error, sqlite3.Error):
        return primary_code(error) == sqlite3.SQLITE_FULL
    return error.errno in NO_SPACE


def _cannot_extend_shm(error: sqlite3.Error | OSError) -> bool:
    """Return whether SQLite could not extend node.db-shm. It uses one code for a full, read-only or failing disk."""
    return getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_IOERR_SHMSIZE


def _suggest_remedy(error: sqlite3.Error | OSError) -> str:
    if _is_disk_full(error):
        return "make room there"
    if _cannot_extend_shm(error):
        return "make sure that the disk has room and is not read-only (`dmesg`)"
    if isinstance(error, sqlite3.Error) and primary_code(error) in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}:
        return "close the other program that has the file open"
    return "look for disk errors (`dmesg`) and limits (`ulimit -f`), repair them"


def _describe_free_space(directory: Path) -> str:
    free = _read_free_bytes(directory)
    return "the free space on its disk is unknown" if free is None else f"{free:,} bytes are free on its disk"


def _read_free_bytes(directory: Path) -> int | None:
    try:
        return shutil.disk_usage(directory).free
    except OSError:
        return None
