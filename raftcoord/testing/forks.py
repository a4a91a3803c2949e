"""Pauses the threads of test clusters while the process forks.

SQLite has locks that all its connections in a process share. If a thread holds one at a fork, nothing releases it in
the child, and the child's first use of SQLite waits forever. ``Client.from_config`` is such a use.
"""

import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

PauseCallback = Callable[[ExitStack], None]
"""A callback that pauses threads until the given stack is closed."""

_PAUSE_TIMEOUT_S: Final = 1.0
"""Maximum seconds to wait for a thread to pause.

A slower thread is probably waiting for a disk or server, and holds none of SQLite's shared locks.
"""

_pauses: list[PauseCallback] = []
_forking = threading.local()


@contextmanager
def pause_during_forks(pause: PauseCallback) -> Iterator[None]:
    """Inside the block, call ``pause`` before each fork, and resume the threads after it."""
    _pauses.append(pause)
    try:
        yield
    finally:
        if pause in _pauses:  # the list is cleared in a forked child
            _pauses.remove(pause)


def hold_locks(locks: Iterable[threading.Lock], stack: ExitStack) -> None:
    """Acquire ``locks`` until ``stack`` is closed, which pauses the threads that need them.

    Locks that are still busy after _PAUSE_TIMEOUT_S are skipped.
    """
    deadline = time.monotonic() + _PAUSE_TIMEOUT_S
    for lock in locks:
        if lock.acquire(timeout=max(0.0, deadline - time.monotonic())):
            stack.callback(lock.release)


def block_thread(submit: Callable[[Callable[[], None]], object], stack: ExitStack) -> None:
    """Pause a thread until ``stack`` is closed.

    ``submit`` must schedule a function to run in that thread. It is called with a function that blocks.
    """
    paused, resumed = threading.Event(), threading.Event()

    def wait() -> None:
        paused.set()
        resumed.wait()

    stack.callback(resumed.set)
    submit(wait)
    paused.wait(_PAUSE_TIMEOUT_S)


def _pause_before_fork() -> None:
    _forking.stack = ExitStack()
    for pause in tuple(_pauses):
        pause(_forking.stack)


def _resume_after_fork() -> None:
    _forking.stack.close()


os.register_at_fork(before=_pause_before_fork, after_in_parent=_resume_after_fork, after_in_child=_pauses.clear)
