"""The benchmarks' load loops."""

import asyncio
from time import perf_counter

import pytest

from raftcoord.errors import Unavailable
from raftcoord.tools.bench.measurement import DoneCallback, measure


def test_fixed_rate_is_independent_of_latency() -> None:
    begun: list[float] = []

    def operation(done: DoneCallback) -> None:
        begun.append(perf_counter())
        done(None)

    began_s = perf_counter()
    result = asyncio.run(measure("it", "nodes", operation, 0, 0.2, rate_per_s=500.0))
    assert 0 < result.answers < len(begun) <= (begun[-1] - began_s) * 500
    assert result.in_flight == 0


def test_unsustainable_rate_raises_unavailable() -> None:
    with pytest.raises(
        Unavailable, match=r"this machine cannot run 100,000 transactions per second; use a lower --rate"
    ):
        asyncio.run(measure("it", "nodes", lambda done: None, 0, 60.0, rate_per_s=100_000.0))
