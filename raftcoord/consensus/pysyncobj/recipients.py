"""Chooses the followers that get new entries first: as many as the leader needs for a majority.

An entry is committed when a majority has it on disk. Sending it to the other followers at the same time makes nothing
faster, but costs them a message, a sync and an acknowledgement for every round. So they get several entries together, a
little later:

    with the next heartbeat     in any case
    after a timeout             if a majority takes much longer than usual

A follower that caused such a timeout is chosen last from then on. Two kinds of followers get entries at once: those
that forwarded one, because their clients wait for it, and those that lack many entries. With a heartbeat of seconds,
the latter would fall behind the compacted log and need a snapshot.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

NEVER: Final = float("inf")

FOLLOWER_WAIT_S_MIN: Final = 0.01
"""Minimum time (s) to wait for the chosen followers before sending an entry to all followers.

A replication round takes about 5 ms on a busy machine.
"""

LAG_ENTRIES_MAX: Final = 200
"""A follower that lags by this many entries receives them without waiting for a heartbeat.

The value is far below the thousands of entries that the log keeps.
"""

_TIMEOUT_FACTOR: Final = 3.0
_AVERAGE_WEIGHT: Final = 0.1
"""The weight of the latest round in the average."""


class Recipients:
    """Chooses the followers to which the leader sends new entries immediately.

    If the entries are still uncommitted at ``due_at`` (monotonic time, s), the leader must send them to all followers.
    ``due_at`` is NEVER while there are no uncommitted entries. ``silence_s_max`` is the longest time to wait for the
    chosen followers.
    """

    def __init__(self, silence_s_max: float) -> None:
        self.due_at = NEVER
        self._silence_s_max = silence_s_max
        self._usual_s = 0.0
        """The average time until a majority has an entry."""
        self._began_at = 0.0
        self._awaited = 0
        self._chosen: list[Any] = []
        self._late: list[Any] = []
        """The chosen followers of a round that timed out."""
        self._silent: dict[Any, int] = {}
        """Followers that delayed a commit, each with the sequence number of the latest timeout that it caused."""
        self._silences = 0

    def reset(self) -> None:
        """Reset the round, because this node is not the leader."""
        self.due_at, self._awaited, self._late = NEVER, 0, []

    def update_round(self, now: float, committed: int, last: int, match: Mapping[Any, int]) -> None:
        """Finish the current replication round if its entries are committed, and start the next if entries remain.

        ``committed`` is the commit index, ``last`` the last log index, and ``match`` each follower's match index.
        """
        if committed < self._awaited:
            return
        if self._awaited:
            self._usual_s += _AVERAGE_WEIGHT * (now - self._began_at - self._usual_s)
        if self._late:
            # Penalise only the followers that still lack the entry. A slow follower that has it is not penalised.
            self._silences += 1
            self._silent.update({node: self._silences for node in self._late if match.get(node, 0) < self._awaited})
            self._late = []
        self.due_at, self._awaited, self._began_at = NEVER, 0, now
        if last > committed:
            silence_s = min(max(FOLLOWER_WAIT_S_MIN, _TIMEOUT_FACTOR * self._usual_s), self._silence_s_max)
            self.due_at, self._awaited = now + silence_s, last

    def record_broadcast(self, now: float) -> None:
        """Record a broadcast to all followers. If the round has timed out, mark the chosen followers as late."""
        if now >= self.due_at:
            self._late, self.due_at = self._chosen, NEVER

    def choose(self, able: Sequence[Any], needed: int, waiting: Collection[Any]) -> list[Any]:
        """Return the followers in ``able`` that receive new entries immediately.

        ``needed`` is the number of followers required for a majority. Followers that have never delayed a commit are
        chosen first, then followers whose last delay is the oldest. A follower that is also in ``waiting`` is always
        included, because it is waiting for an entry that it forwarded.
        """
        order = sorted(able, key=lambda node: (self._silent.get(node, 0), node not in waiting))
        self._chosen = order[:needed] + [node for node in order[needed:] if node in waiting]
        return self._chosen
