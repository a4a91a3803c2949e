"""Exponential backoff."""

from __future__ import annotations

from typing import Final, TypeVar

_N = TypeVar("_N", int, float)

_DOUBLINGS_MAX: Final = 32
"""Cap on the exponent. It is high enough for every limit in use, and prevents float overflow in a long outage."""


def backoff(attempt: int, first: _N, most: _N) -> _N:
    """Return ``first * 2**attempt``, capped at ``most``. Attempts count from 0, and the caller adds any jitter."""
    return min(first * (1 << min(attempt, _DOUBLINGS_MAX)), most)
