"""The rule for which finished branches a participant may delete."""

from collections.abc import Callable
from typing import Final

_FIRST_SWEEP_KEEPS_MS: Final = 3_600_000


def pruning_bound_ms(expired_ms: int, is_first_sweep: bool, read_newest_finished_ms: Callable[[], int]) -> int:
    """Return the time before which finished branches may be deleted. Those before ``expired_ms`` have expired.

    A worker's first sweep keeps the branches within an hour of the newest finished one, because after a long stop the
    nodes can repeat the last commits. Older branches must go, because a process may sweep only once.
    """
    if is_first_sweep:
        return min(expired_ms, read_newest_finished_ms() - _FIRST_SWEEP_KEEPS_MS)
    return expired_ms
