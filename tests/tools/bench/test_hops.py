"""``bench hops`` traces every hop of a decision, and the hops add up to the client's latency."""

import tempfile
from pathlib import Path

import pytest

from raftcoord.errors import ConfigError, Unavailable
from raftcoord.tools.bench.hops import HOPS, RESPONSE_HOP, Hop, bench_hops, compute_hop_latencies


def notes(*times: float, at_leader: bool) -> list[tuple[float, str]]:
    names = [step.event for step in HOPS if step.at_leader is at_leader]
    return list(zip(times, names, strict=True))


LEADER = notes(1.001, 1.002, 1.007, 1.008, at_leader=True)
NEARER = notes(1.003, 1.004, 1.005, 1.006, at_leader=False)
FARTHER = notes(1.003, 1.004, 1.0065, 1.0067, at_leader=False)


def test_hop_duration_is_time_since_previous_event() -> None:
    found = list(compute_hop_latencies([(1.0, 1.009)], LEADER, [FARTHER, NEARER]))
    assert [hop.what for hop in found] == [*(step.what for step in HOPS), RESPONSE_HOP]
    assert [hop.us_p50 for hop in found] == pytest.approx([1000] * 9), (
        "through the follower that had it on its disk first"
    )


def test_events_outside_a_call_are_ignored() -> None:
    late = [(at + 1, what) for at, what in NEARER]
    with pytest.raises(Unavailable, match="no decision could be traced"):
        list(compute_hop_latencies([(1.0, 1.009)], LEADER, [late]))


@pytest.mark.cluster
@pytest.mark.nightly
def test_decisions_are_traced_through_real_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    report = bench_hops(seconds=0.5)
    assert len(report.results) == len(HOPS) + 1
    assert all(isinstance(hop, Hop) and 0 < hop.us_p50 <= hop.us_p90 for hop in report.results)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("given", [{"seconds": 0.05}, {"seconds": 61}, {"nodes": 1}, {"nodes": 4}])
def test_hops_refuses_invalid_options_before_starting(given: dict[str, float]) -> None:
    with pytest.raises(ConfigError, match=r"must be from|needs 3|; use "):
        bench_hops(**given)  # type: ignore[arg-type]
