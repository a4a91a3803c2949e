"""A saga: two-phase commit that runs its steps in order and undoes them in reverse order.

A step does its work when it receives the prepare request, and the effects are visible immediately. It has nothing to do
when the saga commits, and undoes its work when the saga aborts. The rules of two_phase.py hold here as well: one
proposal, every answer is the recorded outcome, and an abort goes to every step that may have done something. There are
two more rules:

- A step gets its prepare request after all earlier ones have voted yes, and the first one when the participants of all
  steps are connected. So no work is done and undone because a participant is down.
- An abort goes to the last step first, and to each other step after the next one has acknowledged. At the deadline the
  coordinator hands all remaining steps to the node's delivery, and ends.

From then on, and after a crash, the ledger keeps the order (tables/sagas.py). Below SAGA_ORDER_VERSION nothing does.
"""

from collections.abc import Iterable

from raftcoord.core.protocols.two_phase import (
    Ballot,
    BallotEvent,
    BranchAcknowledged,
    Coordinator,
    Deliver,
    Effect,
    Event,
    Phase,
    ReplyDeadline,
    SendPrepare,
)
from raftcoord.core.tables.decisions import DecideResult
from raftcoord.types import Verdict, Vote


class Saga(Coordinator):
    """Coordinates a saga. ``steps`` lists the participants in order; the other arguments are as in Coordinator."""

    __slots__ = ("_to_undo",)

    def __init__(self, steps: Iterable[str], *, wait_completed: bool = False, digest: str | None = None) -> None:
        super().__init__(steps, wait_completed=wait_completed, digest=digest)
        self._to_undo: list[str] = []

    @property
    def done(self) -> bool:
        """Whether the saga has finished, so that further events have no effect."""
        return self.phase is Phase.DONE and not self._to_undo

    def handle(self, event: Event) -> list[Effect]:
        """Return the effects of ``event``, in order."""
        effects = super().handle(event)
        match event:
            case BranchAcknowledged():
                effects = effects + self._undo_next()
            case ReplyDeadline() if self._to_undo:
                effects = [*effects, Deliver(Verdict.ABORT, tuple(reversed(self._to_undo)))]
                self._to_undo.clear()
        return effects

    # -- forward --------------------------------------------------------------------------------------------------

    def _begin(self, connected: frozenset[str]) -> list[Effect]:
        self.phase = Phase.PREPARING
        for step in self.ballots:
            if step in connected:
                self._update_ballot(step, BallotEvent.TOO_EARLY)
        return self._prepare_next_step()

    def _on_connected(self, branch: str) -> list[Effect]:
        if self.ballots[branch] is not Ballot.ABSENT:
            return []
        self._update_ballot(branch, BallotEvent.TOO_EARLY)
        return self._prepare_next_step()

    def _on_vote(self, branch: str, vote: Vote) -> list[Effect]:
        return super()._on_vote(branch, vote) or self._prepare_next_step()

    def _prepare_next_step(self) -> list[Effect]:
        step = self._first_branch_with(Ballot.WAITING)
        if step is None or self._first_branch_with(Ballot.ABSENT) is not None:
            return []
        self._update_ballot(step, BallotEvent.CONNECTED)
        return [SendPrepare(step)]

    # -- compensation ---------------------------------------------------------------------------------------------

    def _conclude(self, result: DecideResult) -> list[Effect]:
        effects: list[Effect] = []
        for effect in super()._conclude(result):
            if isinstance(effect, Deliver) and effect.verdict is Verdict.ABORT:
                self._to_undo = list(effect.branches)
                effects += self._undo_next()
            else:
                effects.append(effect)
        return effects

    def _undo_next(self) -> list[Effect]:
        return [Deliver(Verdict.ABORT, (self._to_undo.pop(),))] if self._to_undo else []
