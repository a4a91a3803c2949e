"""How long a leader waits for peers that have been slow to respond.

A node sends nothing while it syncs, and no message reports its disk's speed. So the leader measures the gaps between a
peer's responses.
"""

from typing import Final, NamedTuple

PATIENCE_GAPS: Final = 3.0
"""How many of its recent gaps a peer may stay silent."""

GAP_MEMORY_S: Final = 15.0
"""How long a gap counts (s). A node with a slow disk syncs several times in this period, even if it is idle."""


class _Gap(NamedTuple):
    duration_s: float
    ended_at: float


_NO_GAP: Final = _Gap(0.0, float("-inf"))


class SlowPeers:
    """The recent long gap of each peer. The leader's patience is between ``usual_s`` and ``longest_s``."""

    def __init__(self, usual_s: float, longest_s: float) -> None:
        self._usual_s: Final = usual_s
        self._longest_s: Final = longest_s
        self._gaps: dict[int, _Gap] = {}
        self._was_slow_at: dict[int, float] = {}

    def record_gap(self, peer: int, gap_s: float, now: float, *, is_vote: bool) -> None:
        """Record that ``peer`` has responded after a silence of ``gap_s``.

        A single gap between acknowledgements does not count, because a pause or a restart explains it. A slow vote
        counts at once, because the new leader would step down before a second gap.
        """
        if not self._usual_s / PATIENCE_GAPS < gap_s <= self._longest_s:  # a longer one was an outage
            return
        is_repeated = now - self._was_slow_at.get(peer, float("-inf")) < GAP_MEMORY_S
        self._was_slow_at[peer] = now
        if not is_vote and not is_repeated:
            return
        if 2 * gap_s >= self._recent_gap_s(peer, now):  # one short sync does not show that the disk has recovered
            self._gaps[peer] = _Gap(gap_s, now)

    def patience_s(self, peer: int, now: float) -> float:
        """Return how long ``peer`` may be silent because of its recent gap, or 0 if it has none."""
        return min(PATIENCE_GAPS * self._recent_gap_s(peer, now), self._longest_s)

    def _recent_gap_s(self, peer: int, now: float) -> float:
        gap = self._gaps.get(peer, _NO_GAP)
        return gap.duration_s if now - gap.ended_at < GAP_MEMORY_S else 0.0
