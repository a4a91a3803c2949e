"""A failing seed is shrunk to fewer faults, and its timeline shows the affected transaction."""

import json
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftcoord.errors import ConfigError, RaftcoordError
from raftcoord.tools.sim.faults.fault import RESOLVERS, Fault
from raftcoord.tools.sim.faults.kinds import (
    KINDS,
    draw_cluster_faults,
    draw_database_faults,
    draw_failover_faults,
    draw_lasting_faults,
    draw_service_faults,
)
from raftcoord.tools.sim.runs.case import FailureCase, build_failure_case, shrink
from raftcoord.tools.sim.runs.recipe import Recipe, check_plan, read_plan
from raftcoord.tools.sim.runs.seed_runner import simulate_seed
from raftcoord.tools.sim.runs.simulation import BANKS, Settings, Simulation
from raftcoord.tools.sim.runs.timeline import TracedRun
from tests.tools.sim.runs import seed_runner_hooks

PLANTED = Recipe(around="tests.tools.sim.runs.seed_runner_hooks:overwriting", duration_s=3.0)


@pytest.fixture(scope="module")
def case() -> FailureCase:
    """Return a case caused by the injected bug. The lowest seeds are avoided because they are slow to shrink."""
    with seed_runner_hooks.overwriting():
        broken = (seed for seed in range(10, 40) if simulate_seed(seed, PLANTED.build_settings()).invariant)
        seed = next(broken)
    return build_failure_case(seed, PLANTED)


@pytest.mark.nightly
def test_planted_bug_shrinks_to_few_faults(case: FailureCase) -> None:
    assert case.invariant
    assert case.drawn > 4
    assert len(case.plan) <= 4


@pytest.mark.nightly
def test_timeline_shows_transaction_and_both_decisions(case: FailureCase) -> None:
    assert case.txid
    assert case.timeline[-1].partition("BROKEN")[2].strip().startswith(f"{case.invariant}: ")
    told = "\n".join(case.timeline)
    assert "leads in term " in told
    assert "n1        starts (life 1)" in told
    assert " is committed: " in told
    assert all(str(fault) in told for fault in case.plan if fault.at < float(case.timeline[-1].split()[0]))


@pytest.mark.nightly
def test_saved_plan_reproduces_violation_and_digest(case: FailureCase, tmp_path: Path) -> None:
    file = tmp_path / "plan.json"
    file.write_text(json.dumps(case.to_json()["plan"]))
    found = read_plan(file)
    check_plan(found.faults, case.settings)
    assert found.faults == case.plan
    with seed_runner_hooks.overwriting():
        report = Simulation(
            found.seed, Settings(nodes=found.nodes, duration_s=found.duration_s), plan=found.faults
        ).run()
    assert report.violation is not None
    assert (report.violation.invariant, str(report.violation.txid)) == (case.invariant, case.txid)
    assert report.digest == case.digest


@pytest.mark.nightly
def test_shrinking_is_deterministic(case: FailureCase) -> None:
    again = build_failure_case(case.seed, PLANTED)
    assert again == case


@pytest.mark.nightly
def test_shrink_returns_failing_plan_at_run_limit(case: FailureCase) -> None:
    with seed_runner_hooks.overwriting():
        shrunk = shrink(case.seed, PLANTED.build_settings(), runs_max=1)
    assert shrunk is not None
    assert (shrunk.runs, len(shrunk.plan)) == (1, shrunk.drawn)


@pytest.mark.nightly
def test_passing_seed_cannot_be_shrunk() -> None:
    assert shrink(1, seed_runner_hooks.SHORT) is None
    with pytest.raises(RaftcoordError, match="seed 1 broke a promise in the first run but not in the second"):
        build_failure_case(1, Recipe(settings="tests.tools.sim.runs.seed_runner_hooks:SHORT"))


@pytest.mark.nightly
def test_timeline_is_complete_and_filters_by_txid() -> None:
    settings = replace(seed_runner_hooks.SHORT, duration_s=2.0)
    traced, plain = TracedRun(3, settings), Simulation(3, settings).run()
    assert traced.report.digest == plain.digest
    assert [line.at for line in traced.lines] == sorted(line.at for line in traced.lines)
    told = "\n".join(traced.format_all())
    assert all(str(fault) in told for fault in plain.plan if fault.at < settings.duration_s)
    for what in ("asks: submit", "receives: COMMITTED", "is prepared and votes yes", "has committed", "leads in term"):
        assert what in told, what
    assert TracedRun(3, settings).format_all() == traced.format_all()
    assert "/raftcoord-sim-" not in told
    txid = next(line.txid for line in traced.lines if line.txid is not None)
    about = traced.format_transaction(txid)
    others = {str(line.txid) for line in traced.lines if line.txid not in (None, txid)}
    assert len(about) < len(traced.lines)
    assert not any(other in line for other in others for line in about)


