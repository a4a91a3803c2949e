"""scripts/fleet.py measures a small fleet, whose submits all commit."""

import json
import subprocess
import sys

import pytest

from tests.support.paths import ROOT


@pytest.mark.cluster
@pytest.mark.skipif(sys.platform != "linux", reason="the script reads the CPU time of other processes")
def test_small_fleet_commits_through_a_rolling_restart() -> None:
    options = ["--instances=5", "--instances-per-host=3", "--clients=10", "--rate=20", "--seconds=2", "--tls"]
    ended = subprocess.run(
        [sys.executable, ROOT / "scripts" / "fleet.py", *options],
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    results = json.loads(ended.stdout)
    assert results["instance_hosts"] == 2
    assert results["node_cpu_ms_per_transaction"] > 0
    assert results["elections_after_kill"] >= 1
    assert results["committed_during_restarts"] > 0
    assert results["failed_without_fault"] == results["failed_during_restarts"] == {}
