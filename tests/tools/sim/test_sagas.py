"""Sagas in the simulator: they hold, and each planted mistake is found."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import pytest

from raftcoord.core.participant import BranchState
from raftcoord.core.protocols.results import filled
from raftcoord.core.protocols.saga import Saga
from raftcoord.core.protocols.two_phase import Ballot, BallotEvent, SendPrepare
from raftcoord.node.transactions import RunningTransaction
from raftcoord.tools.sim.sagas import SteppingBank, settings
from raftcoord.tools.sim.simulation import Simulation
from tests.consensus.injected_bugs import Plant, replacing
from tests.tools.sim.bug_table import run

pytestmark = pytest.mark.nightly

SEEDS = range(1, 13)
PATIENCE = 60


def _all_at_once(self: Any) -> Any:
    waiting = [step for step, ballot in self.ballots.items() if ballot is Ballot.WAITING]
    for step in waiting:
        self._note(step, BallotEvent.CONNECTED)
    return [SendPrepare(step) for step in waiting]


def _whatever_was_decided(self: Any, step: str) -> Any:
    return filled(self._request.payloads[step], self._results)


def _forgotten(self: Any, txid: Any) -> None:
    """As a service that says done, and does nothing."""
    self._note(txid, BranchState.ABORTED)


PLANTS: dict[str, Plant] = {
    "all steps are begun at once": replacing((Saga, "_ask_next", _all_at_once)),
    "a saga goes on after its abort": replacing((RunningTransaction, "_payload_of_step", _whatever_was_decided)),
    "a step is not taken back": replacing((SteppingBank, "abort", _forgotten)),
}

STARTS = {"a saga goes on after its abort": 4, "a step is not taken back": 5}
"""A seed that finds it, where the first one does not."""


@pytest.mark.parametrize("seed", SEEDS)
def test_sagas_hold_whatever_fails(seed: int) -> None:
    report = Simulation(seed, settings).run()
    assert report.violation is None
    assert report.outcomes.get("submit COMMITTED", 0) + report.outcomes.get("submit ABORTED", 0) > 0


@pytest.mark.parametrize("name", PLANTS)
def test_a_planted_mistake_is_found(name: str) -> None:
    start = STARTS.get(name, 1)
    for seed in range(start, start + PATIENCE):
        invariant, _ = run(PLANTS[name], seed, settings)
        if invariant and not run(nullcontext, seed, settings)[0]:
            return
    raise AssertionError(f"not found in {PATIENCE} seeds")