GOOD: dict[str, Any] = Fault(1.0, 1.5, "kill", ("n1",))._asdict()


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"kind": "kil"}, "unknown fault 'kil'"),
        (
            {"who": ["n4"]},
            "fault 1 (kill) names 'n4', which does not exist; choose from n1, n2, n3, bank-a, bank-b, bank-c",
        ),
        ({"kind": "wipe", "who": ["bank-a"]}, "names 'bank-a', which does not exist; choose from n1, n2, n3"),
        ({"kind": "pause", "who": []}, "names 0 machines, but this kind of fault needs 1"),
        ({"kind": "clog-one-way"}, "names 1 machines, but this kind of fault needs 2"),
        ({"until": 0.5}, "lasts from 1.0 to 0.5 s"),
        ({"until": 9.0}, "the faults end at 8 s"),
        ({"at": float("nan")}, "lasts from nan"),
        ({"at": -1.0}, "lasts from -1.0"),
        ({"value": float("inf")}, "cannot have the value inf"),
        ({"kind": "slow", "value": -1}, "cannot have the value -1.0"),
        ({"kind": "break", "who": [], "value": 1.0}, "cannot have the value 1.0"),
        ({"kind": "crash-at", "label": "before-lunch"}, "has no point 'before-lunch'"),
        ({"who": "n1"}, "one of its values is of the wrong type"),
        ({"who": [1]}, "one of its values is of the wrong type"),
        ({"at": "1"}, "one of its values is of the wrong type"),
        ({"when": 1}, "the valid keys are at, until, kind, who, value, label"),
    ],
)
def test_invalid_plan_is_rejected(change: dict[str, Any], says: str, tmp_path: Path) -> None:
    file = tmp_path / "plan.json"
    file.write_text(json.dumps({"seed": 1, "nodes": 3, "duration_s": 8, "faults": [GOOD | change]}))
    with pytest.raises(ConfigError) as caught:
        check_plan(read_plan(file).faults, Settings())
    assert says in str(caught.value)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "is not JSON"),
        ("[" * 100_000, "is not JSON"),
        ("[]", "is not a plan; expected a file from `raftcoord sim run`"),
        ('{"seed": 1, "nodes": 3, "duration_s": "8", "faults": []}', "is not a plan"),
        ("\udcff", "not UTF-8"),
    ],
)
def test_malformed_plan_file_is_rejected(text: str, says: str, tmp_path: Path) -> None:
    file = tmp_path / "plan.json"
    file.write_bytes(text.encode(errors="surrogateescape"))
    with pytest.raises(ConfigError) as caught:
        read_plan(file)
    assert says in str(caught.value)
    assert str(file) in str(caught.value)
    with pytest.raises(ConfigError, match="cannot be read"):
        read_plan(tmp_path / "absent.json")


def test_generated_plans_pass_validation() -> None:
    settings = Settings(nodes=5)
    kinds = set()
    for seed in range(60):
        plan = draw_cluster_faults(random.Random(seed), ["n1", "n2", "n3", "n4", "n5"], list(BANKS), 8.0, tuple(KINDS))
        plan += draw_database_faults(random.Random(seed), RESOLVERS, 8.0, tuple(KINDS))
        plan += draw_failover_faults(random.Random(seed), ["n1", "n2", "n3"], 8.0, tuple(KINDS))
        plan += draw_lasting_faults(random.Random(seed), ["n1", "n2", "n3"], 8.0, tuple(KINDS))
        plan += draw_service_faults(random.Random(seed), settings.machines, 8.0, tuple(KINDS))
        check_plan(plan, settings)
        kinds |= {fault.kind for fault in plan}
    assert kinds == set(KINDS)


def test_fault_on_missing_program_is_skipped() -> None:
    """No program or client exists at time 0, and some seeds have only one resolver."""
    settings = Settings(duration_s=1.0, databases=1.0)
    plan = [
        Fault(0.0, 0.5, "client-jump", (), 1000.0),
        Fault(0.0, 0.5, "program-jump", ("p1",), 1000.0),
        Fault(0.0, 0.5, "resolver-kill", ("r2",)),
        Fault(0.7, 0.9, "program-jump", ("r2",), 1000.0),
    ]
    check_plan(plan, settings)
    report = Simulation(1, settings, plan=plan).run()
    assert report.held, report.violation
