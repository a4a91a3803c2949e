"""Compares raftcoord with a baseline in alternating rounds, so that drift in machine speed affects both equally."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from raftcoord.tools.bench.usage import cpu_per_operation_us
from raftcoord.tools.drills.rig.client_history import percentile


@dataclass(frozen=True, slots=True)
class RoundResult:
    """Raw results of one measurement round: per-operation latencies, duration, and CPU time keyed by role."""

    took_ms: Sequence[float]
    seconds: float
    used_s: Mapping[str, float]

    @property
    def rate_per_s(self) -> float:
        return len(self.took_ms) / self.seconds


@dataclass(frozen=True, slots=True)
class Throughput:
    """Throughput and latency for one benchmark variant.

    ``cpu_us_per_operation`` is keyed by process role (see usage.py), and is empty if CPU time is unavailable.
    """

    transfers: int
    seconds: float
    rate_per_s: float
    latency_ms_p50: float
    latency_ms_p99: float
    cpu_us_per_operation: Mapping[str, float] = field(default_factory=dict)


def run_alternately[V, T](pairs: int, baseline: V, ours: V, run_round: Callable[[V], T]) -> tuple[list[T], list[T]]:
    """Run pairs of rounds in the order baseline, ours, ours, baseline, and return each variant's results."""
    results: dict[V, list[T]] = {baseline: [], ours: []}
    for pair in range(pairs):
        for variant in reversed(results) if pair % 2 else results:
            results[variant].append(run_round(variant))
    return results[baseline], results[ours]


def compare_rounds(
    baseline: Sequence[RoundResult], ours: Sequence[RoundResult]
) -> tuple[Throughput, Throughput, float, float, float]:
    """Return both throughputs, our rate divided by the baseline's, and the extremes of that ratio in single pairs."""
    single = [_divide_rates(own, other) for own, other in zip(ours, baseline, strict=True)]
    baseline_total = aggregate_rounds(baseline)
    our_total = aggregate_rounds(ours)
    return baseline_total, our_total, _divide_rates(our_total, baseline_total), min(single), max(single)


def _divide_rates(ours: RoundResult | Throughput, baseline: RoundResult | Throughput) -> float:
    return ours.rate_per_s / baseline.rate_per_s if baseline.rate_per_s else math.nan


def aggregate_rounds(turns: Sequence[RoundResult]) -> Throughput:
    """Aggregate the rounds of one variant. CPU time is included only if every round has it."""
    took_ms = [each for turn in turns for each in turn.took_ms]
    seconds = sum(turn.seconds for turn in turns)
    roles = turns[0].used_s if all(turn.used_s for turn in turns) else ()
    used_s = {role: sum(turn.used_s[role] for turn in turns) for role in roles}
    p50, p99 = percentile(took_ms, 50), percentile(took_ms, 99)
    return Throughput(
        len(took_ms), seconds, len(took_ms) / seconds, p50, p99, cpu_per_operation_us(used_s, len(took_ms))
    )
