"""Exponential backoff."""

from typing import Final

_DOUBLINGS_MAX: Final = 32
"""Cap on the exponent. It is high enough for every limit in use, and prevents float overflow in a long outage."""


def backoff[N: (int, float)](attempt: int, first: N, most: N) -> N:
    """Return ``first * 2**attempt``, capped at ``most``. Attempts count from 0, and the caller adds any jitter."""
    return min(first * (1 << min(attempt, _DOUBLINGS_MAX)), most)
