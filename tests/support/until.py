"""Wait for a condition in a test.

The limit is for a condition that never holds, not for a slow machine: time in which programs waited for a processor or
a disk does not count. Linux measures that in /proc/pressure. Where it does not, real time counts.
"""

from asyncio import get_running_loop
from asyncio import sleep as async_sleep
from collections.abc import Awaitable, Callable
from inspect import isawaitable
from pathlib import Path
from time import monotonic, sleep  # by name: a test may replace those in the module `time`
from typing import Final, cast

PRESSURE: Final = Path("/proc/pressure")
COUNTED_AT_LEAST: Final = 0.1
"""The part of real time that counts in any case, so that each wait ends."""


def until[Value](condition: Callable[[], Value], what: str = "the condition", seconds: float = 30.0) -> Value:
    """Call ``condition`` until it returns something true, and return that.

    An exception counts as false. Raises AssertionError with ``what`` and the last exception after ``seconds``.
    """
    watch = Stopwatch()
    error: Exception | None = None
    while True:
        try:
            if value := condition():
                return value
        except Exception as raised:
            error = raised
        if watch.is_past(seconds):
            raise _failure(what, seconds, error) from error
        sleep(watch.pause_s())


async def async_until[Value](
    condition: Callable[[], Awaitable[Value] | Value], what: str = "the condition", seconds: float = 30.0
) -> Value:
    """``until`` in an event loop, whose clock may be a virtual one. ``condition`` may return an awaitable."""
    watch = Stopwatch(get_running_loop().time)
    error: Exception | None = None
    while True:
        try:
            value = condition()
            if isawaitable(value):
                value = await value
            if value:
                return cast("Value", value)
        except Exception as raised:
            error = raised
        if watch.is_past(seconds):
            raise _failure(what, seconds, error) from error
        await async_sleep(watch.pause_s())


class Stopwatch:
    """Measures time without the time for which programs waited for a processor or a disk."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self._clock = clock
        self._began = clock()
        self._stalled_s = stalled_s()

    def is_past(self, seconds: float) -> bool:
        """Whether more than that has passed since it was made."""
        return self.real_s() > seconds and self.seconds() > seconds

    def pause_s(self) -> float:
        """How long to wait before the next look: short at first, so that a quick test stays quick."""
        return min(0.05, 0.002 + self.real_s() / 10)

    def real_s(self) -> float:
        """The time since it was made, all of it (s)."""
        return self._clock() - self._began

    def seconds(self) -> float:
        """The time since it was made that counts (s)."""
        return max(self.undisturbed_s(), self.real_s() * COUNTED_AT_LEAST)

    def undisturbed_s(self) -> float:
        """The time since it was made in which no program waited (s)."""
        return max(0.0, self.real_s() - (stalled_s() - self._stalled_s))


def stalled_s() -> float:
    """For how long some program has waited for a processor or a disk since the machine started (s); 0 if unknown."""
    return sum(_pressure(PRESSURE / name) for name in ("cpu", "io"))


def _pressure(path: Path) -> float:
    try:
        return int(path.read_text().partition("total=")[2].split()[0]) / 1e6
    except OSError, ValueError, IndexError:
        return 0.0


def _failure(what: str, seconds: float, error: Exception | None) -> AssertionError:
    last = "" if error is None else f"; the last exception was {type(error).__name__}: {error}"
    return AssertionError(f"{what}: not within {seconds:g} s{last}")
