"""Fork in a test."""

import os
import signal
import warnings
from typing import Final

CHILD_S: Final = 300


def fork() -> int:
    """``os.fork``, with a child that is killed after CHILD_S.

    A child that hangs would keep the pipes of its pytest worker open, and the run would never end.
    """
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12: fork with threads
        pid = os.fork()
    if pid == 0:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(CHILD_S)
    return pid


def wait(child: int) -> int:
    """Wait for a child of ``fork``, and return its wait status. Fails if it was killed because it hung."""
    status = os.waitpid(child, 0)[1]
    assert os.waitstatus_to_exitcode(status) != -signal.SIGALRM, "the forked child hung"
    return status
