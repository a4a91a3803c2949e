"""Every metric used in docs/monitoring/ is exported, and every alert has instructions."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.pages import check_generated
from tests.support.paths import ROOT

pytest.importorskip("uvicorn")
pytest.importorskip("starlette")
pytest.importorskip("prometheus_client")

import yaml
from prometheus_client.core import Metric
from prometheus_client.parser import text_string_to_metric_families

from raftcoord.admin.doctor.clocks import ClockOffset, check_horizon
from raftcoord.admin.doctor.findings import Row, Severity
from raftcoord.api.operations import NODE
from raftcoord.api.reports.overdue_metrics import collect_overdue_work
from raftcoord.core.tables.decisions import Decide
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.core.tables.sagas import BeginStep
from raftcoord.limits import RETENTION_MS_DEFAULT
from raftcoord.rpc.codes import RpcError
from raftcoord.telemetry.counters import BranchTally
from raftcoord.telemetry.metrics import BranchMetrics, _collect_certificates
from raftcoord.types import TxId, Verdict
from tests.node.http.http_port import served_over_http
from tests.node.world import NOW_MS, Bank, Caller, new_txid
from tests.support.metric_page import metric_page

REAL_TIME = True

MONITORING = ROOT / "docs" / "monitoring"
WITH_TLS = {"raftcoord_certificate_expiry_timestamp_seconds", "raftcoord_certificate_overdue_timestamp_seconds"}
"""tests/tls/test_http.py reads it."""
WITH_BACKLOG = {"raftcoord_overdue_jobs"}
"""tests/resolver/test_overdue_work.py reads it."""

NAME = re.compile(r"\b(?:raftcoord|process)_\w+")


def tally() -> BranchTally:
    """Return the metrics of a failed branch that belongs to both a participant and a resource."""
    made = BranchTally("a", list, lambda: 0)
    made.nodes, made.reachable = (lambda: 1), True
    made.losses = made.invalid_payloads = lambda: 0
    made.record_failure("unreachable")
    return made


async def scrape_leader() -> list[Metric]:
    """Return the metrics of a leader that has committed, aborted and refused a request."""
    async with served_over_http() as world:
        world.served.consensus.offsets = {world.log.nodes[1].name: 5}
        world.served.consensus.links = {world.log.nodes[1].name: {"match": 1}}
        await Bank("a").join(world.served)
        await world.post("submit", txid=str(new_txid()), payloads={"a": 1})
        await Bank("b", prepare=RpcError("internal", "a bug")).join(world.served)
        await world.post("submit", txid=str(new_txid()), payloads={"b": 1})
        await world.post("complete", txid=str(new_txid()))
        return list(text_string_to_metric_families((await world.http.get("/metrics")).text))


@pytest.fixture
def _disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Where the node of these tests would write."""
    monkeypatch.chdir(tmp_path)
    Path("unused/n1").mkdir(parents=True)


@pytest.mark.usefixtures("_disk")
async def test_every_referenced_metric_is_exported() -> None:
    families = [*await scrape_leader(), *BranchMetrics([tally()]).collect()]
    samples = {sample.name for family in families for sample in family.samples} | WITH_TLS | WITH_BACKLOG
    rules = yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"][0]["rules"]
    panels = json.loads((MONITORING / "grafana.json").read_text())["panels"]
    read = [rule["expr"] for rule in rules] + [target["expr"] for panel in panels for target in panel["targets"]]
    assert len(read) > 25
    assert {name for expression in read for name in NAME.findall(expression)} <= samples


@pytest.mark.usefixtures("_disk")
async def test_metric_reference_is_up_to_date() -> None:
    rules = yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"][0]["rules"]
    nodes = {each.name: each for each in await scrape_leader() if each.name.startswith("raftcoord_")}
    nodes |= {each.name: each for each in collect_overdue_work({})}  # the scrape has no overdue jobs to show labels
    nodes["raftcoord_outstanding_branches"].add_sample("raftcoord_outstanding_branches", {"branch": "a"}, 0)  # likewise
    page = metric_page(rules, nodes.values(), BranchMetrics([tally()]).collect(), _collect_certificates())
    check_generated("metrics", page)


