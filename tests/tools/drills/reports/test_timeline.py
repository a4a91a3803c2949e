"""The timeline groups client results by time step and by fault phase."""

import math

import pytest

from raftcoord.tools.drills.rig.client_history import (
    STEPS_MAX,
    Interval,
    PhaseLatency,
    Timeline,
    Told,
    build_timeline,
    latency_during_faults,
)
from raftcoord.types import State, TxId

BEGAN_S = 1000.0


def make_response(called_s: float, returned_s: float, reason: str = "") -> Told:
    """Return a COMMITTED response, or an ABORTED one if ``reason`` is given."""
    state = State.ABORTED if reason else State.COMMITTED
    return Told(TxId.new(), 0, "submit", BEGAN_S + called_s, BEGAN_S + returned_s, "known", state, reason)


def make_timeline(*answers: Told, faults: tuple[Interval, ...] = ()) -> Timeline:
    made = build_timeline(answers, faults, BEGAN_S)
    assert made is not None
    return made


def test_timeline_uses_half_second_steps() -> None:
    made = make_timeline(
        make_response(0.0, 0.1), make_response(0.1, 0.4), make_response(1.1, 1.2), make_response(1.5, 2.0)
    )
    assert list(made.commits_per_s) == [4.0, 0.0, 2.0, 0.0]
    assert made.p50_ms[0] == pytest.approx(100)
    assert made.p99_ms[0] == pytest.approx(300)
    assert math.isnan(made.p50_ms[1]), "a step without a commit has no latency"


def test_in_flight_count_carries_over_idle_steps() -> None:
    made = make_timeline(
        make_response(0.1, 1.6), make_response(0.2, 1.7), make_response(0.3, 0.4), make_response(1.9, 2.0)
    )
    assert list(made.in_flight) == [3, 2, 2, 2]


def test_longest_pause_is_measured_between_commits() -> None:
    assert make_timeline(
        make_response(0, 0.25), make_response(0, 2.0), make_response(0, 2.5, "no"), make_response(0, 3.0)
    ).longest_pause == (0.25, 2.0)
    assert make_timeline(make_response(0, 1)).longest_pause is None


def test_new_leader_is_marked_at_first_commit() -> None:
    terms = [
        make_response(0, end_s)._replace(term=term)
        for end_s, term in ((0.5, 1), (1.0, 1), (1.5, 3), (1.6, 2), (2.0, 4))
    ]
    assert make_timeline(*terms).leaders == [1.5, 2.0]


def test_in_doubt_series_takes_maximum_per_step() -> None:
    made = build_timeline([make_response(0, 2)], (), BEGAN_S, [(0.1, 3), (0.3, 1), (1.2, 0), (9.0, 7)])
    assert made is not None
    assert (made.in_doubt[0], made.in_doubt[2]) == (3, 0)
    assert math.isnan(made.in_doubt[1]), "nobody looked"


def test_figures_include_latency_during_faults() -> None:
    made = make_timeline(make_response(0, 0.5), make_response(0.9, 1.5), faults=(Interval(1, 2),))
    assert latency_during_faults(made) == {
        "commit_latency_before_faults_ms_p99": pytest.approx(500.0),
        "commit_latency_during_faults_ms_p99": pytest.approx(600.0),
    }
    assert latency_during_faults(make_timeline(make_response(0, 0.5))) == latency_during_faults(None) == {}


def test_latency_is_split_by_fault_phase() -> None:
    made = make_timeline(
        make_response(0, 0.5), make_response(0.9, 1.5), make_response(2.5, 2.75), faults=(Interval(1, 2),)
    )
    assert made.phases == [
        PhaseLatency("before faults", 1, 500.0, 500.0),
        PhaseLatency("during faults", 1, pytest.approx(600.0), pytest.approx(600.0)),  # type: ignore[arg-type]
        PhaseLatency("after faults", 1, 250.0, 250.0),
    ]


def test_long_trial_uses_longer_steps() -> None:
    made = make_timeline(make_response(0, 1), make_response(0, 24 * 3600.0))
    assert STEPS_MAX // 2 < len(made.commits_per_s) <= STEPS_MAX
    assert build_timeline([], (), BEGAN_S) is None
