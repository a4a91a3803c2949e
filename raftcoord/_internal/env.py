"""The wall clock, random numbers and CPU time that a node uses. A simulator passes its own ``Env``.

Deadlines and delays use the event loop's ``loop.time()``. The wall clock is used for txids, the horizon and displayed
timestamps.
"""

import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftcoord.limits import ClockBounds

_STEADY_CLOCK_ID: Final = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""The clock for ``Env.steady_s``.

On Linux, only CLOCK_BOOTTIME keeps running while the machine is suspended. No clock keeps running while a host pauses
its virtual machine.
"""


@dataclass(frozen=True)
class Env:
    """Sources of time and randomness.

    Attributes:
        wall_ms: Returns the Unix time in milliseconds.
        rng: The generator for jitter and ids. It must not be used for secrets.
        clocks: The maximum clock skew between machines.
        busy_s: Returns the calling thread's CPU time in seconds.
        steady_s: A monotonic clock in seconds that keeps running while the process is suspended.
    """

    wall_ms: Callable[[], int]
    rng: random.Random
    clocks: ClockBounds = ClockBounds()
    busy_s: Callable[[], float] = lambda: 0.0
    steady_s: Callable[[], float] = lambda: (
        time.monotonic() if _STEADY_CLOCK_ID is None else time.clock_gettime(_STEADY_CLOCK_ID)
    )

    @classmethod
    def real(cls) -> Env:
        """Return an Env that uses the system clock and the operating system's random numbers.

        A fork would copy an in-process generator, and the child would then generate the same ids as its parent.
        """
        return cls(wall_ms, random.SystemRandom(), busy_s=time.thread_time)


monotonic: Final = partial(time.monotonic)
"""A ``time.monotonic`` that keeps running in tests that freeze the time. freezegun does not patch a ``partial``."""

_time_ns: Final = partial(time.time_ns)


def wall_ms() -> int:
    """Return the Unix time in milliseconds, even while a test freezes the clock."""
    return _time_ns() // 1_000_000
