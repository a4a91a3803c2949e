"""Injected bugs in sagas."""

from typing import Any

from raftcoord.core.participant import BranchState
from raftcoord.core.protocols.results import resolve_references
from raftcoord.core.protocols.saga import Saga
from raftcoord.core.protocols.two_phase import Ballot
from raftcoord.node.handlers.requests import RequestHandlers
from raftcoord.node.transactions.delivery import Delivery, DeliveryQueue
from raftcoord.node.transactions.running import RunningTransaction
from raftcoord.tools.sim.sagas import SteppingBank
from tests.consensus.injected_bugs import Plant, replacing


def _prepare_all_steps(self: Any) -> Any:
    return [self._ask(step) for step, ballot in self.ballots.items() if ballot is Ballot.WAITING]


def _continue_after_abort(self: Any, step: str) -> Any:
    return resolve_references(self._request.payloads[step], self._results)


def _abort_without_undo(self: Any, txid: Any) -> None:
    """Acknowledge the abort without compensating the step."""
    self._store_branch(txid, BranchState.ABORTED)


def _queue_at_once(self: Any, outcome: Any) -> None:
    outcome.timer = None
    self._ready.add(outcome.client_tag, outcome)


def _answer_at_once(self: Any, txid: Any, branch: str, status: Any) -> Any:
    return status


PLANTS: dict[str, Plant] = {
    "all steps are begun at once": replacing((Saga, "_request_votes", _prepare_all_steps)),
    "a saga goes on after its abort": replacing((RunningTransaction, "_build_step_payload", _continue_after_abort)),
    "a step is not taken back": replacing((SteppingBank, "abort", _abort_without_undo)),
    "a node delivers undos in any order": replacing((DeliveryQueue, "_enqueue", _queue_at_once)),
    "a step that asks is undone at once": replacing(
        (RequestHandlers, "_withhold_early_abort", _answer_at_once),
        (Delivery, "on_query", lambda self, txid, verdict, asker, on_result: on_result(False)),
    ),
}
