"""The stages of a transaction, which determine the work that it still accepts."""

import enum
from typing import Final


class Stage(enum.IntEnum):
    """A transaction passes through the stages in this order, so ``>=`` tests whether it has reached one."""

    OPEN = 0
    ENDING = 1
    """The commit or rollback has begun, and waits for any task that is using the connections.

    No branch or participant can be added. A savepoint no longer rolls back calls, because a COMMIT may include them.
    """
    SEALED = 2
    """No service can join, and a late receipt is rejected. The branches prepare, commit or roll back."""
    CLOSED = 3
    """The connections have been returned or are being closed. A statement would run in autocommit."""
    COMMITTED = 4
    """The commit has succeeded. In a joined request, this means only that the branches are prepared."""


_TRANSITIONS: Final = {
    Stage.OPEN: {
        Stage.ENDING,  # the block ends, or its locks cannot be acquired
        Stage.SEALED,  # Django's TestCase has no connections to wait for
        Stage.CLOSED,  # Ctrl-C came just as the block ended
    },
    Stage.ENDING: {
        Stage.SEALED,
        Stage.CLOSED,  # the wait was interrupted
    },
    Stage.SEALED: {Stage.CLOSED},
    Stage.CLOSED: {Stage.COMMITTED},  # immediately, or when an in-doubt commit is resolved
    Stage.COMMITTED: set(),
}


class Lifecycle:
    """The stage of one transaction. Its parts share this object, since referring to their owner would be a cycle."""

    stage = Stage.OPEN

    def advance(self, stage: Stage) -> None:
        """Move to ``stage``, unless the transaction has already reached it, as in the rollback of a failed commit."""
        if stage > self.stage:
            assert stage in _TRANSITIONS[self.stage], (self.stage, stage)
            self.stage = stage
