"""A cluster on separate simulated machines (machines.py) survives a lost machine and a lossy network."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from raftcoord.config import Config
from raftcoord.processes import commands
from raftcoord.processes.certificates import ensure_certificates
from tests.judges.networks.machines import Machines, skip_without_machines
from tests.support.paths import ROOT
from tests.support.until import until

pytestmark = [pytest.mark.nightly, pytest.mark.cluster]

NODES = ("n1", "n2", "n3")
CLIENTS = 8
UNPLUG_COUNT = int(os.environ.get("RAFTCOORD_VANISHED", "6"))
"""Number of times to unplug the leader's machine."""

PAUSE_S_MAX = 5.0
"""Maximum client stall. A longer stall means that the client waited for TCP to time out."""


class Cluster:
    """Runs nodes and clients (clients.py) on ``machines``. With ``tls``, the nodes listen on all addresses."""

    def __init__(self, machines: Machines, directory: Path, open_files: ExitStack, tls: bool) -> None:
        self.machines = machines
        path = directory / "cluster.yaml"
        nodes = "".join(
            f"  - {{name: {name}, peer: '{machines.addresses[name]}:7401', client: '{machines.addresses[name]}:7501'"
            f"{', listen: 0.0.0.0' if tls else ''}}}\n"
            for name in NODES
        )
        opened = "tls: certs" if tls else "allow_remote: true"
        path.write_text(f"cluster: machines\ndata_dir: data\n{opened}\nnodes:\n{nodes}")
        if tls:
            ensure_certificates(Config.load(path))
        for name in NODES:
            log = open_files.enter_context((directory / f"{name}.log").open("w"))
            machines.run(name, commands.node(path, name), log)
        command = [sys.executable, "-m", "tests.judges.networks.clients", str(path), str(CLIENTS)]
        self._clients = machines.run("clients", command, subprocess.PIPE, cwd=ROOT)

    def ask(self, what: str) -> Any:
        assert self._clients.stdin is not None
        assert self._clients.stdout is not None
        self._clients.stdin.write(f"{what}\n")
        self._clients.stdin.flush()
        return json.loads(self._clients.stdout.readline())

    def leader(self, *, other_than: str = "") -> str:
        """Wait for a leader other than ``other_than``, and return its name."""
        return str(until(lambda: (name := self.ask("leader")) != other_than and name, "there is another leader"))


@pytest.fixture(params=[False, True], ids=["plain", "tls"])
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    skip_without_machines()
    with ExitStack() as open_files, Machines([*NODES, "clients"]) as machines:
        yield Cluster(machines, tmp_path, open_files, request.param)


class StallTracker:
    """Tracks each client's longest time without a decision."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.longest_s = [0.0] * CLIENTS
        cluster.ask("report")

    def have_ended(self) -> bool:
        """Whether every client has made decisions since the last call."""
        clients = self._cluster.ask("report")
        self.longest_s = [
            max(known, client["longest_s"]) for known, client in zip(self.longest_s, clients, strict=True)
        ]
        return all(client["decided"] for client in clients)


def test_clients_fail_over_when_leader_is_unplugged(cluster: Cluster) -> None:
    pauses_s: list[float] = []
    for _ in range(UNPLUG_COUNT):
        leader = cluster.leader()
        until(StallTracker(cluster).have_ended, "every client decides")
        cluster.machines.unplug(leader)
        pauses = StallTracker(cluster)
        until(pauses.have_ended, "every client decides without the leader's machine", PAUSE_S_MAX)
        pauses_s += pauses.longest_s
        assert cluster.leader(other_than=leader)
        cluster.machines.plug_in(leader)
    pauses_s.sort()
    told = ", ".join(f"p{share} {pauses_s[len(pauses_s) * share // 100] * 1000:.0f}" for share in (50, 90, 99))
    print(
        f"\nthe first decision of {CLIENTS} clients after the leader's machine had vanished {UNPLUG_COUNT} "
        f"times (ms): {told}"
    )


def test_lossy_network_does_not_change_outcomes(cluster: Cluster) -> None:
    cluster.leader()
    decided: list[str] = []

    def has_enough() -> bool:
        decided.extend(txid for client in cluster.ask("report") for txid in client["decided"])
        return len(decided) >= 300

    with ExitStack() as slow_links:
        for name in NODES:
            slow_links.enter_context(cluster.machines.slow_link(name, delay_ms=5, jitter_ms=3, loss_percent=2))
        cluster.ask("report")
        until(has_enough, "300 decisions on slow links", seconds=60)
    assert cluster.ask(" ".join(["outcomes", *decided])) == {name: ["COMMITTED"] for name in NODES}
