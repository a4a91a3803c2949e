"""flock(2) locks. The kernel releases them when the last descriptor is closed, so a crash leaves no stale lock.

Each function imports fcntl itself, because Windows lacks it and clients import this module there.
"""

import errno
from typing import IO, Any
lazy import fcntl


def lock(file: int | IO[Any], *, wait: bool = True, shared: bool = False) -> None:
    """Lock an open file or directory. Without ``wait``, raises BlockingIOError if the lock is taken."""
    fcntl.flock(file, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | (0 if wait else fcntl.LOCK_NB))


def try_lock(file: int | IO[Any], *, shared: bool = False) -> bool:
    """Lock the file without waiting. Returns False if the lock is taken, and raises OSError for other failures."""
    try:
        lock(file, wait=False, shared=shared)
    except OSError as error:
        if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
            raise
        return False
    return True


def unlock(file: int | IO[Any]) -> None:
    """Release the lock. Unlike closing the file, this also works if a forked child has inherited the descriptor."""
    fcntl.flock(file, fcntl.LOCK_UN)
