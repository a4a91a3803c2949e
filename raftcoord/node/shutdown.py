"""The progress of a node's graceful stop."""

from enum import IntEnum
from typing import Any, Final

from raftcoord.api.operations import ALIVE, TICKET_KEY, Operation
from raftcoord.errors import Unavailable

STOPPING_MESSAGE: Final = "this node is stopping; ask another one"


class Stage(IntEnum):
    RUNNING = 0
    DRAINING = 1
    """The node refuses new work, and finishes its running transactions."""
    CLOSING = 2
    """The node closes its connections."""


class Shutdown:
    """The stage of one node. The node advances it, and its components read it."""

    def __init__(self) -> None:
        self._stage = Stage.RUNNING

    def advance(self, stage: Stage) -> None:
        """Move to ``stage``, unless an earlier stop has passed it."""
        self._stage = max(self._stage, stage)

    def check_accepts(self, operation: Operation[Any, Any]) -> None:
        """Raise Unavailable if the node is stopping and ``operation`` would be new work."""
        if self._stage is not Stage.RUNNING and not operation.reads and operation not in (ALIVE, TICKET_KEY):
            raise Unavailable(STOPPING_MESSAGE)

    @property
    def has_begun(self) -> bool:
        return self._stage is not Stage.RUNNING

    @property
    def is_closing(self) -> bool:
        return self._stage is Stage.CLOSING
