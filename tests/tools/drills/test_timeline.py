"""Results for clients over time: counted in steps, and told apart by what was broken meanwhile."""

from __future__ import annotations

import math

import pytest

from raftcoord.tools.drills.client_history import (
    CAUSES_MAX,
    STEPS_MAX,
    Certainty,
    PhaseLatency,
    Stretch,
    Timeline,
    Told,
    cause,
    latency_during_faults,
    timeline,
)
from raftcoord.types import State, TxId

BEGAN_S = 1000.0


def told(called_s: float, returned_s: float, reason: str = "", certainty: Certainty = "known") -> Told:
    """A commit; with a reason it is none."""
    state = State.COMMITTED if not reason else State.ABORTED if certainty == "known" else None
    return Told(TxId.new(), 0, "submit", BEGAN_S + called_s, BEGAN_S + returned_s, certainty, state, reason)


def of(*answers: Told, faults: tuple[Stretch, ...] = ()) -> Timeline:
    made = timeline(answers, faults, BEGAN_S)
    assert made is not None
    return made


def test_commits_and_latencies_are_counted_in_half_seconds() -> None:
    made = of(told(0.0, 0.1), told(0.1, 0.4), told(1.1, 1.2), told(1.5, 2.0))
    assert list(made.commits_per_s) == [4.0, 0.0, 2.0, 0.0]
    assert made.p50_ms[0] == pytest.approx(100)
    assert made.p99_ms[0] == pytest.approx(300)
    assert math.isnan(made.p50_ms[1]), "a step without a commit has no latency"


def test_the_most_transactions_in_flight_are_shown_also_where_none_begins_or_ends() -> None:
    made = of(told(0.1, 1.6), told(0.2, 1.7), told(0.3, 0.4), told(1.9, 2.0))
    assert list(made.in_flight) == [3, 2, 2, 2]


def test_the_longest_pause_lies_between_two_commits() -> None:
    assert of(told(0, 0.25), told(0, 2.0), told(0, 2.5, "no"), told(0, 3.0)).longest_pause == (0.25, 2.0)
    assert of(told(0, 1)).longest_pause is None


def test_a_new_leader_is_seen_at_its_first_commit() -> None:
    terms = [told(0, end_s)._replace(term=term) for end_s, term in ((0.5, 1), (1.0, 1), (1.5, 3), (1.6, 2), (2.0, 4))]
    assert of(*terms).leaders == [1.5, 2.0]


def test_branches_in_doubt_are_the_most_that_were_counted_in_a_step() -> None:
    made = timeline([told(0, 2)], (), BEGAN_S, [(0.1, 3), (0.3, 1), (1.2, 0), (9.0, 7)])
    assert made is not None
    assert (made.in_doubt[0], made.in_doubt[2]) == (3, 0)
    assert math.isnan(made.in_doubt[1]), "nobody looked"


def test_the_latency_during_faults_is_a_figure() -> None:
    made = of(told(0, 0.5), told(0.9, 1.5), faults=(Stretch(1, 2),))
    assert latency_during_faults(made) == {
        "commit_latency_before_faults_ms_p99": pytest.approx(500.0),
        "commit_latency_during_faults_ms_p99": pytest.approx(600.0),
    }
    assert latency_during_faults(of(told(0, 0.5))) == latency_during_faults(None) == {}


def test_latency_is_told_apart_before_during_and_after_faults() -> None:
    made = of(told(0, 0.5), told(0.9, 1.5), told(2.5, 2.75), faults=(Stretch(1, 2),))
    assert made.phases == [
        PhaseLatency("before faults", 1, 500.0, 500.0),
        PhaseLatency("during faults", 1, pytest.approx(600.0), pytest.approx(600.0)),  # type: ignore[arg-type]
        PhaseLatency("after faults", 1, 250.0, 250.0),
    ]


def test_aborts_are_counted_by_cause_and_what_is_in_doubt_separately() -> None:
    poor = [told(0, 1, f"account '{n}' has 0: adding -{n} would leave -{n}, the minimum is 0") for n in range(3)]
    made = of(*poor, told(0, 1, "n1 (127.0.0.1:7501) was lost", "unknown"), told(0, 1, "stopped", "not attempted"))
    assert made.aborts == [
        ("account … has …: adding -… would leave -…, the minimum is …", 3),
        ("in doubt: n1 was lost", 1),
        ("not attempted: stopped", 1),
    ]
    many = of(*(told(0, 1, "x" * n) for n in range(1, CAUSES_MAX + 4)))
    assert (len(many.aborts), many.aborts[-1]) == (CAUSES_MAX + 1, ("other causes", 3))
    assert cause("(only an aside)") == "no reason was given"


def test_a_long_trial_has_longer_steps() -> None:
    made = of(told(0, 1), told(0, 24 * 3600.0))
    assert STEPS_MAX // 2 < len(made.commits_per_s) <= STEPS_MAX
    assert timeline([], (), BEGAN_S) is None
