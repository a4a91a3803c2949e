"""The commands and the program of docs/operations/clusters.md run as written."""

import os
import re
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

from raftcoord.config import Config
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.processes.local_cluster import LocalCluster
from tests.support.pages import block

RAFTCOORD = Path(sys.executable).with_name("raftcoord")
READY = """
jobs -p > pids
for _ in $(seq 600); do [ "$(grep -c ' ready$' out)" = 2 ] && break; sleep 0.05; done
"""


@pytest.mark.nightly
@pytest.mark.cluster
@pytest.mark.skipif(not RAFTCOORD.exists(), reason="the command raftcoord is not installed beside this Python")
def test_clusters_page_runs_as_written(tmp_path: Path) -> None:
    (tmp_path / "pay.py").write_text(block("python clusters pay.py"))
    start, use, stop = (block(f"sh clusters {name}") for name in ("start", "use", "stop"))
    script = f"set -em; exec > out 2> err\n{start}{READY}{use}{stop}wait\n"
    path = os.pathsep.join([str(RAFTCOORD.parent), os.environ["PATH"]])
    try:
        done = subprocess.run(
            ["bash", "-c", script], cwd=tmp_path, env={**os.environ, "PATH": path}, timeout=120, check=False
        )
        shown = (tmp_path / "out").read_text()
        assert done.returncode == 0, shown + (tmp_path / "err").read_text()
    finally:
        for pid in (tmp_path / "pids").read_text().split() if (tmp_path / "pids").exists() else ():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        for name in ("east", "west"):
            if (tmp_path / name / "cluster.yaml").exists():
                LocalCluster(Config.load(tmp_path / name)).stop_all()
    assert "order 4711 was COMMITTED by east\n" in shown
    with closing(sqlite3.connect(tmp_path / "orders.db")) as database:
        orders = database.execute("SELECT cluster, txid FROM orders").fetchall()
    assert {cluster for cluster, _ in orders} == {"east", "west"}
    assert sorted(re.findall(r"^([0-9a-f]{32}) +COMMITTED", shown, re.M)) == sorted(txid for _, txid in orders)
    bank = SqliteParticipant(tmp_path / "bank.db")
    assert bank.balances() == {"alice": 10_000 - 100 * len(orders)}
    bank.close()
