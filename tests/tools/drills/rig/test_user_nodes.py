"""Drills on an existing cluster control nodes only through hooks, and restore the cluster afterwards."""

import json
import shlex
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from raftcoord import COMMIT, TxId
from raftcoord.client.synchronous import Client
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.tools.drills.rig.user_nodes import UserNodes
from tests.support.shell import PROGRAM, raftcoord
from tests.support.until import until

pytestmark = pytest.mark.cluster
ACTIONS = ("kill", "start", "pause", "resume")


class Staging:
    """A user's three-node cluster with one participant, and the commands that run drills on it."""

    def __init__(self, directory: Path) -> None:
        config = write_local_config(directory)
        assert config.path is not None
        self.path = config.path
        self.cluster = LocalCluster(config)
        self.hooks = [
            f"{action}={shlex.join(PROGRAM)} node {action} {{node}} -c {shlex.quote(str(self.path))}"
            for action in ACTIONS
        ]

    def drill(self, *arguments: str, hooks: Sequence[str] = ()) -> list[str]:
        given = [word for hook in hooks for word in ("--hook", hook)]
        return ["drill", "run", *arguments, "--cluster", str(self.path), "--rate", "10", *given]

    def run(self, *arguments: str, hooks: Sequence[str] = ()) -> tuple[int, dict[str, Any]]:
        ended = raftcoord(*self.drill(*arguments, hooks=hooks), "-o", "json")
        return ended.code, json.loads(ended.stdout)

    def is_restored(self) -> bool:
        """Return whether all nodes are up, no transaction is open, and only the user's participant is registered."""
        with Client.from_config(self.path) as client:
            names = [row.name for row in client.admin.participants(timeout=20.0)]
            if client.admin.transactions("open", timeout=20.0):
                return False
        return names == ["shop"] and None not in [self.cluster.pid(name) for name in ("n1", "n2", "n3")]


@pytest.fixture(scope="module")
def staging(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Staging]:
    made = Staging(tmp_path_factory.mktemp("staging"))
    try:
        made.cluster.start_all()
        made.cluster.start_participant("shop", made.path.parent / "shop.db", arguments=["--open", "till=5"])
        yield made
    finally:
        made.cluster.stop_all()


@pytest.mark.slow("the leader of a real cluster is killed under load")
@pytest.mark.nightly
def test_drill_with_hooks_passes_and_restores_cluster(staging: Staging) -> None:
    code, report = staging.run("kill-leader", "--rounds", "1", hooks=staging.hooks)
    assert (code, report["held"], report["figures"]["failovers"]) == (0, True, 1), report["verdict"]
    assert report["cluster"] == staging.cluster.config.cluster
    until(staging.is_restored, "everything is as before")


@pytest.mark.nightly
def test_participant_fault_needs_no_hooks(staging: Staging) -> None:
    code, report = staging.run("kill-participant", "--rounds", "1")
    assert (code, report["held"]) == (0, True), report["verdict"]
    until(staging.is_restored, "everything is as before")


@pytest.mark.nightly
def test_ctrl_c_twice_leaves_no_node_down(staging: Staging) -> None:
    """The first Ctrl-C starts the audit. The second skips it, but the killed node is still restarted."""
    running = subprocess.Popen(
        [*PROGRAM, *staging.drill("kill-follower", "--rounds", "1", hooks=staging.hooks)],
        stdout=subprocess.PIPE,
        text=True,
    )
    assert running.stdout is not None
    for line in running.stdout:
        if "kill -9 of n" in line and "a follower" in line and "drill" not in line and " s  kill" in line:
            break
    assert not staging.is_restored()
    for _ in range(2):
        running.send_signal(signal.SIGINT)
        time.sleep(0.05)
    running.stdout.read()
    assert running.wait() == 130
    until(staging.is_restored, "everything is as before")


@pytest.mark.nightly
def test_failing_hook_is_error_not_violation(staging: Staging) -> None:
    code, result = staging.run(
        "kill-leader", "--rounds", "1", hooks=["kill=sh -c 'echo no such unit; exit 5'", "start=true"]
    )
    assert (code, "exited with code 5" in result["error"]["message"], "no such unit" in result["error"]["message"]) == (
        1,
        True,
        True,
    )
    until(staging.is_restored, "everything is as before")


def test_dry_run_shows_hooks_without_running_them(staging: Staging) -> None:
    code, result = staging.run("pause-leader", "--dry-run", hooks=["pause=touch {node}-{host}", "resume=false"])
    (plan,) = result["would_run"]
    assert code == 0
    assert "to pause n1: touch n1-127.0.0.1" in plan["steps"]
    assert not Path("n1-127.0.0.1").exists()


def test_cleanup_completes_branches_of_drill_participants(staging: Staging) -> None:
    """Otherwise the COMMIT would stay open permanently and keep triggering alerts."""
    with Client.from_config(staging.path) as client:
        client.decide(TxId.new(), COMMIT, ["bank-zz", "shop"])
        client.decide(TxId.new(), COMMIT, ["bank-zz"])

        nodes = UserNodes(staging.cluster.config, {}, ["bank-zz"])

        def is_given_back() -> bool:
            nodes.restore()  # it asks a node that may not have the decisions yet
            return [row["outstanding"] for row in client.admin.transactions("open")] == [["shop"]]

        until(is_given_back, "only the user's participant is waited for")
        client.complete(client.admin.transactions("open")[0]["txid"], ["shop"])
    until(staging.is_restored, "everything is as before")


@pytest.mark.parametrize(
    ("arguments", "hooks", "says"),
    [
        (["bit-flip"], [], "it needs the files, the links or the databases of a throwaway cluster"),
        (["kill-leader"], [], "pass the command to kill a node"),
        (["kill-leader"], ["kill=true"], "pass the command to start a node"),
        (["kill-leader", "--nodes", "5"], [], "omit --nodes"),
        (["kill-leader"], ["slay=true"], "the actions are kill, start, stop, pause, resume"),
        (["kill-leader"], ["kill=ssh {machine}"], "{machine} is not a valid placeholder"),
        (["databases-transfers"], [], "it needs the files, the links or the databases of a throwaway cluster"),
    ],
)
def test_unsupported_drill_is_rejected_with_reason(
    staging: Staging, arguments: list[str], hooks: list[str], says: str
) -> None:
    code, result = staging.run(*arguments, hooks=hooks)
    assert (code, says in result["error"]["message"]) == (2, True), result


def test_participant_name_conflict_is_rejected(staging: Staging) -> None:
    staging.cluster.start_participant("bank-aa", staging.path.parent / "aa.db")
    try:
        code, result = staging.run("kill-participant")
        assert (code, "has a participant bank-aa" in result["error"]["message"]) == (2, True), result
    finally:
        staging.cluster.kill_participant("bank-aa")
        with Client.from_config(staging.path) as client:
            client.admin.forget_participant("bank-aa", "test")