@pytest.mark.usefixtures("_disk")
async def test_in_doubt_counter_starts_at_zero() -> None:
    async with served_over_http() as world:
        text = (await world.http.get("/metrics")).text
    for operation in ("submit", "saga", "decide", "resolve"):
        assert f'raftcoord_refused_requests_total{{error="InDoubt",operation="{operation}"}} 0.0' in text


@pytest.mark.usefixtures("_disk")
async def test_saga_that_holds_the_horizon_is_reported_until_its_step_is_closed() -> None:
    async with served_over_http() as world:
        caller = await Caller.of(world.served)

        async def advance_and_check() -> tuple[float, Row]:
            world.log.append(AdvanceHorizon(NOW_MS - RETENTION_MS_DEFAULT))
            families = text_string_to_metric_families((await world.http.get("/metrics")).text)
            (lag,) = (each.samples[0] for each in families if each.name == "raftcoord_horizon_lag_seconds")
            status = await caller.ask(NODE.method)
            (row,) = check_horizon({"n1": status}, {"n1": ClockOffset(0, 1)}, NOW_MS, RETENTION_MS_DEFAULT)
            return lag.value, row

        txid = new_txid(NOW_MS - RETENTION_MS_DEFAULT - 3_600_000)
        world.log.append(BeginStep(txid, "flights", 7))
        world.log.append(Decide(txid, Verdict.ABORT, (), "", "", NOW_MS))
        lag_s, row = await advance_and_check()
        assert (lag_s, row.verdict) == (3600, Severity.WARNING)
        assert f"txn why {txid}" in row.fix

        await caller.ask("close", [[txid, ["flights"]]], "ann", "the airline is down")
        lag_s, row = await advance_and_check()
        assert (lag_s, row.verdict) == (0, Severity.OK)


def test_every_alert_has_instructions() -> None:
    rules = yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"][0]["rules"]
    for rule in rules:
        description = rule["annotations"]["description"]
        assert "Run `" in description, rule["alert"]
        assert "docs/" not in description, "the reader of an alert does not have the docs"


FIRING = {
    "RaftcoordNoLeader": "raftcoord_has_leader 0",
    "RaftcoordNodeDown": "up 0",
    "RaftcoordInDoubt": 'raftcoord_refused_requests_total{error="InDoubt"} 0+1x20',
    "RaftcoordOpenTooLong": "raftcoord_open_oldest_age_seconds 61",
    "RaftcoordHorizonHeld": "raftcoord_horizon_lag_seconds 601+60x20",
    "RaftcoordDamage": "raftcoord_damages 1",
    "RaftcoordLedgerCorrupt": "raftcoord_ledger_corrupt 1",
    "RaftcoordSlowDisk": 'raftcoord_sync_seconds_bucket{le="0.1"} 0 raftcoord_sync_seconds_bucket{le="1"} 0+9x20'
    ' raftcoord_sync_seconds_bucket{le="+Inf"} 0+9x20',
    "RaftcoordDiskFull": "raftcoord_disk_free_bytes 1e9",
    "RaftcoordNodeBehind": 'raftcoord_peer_behind_entries{peer="n2"} 1001',
    "RaftcoordQueueFull": (
        'raftcoord_queue_length{queue="proposals"} 9 raftcoord_queue_length_max{queue="proposals"} 10'
    ),
    "RaftcoordConnectionLimit": (
        'raftcoord_connections{kind="instances"} 1024 raftcoord_connections_max{kind="instances"} 1024'
    ),
    "RaftcoordElections": "raftcoord_leader_changes_total 0+1x20",
    "RaftcoordClock": 'raftcoord_clock_ahead_seconds{peer="n2"} -2',
    "RaftcoordCertificate": f"raftcoord_certificate_expiry_timestamp_seconds {29 * 86400}",
    "RaftcoordPreparedTooLong": 'raftcoord_prepared_oldest_age_seconds{branch="a"} 61',
    "RaftcoordParticipantAlone": 'raftcoord_connected_nodes{branch="a"} 0',
    "RaftcoordParticipantFailing": 'raftcoord_branch_aborts_total{branch="a",cause="participant_failed"} 0+1x20',
    "RaftcoordLostCommits": 'raftcoord_branch_problem{branch="a",problem="lost_commits"} 1x20',
    "RaftcoordResourceUnreachable": 'raftcoord_resource_reachable{branch="a"} 0',
    "RaftcoordBranchProblem": 'raftcoord_branch_problem{branch="a",problem="no_resolver"} 1',
    "RaftcoordOverdueWork": 'raftcoord_overdue_oldest_age_seconds{branch="a",work="undos"} 11',
    "RaftcoordLeftAlone": 'raftcoord_left_alone_branches{branch="a"} 1',
}
"""Per-minute samples that fire exactly one alert each. 0+1x20 increases by one, 20 times."""

