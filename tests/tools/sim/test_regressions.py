"""Seeds that once exposed bugs in raftcoord.

A seed's run changes with the code, so it may no longer reach its bug. Each bug therefore also has a dedicated test.
"""

import pytest

from raftcoord.tools.sim import Settings, Simulation

pytestmark = pytest.mark.nightly

FOUND = {
    120: "tests/consensus/test_append_rejections.py::test_rejection_never_advances_next_index",
    2000008: "a clock's offset outlives its measurement (tests/tools/sim/checks/missed_bugs.py)",
    4000015: "the same",
    2120000814: "an alarm of the simulator's own, when a clock was set twice in one moment",
    3500000634: "the same, where the log is shorter than what a follower gets with a heartbeat",
    3700000079: "the same: a program went on inside a database that answered it after a pause, and died with that",
    4300000014: "tests/node/rpc/test_service.py::test_proposal_forgotten_before_its_reply_is_in_doubt",
    4300003511: "an alarm of the simulator's own: a disk that was to fail did so after the last fault",
    4300009537: "the same: a copy of the ledger was cut off after the last fault",
    1305889685: "the same: a leader resigned for a node that had been asked to vote in a later term",
    1305889715: "the same: a slow disk reported its error after the last fault, and nobody started the node again",
    20000082: "the same: nobody started a participant again whose disk failed while it joined the cluster",
    46002026: "tests/consensus/test_group.py::test_deposed_leader_does_not_forward_lowered_horizon",
    48000739: "an alarm of the simulator's own: it expected a lowered horizon to be handed over again after a copy",
    49009705: "the same: it ignored that a delayed heartbeat reports a clock as it was before it was set back",
    348507007: "the same",
    51002185: ("tests/consensus/test_membership_storms.py::test_proposal_made_before_node_has_id_completes"),
    54000528: "an alarm of the simulator's own: it overlooked members that were stored by a write that failed",
    66005731: "the same: it tried to flip a bit in a segment of the journal that had no batch yet",
    356: "the same: after the run, it passed an error from closing a coroutine to a resolver",
}


@pytest.mark.parametrize("seed", FOUND)
def test_regression_seed_passes(seed: int) -> None:
    report = Simulation(seed, Settings(nodes=3)).run()
    assert report.held, report.violation


def test_outcome_is_delivered_if_a_ledger_copy_replaces_its_proposal() -> None:
    report = Simulation(9, Settings(), plan=()).run()
    assert report.held, report.violation
