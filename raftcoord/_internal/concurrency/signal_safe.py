"""Locks and events that keep working even if Ctrl-C interrupts the thread at any point.

``with lock:`` is not enough. In CPython 3.14 a signal handler can run after the lock was taken and before the block has
begun. In 3.12 and 3.13 it can run outside the block when a loop inside it starts its next round. If the handler raises,
as that of Ctrl-C does, the lock is never released, and every other thread of the program waits for it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress


class Event(threading.Event):
    """An event without a shared lock. If ``set`` is interrupted, the next call wakes the remaining waiters.

    The base class keeps its lock if it is interrupted just after taking it, and then blocks every thread that uses it.
    """

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: list[threading.Lock] = []

    def __repr__(self) -> str:
        return f"<Event: {'set' if self._is_set else 'unset'}>"

    def is_set(self) -> bool:
        return self._is_set

    def clear(self) -> None:
        self._is_set = False

    def set(self) -> None:
        self._is_set = True
        for waiter in self._waiters.copy():
            with suppress(RuntimeError):  # an earlier call has released it
                waiter.release()

    def wait(self, timeout: float | None = None) -> bool:
        waiter = threading.Lock()
        waiter.acquire()
        self._waiters.append(waiter)  # before reading the flag, so that a concurrent ``set`` is not missed
        try:
            return self._is_set or waiter.acquire(timeout=-1 if timeout is None else max(timeout, 0.0))
        finally:
            self._waiters.remove(waiter)


def call_with_lock[T](lock: threading.Lock | threading.RLock, work: Callable[[], T]) -> T:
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
