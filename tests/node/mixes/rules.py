"""What each client of a mix can expect, according to "What counts as one client" in the manual."""

from __future__ import annotations

from collections.abc import Iterator

from tests.node.mixes.generator import Mix, Program
from tests.node.mixes.world import Result


def find_faults(mix: Mix, results: list[Result]) -> Iterator[str]:
    for program, result in zip(mix.programs, results, strict=True):
        if program.kind == "small" and result.failed and _is_protected(mix, program):
            yield f"{result.failed} submits of a small client failed, and {result.committed} committed"
        if program.kind == "fleet" and _keeps_rate(mix, program):
            alone = _compute_rate_alone(mix, program)
            if result.rate < 0.9 * alone:
                yield f"a fleet committed {result.rate:.0f} per second, and {alone:.0f} when it is alone"
        if program.kind == "job" and not _find_rivals(mix, program, "fleet") and result.rate < 300:
            yield f"a job committed only {result.rate:.0f} per second"


def _find_rivals(mix: Mix, program: Program, kind: str) -> list[Program]:
    """Return the programs of this kind that use one of the participants of ``program``."""
    return [each for each in mix.programs if each.kind == kind and each.participants & program.participants]


def _is_protected(mix: Mix, small: Program) -> bool:
    """Return whether the shares keep the queues of this client's participants short.

    A share is twice the average of the other clients, so two large clients raise each other's shares. Without TLS,
    each connection of a fleet has a share.
    """
    large = [each for each in mix.programs if each.kind != "small"]
    is_limited = len(large) == 1 and (mix.has_tls or large[0].connections == 1)
    return is_limited or not any("stock" in each.participants & small.participants for each in large)


def _keeps_rate(mix: Mix, fleet: Program) -> bool:
    """Return whether the fleet must be as fast as it is alone.

    It need not be if a job takes the time of its participant.
    """
    return not any("stock" in job.participants & fleet.participants for job in _find_rivals(mix, fleet, "job"))


def _compute_rate_alone(mix: Mix, fleet: Program) -> float:
    """Return the rate at which either the fleet's callers or a participant are always busy."""
    latency_s = 0.001 + max(mix.services[name].work_s for name in fleet.participants)
    spare = []
    for name in fleet.participants:
        taken = sum(each.rate for each in mix.programs if name in each.participants)
        spare.append(mix.services[name].capacity - taken)
    return min(fleet.callers / latency_s, *spare)
