"""Time and duration formatting, and a histogram of transaction latencies."""

from bisect import bisect_left
from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import accumulate
from typing import Final

from raftcoord import limits


def format_timestamp(at_ms: int) -> str:
    """Format a Unix time in milliseconds as a UTC timestamp."""
    within_ms = max(0, min(at_ms, limits.TIME_MS_MAX))  # correcting for clock skew may have moved the time out of range
    return datetime.fromtimestamp(within_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S.%f")[:-3] + "Z"


def format_duration(ms: int) -> str:
    """Format a duration, such as ``350 ms``, ``41 s``, ``3 min``, ``5 h`` or ``9 days``."""
    for unit, least_ms, each_ms in _DURATION_UNITS:
        if ms >= least_ms:
            return f"{ms // each_ms} {unit}"
    return f"{max(0, ms)} ms"


_DURATION_UNITS: Final = (
    ("days", 2 * 86_400_000, 86_400_000),
    ("h", 2 * 3_600_000, 3_600_000),
    ("min", 2 * 60_000, 60_000),
    ("s", 1_000, 1_000),
)

BOUNDS_MS: Final = (1, 2, 3, 5, 7, 10, 15, 20, 30, 50, 70, 100, 150, 200, 300, 500, 1_000, 2_000, 5_000, 10_000)
"""The upper bounds of the histogram buckets (ms). An extra bucket holds longer durations."""


class DurationHistogram:
    """A duration histogram. ``counts`` holds the number of samples in each bucket."""

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_MS) + 1)

    def add(self, duration_s: float) -> None:
        """Count one duration."""
        self.counts[bisect_left(BOUNDS_MS, duration_s * 1000)] += 1


def quantile_ms(counts: Sequence[int], share: float) -> float | None:
    """Return a quantile of the histogram in milliseconds, or None if there are no samples.

    ``share`` is between 0 and 1. The result is interpolated within its bucket.
    """
    wanted = share * sum(counts)
    if not wanted:
        return None
    reached = list(accumulate(counts))
    place = next(number for number, upto in enumerate(reached) if upto >= wanted)
    if place == len(BOUNDS_MS):
        return float(BOUNDS_MS[-1])
    low = BOUNDS_MS[place - 1] if place else 0
    return low + (BOUNDS_MS[place] - low) * (wanted - (reached[place] - counts[place])) / counts[place]
