"""The rollback-only flag, which prevents a commit even if the application catches the original error."""

from typing import NamedTuple

from raftcoord.client.txn.branches import EnlistedBranch
from raftcoord.errors import RaftcoordError


class Failure(NamedTuple):
    """The reason why a transaction must roll back, and the branch that failed, if any."""

    branch: EnlistedBranch | None
    error: RaftcoordError


class RollbackOnly:
    """A transaction's rollback-only flag, set by savepoints, fences and calls. It keeps the first failure."""

    def __init__(self) -> None:
        self._first: Failure | None = None
        self._unfinished: list[RaftcoordError] = []

    def set(self, error: RaftcoordError, branch: EnlistedBranch | None = None) -> None:
        """Mark the transaction rollback-only."""
        self._first = self._first or Failure(branch, error)

    def begin_critical_section(self, error: RaftcoordError) -> None:
        """Mark the start of work that must finish before the transaction can commit.

        A commit fails with ``error`` until ``end_critical_section(error)`` is called.
        """
        self._unfinished.append(error)

    def end_critical_section(self, error: RaftcoordError) -> None:
        """End the section that ``begin_critical_section(error)`` started."""
        self._unfinished.remove(error)

    def failure(self, *, is_final: bool = True) -> Failure | None:
        """Return the failure that prevents the commit, or None.

        If ``is_final`` is true, a critical section that has not ended also counts as a failure.
        """
        return Failure(None, self._unfinished[0]) if self._unfinished and is_final else self._first
