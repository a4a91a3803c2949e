"""The wall clock, random numbers and CPU time that a node uses. A simulator passes its own ``Env``.

Deadlines and pauses use the event loop's ``loop.time()``. The wall clock is used for txids, for the horizon and for
times that people see.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftcoord.limits import ClockBounds

_STEADY: Final = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""On Linux, only this clock includes the time for which the machine was suspended. None includes the time for which a
virtual machine was paused by its host.
"""


@dataclass(frozen=True)
class Env:
    """``wall_ms``: Unix time in milliseconds. ``rng``: for jitter and ids, but not for secrets.

    ``clocks``: how much the clocks of other machines may differ. ``busy_s``: the CPU time that the calling thread has
    used (s). ``steady_s``: a clock that nobody adjusts, and that also runs while this process is suspended (s).
    """

    wall_ms: Callable[[], int]
    rng: random.Random
    clocks: ClockBounds = ClockBounds()
    busy_s: Callable[[], float] = lambda: 0.0
    steady_s: Callable[[], float] = lambda: time.monotonic() if _STEADY is None else time.clock_gettime(_STEADY)

    @classmethod
    def real(cls) -> Env:
        """The machine's clock, and random numbers of the operating system.

        A generator in this process would be copied by a fork, and the child would make the same ids as its parent.
        """
        return cls(wall_ms, random.SystemRandom(), busy_s=time.thread_time)


monotonic: Final = partial(time.monotonic)
"""``time.monotonic`` (s). freezegun does not replace a ``partial``, so this clock keeps running in tests that
freeze the time.
"""

_time_ns: Final = partial(time.time_ns)


def wall_ms() -> int:
    """Unix time in ms. It keeps running in tests that freeze the time."""
    return _time_ns() // 1_000_000
