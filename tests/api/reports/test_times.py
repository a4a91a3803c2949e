"""The transaction latency histogram."""

import re
from pathlib import Path

import pytest

import raftcoord
from raftcoord.api.reports.times import BOUNDS_MS, DurationHistogram, quantile_ms


def test_quantile_is_interpolated_within_bucket() -> None:
    durations = DurationHistogram()
    assert quantile_ms(durations.counts, 0.5) is None
    for ms in [4] * 98 + [400] * 2:
        durations.add(ms / 1000)
    assert quantile_ms(durations.counts, 0.5) == pytest.approx(4, abs=0.1)
    assert quantile_ms(durations.counts, 0.99) == 400


def test_quantile_is_capped_at_last_bucket() -> None:
    durations = DurationHistogram()
    for seconds in (0.001, 0.0011, 3600):
        durations.add(seconds)
    assert durations.counts[:2] == [1, 1]
    assert quantile_ms(durations.counts, 0.99) == BOUNDS_MS[-1]


def test_dashboard_script_and_api_use_same_histogram_buckets() -> None:
    script = Path(raftcoord.__file__).parent.joinpath("node/http/page/plots.js").read_text(encoding="utf-8")
    found = re.search(r"BOUNDS_MS = \[0, ([^]]*)\]", script)
    assert found is not None
    assert tuple(map(int, found[1].split(", "))) == BOUNDS_MS
