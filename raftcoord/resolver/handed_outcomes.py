"""Applies the outcomes of joined branches that handoff.py receives from the nodes."""

import math
from collections.abc import Callable, Iterable

from raftcoord.api.messages.handoff import BranchOutcome
from raftcoord.resolver.connection import ResourceConnection
from raftcoord.resolver.pausing import PauseController
from raftcoord.resolver.status import ResourceStatus
from raftcoord.types import TxId, Verdict


class HandedOutcomes:
    """Finishes a resource's joined branches between sweeps, on the sweeps' connection."""

    def __init__(
        self, connection: ResourceConnection, status: ResourceStatus, pause: PauseController, now: Callable[[], float]
    ) -> None:
        self._connection = connection
        self._status = status
        self._pause = pause
        self._now = now
        self._committed_at = -math.inf

    @property
    def are_accepted(self) -> bool:
        """Whether the resolver currently accepts outcomes for joined branches from the nodes.

        This is true while the resolver is connected to a joined service's database and is not paused. Any thread can
        read this property.
        """
        return self._connection.find_joined_sweep() is not None and not self._pause.is_on

    def carry_out(self, outcomes: Iterable[BranchOutcome]) -> list[TxId]:
        """Finish joined branches according to the ``outcomes`` from a node. Return the txids that were finished.

        The caller must hold ``Resource.sweeping`` if another thread sweeps.
        """
        sweep = self._connection.find_joined_sweep()
        if sweep is None:
            return []
        done = self._connection.run_and_record_errors(lambda: sweep.carry_out(outcomes)) or []
        if any(each.verdict is Verdict.COMMIT for each in done):  # aborts continue to arrive while the service is down
            self._committed_at = self._now()
        self._status.record_outcomes(done)
        return [each.txid for each in done]

    def has_committed_within(self, seconds: float) -> bool:
        return self._now() <= self._committed_at + seconds
