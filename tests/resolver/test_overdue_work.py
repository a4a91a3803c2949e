"""Every monitoring view shows the unfinished work of processes that fail and are then killed."""

import shutil
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import pytest
import yaml

from raftcoord.config import Address, Config
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.processes.ports import find_free_ports
from tests.support.browser import CHROMIUM, browser
from tests.support.paths import ROOT, program_environment
from tests.support.shell import Shell
from tests.support.until import until

SHOP = "tests.resolver.troubled_shop"


class Expected(NamedTuple):
    branch: str
    work: str
    what: str
    error: str
    next_step: str


BROKEN = (
    Expected("orders", "undos", "1 undo of the step charge", "answered 503", "raftcoord job ls"),
    Expected("orders", "tasks", "1 call of the task confirm", "answered 503", "raftcoord job ls"),
    Expected("orders", "messages", "1 outbox message of the topic orders", "500", "raftcoord outbox ls orders"),
    Expected("voucher", "branches", "1 branch of the participant voucher", "answered 503", "raftcoord txn why"),
    Expected("points", "branches", "1 branch of the participant points", "does not respond", "Start the participant"),
)
KILLED = (
    BROKEN[0]._replace(next_step="raftcoord worker MODULE"),
    BROKEN[1]._replace(next_step="raftcoord worker MODULE"),
    BROKEN[2]._replace(next_step="raftcoord outbox run orders --to orders=URL"),
    BROKEN[3]._replace(next_step="Start the participant"),
    BROKEN[4],
)


