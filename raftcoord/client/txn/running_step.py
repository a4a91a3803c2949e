"""Detects a step function that writes through its own transaction.

A retry that reuses the step's result would skip that write. The function is not interrupted, because it may have called
its provider, and the undo needs its result. Instead, the transaction cannot commit.

A step that leaves the transaction's connections alone costs no statement. Before its first statement on a connection,
and again at its end, raftcoord reads how much the transaction has written there.
"""

from contextlib import suppress
from dataclasses import dataclass, field

from raftcoord.databases.protocols import ConnectionLost, SqlError
from raftcoord.databases.session import DriverSession


@dataclass(eq=False)
class RunningStep:
    """One call of a step function. ``owner`` identifies its transaction, as in Operations."""

    owner: object
    name: str
    has_used_transaction: bool = False
    has_written: bool = False
    is_over: bool = False
    """Whether the function has ended. A task that it started keeps its context."""
    _writes_before: dict[DriverSession, int | None] = field(default_factory=dict)

    def before_statement(self, session: DriverSession) -> None:
        """Record that the function is about to use ``session``."""
        self.has_used_transaction = True
        if session not in self._writes_before:
            self._writes_before[session] = None  # counting uses the connection too
            self._writes_before[session] = _count_writes(session)

    def look_for_writes(self) -> None:
        """Set ``has_written`` if a connection has been written since ``before_statement``."""
        for session, before in list(self._writes_before.items()):
            self.has_written |= before is not None and _count_writes(session) not in (before, None)
        self._writes_before.clear()

    def describe_write(self) -> str:
        return (
            f"the step {self.name} has written through its own transaction, or has added a task, message, step or call "
            "to it. A retry that reuses the step's result would skip that work, so nothing is committed, and the step "
            "is undone. Return the values from the step, and write after it has returned"
        )

    def describe_read(self) -> str:
        return (
            f"the step {self.name} reads through its own transaction. If the provider's response is lost, raftcoord "
            "repeats the step after the rollback, when the transaction's rows no longer exist; the step then fails and "
            "cannot be undone. Pass values to the step instead of ids. Arguments are stored, so load credentials "
            "before the step instead, and use raftcoord.job_context to load them again for its lookup and undo"
        )


def _count_writes(session: DriverSession) -> int | None:
    """Return None if the connection cannot run a statement now."""
    with suppress(SqlError, ConnectionLost):
        if not (session.is_closed() or session.is_failed() or session.has_unfinished_result()):
            return session.count_writes()
    return None
