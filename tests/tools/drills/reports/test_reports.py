"""Option validation, verdicts and the JSON form of reports."""

import json
import math
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftcoord.errors import ConfigError, Halt
from raftcoord.tools.bench import cluster as bench
from raftcoord.tools.bench.cluster import Measurement
from raftcoord.tools.bench.measurement import BenchOptions, BenchReport
from raftcoord.tools.demos.demo import DemoOptions, describe_payments
from raftcoord.tools.drills import trial
from raftcoord.tools.drills.catalog import get_drill
from raftcoord.tools.drills.options import DrillOptions
from raftcoord.tools.drills.reports.report import DrillReport, FaultRecord, client_figures, failover_figures
from raftcoord.tools.drills.rig.audit import AuditViolation
from raftcoord.tools.drills.rig.client_history import History
from raftcoord.tools.drills.rig.cluster import ClusterPlan, assign_banks_to_processes
from raftcoord.tools.drills.rig.orders import OrderGenerator
from raftcoord.types import TxId

HELD = {
    "transactions": 3,
    "committed": 2,
    "aborted": 1,
    "never_attempted": 0,
    "undecided": 0,
    "nodes_asked": 3,
    "banks": 4,
}


def test_passing_verdict_summarizes_audit() -> None:
    report = DrillReport("kill-leader", (), HELD, 1)
    assert report.verdict.startswith("HELD: kill-leader: 3 transactions, 2 committed, 1 aborted; 3 nodes and 4 banks")


def test_verdict_counts_must_add_up() -> None:
    figures = {**HELD, "transactions": 1003, "committed": 1000, "never_attempted": 2}
    report = DrillReport("kill-leader", (), figures, 1)
    assert "1003 transactions, 1000 committed, 1 aborted, 2 never attempted; 3 nodes" in report.verdict
    with pytest.raises(Halt, match="1004 transactions are not"):
        _ = replace(report, figures={**figures, "transactions": 1004}).verdict


def test_demo_summary_counts_failed_attempts() -> None:
    figures = {**HELD, "orders_paid": 2, "moved_cents": 1_50}
    said = "paid 2 orders, 1.50 in all, each exactly once"
    assert describe_payments(figures) == f"{said}; failed attempts that were retried: 1 (1 aborted)"
    more = {**figures, "transactions": 6, "never_attempted": 3}
    assert describe_payments(more) == (
        f"{said}; failed attempts that were retried: 4 (1 aborted, 3 refused before anything was attempted)"
    )
    assert describe_payments({**figures, "transactions": 2, "aborted": 0}) == said
    with pytest.raises(Halt, match="one committed transaction"):
        describe_payments({**figures, "orders_paid": 3})


def test_wall_time_includes_setup_and_teardown(monkeypatch: pytest.MonkeyPatch) -> None:
    def run(*_: Any, **__: Any) -> DrillReport:
        time.sleep(0.05)
        return DrillReport("kill-leader", (), HELD, 1)

    monkeypatch.setattr(trial, "run_on_cluster", run)
    work: Any = None
    assert trial.run_and_report(ClusterPlan(3, 1), work).figures["wall_s"] >= 0.05


def test_failed_report_includes_txid_and_directory() -> None:
    txid = TxId.new()
    broken = (AuditViolation("lost", txid, "n2 says UNDECIDED"), AuditViolation("money", None, "1.00 was created"))
    report = DrillReport("kill-all", broken, {"x": math.nan}, 1, Path("/t"), [FaultRecord("kill -9", 1.23456)])
    assert report.verdict == f"BROKEN: kill-all: lost of transaction {txid}: n2 says UNDECIDED (and 1 more)"
    written = json.loads(json.dumps(report.to_json(), allow_nan=False))
    assert written["violations"][0] == {"kind": "lost", "txid": str(txid), "what": "n2 says UNDECIDED"}
    assert written["faults"][0]["at_s"] == 1.235
    assert written["figures"] == {"x": None}
    assert written["directory"] == "/t"


def test_failover_figures_count_only_leader_losses() -> None:
    faults = [
        FaultRecord("a", 0.0, first_commit_s=0.4),
        FaultRecord("b", 1.0),
        FaultRecord("c", 2.0, first_commit_s=0.8),
    ]
    assert failover_figures(faults) == {
        "failovers": 2,
        "failover_s_p50": 0.4,
        "failover_s_p99": 0.8,
        "failover_s_max": 0.8,
    }
    assert failover_figures(faults[1:2]) == {}


