"""The problem messages derived from resolver and participant reports."""

from typing import Any

from raftcoord import Unavailable, limits
from raftcoord.api.reports.overdue import OverdueWork, WorkKind
from raftcoord.api.reports.problems import Problem, ProblemKind, ReportRequest, find_problems
from tests.support.statuses import IDLE_NODE

SILENT_MS = limits.REPORT_SILENT_MS


def report(name: str, ago_ms: int = 100, reporter: str = "a", **said: Any) -> dict[str, Any]:
    return {**ReportRequest(name, reporter)._asdict(), "ago_ms": ago_ms, **said}


def node(*reports: dict[str, Any], uptime_s: float = 300.0, **said: Any) -> dict[str, Any]:
    """Build a minimal node status."""
    return {**IDLE_NODE, "resources": ["ledger"], "uptime_s": uptime_s, "reports": list(reports), **said}


def only(*nodes: dict[str, Any]) -> Problem:
    """Return the single problem that these nodes report."""
    (problem,) = find_problems({f"n{number}": each for number, each in enumerate(nodes)})
    return problem


def test_reachable_database_has_no_problems() -> None:
    assert find_problems({"n1": node(report("ledger")), "n2": Unavailable("connection refused")}) == []


def test_newest_resolver_report_overrides_older_one_on_other_node() -> None:
    old = report("ledger", 5 * SILENT_MS, trouble="it cannot be reached: refused")
    assert find_problems({"n1": node(old), "n2": node(report("ledger")), "n3": node()}) == []


def test_silent_resolver_is_reported() -> None:
    assert find_problems({"n1": node(report("ledger", SILENT_MS - 1))}) == []
    problem = only(node(report("ledger", 41_000)), node(report("ledger", 42_000)))
    assert problem.kind is ProblemKind.NO_RESOLVER
    assert problem.text.startswith("No resolver has reported on ledger for 41 s.")
    assert problem.text.endswith("raftcoord resolver run")


def test_resolver_that_never_reported_is_missing_after_startup() -> None:
    problem = only(node(uptime_s=300))
    assert problem.what == "No resolver has reported on ledger since the nodes started 5 min ago."
    assert find_problems({"n1": node(uptime_s=3)}) == []


def test_no_resolver_warning_without_databases() -> None:
    assert find_problems({"n1": node(resources=[])}) == []


def test_unreachable_database_is_reported_with_reason() -> None:
    away = report("ledger", trouble="it cannot be reached: refused", trouble_ms=7_000)
    problem = only(node(away))
    assert problem.kind is ProblemKind.UNREACHABLE
    assert problem.text.startswith("The resolver has had no access to ledger for 7 s. It cannot be reached: refused.")
    assert find_problems({"n1": node(away, report("ledger", reporter="b"))}) == [], "another resolver reaches it"


def test_stuck_branches_are_reported_with_count_and_age() -> None:
    assert find_problems({"n1": node(report("ledger", prepared=50, prepared_ms=300))}) == []
    problem = only(node(report("ledger", prepared=2, prepared_ms=180_000, left="rc1.a: no right to end it")))
    assert problem.kind is ProblemKind.LEFT_PREPARED
    assert problem.what == "2 branches have been prepared in ledger for up to 3 min."
    assert problem.why == "rc1.a: no right to end it."


def test_participant_is_absent_only_if_all_nodes_agree() -> None:
    here, away = node(report("ledger"), participants=["bank"]), node(report("ledger"), absent=["bank"])
    assert find_problems({"n1": here, "n2": away}) == []
    assert only(away, away).what == "bank is not connected."


def test_participant_database_outage_is_reported() -> None:
    problem = only(node(report("ledger"), report("bank", trouble="disk full", trouble_ms=2_000), participants=["bank"]))
    assert (problem.kind, problem.branches) == (ProblemKind.UNREACHABLE, ["bank"])
    assert problem.what == "The participant has had no access to the database of bank for 2 s."


def stuck(last_error: str = "", *, leader: str | None, is_connected: bool = True) -> dict[str, Any]:
    """Build the status of a node at which bob has an overdue branch."""
    overdue = [OverdueWork(WorkKind.BRANCHES, "", 1, 20_000, is_connected, last_error, "ab" * 16)]
    where: dict[str, Any] = {"participants" if is_connected else "absent": ["bob"]}
    return node(report("bob", overdue=overdue), report("ledger"), leader=leader, **where)


def test_working_participant_is_not_blamed_without_a_leader() -> None:
    assert only(stuck(leader="n1")).branches == ["bob"]
    problem = only(stuck(leader=None))
    assert (problem.kind, problem.branches) == (ProblemKind.WAITING_FOR_LEADER, [])
    assert "bob" in problem.what


def test_failing_or_absent_participant_is_still_reported_without_a_leader() -> None:
    assert only(stuck("KeyError", leader=None)).kind is ProblemKind.OVERDUE_BRANCHES
    problems = find_problems({"n1": stuck(leader=None, is_connected=False)})
    assert [each.kind for each in problems] == [ProblemKind.NOT_CONNECTED, ProblemKind.OVERDUE_BRANCHES]


def test_working_resolver_is_not_blamed_without_a_leader() -> None:
    late = report("ledger", prepared=2, prepared_ms=60_000)
    assert only(node(late, leader=None)).kind is ProblemKind.WAITING_FOR_LEADER
    assert only(node({**late, "left": "another cluster's"}, leader=None)).kind is ProblemKind.LEFT_PREPARED


def test_forget_is_advised_only_if_every_node_has_no_undecided_vote() -> None:
    idle = node(resources=[], absent=["bob"])
    assert "participant forget bob" in only(idle, idle).run
    for other in ({**idle, "undecided_votes": {"bob": "ab" * 16}}, Unavailable("timed out")):
        (problem,) = find_problems({"n1": idle, "n2": other})
        assert "forget" not in problem.text
        assert "Keep its name and its data" in problem.todo
