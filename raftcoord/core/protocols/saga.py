"""A saga: two-phase commit that runs its steps in order and undoes them in reverse order.

A step does its work when it receives the prepare request, and the effects are visible immediately. It has nothing to do
when the saga commits, and undoes its work when the saga aborts. The rules of two_phase.py hold here as well: one
proposal, every answer is the recorded outcome, and an abort goes to every step that may have done something. There are
two more rules:

- A step gets its prepare request after all earlier ones have voted yes.
- An abort goes to the last step first, and to each other step after the next one has acknowledged. At the deadline the
  coordinator hands all remaining steps to the node's delivery, and ends.

From then on, and after a crash, the ledger keeps the order (tables/sagas.py). Below SAGA_ORDER_VERSION nothing does.
"""

from collections.abc import Container, Iterable

from raftcoord.core.protocols.two_phase import (
    Ballot,
    BranchAcknowledged,
    Coordinator,
    Deliver,
    Effect,
    Event,
    Phase,
    ReplyDeadline,
)
from raftcoord.core.tables.decisions import DecideResult
from raftcoord.types import Verdict, Vote


class Saga(Coordinator):
    """Coordinates a saga. ``steps`` lists the participants in order; the other arguments are as in Coordinator."""

    __slots__ = ("_to_undo",)

    def __init__(self, steps: Iterable[str], *, awaited: Container[Verdict] = (), digest: str | None = None) -> None:
        super().__init__(steps, awaited=awaited, digest=digest)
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

    def _on_vote(self, branch: str, vote: Vote) -> list[Effect]:
        return super()._on_vote(branch, vote) or self._request_votes()

    def _request_votes(self) -> list[Effect]:
        step = self._first_branch_with(Ballot.WAITING)
        return [] if step is None else [self._ask(step)]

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
