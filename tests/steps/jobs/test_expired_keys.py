"""``worker --once`` without a module deletes expired keys, and steps that are defined per request are freed."""

import gc
import os
import sqlite3
import subprocess
import sys
import weakref
from typing import Any

import pytest

import raftcoord
from raftcoord import limits
from tests.support.new_process import NewProcess

COMMAND = [sys.executable, "-P", "-c", "from raftcoord_cli.entry import main; main()"]

pytestmark = pytest.mark.slow("each test starts one or more processes")


def open_shop() -> sqlite3.Connection:
    os.environ.update(RAFTCOORD_URL="none", RAFTCOORD_RESOURCES="shop=sqlite:///shop.db")
    return sqlite3.connect("shop.db")


def run_worker_without_module(options: list[str]) -> dict[str, Any]:
    @raftcoord.task(name="mail")
    def mail(key: str) -> None:
        pass

    def buy(tx: Any) -> None:
        tx.enlist(db, "shop")
        tx.after_commit(mail)

    db = open_shop()
    with raftcoord.Client.from_env() as client:
        for key in "01":
            client.run(buy, key=key)
    with db:
        db.execute("UPDATE rc_keys SET due_ms = 1 WHERE request_key = '1'")
        db.executemany(
            "INSERT INTO rc_keys (request_key, scope, fingerprint, txid, at_ms, due_ms) VALUES (:n, '', '', :n, 1, :n)",
            [{"n": number} for number in range(2, 2 * limits.JOB_PAGE_ROWS + 2)],
        )
    tasks = db.execute("SELECT * FROM rc_tasks").fetchall()
    worker = subprocess.run([*COMMAND, "worker", *options], capture_output=True, text=True, check=False)
    assert db.execute("SELECT * FROM rc_tasks").fetchall() == tasks != []
    assert "specify the MODULE" in worker.stderr
    return {"code": worker.returncode, "deleted": db.execute("SELECT request_key FROM rc_keys").fetchall() == [("0",)]}


def test_one_run_deletes_all_expired_keys_and_leaves_jobs_unchanged(in_new_process: NewProcess) -> None:
    assert in_new_process(run_worker_without_module, ["--once"]) == {"code": 0, "deleted": True}
    assert in_new_process(run_worker_without_module, []) == {"code": 2, "deleted": False}


def clean_unused_database() -> list[Any]:
    db = open_shop()
    worker = subprocess.run([*COMMAND, "worker", "--once"], capture_output=True, text=True, check=False)
    return [worker.returncode, "has no keys" in worker.stderr, db.execute("SELECT name FROM sqlite_master").fetchall()]


def test_cleanup_creates_no_tables(in_new_process: NewProcess) -> None:
    assert in_new_process(clean_unused_database) == [0, True, []]


def keeps_most_steps(requests: int) -> bool:
    def buy(tx: Any) -> None:
        @raftcoord.step(name="charge")
        def charge(key: str) -> None:
            pass

        @charge.undo
        def refund(key: str, result: None) -> None:
            pass

        alive.add(charge)
        tx.enlist(db, "shop")
        tx.step(charge)

    db = open_shop()
    alive = weakref.WeakSet[object]()
    with raftcoord.Client.from_env() as client:
        for number in range(requests):
            client.run(buy, key=str(number))
        gc.collect()
        return len(alive) > requests / 2


def test_steps_that_are_defined_per_request_are_freed(in_new_process: NewProcess) -> None:
    assert in_new_process(keeps_most_steps, 20) is False
    assert in_new_process(keeps_most_steps, 1) is True  # a worker needs the latest definition
