"""Temporary directories on the disk where the result will be stored.

Large files are made there and then renamed. The disk may be that of a node, so directories that killed commands have
left are deleted by the next one.

A lock on the directory shows whether another command still uses it, but only to commands on the same machine: NFS and
SMB in Linux lock files and not directories. So machines that share a place must use different prefixes.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftcoord.errors import ConfigError
from raftcoord.storage.directory import DirectoryLock


@contextmanager
def scratch_directory(place: Path, prefix: str) -> Iterator[Path]:
    """A new directory in ``place`` whose name starts with ``prefix``. It is deleted at the end. Raises OSError."""
    for left in place.glob(f"{prefix}*"):
        if (lock := _locked(left)) is not None:
            shutil.rmtree(left, ignore_errors=True)
            lock.release()
    with tempfile.TemporaryDirectory(prefix=prefix, dir=place) as name:
        lock = _locked(Path(name))
        try:
            yield Path(name)
        finally:
            if lock is not None:
                lock.release()


def _locked(directory: Path) -> DirectoryLock | None:
    """The lock on ``directory``.

    None if it is in use, or if the file system has no such locks; then it is not deleted.
    """
    try:
        return DirectoryLock(directory)
    except (ConfigError, OSError):
        return None
