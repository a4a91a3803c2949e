"""Human-readable descriptions of faults, results and figures, shared by the text and HTML reports."""

import math
import re
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from raftcoord.tools.drills.reports.report import INVARIANT, DrillReport, FaultRecord
from raftcoord.tools.drills.rig.orders import format_cents

FAULTS_SHOWN_MAX: Final = 20
"""Maximum number of faults to list. A long drill has thousands, which appear only in the JSON report."""

_KINDS_SHOWN_MAX: Final = 5
_ROLE_PATTERN: Final = re.compile(r"\S+, (?:the (leader) of term \d+|a (follower))")
_TEMPORARY_CLUSTER_TEXT: Final = "a temporary one, started for the drill; no other cluster was touched"


def summarize_drill(report: DrillReport) -> list[tuple[str, str]]:
    """Return (label, text) rows that summarize a drill for non-specialists."""
    details, aborted, wall_s = report.details, report.figures.get("aborted"), report.figures.get("wall_s")
    took = f"{wall_s:.0f} s, start and audit included" if wall_s else ""
    next_step = "Run the drill again without stopping it." if report.interrupted else "None."
    if report.violations and all(each.kind == INVARIANT for each in report.violations):
        next_step = (
            "The clients and the nodes agree on the outcomes, but the invariant fails. Check the participants' "
            f"functions and check_invariant. The logs and the working directory are in {report.directory}."
        )
    elif report.violations:
        next_step = (
            f"Read the broken promises below, and keep the files in {report.directory}. Then run the command in the "
            "appendix again. If it breaks a promise again, report it with the files of both runs."
        )
    effect = " They changed nothing." if report.held else ""
    rows = [
        ("Cluster", report.cluster or _TEMPORARY_CLUSTER_TEXT),
        ("Tested", details.claim),
        ("Time", ", ".join(filter(None, (details.began, took)))),
        ("Load", report.setting),
        ("Failures caused", summarize_faults(report)),
        ("Longest interruption", _format_commit_gap(report.figures.get("longest_pause_s"))),
        ("Aborted transactions", f"{aborted:,}.{effect}" if aborted else ""),
        ("Aborts other than refusals", _format_temporary_aborts(report)),
        ("Next step", next_step),
    ]
    return [row for row in rows if row[1]]


