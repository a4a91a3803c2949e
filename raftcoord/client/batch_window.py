"""Decides how many items of a batch run at a time, from the latency of those that have finished.

Latency above that of a lone item is time in a queue. A short queue keeps the participants busy, and a long one makes
transactions time out, including those of other clients. A participant that is slow but parallel has no queue, so it
gets a wide window.

The window starts at one item. It narrows as soon as the queue is too long, but widens only after a *round*: a window's
worth of items that have all run at the current size. This module has no I/O and no clock.
"""

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

_QUEUE_S_MAX: Final = 1.0
"""The wait in a queue that a batch accepts, unless its items are slow. A longer timeout does not raise it, because
other clients wait in the same queue."""
_QUEUE_SHARE_OF_TIMEOUT: Final = 0.2
_QUEUE_SHARE_OF_LONE_LATENCY: Final = 0.5
_NO_QUEUE_RATIO_MAX: Final = 1.25
"""Latencies that differ by less than this factor do not show a queue."""
_SAFE_SHARE_OF_TIMEOUT: Final = 0.85
_ROUND_ITEMS_MIN: Final = 2
"""A batch's first item is too fast to be typical, because it does not wait for an earlier item's ``confirm``."""
_SMOOTHED_ITEMS_MAX: Final = 8
_LATENCY_S_MIN: Final = 1e-6


@dataclass
class _Round:
    """The first ``length`` items that start after a change of the window's size."""

    length: int
    follows_widening: bool = False
    started: int = 0
    finished: int = 0
    running_max: int = 0
    slowest_s: float = 0.0


class Slot(NamedTuple):
    """A running item. ``size`` is the window's size at its start."""

    size: int
    round: _Round | None


class BatchWindow:
    """The number of items that may run at a time, from 1 to ``size_max``. ``timeout_s`` is each item's timeout."""

    def __init__(self, size_max: int, timeout_s: float) -> None:
        self.size = 1
        self._size_max = size_max
        self._timeout_s = timeout_s
        self._running = 0
        self._round = _Round(_ROUND_ITEMS_MIN)
        self._lone_s = 0.0
        """The latency when the size was last 1."""
        self._smoothed_s = 0.0
        self._fastest_s = math.inf
        """The lowest latency since the window last narrowed."""
        self._trial_size_max = size_max
        """The limit for a size that is not certain to be safe. It is half of a size that has caused a timeout."""

    @property
    def has_room(self) -> bool:
        return self._running < self.size

    def start(self) -> Slot:
        """Count an item as running until ``release`` is called."""
        self._running += 1
        current = self._round
        if current.started == current.length:
            return Slot(self.size, None)
        current.started += 1
        current.running_max = max(current.running_max, self._running)
        return Slot(self.size, current)

    def release(self) -> None:
        self._running -= 1

    def record_timeout(self, slot: Slot) -> None:
        """Start again with one item, because a timeout does not show how long the queue is."""
        self._trial_size_max = min(self._trial_size_max, slot.size // 2)
        self._fastest_s = math.inf
        self._resize(1)

    def record_latency(self, slot: Slot, latency_s: float) -> None:
        """Adapt the size to an item that has finished after ``latency_s``."""
        latency_s = max(latency_s, _LATENCY_S_MIN)
        self._fastest_s = min(self._fastest_s, latency_s)
        self._smoothed_s += (latency_s - self._smoothed_s) / min(self.size, _SMOOTHED_ITEMS_MAX)
        lasting_s = min(latency_s, self._smoothed_s)  # one slow item does not show a queue
        if lasting_s > self._target_s:
            narrower = max(int(slot.size * self._target_s / lasting_s), 1)
            if narrower < self.size:
                self._fastest_s = math.inf
                self._resize(narrower)
        if slot.round is self._round:
            self._round.finished += 1
            self._round.slowest_s = max(self._round.slowest_s, latency_s)
            if self._round.finished == self._round.length:
                self._end_round()

    @property
    def _target_s(self) -> float:
        """The highest latency at which the queue is short enough."""
        queue_s = min(_QUEUE_S_MAX, self._timeout_s * _QUEUE_SHARE_OF_TIMEOUT)
        return self._lone_s + max(queue_s, self._lone_s * _QUEUE_SHARE_OF_LONE_LATENCY)

    def _end_round(self) -> None:
        """Widen the window as far as is safe if latency grows in proportion, as it does at a serial participant."""
        running = self._round.running_max  # a slow input may not fill the window
        slowest_s = self._round.slowest_s
        if self.size == 1:
            self._lone_s = self._smoothed_s  # the earlier item may have waited for a wider window's outcomes
        if self._round.follows_widening and self._smoothed_s > self._lone_s * _NO_QUEUE_RATIO_MAX:
            self._resize(self.size)  # the queue still grows, because the additional items' outcomes come later
            return
        wanted = int(running * self._target_s / self._smoothed_s)
        if self._smoothed_s <= self._target_s:
            wanted = max(wanted, running + 1)
        safe = int(running * self._timeout_s * _SAFE_SHARE_OF_TIMEOUT / slowest_s)
        if slowest_s < self._fastest_s * _NO_QUEUE_RATIO_MAX:
            # No item has waited for another. Without this step, items that need half of the timeout would run alone.
            trial = min(running + 1 + running // 4, self._trial_size_max)
            safe = max(safe, trial)
        self._resize(max(self.size, min(wanted, safe, self._size_max)))

    def _resize(self, size: int) -> None:
        self._round = _Round(max(size, _ROUND_ITEMS_MIN), follows_widening=size > self.size)
        self.size = size
