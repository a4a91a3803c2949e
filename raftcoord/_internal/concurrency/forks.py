"""Keeps a forked child from using or closing its parent's sockets, locks and threads.

The checks compare process ids, because some servers fork without running Python's hooks.
"""

import os
from collections.abc import Callable


class ProcessBound:
    """A base class for objects that belong to the process that created them."""

    def __init__(self) -> None:
        self._pid = os.getpid()

    def is_child(self) -> bool:
        """Return whether the calling process was forked from the one that created this object."""
        return os.getpid() != self._pid


def skip_in_child(cleanup: Callable[[], None]) -> Callable[[], None]:
    """Wrap ``cleanup`` so that it does nothing in a forked child, which inherits the exit handlers."""
    pid = os.getpid()

    def run() -> None:
        if os.getpid() == pid:
            cleanup()

    return run
