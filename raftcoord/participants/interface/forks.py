"""Keeps a participant's SQLite connections from crossing a fork.

A child inherits SQLite's record of its file locks, but not the locks. Even a new connection in the child relies on that
record. Another process can then delete the -wal file, and with it the commits that the child has acknowledged.

An idle participant therefore closes its connections before a fork, and reconnects on demand. A fork does not wait for
a busy one, because the user's function may be waiting for the child. That child refuses to use the file.
"""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol
from weakref import WeakKeyDictionary

from raftcoord._internal import portable
from raftcoord.errors import ConfigError


class Owner(Protocol):
    """An object that has connections to one SQLite file."""

    def close(self) -> None: ...


@dataclass
class _File:
    absolute_path: Path
    real_path: str
    can_reconnect: bool
    users: int = 0
    opened_by: int | None = None
    """The id of the process that has opened the connections, or None while they are closed."""
    checked_by: int | None = None
    """The id of the process that has found no inherited connection. Only a fork can add one."""


_files: Final[WeakKeyDictionary[Owner, _File]] = WeakKeyDictionary()
_lock = threading.RLock()


def register(owner: Owner, path: str | Path, *, can_reconnect: bool) -> None:
    """Track the connections of ``owner``. If it can reconnect, they are closed before a fork."""
    with _lock:
        _files[owner] = _File(Path(path).absolute(), os.path.realpath(path), can_reconnect, opened_by=os.getpid())


def get_absolute_path(owner: Owner) -> Path:
    """Return the path at which ``owner`` finds its file again, even if the working directory has changed."""
    return _files[owner].absolute_path


def is_inherited(owner: Owner) -> bool:
    """Return whether the connections of ``owner`` were opened by another process.

    They must not be closed here. That process may have replaced the -wal file, and SQLite would delete the new one.
    """
    file = _files.get(owner)
    return file is not None and file.opened_by not in (None, os.getpid())


def record_close(owner: Owner) -> None:
    """Record that ``owner`` has closed all its connections."""
    if file := _files.get(owner):
        file.opened_by = None


@contextmanager
def using(owner: Owner) -> Iterator[None]:
    """Keep the connections of ``owner`` open in the block.

    Raises ConfigError if this process has inherited a connection to the same file.
    """
    pid = os.getpid()
    file = _files[owner]
    with _lock:
        if file.checked_by != pid and any(
            each.real_path == file.real_path and each.opened_by not in (pid, None) for each in _files.values()
        ):
            raise ConfigError(
                f"{file.real_path} was open when this process was forked, so SQLite cannot lock it, and could lose "
                "commits. Nothing was written. Create the participant only after the fork, in the process that "
                "serves it"
            )
        file.checked_by = pid
        file.opened_by = file.opened_by or pid
        file.users += 1
    try:
        yield
    finally:
        with _lock:
            file.users -= 1


def _before_fork() -> None:
    _lock.acquire()  # until after the fork, so that no thread reconnects in between
    for owner, file in list(_files.items()):
        is_idle = file.opened_by == os.getpid() and not file.users
        if is_idle and file.can_reconnect:
            owner.close()


def _after_fork_in_parent() -> None:
    _lock.release()


def _after_fork_in_child() -> None:
    global _lock
    _lock = threading.RLock()


portable.at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
