"""Locks that are released even if Ctrl-C interrupts the thread at any point.

``with lock:`` is not enough. In CPython 3.14 a signal handler can run after the lock was taken and before the block has
begun. In 3.12 and 3.13 it can run outside the block when a loop inside it starts its next round. If the handler raises,
as that of Ctrl-C does, the lock is never released, and every other thread of the program waits for it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TypeVar

_T = TypeVar("_T")


def call_with_lock(lock: threading.Lock | threading.RLock, work: Callable[[], _T]) -> _T:
    """Run ``work`` while holding ``lock``, and return its result."""
    held: list[bool] = []
    try:
        held.extend(
            map(lock.acquire, (True,))
        )  # one C call takes the lock and records that, so no handler runs in between
        return work()
    finally:
        if held:  # a call before this line would let a signal handler run first
            lock.release()
