"""Detects late requests, whose callers may have given up.

A ticket's age on arrival includes the difference between two clocks. The smallest recent age estimates that difference.
A wrong estimate never refuses a request, because a late request only has to look up its transaction.
"""

import math
from typing import ClassVar, Final

from raftcoord._internal.env import monotonic, wall_ms

LATE_S: Final = 0.25
"""The delay after which a request is late (s)."""
_ESTIMATE_TTL_S: Final = 60.0
"""How long an estimate is kept unless a smaller one arrives (s). Clocks can be reset."""


class Arrival:
    """The arrival of a ticket. ``sent_ms`` is its time by the caller's clock."""

    _estimate: ClassVar[tuple[float, float]] = 0.0, -math.inf
    """The age of a ticket that is on time (s), and the time of that measurement."""

    def __init__(self, sent_ms: int) -> None:
        self._age_s = (wall_ms() - sent_ms) / 1000
        self._at = monotonic()

    @property
    def is_late(self) -> bool:
        """Whether the request has spent too long in queues and in this process."""
        return max(0.0, self._age_s - Arrival._estimate[0]) + monotonic() - self._at > LATE_S

    def update_estimate(self) -> None:
        """Use this arrival for the estimate. Its ticket must be verified, and not known to be decided."""
        usual_s, measured_at = Arrival._estimate
        if self._age_s <= usual_s or self._at - measured_at > _ESTIMATE_TTL_S:
            Arrival._estimate = self._age_s, self._at
