"""The image's health check works, and a node runs as a container's first process."""

import os
import shutil
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from raftcoord.config import Address, Config
from raftcoord.node.health import check_node
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.processes.ports import find_free_ports
from tests.deploy.files import HEALTH_CHECK
from tests.support.shell import raftcoord
from tests.tls.world import with_certificates


@pytest.mark.nightly
@pytest.mark.cluster
def test_image_health_check_detects_paused_node(tmp_path: Path) -> None:
    made = with_certificates(tmp_path, 1)
    port, unused = find_free_ports(2)
    proxy = f"http://127.0.0.1:{unused}"  # containers inherit the host's proxy, which cannot reach the node
    (node,) = made.nodes
    config = replace(made, nodes=(replace(node, http=Address("127.0.0.1", port)),))
    assert config.path is not None
    config.path.write_text(config.to_yaml())

    def is_healthy() -> bool:
        environment = {**os.environ, "RAFTCOORD_LIVEZ": f"https://127.0.0.1:{port}/livez", "https_proxy": proxy}
        return (
            subprocess.run(
                [sys.executable, *HEALTH_CHECK[1:]], env=environment, capture_output=True, check=False
            ).returncode
            == 0
        )

    cluster = LocalCluster(config, throwaway=True)
    cluster.start("n1")
    try:
        assert is_healthy()
        cluster.pause("n1")
        assert not is_healthy()
    finally:
        cluster.kill("n1")


@pytest.mark.cluster
@pytest.mark.parametrize("options", [[], ["--http"]], ids=["client port", "http port"])
def test_health_check_uses_configured_ports(options: list[str], tmp_path: Path) -> None:
    file = ["-c", str(tmp_path / "cluster.yaml")]
    assert raftcoord("init", "--nodes", "1", *options, *file).code == 0
    cluster = LocalCluster(Config.load(tmp_path), throwaway=True)
    cluster.start("n1")
    try:
        check_node(["n1", *file])
    finally:
        cluster.kill("n1")
    with pytest.raises(OSError, match="refused"):
        check_node(["n1", *file])


STARTING = """
import sys, time
from raftcoord.node import main

def read(*given, **more):
    print("reading", flush=True)
    for _ in range(12_000):  # a signal that arrives just before a sleep is handled only after it
        time.sleep(0.05)

main.NodeDb.open = read
sys.exit(main.main(sys.argv[1:]))
"""


def test_node_as_pid_1_handles_sigterm_during_startup(tmp_path: Path) -> None:
    """PID 1 ignores signals that have no handler, and loading a large ledger takes minutes."""
    own = ["unshare", "--pid", "--fork", "--kill-child"]
    if shutil.which("unshare") is None or subprocess.run([*own, "true"], capture_output=True, check=False).returncode:
        pytest.skip("only root makes processes of their own here, with unshare of util-linux")
    config = write_local_config(tmp_path).path
    with subprocess.Popen([*own, sys.executable, "-c", STARTING, str(config), "n1"], stdout=subprocess.PIPE) as outer:
        try:
            assert outer.stdout is not None
            assert outer.stdout.readline() == b"reading\n"
            (first,) = Path(f"/proc/{outer.pid}/task/{outer.pid}/children").read_text().split()
            os.kill(int(first), signal.SIGTERM)
            assert outer.wait(20) == 128 + signal.SIGTERM
        finally:
            outer.kill()
