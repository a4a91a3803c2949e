"""Many deadlines with one timer of the event loop.

A transaction sets three alarms and cancels nearly all of them, so setting one must cost no more than a push onto a
heap. An alarm rings once, at its time or slightly later, unless it is cancelled.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from itertools import count
from typing import Final

_SWEEP_MIN: Final = 1024
"""Up to this number of cancelled alarms stay in the heap, whatever its size."""


class Timer:
    """A deadline, made by ``TimerQueue.at``."""

    __slots__ = ("ring",)

    def __init__(self, ring: Callable[[], None]) -> None:
        self.ring: Callable[[], None] | None = ring


class TimerQueue:
    """The alarms of one event loop. Times are ``loop.time()``."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._heap: list[tuple[float, int, Timer]] = []
        self._order = count()
        self._cancelled = 0
        self._timer: asyncio.TimerHandle | None = None
        self._armed_for = 0.0

    def __len__(self) -> int:
        return len(self._heap) - self._cancelled

    def time(self) -> float:
        """The time of the event loop (s)."""
        return self._loop.time()

    def at(self, when: float, ring: Callable[[], None]) -> Timer:
        """Call ``ring()`` at ``when``."""
        alarm = Timer(ring)
        heapq.heappush(self._heap, (when, next(self._order), alarm))
        if self._timer is None or when < self._armed_for:
            self._arm(when)
        return alarm

    def after(self, delay_ms: float, ring: Callable[[], None]) -> Timer:
        """Call ``ring()`` after ``delay_ms``."""
        return self.at(self._loop.time() + delay_ms / 1000, ring)

    def cancel(self, alarm: Timer | None) -> None:
        """Cancel ``alarm``. Does nothing if it is None, has rung or was cancelled."""
        if alarm is None or alarm.ring is None:
            return
        alarm.ring = None
        self._cancelled += 1
        if self._cancelled > _SWEEP_MIN and self._cancelled * 2 > len(self._heap):
            self._heap = [entry for entry in self._heap if entry[2].ring is not None]
            heapq.heapify(self._heap)
            self._cancelled = 0

    def close(self) -> None:
        """Drop all alarms."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._heap.clear()
        self._cancelled = 0

    def _arm(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._armed_for = when
        self._timer = self._loop.call_at(when, self._due)

    def _due(self) -> None:
        self._timer = None
        now = self._loop.time()
        while self._heap and (self._heap[0][2].ring is None or self._heap[0][0] <= now):
            alarm = heapq.heappop(self._heap)[2]
            ring, alarm.ring = alarm.ring, None
            if ring is None:
                self._cancelled -= 1
                continue
            try:
                ring()
            except Exception as error:
                self._loop.call_exception_handler({"message": "an alarm could not be handled", "exception": error})
        if self._heap and (self._timer is None or self._heap[0][0] < self._armed_for):
            self._arm(self._heap[0][0])
