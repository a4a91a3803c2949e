"""What each client of a mix can expect, according to "Run a batch job next to other clients" in the manual."""

from collections.abc import Iterator
from typing import Final

from tests.judges.client_mixes.generator import Mix, Program
from tests.judges.client_mixes.world import END_S, STEADY_S, Result

_RATE_RESOLUTION: Final = 1 / (END_S - STEADY_S)
"""The rate of a single commit."""
_DEFERRED_MAX: Final = 64
"""The manual's limit on a client's unanswered prepares at a participant that defers them."""


def find_faults(mix: Mix, results: list[Result]) -> Iterator[str]:
    for program, result in zip(mix.programs, results, strict=True):
        if program.kind == "small":
            if result.failed and _is_protected(mix, program):
                yield f"{result.failed} submits of a small client failed, and {result.committed} committed"
        elif result.rate + _RATE_RESOLUTION < 0.9 * (expected := _compute_least_rate(mix, program)):
            yield f"a {program.kind} committed {result.rate:.0f} per second instead of {expected:.0f}"


def _count_clients(mix: Mix, program: Program) -> int:
    """Return how many clients the program counts as. Without TLS, each connection is one."""
    return 1 if mix.has_tls else program.connections


def _is_protected(mix: Mix, small: Program) -> bool:
    """Return whether the client's turns come often enough for its rate, and soon enough for its timeout."""
    for name in small.participants:
        service = mix.services[name]
        clients = sum(_count_clients(mix, each) for each in mix.programs if name in each.participants)
        round_s = clients / service.capacity
        wait_s = 2 * round_s + 1.1 * (service.work_s + service.outcome_s)
        if service.defers:
            wait_s += _count_deferred(mix, name) / service.capacity
        if small.rate * round_s > 0.9 or wait_s > small.timeout_s:
            return False
    return True


def _count_deferred(mix: Mix, name: str) -> int:
    """Return how many prepares of fleets and jobs can be in the own queue of participant ``name``."""
    large = [each for each in mix.programs if each.callers and name in each.participants]
    backlog_s = sum(each.callers for each in large) / mix.services[name].capacity
    return sum(
        min(each.callers, _DEFERRED_MAX * _count_clients(mix, each)) if backlog_s < each.timeout_s / 3 else each.callers
        for each in large
    )


def _compute_least_rate(mix: Mix, large: Program) -> float:
    """Return the rate at which either the program's callers or its part of a participant are always busy.

    It is 0 for a fleet whose callers time out in their own queue.
    """
    latency_s = 0.001 + max(mix.services[name].work_s for name in large.participants)
    rate = large.callers / latency_s
    for name in large.participants:
        users = [each for each in mix.programs if name in each.participants]
        spare = mix.services[name].capacity - sum(each.rate for each in users)
        part = _count_clients(mix, large) / sum(_count_clients(mix, each) for each in users if each.callers)
        rate = min(rate, spare * part)
    return rate if large.callers < 0.8 * rate * large.timeout_s or large.kind == "job" else 0.0
