"""A drill's text report gives the claim, actions and result, and ends with the rerun command."""

import math
import shlex

import pytest
from click.testing import CliRunner

from raftcoord.tools.drills import catalog
from raftcoord.tools.drills.catalog import DRILLS
from raftcoord.tools.drills.drill import Drill
from raftcoord.tools.drills.faults.failpoints import NodeCrashPoint
from raftcoord.tools.drills.options import FLAGS, DrillOptions
from raftcoord.tools.drills.reports.report import DrillReport, FaultRecord, OnEvent
from raftcoord.tools.drills.reports.text import describe_actions, format_figure
from raftcoord.tools.drills.rig.audit import AuditViolation
from raftcoord.types import TxId
from raftcoord_cli.main import main

TXID = TxId.new()


def storm(options: DrillOptions, on_event: OnEvent) -> DrillReport:
    broken = [AuditViolation("lost", TXID, "n2 says UNDECIDED")] if options.seed == 13 else []
    faults = [FaultRecord("kill -9 of n1", 1.26, "n1 started again", 2.94)]
    figures = {"committed": 1234, "commit_latency_ms_p99": 3.25, "longest_pause_s": 0.314}
    return DrillReport(
        "storm", broken, figures, options.seed, None, faults, if_held="all agree", setting="3 nodes, 200 orders/s"
    )


@pytest.fixture(autouse=True)
def _added(monkeypatch: pytest.MonkeyPatch) -> None:
    drill = Drill("storm", "for a test", "No outcome is lost.", run=storm, takes=frozenset({"duration_s", "rate"}))
    monkeypatch.setitem(DRILLS, "storm", drill)


def test_report_sections_appear_in_order() -> None:
    result = CliRunner().invoke(main, ["drill", "run", "storm", "--duration", "2.5", "--rate", "50", "--seed", "7"])
    heads = ["Claim", "Actions", "Result", "Figures", "To repeat it"]
    lines = result.stdout.splitlines()
    assert [line for line in lines if line in heads] == heads
    after = {head: lines[lines.index(head) + 1].strip() for head in heads}
    assert after["Claim"] == "No outcome is lost."
    assert after["Actions"] == "3 nodes, 200 orders/s"
    assert "at 1.3 s: kill -9 of n1; at 2.9 s: n1 started again" in result.stdout
    assert after["Result"] == "Every promise was kept: all agree"
    assert after["To repeat it"] == "raftcoord drill run storm --seed 7 --duration 2.5 --rate 50"
    assert "seed 7, raftcoord " in result.stdout
    assert lines[-1] == "HELD: storm: all agree"


def test_report_counts_failpoint_hits() -> None:
    report = DrillReport("storm", [], {}, 1, more={"points": {NodeCrashPoint.VOTED: 2, NodeCrashPoint.REPLIED: 1}})
    assert describe_actions(report) == [
        "points that were hit: 2 x after the votes, before the proposal; 1 x after the reply, before delivery"
    ]


def test_violations_appear_before_figures() -> None:
    result = CliRunner().invoke(main, ["drill", "run", "storm", "--seed", "13"])
    found = result.stdout.partition("Result")[2].partition("Figures")[0]
    assert "1 broken promise" in found
    assert f"lost {TXID}: n2 says UNDECIDED" in found


def test_rerun_command_reproduces_options(monkeypatch: pytest.MonkeyPatch) -> None:
    options = DrillOptions(
        seed=5, nodes=5, duration_s=2.5, transfers=7, pairs=("a-b", "c d"), few=True, victims=("server",), lanes=2
    )
    everything = Drill("storm", "", run=storm, takes=frozenset(FLAGS))
    monkeypatch.setitem(DRILLS, "storm", everything)
    command = catalog.run_drill("storm", options).details.command
    given: list[DrillOptions] = []

    def keeps(options: DrillOptions, on_event: OnEvent) -> DrillReport:
        given.append(options)
        return storm(options, on_event)

    monkeypatch.setitem(DRILLS, "storm", Drill("storm", "", run=keeps, takes=frozenset(FLAGS)))
    result = CliRunner().invoke(main, shlex.split(command)[1:])
    assert (result.exit_code, given) == (0, [options]), result.output


@pytest.mark.parametrize(
    ("name", "value", "label", "written"),
    [
        ("commit_latency_ms_p50", 45.97, "latency of a commit, median", "46.0 ms"),
        ("commits_per_s", 187.44, "commits", "187.4 per second"),
        ("opening_cents", 123456, "money before", "1,234.56"),
        ("something_new_s_max", 1.5, "something new, longest", "1.50 s"),
        ("faults", 12345, "faults", "12,345"),
        ("failover_s_p50", math.nan, "from the loss of a leader to the next commit, median", "none"),
    ],
)
def test_figure_has_label_and_unit(name: str, value: float, label: str, written: str) -> None:
    assert format_figure(name, value) == (label, written)


def test_every_drill_has_a_claim() -> None:
    assert all(drill.claim.endswith(".") for drill in DRILLS.values())
