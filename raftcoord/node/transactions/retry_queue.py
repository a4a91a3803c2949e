"""Paces the attempts to deliver outcomes that may keep failing, so that they leave time for other transactions.

The pause belongs to the queue, and not to an outcome. It therefore limits the cost of any number of failing outcomes.
"""

from collections import OrderedDict
from typing import Final

from raftcoord import limits

_RANKS: Final = 10
"""Items with fewer failures go first. From this number on they take turns, so that an old one is still tried."""

_STREAK_S: Final = 60.0
"""How long after a pause another failure continues the same streak (s)."""


class RetryQueue[T]:
    """A queue that pauses after a failure, for limits.RETRY_PAUSE_FACTOR times as long as the attempt has taken.

    A success ends the pause, and admits one more concurrent attempt, up to ``running_max``. A streak of failures causes
    no pause until it exceeds ``tolerated``. All times are in seconds.
    """

    def __init__(self, pause_s_min: float, *, running_max: int, tolerated: int) -> None:
        self._pause_s_min = pause_s_min
        self._running_max = running_max
        self._tolerated = tolerated
        self._urgent: OrderedDict[T, None] = OrderedDict()
        self._by_failures = [OrderedDict[T, None]() for _ in range(_RANKS)]
        self._by_rank = [self._urgent, *self._by_failures]
        self._running: dict[T, bool] = {}
        """Whether each running item was the newest of its rank."""
        self._takes_newest = True
        self._successes = 0
        """The successes since the last failure, or since the queue was idle."""
        self._failures = 0
        self._failed_at = 0.0
        self._is_on_trial = False
        self.count = 0
        """The number of items that wait."""
        self.paused_until = 0.0

    def add(self, item: T, failures: int, *, is_urgent: bool = False) -> None:
        if not (self.count or self._running):
            self._successes = 0
            self._takes_newest = True
        items = self._urgent if is_urgent else self._by_failures[min(failures, _RANKS - 1)]
        items[item] = None
        self.count += 1

    def is_due(self, now: float) -> bool:
        """Return whether ``pop`` may be called."""
        window = 1 + self._successes + max(0, self._tolerated - self._failures)
        return bool(self.count) and now >= self.paused_until and len(self._running) < min(window, self._running_max)

    def pop(self) -> T:
        """Return the next item, which counts as running until ``release`` is called.

        Those that have not failed here are taken from both ends, until one end succeeds. Stuck outcomes are usually
        neighbours, either the oldest or the newest.
        """
        items = next(filter(None, self._by_rank))
        is_newest = items is self._by_failures[0] and self._takes_newest
        item, _ = items.popitem(last=is_newest)
        self.count -= 1
        self._running[item] = is_newest
        if not self._successes:
            self._takes_newest = not is_newest
        return item

    def remove(self, item: T) -> bool:
        """Remove ``item`` if it waits, and return whether it did."""
        for items in self._by_rank:
            if item in items:
                del items[item]
                self.count -= 1
                return True
        return False

    def release(self, item: T) -> bool:
        """Stop counting ``item`` as running, and return whether it was."""
        return self._running.pop(item, None) is not None

    def record_success(self, item: T) -> None:
        self._takes_newest = self._running.get(item, self._takes_newest)
        self._successes += 1
        self._is_on_trial = False
        self.resume()

    def record_failure(self, now: float, cost_s: float) -> None:
        if now > max(self._failed_at, self.paused_until) + _STREAK_S:
            self._failures = 0
            self._is_on_trial = False
        self._successes = 0
        self._failures += 1
        self._failed_at = now
        if self._failures > self._tolerated:
            pause_s = max(self._pause_s_min, limits.RETRY_PAUSE_FACTOR * cost_s)
            self.paused_until = max(self.paused_until, now + pause_s)

    def resume_on_trial(self, now: float) -> None:
        """End the pause, unless this method has already done so in the same streak of failures."""
        if now < self.paused_until and not self._is_on_trial:
            self._is_on_trial = True
            self.resume()

    def resume(self) -> None:
        """End the pause."""
        self._failures = 0
        self.paused_until = 0.0
