"""One call makes one charge while nodes and instances die, and each injected bug is found."""

from dataclasses import replace

import pytest

from raftcoord.tools.sim import orders
from raftcoord.tools.sim.faults.fault import Fault
from raftcoord.tools.sim.runs.simulation import Simulation
from tests.tools.sim.checks import order_bugs
from tests.tools.sim.checks.bug_table import run

SHORT = replace(orders.settings, duration_s=4.5, gap_s=0.4)
NODE_KILLS = [Fault(1.6, 1.8, "kill", ("n1",)), Fault(2.8, 3.0, "kill", ("n2",)), Fault(4.0, 4.2, "kill", ("n3",))]
RESTART = [Fault(1.5, 3.5, "kill", ("stock",))]
PARTITION = [Fault(1.5, 4.4, "isolate-leader")]


@pytest.mark.parametrize(
    ("plan", "sagas"),
    [(NODE_KILLS, True), (PARTITION, True), ([*NODE_KILLS, *RESTART], False)],
    ids=["sagas with kills", "sagas with a partition", "submits with kills"],
)
def test_faults_abort_no_order_whose_caller_waits(plan: list[Fault], sagas: bool) -> None:
    report = Simulation(2, replace(SHORT, sagas=sagas), plan=plan).run()
    assert report.held, report.violation
    assert {"order COMMITTED", "caller killed", "abort: refusal", "abort: failures"} <= report.outcomes.keys()
    assert report.states["transactions with several runs"] > 0


def test_restarted_node_waits_for_a_restarting_participant() -> None:
    plan = [Fault(1.2, 4.0, "kill", ("stock",)), Fault(1.3, 1.4, "kill-all", ("n1", "n2", "n3"))]
    report = Simulation(2, replace(SHORT, clients=1), plan=plan).run()
    assert report.held, report.violation
    assert "order COMMITTED" in report.outcomes


@pytest.mark.parametrize(
    ("bug", "plan", "first", "invariant"),
    [
        ("prepare_is_not_repeated", [], 2, "not aborted"),
        ("restart_is_not_awaited", RESTART, 2, "not aborted"),
        ("client_resolves", NODE_KILLS, 2, "not aborted"),
        ("orphan_does_not_search", NODE_KILLS, 2, "not aborted"),
        ("orphan_never_asks", NODE_KILLS, 2, "released"),
        ("saga_has_several_attempts", [], 1, "one key"),
    ],
)
def test_injected_bug_is_found(bug: str, plan: list[Fault], first: int, invariant: str) -> None:
    """``first`` is a seed that has shown the bug."""
    assert invariant in (run(getattr(order_bugs, bug), seed, SHORT, plan)[0] for seed in range(first, first + 25))
