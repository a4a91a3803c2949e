"""An event that keeps working even if Ctrl-C interrupts the thread at any point."""

import threading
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
