"""raftcoord-local.service finishes the order of a program that systemd has stopped with its children."""

import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster
from tests.deploy.files import UNITS, unit_settings
from tests.support.paths import ROOT
from tests.support.shell import PROGRAM
from tests.support.until import until


@pytest.mark.nightly
def test_local_unit_recovers_crashed_order(tmp_path: Path) -> None:
    for name, code in re.findall(r"```python (\S+)\n(.*?)```", (ROOT / "docs/guides/quickstart.md").read_text(), re.S):
        (tmp_path / name).write_text(code)

    def books() -> str:
        return subprocess.check_output([sys.executable, "books.py"], cwd=tmp_path, text=True).strip()

    assert subprocess.call([sys.executable, "order.py"], cwd=tmp_path) == -signal.SIGKILL
    cluster = LocalCluster(Config.load(tmp_path / "raftcoord-data"))
    processes = cluster.resolver, cluster.process("n1")
    assert all([each.kill() for each in processes])  # noqa: C419 - both must end
    [line] = unit_settings(UNITS / "raftcoord-local.service", "ExecStart")
    command = [*PROGRAM, *shlex.split(line.replace("/srv/raftcoord", str(tmp_path)))[1:]]
    with subprocess.Popen(command) as unit:
        try:
            until(lambda: books() == "balance: 700 orders: 1", "the order is saved")
            for each in processes:
                assert each.stop()
            until(lambda: all(each.pid for each in processes), "both are restarted")
        finally:
            unit.terminate()
    assert (unit.returncode, cluster.stop_all()) == (0, [])
