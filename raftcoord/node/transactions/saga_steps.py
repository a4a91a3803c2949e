"""Records each step of a saga in the ledger before it runs (core/tables/sagas.py)."""

import random
from collections.abc import Callable
from functools import partial
from typing import Final

from raftcoord.core.tables.decisions import Result
from raftcoord.core.tables.sagas import BeginStep, Sagas
from raftcoord.core.tables.table import CHANGED
from raftcoord.errors import AbortCause, RaftcoordError
from raftcoord.node.ledger.replication import ReplicatedLedger, try_propose
from raftcoord.node.timers import Timer, TimerQueue
from raftcoord.types import TxId, Vote

_RETRY_MS: Final = 20

_DEADLINE_MARGIN_S: Final = 0.001
"""A record fails this long before the votes' deadline, which would blame the participant and wait for its undo (s)."""

OnRecorded = Callable[[Vote | None], None]
"""Called once, with None if the step may run, and otherwise with the no vote that stands in for the participant's."""


class StepRecorder:
    """Records the steps of one run of a saga, one at a time. ``vote_deadline`` is on the clock of ``timers``."""

    def __init__(
        self, replica: ReplicatedLedger, timers: TimerQueue, rng: random.Random, txid: TxId, vote_deadline: float
    ) -> None:
        self._replica = replica
        self._timers = timers
        self._txid = txid
        self._deadline = vote_deadline - _DEADLINE_MARGIN_S
        self._coordinator = rng.getrandbits(62) + 1
        self._on_recorded: OnRecorded | None = None
        self._timeout: Timer | None = None

    def record(self, step: str, on_recorded: OnRecorded) -> None:
        """Record ``step``, retrying until the deadline. ``on_recorded`` is called after this returns."""
        self._on_recorded = on_recorded
        self._timeout = self._timers.call_at(self._deadline, self._give_up)
        self._propose(step)

    def _give_up(self) -> None:
        """Refuse the step that waits for its record, if there is one."""
        reason = "no majority of the nodes has recorded the start of this step in time, so it has not run"
        self._end(Vote.no(reason, cause=AbortCause.UNAVAILABLE))

    def list_own_steps(self) -> tuple[str, ...]:
        """Return the recorded steps, unless a duplicate has also run the saga and may have received other votes."""
        saga = self._replica.ledger[Sagas].by_txid.get(self._txid)
        return saga.steps if saga is not None and saga.coordinator == self._coordinator else ()

    def _propose(self, step: str) -> None:
        command = BeginStep(self._txid, step, self._coordinator)
        is_awaited = self._on_recorded is not None
        if is_awaited and not try_propose(self._replica, command, self._deadline, partial(self._on_result, step)):
            self._retry(step)

    def _retry(self, step: str) -> None:
        self._timers.call_after(_RETRY_MS, partial(self._propose, step))

    def _on_result(self, step: str, result: Result | RaftcoordError) -> None:
        if isinstance(result, RaftcoordError):
            self._retry(step)
        else:
            self._end(None if result == CHANGED else Vote.no("the saga was decided before this step"))

    def _end(self, refusal: Vote | None) -> None:
        on_recorded, self._on_recorded = self._on_recorded, None
        if on_recorded is not None:
            self._timers.cancel(self._timeout)
            on_recorded(refusal)