class TroubledShop(ExitStack):
    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        config, address = write_local_config(directory, nodes=1), Address("127.0.0.1", find_free_ports(1)[0])
        text = replace(config, nodes=(replace(config.nodes[0], http=address),)).to_yaml()
        (directory / "cluster.yaml").write_text(f"{text}resources: [{{name: orders, url: 'sqlite:///orders.db'}}]\n")
        for name in ("orders", "voucher", "points"):
            sqlite3.connect(directory / f"{name}.db").execute("PRAGMA journal_mode = WAL").connection.close()
        self.url = f"http://{address}"
        self.shell = Shell(Config.load(directory / "cluster.yaml"))
        self.cluster = LocalCluster(self.shell.config, throwaway=True)
        self._http = self.enter_context(httpx.Client(base_url=self.url, trust_env=False))
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

        class Webhook(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                self.rfile.read(int(self.headers["Content-Length"]))
                self.send_response(204 if (directory / "repaired").exists() else 500)
                self.end_headers()

        webhook = self.enter_context(HTTPServer(("127.0.0.1", 0), Webhook))
        threading.Thread(target=webhook.serve_forever, daemon=True).start()
        self.callback(webhook.shutdown)
        self._commands = {
            "worker": ["worker", SHOP, "--participant", f"voucher={SHOP}:voucher"],
            "points": ["worker", "--participant", f"points={SHOP}:points"],
            "relay": ["outbox", "run", "orders", "--to", f"orders=http://127.0.0.1:{webhook.server_port}/"],
        }

    def _spawn(self, command: list[str]) -> subprocess.Popen[bytes]:
        process = self.enter_context(subprocess.Popen(command, cwd=self.directory, env=program_environment()))
        self.callback(process.kill)
        return process

    def start(self, *names: str) -> None:
        self._processes |= {name: self._spawn(self.shell.command(*self._commands[name])) for name in names}

    def kill(self, *names: str) -> None:
        for name in names:
            self._processes[name].kill()
            self._processes[name].wait()

    def place_orders(self) -> None:
        self.callback(self.cluster.stop_all)
        self.cluster.start_all()
        self.cluster.start_resolver()
        self.start("worker", "points")
        until(lambda: self.get("node")["participants"] == ["points", "voucher"])
        for number, how in enumerate(("paid", "killed", "killed_with_frozen_participant"), 4710):
            command = [sys.executable, "-m", SHOP, how, f"Order-{number}", str(self._processes["points"].pid)]
            assert self._spawn(command).wait() == (0 if how == "paid" else -9)
        self.start("relay")

    def get(self, operation: str, **params: str) -> Any:
        response = self._http.get(f"/v1/{operation}", params=params)
        assert response.is_success, response.text
        return response.json()

    def attempt(self, key: str) -> Any:
        return until(lambda: self.get("attempts", text=key)["rows"])[0]

    def ages(self) -> dict[str, str]:
        """The series of the alert's metric that are above 0."""
        lines = (
            line for line in self._http.get("/metrics").text.splitlines() if line.startswith("raftcoord_overdue_o")
        )
        return {name: value for name, value in map(str.split, lines) if float(value)}

    def check_views(self, table: tuple[Expected, ...]) -> None:
        def missing(problems: list[Any]) -> list[Expected]:
            texts = list(map(str, problems))
            return [
                row for row in table if not any(all(part in text for part in (*row[2:], " old.")) for text in texts)
            ]

        until(lambda: not missing(self.get("cluster")["problems"]), "the dashboard's problems", 100)
        assert missing(self.shell.json("status")["problems"]) == []
        assert missing([" ".join(self.shell.run("status").stdout.split())]) == []
        assert missing([row for row in self.shell.json("doctor")["rows"] if row["verdict"] != "ok"]) == []
        series = 'raftcoord_overdue_oldest_age_seconds{{branch="{}",work="{}"}}'
        assert {series.format(*row) for row in table} <= self.ages().keys()


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[TroubledShop]:
    with TroubledShop(tmp_path) as made:
        made.place_orders()
        yield made


@pytest.mark.nightly
def test_cli_and_http_api_show_failing_jobs_and_killed_request(shop: TroubledShop) -> None:
    shop.check_views(BROKEN)
    assert shop.shell.run("doctor", "--strict").code == 2
    metrics = httpx.get(f"{shop.url}/metrics", trust_env=False).text
    assert 'raftcoord_overdue_jobs{branch="orders",function="charge",work="undos"} 1.0' in metrics
    killed = shop.attempt("Order-4711")
    assert killed["state"] == "failed"
    text = shop.shell.run("txn", "why", killed["txid"]).stdout
    for part in ("voucher is called", "voucher votes yes", "step charge is called", "is not undone yet", "Order-4711"):
        assert part in text
    assert "secret" not in text
    paid = shop.get("why", txid=shop.attempt("Order-4710")["txid"])
    assert paid["state"] == "COMMITTED"
    assert "The task confirm has not finished yet" in paid["why"]
    assert "committed in a single database" in shop.shell.refusal("txn", "resolve", paid["txid"])
    job = shop.shell.json("job", "ls")["jobs"][0]
    assert f"Its transaction is {job['txid']}" in shop.shell.refusal("txn", "resolve", job["id"])
    assert f"Its transaction is {job['txid']}" in shop.shell.run("txn", "why", job["id"]).stdout


@pytest.mark.nightly
def test_cli_and_http_api_show_overdue_work_until_done(shop: TroubledShop) -> None:
    shop.check_views(BROKEN)
    shop.kill("worker", "relay", "points")
    (txid,) = (each["work"]["txid"] for each in shop.get("cluster")["problems"] if BROKEN[4].what in each["what"])
    assert shop.shell.run("txn", "resolve", txid).code == 3
    shop.check_views(KILLED)
    (shop.directory / "repaired").touch()
    shop.start("worker", "relay", "points")
    until(lambda: shop.get("cluster")["problems"] == [])
    assert shop.ages() == {}
    txid = shop.attempt("Order-4711")["txid"]
    until(lambda: "voucher undid its part" in shop.get("why", txid=txid)["why"])
    assert "The step charge was undone" in shop.get("why", txid=txid)["why"]
    paid = shop.attempt("Order-4710")["txid"]
    shop.cluster.resolver.kill()
    assert "may have committed there" in shop.get("why", txid=paid)["why"]
    assert "overdue work is not reported" in until(lambda: shop.get("cluster")["problems"])[0]["why"]
    assert shop.get("attempts", text="Order-4711")["silent"] == ["orders"]


@pytest.mark.nightly
@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool of Prometheus is not installed")
def test_alert_fires_for_each_kind_of_overdue_work(shop: TroubledShop, tmp_path: Path) -> None:
    shop.check_views(BROKEN)
    firing = {
        "expr": 'count by (branch, work) (ALERTS{alertstate="firing"})',
        "eval_time": "2m",
        "exp_samples": [{"labels": f'{{branch="{row.branch}",work="{row.work}"}}', "value": 1} for row in BROKEN],
    }
    series = [{"series": name, "values": f"{value}+60x3"} for name, value in shop.ages().items()]
    tests = [{"interval": "1m", "input_series": series, "promql_expr_test": [firing]}]
    file = tmp_path / "rules.yml"
    file.write_text(yaml.safe_dump({"rule_files": [str(ROOT / "docs/monitoring/alerts.yml")], "tests": tests}))
    assert subprocess.run(["promtool", "test", "rules", file], check=False).returncode == 0


@pytest.mark.nightly
@pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed")
def test_dashboard_shows_problems_and_finds_key(shop: TroubledShop) -> None:
    shop.check_views(BROKEN)
    with browser() as started:
        page = started.open(shop.url)
        for text in ("<Service Unavailable>", *(row.what for row in BROKEN)):
            page.until(f"document.querySelector('#needs-list').textContent.includes('{text}')")
        page.until("document.querySelector('#backlog').textContent.includes('undo of charge')")
        page.value("document.querySelector('#text').value = 'Order-4711'; document.querySelector('#text').oninput()")
        page.until("document.querySelector('#list').textContent.includes('key Order-4711')")
        page.value("document.querySelector('#list button').click()")
        page.until("document.querySelector('#one-timeline').textContent.includes('step charge is not undone yet')")
