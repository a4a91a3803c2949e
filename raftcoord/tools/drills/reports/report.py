"""Progress events and final reports for drills, demos and benchmarks."""

import os
import platform
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, Literal

from raftcoord._internal.releases import RELEASE
from raftcoord.errors import check
from raftcoord.tools.drills.options import DrillOptions
from raftcoord.tools.drills.rig.audit import VIOLATIONS_SHOWN_MAX, AbortCount, AuditViolation
from raftcoord.tools.drills.rig.client_history import History, Timeline, percentile

EventKind = Literal["start", "progress", "fault", "heal", "settle", "audit", "kept", "step"]

INVARIANT: Final = "invariant"
"""The kind of violation that a workload's ``check_invariant`` reports."""


@dataclass(frozen=True, slots=True)
class Event:
    """A progress event. ``at_s`` is the time since the start of the run, and ``figures`` holds the current counters."""

    at_s: float
    kind: EventKind
    text: str
    figures: Mapping[str, int | float] = field(default_factory=dict)


OnEvent = Callable[[Event], None]


@dataclass(frozen=True, slots=True)
class RunDetails:
    """Report metadata: the guarantee tested, the rerun command, a description of the machine, and the start time."""

    claim: str = ""
    command: str = ""
    machine: str = ""
    began: str = ""

    @classmethod
    def for_current_run(cls, argument: str, claim: str, options: DrillOptions) -> RunDetails:
        """Return the details of a run that starts now on this machine.

        ``argument`` is the command-line argument that selects the drill. It is used to build the rerun command.
        """
        cores = os.cpu_count() or 1
        machine = (
            f"raftcoord {RELEASE}, {cores} {'core' if cores == 1 else 'cores'}, "
            f"Python {platform.python_version()}, {platform.system()} {platform.machine()}"
        )
        return cls(claim, format_command(argument, options), machine, f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC")


def format_command(argument: str, options: DrillOptions) -> str:
    return " ".join(("raftcoord drill run", argument, *options.to_cli_arguments()))


@dataclass(slots=True)
class FaultRecord:
    """Records an injected fault, with times in seconds since the start of the run.

    If the fault deposed the leader, ``first_commit_s`` is the time from its loss to a commit in a later term.
    """

    what: str
    at_s: float
    healed: str = ""
    healed_at_s: float | None = None
    first_commit_s: float | None = None

    def to_json(self) -> dict[str, Any]:
        return {
            "what": self.what,
            "at_s": round(self.at_s, 3),
            "healed": self.healed,
            "healed_at_s": round_for_json(self.healed_at_s),
            "first_commit_s": round_for_json(self.first_commit_s),
        }


@dataclass(frozen=True, slots=True)
class DrillReport:
    """The result of a drill or demo.

    Attributes:
        directory: The location of the run's files, if they were kept.
        if_held: Custom text for a HELD verdict. The default summarizes the audit.
        more: Additional drill-specific JSON fields.
        interrupted: Whether the run was stopped early, so that the verdict covers only part of it.
        setting: A description of the cluster and load.
        cluster: The name of the user's cluster, or "" for a throwaway cluster.
        aborts: The aborted transactions by cause, or None if the drill has not read them from the ledgers.
    """

    name: str
    violations: Sequence[AuditViolation]
    figures: Mapping[str, int | float]
    seed: int
    directory: Path | None = None
    faults: Sequence[FaultRecord] = ()
    if_held: str = ""
    more: Mapping[str, Any] = field(default_factory=dict)
    interrupted: bool = False
    setting: str = ""
    details: RunDetails = RunDetails()
    timeline: Timeline | None = None
    cluster: str = ""
    aborts: Sequence[AbortCount] | None = None

    @property
    def temporary_aborts(self) -> dict[str, int] | None:
        """The number of aborts for each cause that is not a refusal, or None if they were not counted."""
        if self.aborts is None:
            return None
        return {each.cause.value: each.transactions for each in self.aborts if each.cause.retryable}

    @property
    def held(self) -> bool:
        return not self.violations

    @property
    def has_violations(self) -> bool:
        return not self.held

    @property
    def verdict_label(self) -> str:
        """The verdict: HELD, BROKEN or INTERRUPTED."""
        if not self.held:
            return "BROKEN"
        return "INTERRUPTED" if self.interrupted else "HELD"

    @property
    def verdict(self) -> str:
        """The verdict and its reason, in one line."""
        if self.held:
            until = "no promise was broken until then: " if self.interrupted else ""
            return f"{self.verdict_label}: {self.name}: {until}{self.audit_summary}"
        first = self.violations[0]
        of = f" of transaction {first.txid}" if first.txid else ""
        more = f" (and {len(self.violations) - 1} more)" if len(self.violations) > 1 else ""
        return f"{self.verdict_label}: {self.name}: {first.kind}{of}: {first.what}{more}"

    @property
    def audit_summary(self) -> str:
        """A summary of the checks that passed."""
        is_partial_audit = self.interrupted and "transactions" in self.figures
        return summarize_audit(self.figures) if is_partial_audit or not self.if_held else self.if_held

    def with_figures(self, figures: Mapping[str, int | float], **changes: Any) -> DrillReport:
        """Return a copy with ``figures`` merged in and the fields in ``changes`` replaced."""
        return replace(self, figures={**self.figures, **figures}, **changes)

    def to_json(self) -> dict[str, Any]:
        """Return the report as a JSON object, listing at most VIOLATIONS_SHOWN_MAX violations."""
        return {
            "drill": self.name,
            "claim": self.details.claim,
            "command": self.details.command,
            "machine": self.details.machine,
            "began": self.details.began,
            "cluster": self.cluster or None,
            "setting": self.setting,
            "held": self.held,
            "interrupted": self.interrupted,
            "verdict": self.verdict,
            "seed": self.seed,
            "violation_count": len(self.violations),
            "violations": [violation.to_json() for violation in self.violations[:VIOLATIONS_SHOWN_MAX]],
            "faults": [fault.to_json() for fault in self.faults],
            "temporary_aborts": self.temporary_aborts,
            "figures": {name: round_for_json(value) for name, value in self.figures.items()},
            **self.more,
            "directory": str(self.directory) if self.directory else None,
        }


def summarize_audit(figures: Mapping[str, int | float]) -> str:
    """Summarize how many transactions, nodes and banks the audit compared."""
    parts = {name: figures[name] for name in ("committed", "aborted", "never_attempted", "undecided")}
    check(sum(parts.values()) == figures["transactions"], f"{figures['transactions']} transactions are not {parts}")
    always = ("committed", "aborted")
    named = ", ".join(f"{count} {name.replace('_', ' ')}" for name, count in parts.items() if count or name in always)
    return (
        f"{figures['transactions']} transactions, {named}; {figures['nodes_asked']} nodes and "
        f"{figures['banks']} banks agree, to the cent"
    )


def client_figures(history: History) -> dict[str, int | float]:
    """Return the commit latency percentiles and the longest gap between commits."""
    latencies = history.latencies_ms()
    return {
        "commit_latency_ms_p50": percentile(latencies, 50),
        "commit_latency_ms_p99": percentile(latencies, 99),
        "longest_pause_s": history.longest_pause_s,
    }


def failover_figures(faults: Sequence[FaultRecord]) -> dict[str, int | float]:
    """Return statistics on the time from losing a leader to the first commit in a later term."""
    times = [fault.first_commit_s for fault in faults if fault.first_commit_s is not None]
    if not times:
        return {}
    return {
        "failovers": len(times),
        "failover_s_p50": percentile(times, 50),
        "failover_s_p99": percentile(times, 99),
        "failover_s_max": max(times),
    }


def round_for_json(value: float | int | None) -> float | int | None:
    """Round a float to six decimal places. NaN becomes None, because JSON cannot represent it."""
    if isinstance(value, float):
        return round(value, 6) if value == value else None
    return value
