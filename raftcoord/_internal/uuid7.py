"""Generates the UUIDv7 values (RFC 9562 section 5.7) used as txids."""

from __future__ import annotations

import os
import random
from itertools import count
from typing import Final

from raftcoord._internal.env import wall_ms

_LOW_BITS: Final = (1 << 62) - 1


def _pack_fields(ms: int, rand_a: int, rand_b: int) -> bytes:
    """Pack the fields of a UUIDv7. ``rand_a`` has 12 bits, and ``rand_b`` has 62."""
    return (ms << 80 | 7 << 76 | rand_a << 64 | 2 << 62 | rand_b).to_bytes(16, "big")


def from_timestamp(ms: int, tail80: int) -> bytes:
    """Build a UUIDv7 from the Unix time ``ms``, taking the other 74 bits from ``tail80``."""
    return _pack_fields(ms & (1 << 48) - 1, tail80 >> 64 & 0xFFF, tail80 & _LOW_BITS)


_CLOCK_REGRESSION_MS_MAX: Final = 1_000


class Generator:
    """Generates time-ordered UUIDv7 values. It is safe to use from threads and signal handlers.

    The 74 bits after the timestamp hold a counter with a random start and a random step. Incrementing it is atomic in
    the interpreter, so no lock is needed. A lock could deadlock a signal handler or a forked child.

    If the clock is set back by less than a second, the ids keep the last timestamp until the clock catches up. After a
    larger step they follow the clock, because nodes refuse txids from the future.
    """

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._ms = 0
        rng = random.SystemRandom()
        self._tails = count(rng.getrandbits(72), 1 + rng.getrandbits(32))  # under 74 bits, leaving room to count

    def next(self) -> bytes:
        """Return the next id."""
        # A forked child must not continue its parent's counter. Some servers fork without running Python's hooks.
        if os.getpid() != self._pid:
            self.__init__()  # type: ignore[misc]
        ms = wall_ms()
        if self._ms - _CLOCK_REGRESSION_MS_MAX <= ms < self._ms:
            ms = self._ms
        self._ms = ms
        tail = next(self._tails)
        return _pack_fields(ms, tail >> 62, tail & _LOW_BITS)


_generator = Generator()


def new() -> bytes:
    """Return a new 16-byte UUIDv7."""
    return _generator.next()
