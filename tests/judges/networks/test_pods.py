"""The Kubernetes cluster.yaml on simulated machines: nodes find each other by name after an address change."""

import json
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import IO

import pytest

from raftcoord.config import Config
from raftcoord.processes import commands
from raftcoord.processes.certificates import ensure_certificates
from tests.judges.networks.machines import WITH_HOSTS, Machines, skip_without_machines
from tests.support.until import until

pytestmark = [pytest.mark.nightly, pytest.mark.cluster]

CLUSTER = "cluster: shop\ndata_dir: data\ntls: certs\nnodes:\n" + "".join(
    f"  - {{name: {pod}, peer: '{pod}.raftcoord:7401', client: '{pod}.raftcoord:7501', listen: 0.0.0.0}}\n"
    for pod in ("raftcoord-0", "raftcoord-1", "raftcoord-2")
)


def test_pod_rejoins_with_new_ip_address(tmp_path: Path) -> None:
    skip_without_machines()
    path, hosts = tmp_path / "cluster.yaml", tmp_path / "hosts"
    path.write_text(CLUSTER)
    config = Config.load(path)
    ensure_certificates(config)
    pods = {f"pod{number}": node for number, node in enumerate(config.nodes)}

    with ExitStack() as open_files, Machines([*pods, "operator"]) as machines:
        log = open_files.enter_context((tmp_path / "log").open("w"))

        def write_hosts_file() -> None:
            hosts.write_text("".join(f"{machines.addresses[pod]} {node.peer.host}\n" for pod, node in pods.items()))

        def run(machine: str, command: Sequence[str], output: IO[str] | int) -> subprocess.Popen[str]:
            return machines.run(machine, [*WITH_HOSTS, str(hosts), *command], output)

        def all_are_connected() -> bool:
            status = [str(Path(sys.executable).with_name("raftcoord")), "status", "-o", "json", "-c", str(path)]
            answer, _ = run("operator", status, subprocess.PIPE).communicate(timeout=30)
            nodes = json.loads(answer).get("nodes", [])
            return [sum(peer["up"] for peer in node.get("peers", {}).values()) for node in nodes] == [2, 2, 2]

        write_hosts_file()
        running = {pod: run(pod, commands.node(path, node.name), log) for pod, node in pods.items()}
        until(all_are_connected, "every node is connected to the others")

        running["pod0"].send_signal(signal.SIGTERM)
        assert running["pod0"].wait(30) == 0
        assert not all_are_connected()
        machines.move("pod0", "10.71.0.50")
        write_hosts_file()
        run("pod0", commands.node(path, pods["pod0"].name), log)
        until(all_are_connected, "every node is connected to the others")
