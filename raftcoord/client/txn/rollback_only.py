"""The state of a transaction that can no longer be committed, even if the program catches the error that caused it."""

from __future__ import annotations

from typing import NamedTuple

from raftcoord.client.txn.branches import Enlisted
from raftcoord.errors import RaftcoordError


class Failure(NamedTuple):
    """Why a transaction must be rolled back. ``branch``: the database that failed, if one did."""

    branch: Enlisted | None
    error: RaftcoordError


class RollbackOnly:
    """Savepoints, fences and calls set it, and the commit checks it. The first failure is the one that is reported."""

    def __init__(self) -> None:
        self._first: Failure | None = None
        self._unfinished: list[RaftcoordError] = []

    def set(self, error: RaftcoordError, branch: Enlisted | None = None) -> None:
        """Allow only a rollback from now on."""
        self._first = self._first or Failure(branch, error)

    def begin(self, error: RaftcoordError) -> None:
        """Begin work that must not be interrupted. Until ``end(error)``, a commit fails with ``error``."""
        self._unfinished.append(error)

    def end(self, error: RaftcoordError) -> None:
        """The work of ``begin(error)`` is finished."""
        self._unfinished.remove(error)

    def failure(self, *, is_final: bool = True) -> Failure | None:
        """Why the transaction cannot be committed; None if it can. ``is_final``: no other task continues its work."""
        return Failure(None, self._unfinished[0]) if self._unfinished and is_final else self._first
