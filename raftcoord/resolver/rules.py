"""The resolver's decision tables and retry schedule for a branch.

No I/O, clock or randomness.

The resolver finds a branch in one of two ways, and each ends in a table:

- The database lists the branch as prepared. The resolver asks the ledger for the outcome of this branch (``resolve``,
  which aborts an undecided transaction) and carries it out. ``ON_EFFECT`` then checks the result against what the
  database shows.
- The ledger lists a decision that the branch has not acknowledged, and the branch is not prepared. ``ON_OPEN`` tells
  from the marker whether it was committed.

The outcome of a branch is never derived from its age or from other branches. Its age only decides when to ask: the
program that prepared a branch normally finishes it within milliseconds.

A branch of a FORGOTTEN transaction may be rolled back. The node decides that (core/outcome_queries.status_for_branch)
and then answers ABORTED: the ledger forgets a COMMIT only after every branch has acknowledged it, and such a branch is
not prepared any more. That does not hold after damage or a loss of commits, so the node then answers FORGOTTEN and the
resolver leaves the branch prepared.
"""

import enum
from collections.abc import Hashable
from typing import Final

from raftcoord import limits
from raftcoord._internal.backoff import backoff
from raftcoord.databases.protocols import BranchStatus
from raftcoord.limits import ResolverBounds
from raftcoord.types import State

RESOLVER_ASKS_MAX: Final = 50
"""The target number of undecided branches to query per sweep. With more branches, each is queried less often."""


class Act(enum.Enum):
    """The next action for a branch."""

    COMMIT = "commit"
    ROLL_BACK = "roll back"
    COMPLETE = "complete"
    """Acknowledge the outcome to the ledger."""
    NOTHING = "nothing"
    """The branch is finished, and the ledger expects no acknowledgement."""
    AGAIN = "again"
    """Check the branch again later."""
    LEAVE = "leave"
    """The right outcome cannot be determined here: report the branch, and do not touch it."""
    SUSPECT = "suspect"
    """The branch appears to be damaged, but later checks must confirm it."""
    DAMAGE = "damage"
    """Record that the branch ended differently from the decision."""


ON_ANSWER: Final = {
    State.COMMITTED: Act.COMMIT,
    State.ABORTED: Act.ROLL_BACK,
    State.UNDECIDED: Act.AGAIN,
    State.FORGOTTEN: Act.LEAVE,
}
"""The action for a prepared branch, keyed by its state in the ledger."""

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
"""The follow-up action, keyed by the attempted action and the branch's resulting status in the database.

A successful statement alone does not prove the outcome.
"""

ON_OPEN: Final = {
    (State.COMMITTED, BranchStatus.COMMITTED): Act.COMPLETE,
    (State.COMMITTED, BranchStatus.PREPARED): Act.AGAIN,  # the next sweep lists it as prepared
    (State.COMMITTED, BranchStatus.ABSENT): Act.SUSPECT,
    (State.COMMITTED, BranchStatus.UNKNOWN): Act.LEAVE,
    (State.ABORTED, BranchStatus.COMMITTED): Act.DAMAGE,
    (State.ABORTED, BranchStatus.PREPARED): Act.AGAIN,
    (State.ABORTED, BranchStatus.ABSENT): Act.COMPLETE,
    (State.ABORTED, BranchStatus.UNKNOWN): Act.COMPLETE,
}
"""The action for an unacknowledged decision, keyed by the ledger state and the branch's status in the database."""


class TrackedBranch:
    """The retry state of one branch. Times are in seconds.

    ``reason`` is why the last attempt left the branch prepared. ``recorded`` is whether its damage is in the ledger.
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
        """Return a lower bound on the time since the prepare.

        ``listed_s`` is the age reported by the database, if any.
        """
        return max(now - self.first_seen, listed_s or 0.0)

    def retry_later(self, now: float, jitter: float) -> None:
        """Schedule the next attempt with exponential backoff. ``jitter`` is a random number from 0 to 1."""
        backoff_ms = backoff(self.tries, self.bounds.every_ms, self.bounds.retry_ms_max)
        self.tries += 1
        self.next_at = now + backoff_ms / 1000 * (0.5 + jitter / 2)

    def ask_again(self, now: float, waiting: int) -> None:
        """Schedule the next ledger query for a branch that is waiting for an operator's decision.

        Repeated queries do not back off, because the branch holds its locks until it is finished. The interval does
        grow with ``waiting``, which is the number of other unresolved branches.
        """
        self.next_at = now + self.bounds.every_ms / 1000 * (1 + waiting // RESOLVER_ASKS_MAX)

    def is_lost(self, now: float) -> bool:
        """Record that the branch is missing, and return whether it now counts as damaged.

        A missing branch is neither prepared nor marked as committed. A commit in progress briefly looks the same, so
        several observations spanning ``damage_ms`` are required.
        """
        if not self.absent_looks:
            self.absent_since = now
        self.absent_looks += 1
        lasted_ms = (now - self.absent_since) * 1000
        return self.absent_looks >= limits.RESOLVER_DAMAGE_CHECKS and lasted_ms >= self.bounds.damage_ms


class BranchTracker:
    """Keeps the retry state of a resource's branches between sweeps."""

    def __init__(self, bounds: ResolverBounds) -> None:
        self._bounds: Final = bounds
        self._branches: dict[Hashable, TrackedBranch] = {}

    def __len__(self) -> int:
        return len(self._branches)

    def seen(self, key: Hashable, now: float) -> TrackedBranch:
        """Record that the branch ``key`` was seen at ``now``, and return its state."""
        branch = self._branches.get(key)
        if branch is None:
            branch = self._branches[key] = TrackedBranch(now, self._bounds)
        branch.last_seen = now
        return branch

    def forget(self, before: float) -> None:
        """Drop the branches that have not been seen since ``before``, because they have ended."""
        self._branches = {key: branch for key, branch in self._branches.items() if branch.last_seen >= before}

    def retry_now(self, now: float) -> None:
        """Make all branches due now and reset their backoff and damage counters. Called after a reconnect."""
        for branch in self._branches.values():
            branch.next_at = now
            branch.tries = 0
            branch.absent_looks = 0
