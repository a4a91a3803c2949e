"""Counters of one participant or one resource since its process started, for metrics.

Counting costs an addition, so it is always on. One thread writes the counters, and any thread may read them.
"""

from collections import Counter
from collections.abc import Callable, Collection

from raftcoord.types import TxId, Verdict, VoteKind


class BranchTally:
    """Counters for the participant or resource named ``branch``. ``prepared()`` lists its prepared transactions.

    ``votes`` and ``outcomes`` count branches by vote and by outcome. ``retries`` counts failed attempts to carry out an
    outcome. ``failed_at`` has the time of the last failure of each kind (Unix time, ms).

    Only participants have ``nodes`` (the number of connected nodes), ``losses`` (how often the store was found to have
    lost commits) and ``invalid_payloads``. Only resources have ``reachable`` (whether the last check reached the
    database) and ``left_alone`` (prepared branches that the resolver cannot match to a transaction).
    """

    def __init__(self, branch: str, prepared: Callable[[], Collection[TxId]], wall_ms: Callable[[], int]) -> None:
        self.branch = branch
        self.prepared = prepared
        self.votes: Counter[VoteKind] = Counter()
        self.outcomes: Counter[Verdict] = Counter()
        self.retries = 0
        self.failed_at: dict[str, int] = {}
        self.nodes: Callable[[], int] | None = None
        self.losses: Callable[[], int] | None = None
        self.invalid_payloads: Callable[[], int] | None = None
        self.reachable: bool | None = None
        self.left_alone = 0
        self._wall_ms = wall_ms

    def record_failure(self, kind: str) -> None:
        """Store the current time as the latest failure of the given ``kind``."""
        self.failed_at[kind] = self._wall_ms()

    def ages_s(self) -> list[float]:
        """Return the age of each prepared transaction (s), by the time in its txid."""
        now = self._wall_ms()
        return [max(0, now - txid.ms) / 1000 for txid in self.prepared()]
