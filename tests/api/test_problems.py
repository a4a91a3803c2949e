"""What follows from the reports that nodes have received: the sentences that every view shows."""

from __future__ import annotations

from typing import Any

from raftcoord import Unavailable, limits
from raftcoord.api.problems import Problem, ProblemKind, ReportRequest, problems_of

SILENT_MS = limits.REPORT_SILENT_MS


def report(name: str, ago_ms: int = 100, reporter: str = "a", **said: Any) -> dict[str, Any]:
    return {**ReportRequest(name, reporter)._asdict(), "ago_ms": ago_ms, **said}


def node(*reports: dict[str, Any], uptime_s: float = 300.0, **said: Any) -> dict[str, Any]:
    """How a node describes itself, as far as it matters here."""
    about = {"resources": ["ledger"], "participants": [], "absent": [], "uptime_s": uptime_s}
    return {**about, "reports": list(reports), **said}


def only(*nodes: dict[str, Any]) -> Problem:
    """The one problem that they have."""
    (problem,) = problems_of({f"n{number}": each for number, each in enumerate(nodes)})
    return problem


def test_a_database_that_a_resolver_reaches_is_no_problem() -> None:
    assert problems_of({"n1": node(report("ledger")), "n2": Unavailable("connection refused")}) == []


def test_the_newest_report_counts_whichever_node_has_it() -> None:
    old = report("ledger", 5 * SILENT_MS, trouble="it cannot be reached: refused")
    assert problems_of({"n1": node(old), "n2": node(report("ledger")), "n3": node()}) == []


def test_a_resolver_that_stops_reporting_is_missed_after_a_while() -> None:
    assert problems_of({"n1": node(report("ledger", SILENT_MS - 1))}) == []
    problem = only(node(report("ledger", 41_000)), node(report("ledger", 42_000)))
    assert problem.kind is ProblemKind.NO_RESOLVER
    assert problem.text.startswith("No resolver has reported on ledger for 41 s.")
    assert problem.text.endswith("raftcoord resolver run")


def test_missing_report_names_its_start_time_and_older_releases() -> None:
    problem = only(node(uptime_s=300))
    assert problem.what == "No resolver has reported on ledger since the nodes started 5 min ago."
    assert "or it runs an earlier release that sends no reports" in problem.why
    assert problems_of({"n1": node(uptime_s=3)}) == []


def test_without_databases_or_with_nodes_of_an_earlier_release_nothing_is_missed() -> None:
    assert problems_of({"n1": node(resources=[])}) == []
    assert problems_of({"n1": {"uptime_s": 300.0, "participants": []}}) == []


def test_a_database_that_no_resolver_reaches_is_named_with_the_reason() -> None:
    away = report("ledger", trouble="it cannot be reached: refused", trouble_ms=7_000)
    problem = only(node(away))
    assert problem.kind is ProblemKind.UNREACHABLE
    assert problem.text.startswith("The resolver has had no access to ledger for 7 s. It cannot be reached: refused.")
    assert problems_of({"n1": node(away, report("ledger", reporter="b"))}) == [], "another resolver reaches it"


def test_branches_that_stay_prepared_are_counted_with_the_age_of_the_oldest() -> None:
    assert problems_of({"n1": node(report("ledger", prepared=50, prepared_ms=300))}) == []
    problem = only(node(report("ledger", prepared=2, prepared_ms=180_000, left="rc1.a: no right to end it")))
    assert problem.kind is ProblemKind.LEFT_PREPARED
    assert problem.what == "2 branches have been prepared in ledger for up to 3 min."
    assert problem.why == "rc1.a: no right to end it."


def test_a_participant_is_away_only_if_no_node_has_it() -> None:
    here, away = node(report("ledger"), participants=["bank"]), node(report("ledger"), absent=["bank"])
    of_an_earlier_release = {"uptime_s": 300.0, "participants": ["bank"]}
    assert problems_of({"n1": here, "n2": away}) == []
    assert problems_of({"n1": of_an_earlier_release, "n2": away}) == []
    assert only(away, away).what == "bank is not connected."


def test_a_participant_reports_that_it_cannot_use_its_database() -> None:
    problem = only(node(report("ledger"), report("bank", trouble="disk full", trouble_ms=2_000), participants=["bank"]))
    assert (problem.kind, problem.branches) == (ProblemKind.UNREACHABLE, ["bank"])
    assert problem.what == "The participant has had no access to the database of bank for 2 s."
