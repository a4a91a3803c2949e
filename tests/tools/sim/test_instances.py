"""A further instance does not make a participant worse, and each injected bug is found."""

from contextlib import nullcontext

import pytest

from raftcoord.tools.sim.faults.fault import Fault
from raftcoord.tools.sim.runs.simulation import Settings, Simulation
from tests.tools.sim import instances
from tests.tools.sim.checks import instance_bugs
from tests.tools.sim.checks.bug_table import run
from tests.tools.sim.instances import Story, four, two, with_story
from tests.tools.sim.shop import LOCK_LIMIT_S

DUPLICATES = with_story(four, Story(duplicated=1.0), duration_s=3.0, gap_s=0.5)
UNREPORTED_DUPLICATES = with_story(four, Story(duplicated=1.0, reports_repeats=False), duration_s=3.0, gap_s=0.5)
THREE_STUCK = with_story(two, Story(3, 0.5), duration_s=14.0)
ONE_STUCK = with_story(four, Story(1, 2.0), duration_s=60.0)
HUNG = with_story(two, Story(1, LOCK_LIMIT_S), duration_s=70.0, gap_s=6.0)
DEPLOY = [Fault(1.5, 1.6, "stop-instance", ("shop",)), Fault(2.2, 2.3, "stop-instance", ("shop.2",))]


@pytest.mark.parametrize("settings", [DUPLICATES, UNREPORTED_DUPLICATES], ids=["reported", "unreported"])
def test_voter_finishes_duplicated_orders_during_a_deploy(settings: Settings) -> None:
    report = Simulation(1, settings, plan=DEPLOY).run()
    assert report.held, report.violation
    assert report.states["transactions with several runs"] > 0


def test_failing_outcomes_leave_time_for_other_orders() -> None:
    report = Simulation(1, THREE_STUCK, plan=()).run()
    assert report.held, report.violation
    assert report.outcomes.keys() == {"order succeeded", "outcome failed"}


@pytest.mark.parametrize(
    ("bug", "settings", "invariant"),
    [
        ("no_pause", THREE_STUCK, "a tenth"),
        ("outcome_is_unconditional", DUPLICATES, "voter finishes"),
        pytest.param("outcome_is_unconditional", UNREPORTED_DUPLICATES, "voter finishes", marks=pytest.mark.nightly),
        pytest.param("condition_is_ignored", DUPLICATES, "voter finishes", marks=pytest.mark.nightly),
        pytest.param("every_node_retries", ONE_STUCK, "a tenth", marks=pytest.mark.nightly),
        pytest.param("every_instance_retries", ONE_STUCK, "a tenth", marks=pytest.mark.nightly),
        pytest.param("operator_is_ignored", HUNG, "liveness", marks=pytest.mark.nightly),
    ],
)
def test_injected_bug_is_found(bug: str, settings: Settings, invariant: str) -> None:
    assert invariant in (run(getattr(instance_bugs, bug), seed, settings, ())[0] for seed in range(1, 11))


@pytest.mark.nightly
def test_injected_retries_fail_unrelated_orders(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(instances, "SHARE_MAX", 1.0)  # that check would end the run first
    bug = instance_bugs.every_instance_retries
    assert "unrelated" in (run(bug, seed, ONE_STUCK, ())[0] for seed in range(1, 11))


@pytest.mark.nightly
@pytest.mark.parametrize("settings", [ONE_STUCK, HUNG], ids=["slow", "hung"])
def test_long_stories_hold_without_an_injected_bug(settings: Settings) -> None:
    assert run(nullcontext, 1, settings, ()) == ("", "")