def summarize_series(results: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return (label, text) rows that summarize several drills, given the output of SeriesReport.to_json."""
    runs = results["drills"]
    figures = [run.get("figures", {}) for run in runs]
    clusters = dict.fromkeys(run.get("cluster") or "temporary ones, started for the drills" for run in runs)
    caused = sum(each.get("faults", each.get("kills")) or 0 for each in figures)
    failed = [run["drill"] for run in runs if not run["held"]]
    rows = [
        ("Result", format_verdict_counts(results)),
        ("Clusters", ", ".join(clusters)),
        ("Duration", f"{sum(each.get('wall_s') or 0 for each in figures) / 60:.1f} minutes, all drills together"),
        ("Failures caused", f"{caused:,}" if caused else ""),
        (
            "Longest interruption",
            _format_commit_gap(max((each.get("longest_pause_s") or 0 for each in figures), default=0)),
        ),
        ("Next step", f"Read the sections about {', '.join(dict.fromkeys(failed))}." if failed else "None."),
    ]
    return [row for row in rows if row[1]]


def _format_commit_gap(pause_s: float | None) -> str:
    return f"{pause_s:.2f} s without a commit" if pause_s and not math.isnan(pause_s) else ""


def _format_temporary_aborts(report: DrillReport) -> str:
    """Return a text such as "5 (3 no-answer, 2 timeout)", or "" if the aborts were not counted."""
    counts = report.temporary_aborts
    if counts is None:
        return ""
    causes = ", ".join(f"{count:,} {cause}" for cause, count in counts.items())
    return f"{sum(counts.values()):,} ({causes})" if counts else "0"


def format_verdict_counts(results: Mapping[str, Any]) -> str:
    """Return a line that counts the drills that passed, failed or did not run."""
    runs = results["drills"]
    broken, not_run = (sum(run["held"] is how for run in runs) for how in (False, None))
    parts = [f"{len(runs) - broken - not_run} of {len(runs)} drills held"]
    parts += [f"{broken} BROKEN"] if broken else []
    parts += [f"{not_run} not run"] if not_run else []
    return ", ".join(parts)


def format_result(report: DrillReport) -> str:
    """Return the number of violations as text, or a summary of the audit if there are none."""
    if count := len(report.violations):
        return f"{count} broken promise{'' if count == 1 else 's'}"
    if report.interrupted:
        return f"The drill was stopped early. No promise was broken until then: {report.audit_summary}"
    return f"Every promise was kept: {report.audit_summary}"


def describe_findings(report: DrillReport) -> list[str]:
    """Return lines for the result, the longest gap between commits, and the aborts."""
    lines = [format_result(report)]
    if not math.isnan(pause_s := report.figures.get("longest_pause_s", math.nan)):
        lines.append(f"the longest pause without a commit was {pause_s:.2f} s")
    if aborts := _format_temporary_aborts(report):
        lines.append(f"aborts other than refusals: {aborts}")
    return lines


# -- faults -----------------------------------------------------------------------------------------------------------


def summarize_faults(report: DrillReport) -> str:
    """Summarize the injected faults by kind, with counts."""
    if counts := format_kill_counts(report):
        return counts
    kinds = Counter(
        re.sub(
            "^kill -9 of ",
            "killed ",
            _ROLE_PATTERN.sub(lambda role: "the leader" if role[1] else "a follower", fault.what),
        )
        for fault in report.faults
    ).most_common()
    texts = [kind if count == 1 else f"{kind} ({count} times)" for kind, count in kinds[:_KINDS_SHOWN_MAX]]
    left = sum(count for _, count in kinds[_KINDS_SHOWN_MAX:])
    return "; ".join([*texts, *([f"{left} others"] if left else [])])


def describe_actions(report: DrillReport) -> list[str]:
    """Return lines that describe the cluster and load, the faults, and the counts of kills and crash points."""
    counts = report.more.get("points", {}).items()
    points = f"points that were hit: {'; '.join(f'{count} x {point}' for point, count in counts)}" if counts else ""
    return [
        line
        for line in (
            report.setting,
            *describe_faults(report),
            format_omitted_faults(report),
            format_kill_counts(report),
            points,
        )
        if line
    ]


def describe_faults(report: DrillReport) -> list[str]:
    """Describe when and how the first FAULTS_SHOWN_MAX faults were injected and healed."""

    def describe(fault: FaultRecord) -> str:
        healed = f"; at {fault.healed_at_s:.1f} s: {fault.healed}" if fault.healed_at_s is not None else ""
        return f"at {fault.at_s:.1f} s: {fault.what}{healed}"

    return [describe(fault) for fault in report.faults[:FAULTS_SHOWN_MAX]]


def format_omitted_faults(report: DrillReport) -> str:
    """Return a note with the number of unlisted faults, or "" if all are listed."""
    more = len(report.faults) - FAULTS_SHOWN_MAX
    return f"and {more} more faults" if more > 0 else ""


def format_kill_counts(report: DrillReport) -> str:
    """Format the kill count for each kind of process, or return "" if the drill does not count kills."""
    counts = ", ".join(f"{count} x {what}" for what, count in report.more.get("killed", {}).items())
    return f"killed: {counts}" if counts else ""


# -- figures ----------------------------------------------------------------------------------------------------------

_LABELS: Final = {
    "never_attempted": "refused before anything was attempted",
    "undecided": "without an outcome",
    "answers": "answers to clients",
    "told_an_outcome": "transactions whose outcome a client was told",
    "once_in_doubt": "transactions whose client had to ask again for the outcome",
    "repeated_requests": "requests that were repeated after an error",
    "nodes_asked": "nodes compared",
    "banks": "banks compared",
    "accounts": "accounts compared",
    "committed_orders": "sum of the committed orders",
    "moved": "money that left the home bank",
    "opening": "money before",
    "closing": "money after",
    "commit_latency": "latency of a commit",
    "commit_latency_before_faults": "latency of a commit before the first fault",
    "commit_latency_during_faults": "latency of a commit during faults",
    "longest_pause": "longest pause without a commit",
    "failovers": "leaders lost",
    "failover": "from the loss of a leader to the next commit",
    "orders_held_back": "orders held back, because too many were open",
    "load": "time under load",
    "commits": "commits",
    "wall": "time in all",
    "locks_free": "from a kill until its locks were free",
    "orders": "orders paid",
    "left_over": "time to finish everything after the last order",
    "commits_left_to_the_resolver": "commits left to the resolver",
    "told_aborted": "answers that said ABORTED",
    "asked_for": "outcomes that clients asked for",
    "hidden_by_mariadb": "branches that MariaDB listed only after a restart",
    "repeated_calls": "provider calls repeated with the same key",
    "charged_again": "further charges for the same order",
    "declined_given_up": "undos of declined cards given up",
    "payments": "payments in the databases",
}
"""Display labels, keyed by figure name without its unit and percentile. Other names are shown with spaces."""

_PERCENTILE_LABELS: Final = {"p50": "median", "p99": "99th percentile", "max": "longest"}
_UNITS: Final[Mapping[str, Callable[[float], str]]] = {
    "per_s": lambda value: f"{value:,.1f} per second",
    "ms": lambda value: f"{value:,.1f} ms",
    "s": lambda value: f"{value:,.2f} s",
    "cents": lambda value: format_cents(int(value)),
}
_FIGURE_NAME_PATTERN: Final = re.compile(r"(.+?)(?:_(per_s|ms|s|cents))?(?:_(p50|p99|max))?")


class FormattedFigure(NamedTuple):
    """A figure's label and value, formatted for display."""

    label: str
    value: str


def format_figures(figures: Mapping[str, int | float]) -> list[FormattedFigure]:
    """Format all figures for display."""
    return [format_figure(name, value) for name, value in figures.items()]


def format_figure(name: str, value: float) -> FormattedFigure:
    """Format a figure according to the unit (such as ``_ms``) and percentile (such as ``_p50``) in its name."""
    match = _FIGURE_NAME_PATTERN.fullmatch(name)
    stem, unit, rank = match.groups() if match else (name, None, None)
    label = _LABELS.get(stem, stem.replace("_", " "))
    if math.isnan(value):
        text = "none"
    elif unit is not None:
        text = _UNITS[unit](value)
    else:
        text = f"{value:,}" if isinstance(value, int) else f"{value:,.2f}"
    return FormattedFigure(f"{label}, {_PERCENTILE_LABELS[rank]}" if rank else label, text)
