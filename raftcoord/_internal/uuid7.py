"""UUIDv7 (RFC 9562 section 5.7), strictly increasing within a process: the bytes of a txid."""

from __future__ import annotations

import os
import random
from itertools import count
from typing import Final

from raftcoord._internal.env import wall_ms

_LOW_BITS: Final = (1 << 62) - 1


def _laid_out(ms: int, rand_a: int, rand_b: int) -> bytes:
    """A UUIDv7 from its fields. ``rand_a`` has 12 bits, and ``rand_b`` 62."""
    return (ms << 80 | 7 << 76 | rand_a << 64 | 2 << 62 | rand_b).to_bytes(16, "big")


def made(ms: int, tail80: int) -> bytes:
    """The UUIDv7 of Unix time ``ms`` (milliseconds) whose other 74 bits are taken from ``tail80``."""
    return _laid_out(ms & (1 << 48) - 1, tail80 >> 64 & 0xFFF, tail80 & _LOW_BITS)


_CLOCK_BACK_MS: Final = 1_000


class Generator:
    """Strictly increasing UUIDv7s, for any number of threads and for signal handlers.

    A UUIDv7 has 74 bits next to the time. Here they are a counter with a random start and a random step. Counting is a
    single step of the interpreter, so it needs no lock, which could block a signal handler or a forked child forever.

    If the clock is set back by less than a second, the ids keep the last time until the clock has caught up. If it is
    set back by more, the ids follow it, because nodes refuse txids from the future.
    """

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._ms = 0
        chance = random.SystemRandom()
        self._tails = count(chance.getrandbits(72), 1 + chance.getrandbits(32))  # below 74 bits, so it can count up

    def next(self) -> bytes:
        """The next id."""
        # A forked child must not continue its parent's counter. Some servers fork without running Python's hooks.
        if os.getpid() != self._pid:
            self.__init__()  # type: ignore[misc]
        ms = wall_ms()
        if self._ms - _CLOCK_BACK_MS <= ms < self._ms:
            ms = self._ms
        self._ms = ms
        tail = next(self._tails)
        return _laid_out(ms, tail >> 62, tail & _LOW_BITS)


_generator = Generator()


def new() -> bytes:
    """A new UUIDv7, 16 bytes."""
    return _generator.next()
