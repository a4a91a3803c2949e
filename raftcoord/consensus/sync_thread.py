"""The thread that writes the journal and node.db, so that the event loop does not wait for the disk."""

import asyncio
import queue
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Final

FAST_SYNC_S_MAX: Final = 0.005
"""A small write runs in the event loop if the last sync was faster than this (s).

Using the thread costs 0.1 to 0.2 ms of processor time, and two waits for a core on a busy machine.
"""


class DiskExecutor(ABC):
    """Runs functions outside the event loop's thread, one at a time and in order."""

    @abstractmethod
    def run(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        """Call ``work()``, then ``done(result, None)`` or ``done(None, error)`` in the event loop."""

    @property
    def can_sync_inline(self) -> bool:
        """Whether a small write should run in the event loop instead."""
        return False

    def run_timed(self, sync: Callable[[], Any]) -> Any:
        """Call ``sync()`` in the current thread.

        Its duration may change ``can_sync_inline``. No other work may be running.
        """
        return sync()

    def close(self) -> None:  # noqa: B027 - a runner without a thread has nothing to close
        """Finish the queued work, and release the thread."""


class SyncThread(DiskExecutor):
    """A DiskExecutor with one thread."""

    def __init__(self, name: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._work: queue.SimpleQueue[tuple[Callable[[], Any], Callable[..., None]] | None] = queue.SimpleQueue()
        self._last_s = 1.0
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def run(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        """Queue ``work`` for the thread. ``done(result, error)`` is then called in the event loop."""
        self._work.put((work, done))

    @property
    def can_sync_inline(self) -> bool:
        """Whether the last sync was so fast that the event loop can wait for the next one."""
        return self._last_s < FAST_SYNC_S_MAX

    def run_timed(self, sync: Callable[[], Any]) -> Any:
        """Call ``sync()`` in the current thread, and record its duration for ``can_sync_inline``."""
        began = time.perf_counter()
        try:
            return sync()
        finally:
            self._last_s = time.perf_counter() - began

    def close(self) -> None:
        """Wait for the queued work to finish, and stop the thread."""
        self._work.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (item := self._work.get()) is not None:
            work, done = item
            try:
                result, error = work(), None
            except BaseException as caught:
                result, error = None, caught
            self._loop.call_soon_threadsafe(done, result, error)
