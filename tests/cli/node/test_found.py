"""``node run --no-founding`` and ``found``, with real processes."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raftcoord import Client
from raftcoord.config import Config
from raftcoord.node.health import check_node
from raftcoord.processes.ports import find_free_ports
from raftcoord_cli.main import main
from tests.support.until import until

pytestmark = pytest.mark.real_start


class Nodes:
    """The nodes of one cluster.yaml, which run with --no-founding."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "cluster.yaml"
        self.running: dict[str, subprocess.Popen[str]] = {}

    def configure(self, *names: str) -> None:
        ports = iter(find_free_ports(2 * len(names)))
        rows = [f'{{name: {n}, peer: "127.0.0.1:{next(ports)}", client: "127.0.0.1:{next(ports)}"}}' for n in names]
        self.path.write_text(f"cluster: demo\ndata_dir: data\nnodes: [{', '.join(rows)}]\n")

    def start(self, *names: str) -> None:
        for name in names:
            command = [str(Path(sys.executable).with_name("raftcoord")), "node", "run", name, "--no-founding"]
            with self.path.with_name(f"{name}.log").open("w") as log:
                self.running[name] = subprocess.Popen(
                    [*command, "-c", self.path], stdout=subprocess.PIPE, stderr=log, text=True
                )
        for name in names:
            stdout = self.running[name].stdout
            assert stdout is not None
            assert "ready" in stdout.readline()

    def kill(self, *names: str) -> None:
        for name in names:
            with self.running.pop(name) as process:
                process.kill()

    def wipe(self, *names: str) -> None:
        self.kill(*names)
        for name in names:
            shutil.rmtree(self.path.parent / "data" / name)

    def run(self, *arguments: str) -> tuple[int, Any]:
        done = CliRunner().invoke(main, [*arguments, "-c", str(self.path), "-o", "json"])
        return done.exit_code, json.loads(done.stdout)

    def wait_for_ledger(self) -> None:
        """``found`` returns as soon as one node has the cluster id. Wait until all have it."""
        with Client.from_config(Config.load(self.path)) as client:
            until(lambda: all(isinstance(each, dict) and each["cluster"] for each in client.admin.nodes().values()))

    def awaiting(self) -> list[str]:
        with Client.from_config(Config.load(self.path)) as client:
            return [
                name
                for name, each in client.admin.nodes().items()
                if isinstance(each, dict) and each["awaits_founding"]
            ]


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    made = Nodes(tmp_path)
    yield made
    made.kill(*made.running)


def test_single_node_waits_for_found(nodes: Nodes) -> None:
    nodes.configure("n1")
    nodes.start("n1")
    check_node(["n1", "--no-founding", "-c", str(nodes.path)])
    log = nodes.path.with_name("n1.log").read_text()
    assert "`raftcoord restore`" in log
    assert "`raftcoord found`" in log
    assert nodes.awaiting() == ["n1"]
    assert "raftcoord restore" in CliRunner().invoke(main, ["status", "-c", str(nodes.path)]).output
    assert "raftcoord restore" in str(nodes.run("doctor"))
    for command in ("status", "doctor"):
        assert "upgrade" not in CliRunner().invoke(main, [command, "-c", str(nodes.path)]).output
    assert "journalctl -u raftcoord-node@n1" in str(nodes.run("node", "logs", "n1"))
    code, first = nodes.run("found")
    assert (code, first["created"]) == (0, True)
    assert nodes.run("found") == (0, {**first, "created": False})


def test_found_needs_every_node_and_never_creates_a_second_ledger(nodes: Nodes) -> None:
    nodes.configure("n1", "n2", "n3")
    nodes.start("n1", "n2")
    code, error = nodes.run("found", "--timeout", "0")
    assert code == 5
    assert "n3" in str(error)
    assert nodes.awaiting() == ["n1", "n2"]
    nodes.start("n3")
    assert CliRunner().invoke(main, ["status", "-c", str(nodes.path)]).output.count("--no-founding") == 1
    code, first = nodes.run("found")
    assert (code, first["created"]) == (0, True)
    nodes.wait_for_ledger()
    nodes.wipe("n3")
    nodes.start("n3")
    assert nodes.run("found") == (0, {**first, "created": False})
    assert nodes.awaiting() == ["n3"]
    assert nodes.run("node", "replace", "n3", "--yes")[0] == 0
    assert nodes.awaiting() == []


@pytest.mark.slow("it restarts two of three nodes")
def test_lost_majority_is_advised_to_recover_instead_of_replace(nodes: Nodes) -> None:
    def show(command: str) -> str:
        return " ".join(CliRunner().invoke(main, [command, "-c", str(nodes.path)]).output.split())

    recover = "`raftcoord recover` on the machine of n1"
    nodes.configure("n1", "n2", "n3")
    nodes.start("n1", "n2", "n3")
    assert nodes.run("found")[0] == 0
    nodes.wait_for_ledger()
    assert "raftcoord recover" not in show("status")
    nodes.wipe("n2", "n3")
    until(lambda: nodes.run("status")[0] == 5)
    assert recover in show("status")
    nodes.start("n2", "n3")
    until(lambda: all(link["refused"] for link in nodes.run("status")[1]["nodes"][0]["peers"].values()))
    for text in (show("status"), show("doctor")):
        assert recover in text
        assert "node replace" not in text, text
