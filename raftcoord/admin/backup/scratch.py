"""Temporary directories on the destination disk, in which large files are built before they are renamed.

A node may use the same disk, so each command deletes the directories left by killed commands.

A lock shows whether a directory is still in use. The lock is visible only on the same machine, because NFS and SMB on
Linux do not lock directories. Machines that share a location must therefore use different prefixes.
"""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftcoord.errors import ConfigError
from raftcoord.storage.directory import DirectoryLock


@contextmanager
def scratch_directory(place: Path, prefix: str) -> Iterator[Path]:
    """Yield a temporary directory in ``place`` whose name starts with ``prefix``. Raises OSError."""
    for left in place.glob(f"{prefix}*"):
        if (lock := _try_lock(left)) is not None:
            shutil.rmtree(left, ignore_errors=True)
            lock.release()
    with tempfile.TemporaryDirectory(prefix=prefix, dir=place) as name:
        lock = _try_lock(Path(name))
        try:
            yield Path(name)
        finally:
            if lock is not None:
                lock.release()


def _try_lock(directory: Path) -> DirectoryLock | None:
    """Lock ``directory``, or return None if it is in use or its file system does not support directory locks."""
    try:
        return DirectoryLock(directory)
    except ConfigError, OSError:
        return None
