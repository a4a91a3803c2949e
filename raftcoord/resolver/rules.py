"""The resolver's rules for one branch, as tables, and the time at which it looks at the branch again.

No I/O, clock or randomness.

The resolver finds a branch in one of two ways, and each ends in a table:

- The database lists the branch as prepared. The resolver asks the ledger for the outcome of this branch (``resolve``,
  which aborts an undecided transaction) and carries it out. ``ON_EFFECT`` then checks the result against what the
  database shows.
- The ledger lists a decision that the branch has not acknowledged, and the branch is not prepared. ``ON_OPEN`` tells
  from the marker whether it was committed.

The outcome of a branch is never derived from its age or from other branches. Its age only decides when to ask: the
program that prepared a branch normally finishes it within milliseconds.

A branch of a FORGOTTEN transaction may be rolled back. The node decides that (core/outcome_queries.for_branch) and then
answers ABORTED: the ledger forgets a COMMIT only after every branch has acknowledged it, and such a branch is not
prepared any more. That does not hold after damage, so the node then answers FORGOTTEN and the resolver
leaves the branch prepared.
"""

from __future__ import annotations

import enum
from collections.abc import Hashable
from typing import Final

from raftcoord import limits
from raftcoord._internal.backoff import backoff
from raftcoord.databases.programs import BranchStatus
from raftcoord.limits import ResolverBounds
from raftcoord.types import State

RESOLVER_ASKS_MAX: Final = 50
"""Branches without an outcome about which the resolver asks the nodes in one pass. If there are more, it asks about
each less often.
"""


class Act(enum.Enum):
    """The next action for a branch."""

    COMMIT = "commit"
    ROLL_BACK = "roll back"
    COMPLETE = "complete"
    """Acknowledge the outcome to the ledger."""
    NOTHING = "nothing"
    """The branch is finished, and the ledger expects no acknowledgement."""
    AGAIN = "again"
    """Look again later."""
    LEAVE = "leave"
    """The right outcome cannot be determined here: report the branch, and do not touch it."""
    SUSPECT = "suspect"
    """Damage, unless a later look shows otherwise."""
    DAMAGE = "damage"
    """The branch ended differently from the decision: record that."""


ON_ANSWER: Final = {
    State.COMMITTED: Act.COMMIT,
    State.ABORTED: Act.ROLL_BACK,
    State.UNDECIDED: Act.AGAIN,
    State.FORGOTTEN: Act.LEAVE,
}
"""For a prepared branch, by the ledger's answer about it."""

ON_EFFECT: Final = {
    (Act.COMMIT, BranchStatus.COMMITTED): Act.COMPLETE,
    (Act.COMMIT, BranchStatus.PREPARED): Act.AGAIN,
    (Act.COMMIT, BranchStatus.ABSENT): Act.AGAIN,  # its decision is still open, so ON_OPEN handles it
    (Act.COMMIT, BranchStatus.UNKNOWN): Act.AGAIN,
    (Act.ROLL_BACK, BranchStatus.ABSENT): Act.NOTHING,
    (Act.ROLL_BACK, BranchStatus.UNKNOWN): Act.NOTHING,
    (Act.ROLL_BACK, BranchStatus.PREPARED): Act.AGAIN,
    (Act.ROLL_BACK, BranchStatus.COMMITTED): Act.DAMAGE,
}
"""After an attempt to finish a branch, by what the database then shows.

A statement that succeeds proves nothing by itself.
"""

ON_OPEN: Final = {
    (State.COMMITTED, BranchStatus.COMMITTED): Act.COMPLETE,
    (State.COMMITTED, BranchStatus.PREPARED): Act.AGAIN,  # the next look lists it as prepared
    (State.COMMITTED, BranchStatus.ABSENT): Act.SUSPECT,
    (State.COMMITTED, BranchStatus.UNKNOWN): Act.LEAVE,
    (State.ABORTED, BranchStatus.COMMITTED): Act.DAMAGE,
    (State.ABORTED, BranchStatus.PREPARED): Act.AGAIN,
    (State.ABORTED, BranchStatus.ABSENT): Act.COMPLETE,
    (State.ABORTED, BranchStatus.UNKNOWN): Act.COMPLETE,
}
"""For a decision that the branch has not acknowledged."""


class TrackedBranch:
    """When a branch was seen and tried, and when to look at it again. All times in seconds.

    ``reason``: why it was left prepared, until the next attempt. ``recorded``: its damage is in the ledger.
    """

    __slots__ = (
        "absent_looks",
        "absent_since",
        "bounds",
        "first_seen",
        "last_seen",
        "next_at",
        "reason",
        "recorded",
        "tries",
    )

    def __init__(self, now: float, bounds: ResolverBounds) -> None:
        self.bounds = bounds
        self.first_seen = now
        self.last_seen = now
        self.next_at = now
        self.tries = 0
        self.reason = ""
        self.recorded = False
        self.absent_looks = 0
        self.absent_since = 0.0

    def age(self, now: float, listed_s: float | None) -> float:
        """How long it has been prepared, at least. ``listed_s``: its age as the database lists it, if it does."""
        return max(now - self.first_seen, listed_s or 0.0)

    def retry_later(self, now: float, jitter: float) -> None:
        """Schedule the next attempt with exponential backoff. ``jitter``: from 0 to 1."""
        pause_ms = backoff(self.tries, self.bounds.every_ms, self.bounds.retry_ms_max)
        self.tries += 1
        self.next_at = now + pause_ms / 1000 * (0.5 + jitter / 2)

    def ask_again(self, now: float, waiting: int) -> None:
        """Ask the ledger again soon, without backoff: the branch holds locks, and an operator may record its outcome
        at any time.

        ``waiting``: how many other branches wait for an operator. The more there are, the less often each is
        asked about.
        """
        self.next_at = now + self.bounds.every_ms / 1000 * (1 + waiting // RESOLVER_ASKS_MAX)

    def is_lost(self, now: float) -> bool:
        """Count a look that found the branch neither prepared nor committed, and return whether that is damage.

        A commit in progress looks the same for a moment, so it takes several looks over ``damage_ms``.
        """
        if not self.absent_looks:
            self.absent_since = now
        self.absent_looks += 1
        lasted_ms = (now - self.absent_since) * 1000
        return self.absent_looks >= limits.RESOLVER_DAMAGE_LOOKS and lasted_ms >= self.bounds.damage_ms


class BranchTracker:
    """The tracked branches of one resource, by key."""

    def __init__(self, bounds: ResolverBounds) -> None:
        self._bounds: Final = bounds
        self._branches: dict[Hashable, TrackedBranch] = {}

    def __len__(self) -> int:
        return len(self._branches)

    def seen(self, key: Hashable, now: float) -> TrackedBranch:
        """The branch ``key``, seen ``now``."""
        branch = self._branches.get(key)
        if branch is None:
            branch = self._branches[key] = TrackedBranch(now, self._bounds)
        branch.last_seen = now
        return branch

    def forget(self, before: float) -> None:
        """Forget branches that were last seen before that time: they have ended."""
        self._branches = {key: branch for key, branch in self._branches.items() if branch.last_seen >= before}

    def retry_now(self, now: float) -> None:
        """Retry all branches without delay, because the database or a node can be reached again."""
        for branch in self._branches.values():
            branch.next_at = now
            branch.tries = 0
            branch.absent_looks = 0
