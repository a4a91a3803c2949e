"""``raftcoord up`` in the foreground stops its node when a signal ends it."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster
from tests.support.new_process import NewProcess
from tests.support.until import until

pytestmark = [pytest.mark.cluster, pytest.mark.real_start, pytest.mark.slow("it starts nodes")]


def signal_up(name: str, moment: str, options: list[str], has_nohup: bool) -> list[str]:
    """Return the processes that are running after the signal."""
    command = [sys.executable, "-c", "from raftcoord_cli.entry import main; main()"]
    subprocess.run([*command, "init", "--nodes", "1"], check=True)
    cluster = LocalCluster(Config.load(Path("cluster.yaml").absolute()))
    signal.signal(signal.SIGHUP, signal.SIG_IGN if has_nohup else signal.SIG_DFL)
    with (log := Path("up.txt")).open("w") as output:
        up = subprocess.Popen([*command, "up", *options], stdout=output, stderr=output)
    try:
        until(lambda: cluster.pid("n1") if moment == "starting" else "n1 |" in log.read_text())
        up.send_signal(signal.Signals[name])
        try:
            up.wait(2 if has_nohup or (options and name == "SIGHUP") else 60)
        except subprocess.TimeoutExpired:
            return ["up", "n1"] if cluster.pid("n1") else ["up"]
        return ["n1"] if cluster.pid("n1") else []
    finally:
        up.kill()
        cluster.stop_all()


@pytest.mark.parametrize(
    ("name", "moment", "options"),
    [
        ("SIGTERM", "starting", []),
        pytest.param("SIGTERM", "starting", ["--restart"], marks=pytest.mark.nightly),
        pytest.param("SIGHUP", "starting", [], marks=pytest.mark.nightly),
        pytest.param("SIGHUP", "running", [], marks=pytest.mark.nightly),
    ],
)
def test_signal_leaves_no_node(in_new_process: NewProcess, name: str, moment: str, options: list[str]) -> None:
    assert in_new_process(signal_up, name, moment, options, False) == []


@pytest.mark.nightly
def test_nohup_and_service_survive_hangup(in_new_process: NewProcess) -> None:
    assert in_new_process(signal_up, "SIGHUP", "running", [], True) == ["up", "n1"]
    assert in_new_process(signal_up, "SIGHUP", "running", ["--restart"], False) == ["up", "n1"]


@pytest.mark.nightly
@pytest.mark.parametrize("options", [[], ["--restart"]])
def test_sigterm_stops_running_node(in_new_process: NewProcess, options: list[str]) -> None:
    assert in_new_process(signal_up, "SIGTERM", "running", options, False) == []
