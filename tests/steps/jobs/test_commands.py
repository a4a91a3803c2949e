"""``raftcoord job``, ``txn why --key`` and ``raftcoord worker``."""

import json
import sqlite3
import subprocess
import sys
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Refused, testing
from raftcoord._internal.env import wall_ms
from tests.steps.provider import Provider, confirm, fail_once
from tests.steps.shop import EACH, SQLITE, Cli, Crash, Shop, buy
from tests.support.paths import program_environment
from tests.support.until import until


@EACH
def test_job_commands_manage_failing_undo(shop: Shop, provider: Provider, cli: Cli) -> None:
    assert cli("job", "ls") == "no undo or task is failing or overdue\n"
    fail_once(provider.hooks, "refund", OSError("status 503"))
    buy(shop, KeyError)
    (row,) = json.loads(cli("job", "ls", "-o", "json"))["jobs"]
    assert (row["id"], row["state"], row["last_error"]) == (provider.calls[0], "undoing", "OSError: status 503")
    shop.store.steps.update("1 = 1", due_ms=wall_ms() + 10**6)
    assert cli("job", "retry", row["id"]) == "1 job is due now\n"
    assert shop.steps()[0].due_ms <= wall_ms()
    assert "add -y" in cli("job", "give-up", row["id"], "--why", "by hand", code=2)
    cli("job", "give-up", row["id"], "--why", "by hand", "--as", "ops", "-y")
    assert "is finished" in cli("job", "retry", row["id"], code=2)
    buy(shop)
    assert (shop.run_worker(), provider.refunded) == ([], [])
    text = cli("txn", "why", "--key", "o'rder 4711")
    expected = ("scope alice in orders: COMMITTED", "KeyError", "by ops: by hand", "committed", "committed", "done")
    assert all(part in line for part, line in zip(expected, text.splitlines(), strict=True)), text
    assert "secret" not in text
    assert "is not stored" in cli("txn", "why", "--key", "o'rder 4711", "--scope", "bob")


@SQLITE
def test_step_in_its_grace_period_is_shown_and_kept(shop: Shop, provider: Provider, cli: Cli) -> None:
    buy(shop, Crash)
    assert "undone unless" in cli("txn", "why", "--key", "o'rder 4711")
    assert "does not need an undo yet" in cli("job", "give-up", provider.calls[0], "--why", "x", "-y", code=2)
    assert json.loads(cli("job", "retry", "--all", "-o", "json")) == {"retried": 0}
    shop.store.steps.update("1 = 1", due_ms=wall_ms() - 60_000)
    assert "check that a worker is running" in cli("job", "ls")
    shop.run_worker()
    assert "failed: its program ended" in cli("txn", "why", "--key", "o'rder 4711")


@SQLITE
def test_held_undo_is_retried_after_confirmation(shop: Shop, provider: Provider, cli: Cli) -> None:
    fail_once(provider.hooks, "refund", Refused("disputed"))
    buy(shop, KeyError)
    assert "held for an operator" in cli("job", "ls")
    assert "add -y" in cli("job", "retry", provider.calls[0], code=2)
    assert cli("job", "retry", provider.calls[0], "-y") == "1 job is due now\n"
    assert (shop.run_worker(), provider.paid) == ([], [])


@SQLITE
def test_worker_refuses_wrong_arguments(cli: Cli) -> None:
    assert "specify the MODULE" in cli("worker", code=2)
    assert "no module 'no_shop.payments'" in cli("worker", "no_shop/payments.py", code=2)
    assert "NAME=MODULE:OBJECT" in cli("worker", "--participant", "bank", code=2)
    assert "add --to" in cli("worker", "--resolver", "--timeout", "5", code=2)


MODULE = """
import pathlib, raftcoord
from raftcoord.participants.sqlite import SqliteParticipant

@raftcoord.task(name="test-confirm", former_names="tests.steps.provider.test-confirm")
async def confirm(key, order):
    pathlib.Path(order).touch()

def bank():
    return SqliteParticipant(pathlib.Path("bank.db"))
"""


@pytest.mark.slow("it starts a process")
def test_worker_runs_tasks_relay_participant_and_resolver(tmp_path: Path) -> None:
    received: list[Any] = []

    class Hook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            received.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

    (tmp_path / "mails.py").write_text(MODULE)
    with closing(sqlite3.connect(tmp_path / "orders.db")) as connection:
        connection.execute("CREATE TABLE orders (id)")
    resources = {"orders": f"sqlite:///{tmp_path}/orders.db"}
    with testing.cluster(resources) as cluster, HTTPServer(("127.0.0.1", 0), Hook) as hook:
        command = [sys.executable, "-c", "from raftcoord_cli.entry import main; main()", "worker", "mails"]
        command += ["-c", str(cluster.config.path), "--resolver", "--participant", "bank=mails:bank"]
        command += ["--to", f"news=http://127.0.0.1:{hook.server_port}/"]
        with subprocess.Popen(command, cwd=tmp_path, env=program_environment(), stdout=subprocess.PIPE) as worker:
            try:
                ready = b"raftcoord worker ready: task test-confirm, resolver, relay news, participant bank\n"
                assert worker.stdout.readline() == ready
                with cluster.client().transaction(timeout=30) as tx:
                    tx.call("bank", [{"op": "set", "key": "alice", "amount": 1}])
                    tx.after_commit(confirm, "mailed")
                    tx.publish("news", "alice", [1])
                hook.timeout = 60
                hook.handle_request()
                until((tmp_path / "mailed").exists)
            finally:
                worker.terminate()
    assert (worker.returncode, received) == (0, [[1]])
