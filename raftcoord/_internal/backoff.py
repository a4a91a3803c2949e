"""Exponential backoff."""

from __future__ import annotations

from typing import Final, TypeVar

_N = TypeVar("_N", int, float)

_DOUBLINGS_MAX: Final = 32
"""Enough to reach any limit in use. Without a bound, a long outage would overflow a float."""


def backoff(attempt: int, first: _N, most: _N) -> _N:
    """The pause after failure number ``attempt``, counted from 0: ``first``, doubled each time, up to ``most``.

    The caller adds jitter, because only it knows which random generator to use.
    """
    return min(first * (1 << min(attempt, _DOUBLINGS_MAX)), most)