def test_latency_is_nan_for_empty_history() -> None:
    assert math.isnan(client_figures(History())["commit_latency_ms_p50"])


@pytest.mark.parametrize(
    ("good", "bad"),
    [
        ({"duration_s": 1.0}, {"duration_s": 0.99}),
        ({"duration_s": 86_400.0}, {"duration_s": 86_401.0}),
        ({"duration_s": 15.0}, {"duration_s": math.nan}),
        ({"rate": 0.1}, {"rate": 0.09}),
        ({"rate": 20_000.0}, {"rate": 20_001.0}),
        ({"nodes": 3}, {"nodes": 1}),
        ({"nodes": 7}, {"nodes": 4}),
        ({"rounds": 1}, {"rounds": 0}),
        ({"rounds": 10_000}, {"rounds": 10_001}),
    ],
)
def test_drill_options_enforce_bounds(good: dict[str, Any], bad: dict[str, Any]) -> None:
    get_drill("kill-leader").check(DrillOptions(**good))
    with pytest.raises(ConfigError, match=r"must be from|needs 3|; use "):
        get_drill("kill-leader").check(DrillOptions(**bad))


@pytest.mark.parametrize(
    ("good", "bad"),
    [
        ({"nodes": 1}, {"nodes": 2}),
        ({"count": 1}, {"count": 0}),
        ({"count": 1_000_000}, {"count": 1_000_001}),
        ({"in_flight": 1}, {"in_flight": 0}),
        ({"in_flight": 1024}, {"in_flight": 1025}),
        ({"databases": True, "in_flight": 2}, {"databases": True, "in_flight": 1}),
        ({"databases": True, "in_flight": 16}, {"databases": True, "in_flight": 17}),
    ],
)
def test_demo_options_enforce_bounds(good: dict[str, Any], bad: dict[str, Any]) -> None:
    DemoOptions(**good)
    with pytest.raises(ConfigError, match=r"must be from|needs 3|; use "):
        DemoOptions(**bad)


@pytest.mark.parametrize(
    ("good", "bad"),
    [
        ({"in_flight": (1,)}, {"in_flight": (1, 0)}),
        ({"in_flight": (4096,)}, {"in_flight": (4097,)}),
        ({"in_flight": (1, 2)}, {"in_flight": ()}),
        ({"seconds": 0.1}, {"seconds": 0.09}),
        ({"seconds": 3600.0}, {"seconds": 3601.0}),
        ({"nodes": 5}, {"nodes": 6}),
    ],
)
def test_bench_options_enforce_bounds(good: dict[str, Any], bad: dict[str, Any]) -> None:
    BenchOptions(**good)
    with pytest.raises(ConfigError, match=r"must be from|needs 3|; use "):
        BenchOptions(**bad)


@pytest.mark.parametrize(("kills", "nodes"), [(0, 3), (10_001, 3), (1, 1), (1, 4)])
def test_failover_benchmark_rejects_invalid_arguments(kills: int, nodes: int) -> None:
    with pytest.raises(ConfigError):
        bench.bench_failover(kills, nodes)


def test_measurements_serialize_to_json() -> None:
    measured = Measurement("decide through the leader", "n1", 64, 5.0, 100, 20.0, 1.0, 2.0, math.nan)
    written = json.loads(json.dumps(BenchReport("decide", 3, (measured,)).to_json(), allow_nan=False))
    assert written["results"][0]["rate_per_s"] == 20.0
    assert written["results"][0]["latency_ms_max"] is None


def test_home_bank_gets_its_own_process() -> None:
    opening = OrderGenerator(1, banks=5).opening_balances()
    assert assign_banks_to_processes(opening, 2) == {
        "bank-home": ("bank-home",),
        "banks-1": ("bank-aa", "bank-cc", "bank-ee"),
        "banks-2": ("bank-bb", "bank-dd"),
    }
    assert assign_banks_to_processes(OrderGenerator(1, banks=1).opening_balances(), 2) == {
        "bank-home": ("bank-home",),
        "bank-aa": ("bank-aa",),
    }