HARMLESS_ABORTS = {
    'cause="voted_no"': "0+100x20",
    'cause="unavailable",code="seat-held"': "0+100x20",
    'cause="participant_failed"': "0 0 50+0x18",
}
"""Refusals and a single burst of failures, which fire no alert."""


def test_every_alert_has_firing_samples() -> None:
    rules = yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"][0]["rules"]
    assert list(FIRING) == [rule["alert"] for rule in rules]


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool of Prometheus is not installed")
def test_alerts_fire_on_their_samples(tmp_path: Path) -> None:
    tests = []
    for name, samples in [*FIRING.items(), ("RaftcoordSlowDisk", "raftcoord_disk_hang_seconds 6+60x20")]:
        words = samples.split()
        series = [
            {"series": _of_job(metric), "values": values if "x" in values else f"{float(values):g}+0x20"}
            for metric, values in zip(words[::2], words[1::2], strict=True)
        ]
        tests.append({"interval": "1m", "input_series": series, "promql_expr_test": [_going_off(name)]})
    for overdue_s, expected in ((60, _going_off("RaftcoordCertificate")), (3600, {"expr": "ALERTS"})):
        series = [
            {"series": _of_job(f"raftcoord_certificate_{kind}_timestamp_seconds"), "values": f"{value}+0x20"}
            for kind, value in (("expiry", 7200), ("overdue", overdue_s))
        ]
        tests.append({"interval": "1m", "input_series": series, "promql_expr_test": [expected | {"eval_time": "15m"}]})
    for labels, values in HARMLESS_ABORTS.items():
        series = [{"series": _of_job(f'raftcoord_branch_aborts_total{{branch="a",{labels}}}'), "values": values}]
        silent = {"expr": 'count_over_time(ALERTS{alertstate="firing"}[15m])', "eval_time": "15m"}
        tests.append({"interval": "1m", "input_series": series, "promql_expr_test": [silent]})
    written = tmp_path / "tests.yml"
    written.write_text(yaml.safe_dump({"rule_files": [str(MONITORING / "alerts.yml")], "tests": tests}))
    done = subprocess.run(["promtool", "test", "rules", written], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def _of_job(metric: str) -> str:
    name, _, labels = metric.partition("{")
    return f'{name}{{job="raftcoord",instance="n1",{labels or "}"}'


def _going_off(name: str) -> dict[str, object]:
    expected = {"labels": f'{{alertname="{name}"}}', "value": 1}
    return {"expr": 'count by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "15m", "exp_samples": [expected]}


def test_dashboard_panels_have_valid_layout() -> None:
    panels = json.loads((MONITORING / "grafana.json").read_text())["panels"]
    taken: set[tuple[int, int]] = set()
    for panel in panels:
        place = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(place["x"], place["x"] + place["w"])
            for y in range(place["y"], place["y"] + place["h"])
        }
        assert not cells & taken, panel["title"]
        assert place["x"] + place["w"] <= 24
        taken |= cells
    assert len({panel["id"] for panel in panels}) == len(panels)


@pytest.mark.usefixtures("_disk")
async def test_block_latency_is_recorded_once() -> None:
    async with served_over_http() as world:
        txid = str(TxId.new(new_txid().ms - 6000, bytes(10)))
        for _ in range(2):
            await world.post("decide", txid=txid, verdict="COMMIT", branches=["a", "b"])
        text = (await world.http.get("/metrics")).text
        assert sum((await world.http.get("/v1/node")).json()["durations"]) == 1
    assert 'raftcoord_transaction_seconds_bucket{le="5.0",outcome="COMMITTED"} 0.0' in text
    assert 'raftcoord_transaction_seconds_count{outcome="COMMITTED"} 1.0' in text
