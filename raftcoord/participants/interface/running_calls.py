"""The running calls of a participant's functions. Its threads record them, and its workers look for hung ones."""

from raftcoord._internal.env import monotonic
from raftcoord.types import TxId


class RunningCalls:
    """The calls in the participant's ``threads``, for all of its clusters. Any thread can use it."""

    def __init__(self, threads: int) -> None:
        self._threads = threads
        self.hung_at: dict[TxId, float] = {}
        """The time from which each running call counts as hung."""
        self.has_others: dict[str, bool] = {}
        """Whether each cluster's nodes have reported another instance."""

    def list_blocking(self) -> list[TxId]:
        """Return the transactions of the hung calls, if they leave no thread for other requests."""
        now = monotonic()
        hung = [txid for txid, at in self.hung_at.copy().items() if at <= now]
        return hung if len(hung) >= self._threads else []
