"""Injected bugs in sagas."""

from __future__ import annotations

from typing import Any

from raftcoord.core.participant import BranchState
from raftcoord.core.protocols.results import resolve_references
from raftcoord.core.protocols.saga import Saga
from raftcoord.core.protocols.two_phase import Ballot, BallotEvent, SendPrepare
from raftcoord.node.transactions import RunningTransaction
from raftcoord.tools.sim.sagas import SteppingBank
from tests.consensus.injected_bugs import Plant, replacing


def _prepare_all_steps(self: Any) -> Any:
    waiting = [step for step, ballot in self.ballots.items() if ballot is Ballot.WAITING]
    for step in waiting:
        self._update_ballot(step, BallotEvent.CONNECTED)
    return [SendPrepare(step) for step in waiting]


def _continue_after_abort(self: Any, step: str) -> Any:
    return resolve_references(self._request.payloads[step], self._results)


def _abort_without_undo(self: Any, txid: Any) -> None:
    """Acknowledge the abort without compensating the step."""
    self._store_branch(txid, BranchState.ABORTED)


PLANTS: dict[str, Plant] = {
    "all steps are begun at once": replacing((Saga, "_prepare_next_step", _prepare_all_steps)),
    "a saga goes on after its abort": replacing((RunningTransaction, "_build_step_payload", _continue_after_abort)),
    "a step is not taken back": replacing((SteppingBank, "abort", _abort_without_undo)),
}
