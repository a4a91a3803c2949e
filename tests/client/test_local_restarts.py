"""A local client restarts its node and its resolver, unless a command has stopped them."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from raftcoord import AsyncClient, Client, ConfigError, State, TxId, Unavailable, Verdict
from raftcoord.config import Config
from raftcoord.processes import commands, supervisor
from raftcoord.processes.autostart import locked_directory
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.processes.supervisor import LocalSupervisor
from tests.support.shell import raftcoord
from tests.support.until import until

pytestmark = [pytest.mark.real_start, pytest.mark.cluster]

READY = "echo raftcoord node n1 ready; exec sleep 60"
FAILS = "echo the disk is full; exit 1"


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    made = tmp_path / "my data"
    yield made
    if (made / "cluster.yaml").exists():
        LocalCluster(Config.load(made)).stop_all()


def supervisors() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "raftcoord supervisor"]


@pytest.mark.slow("it starts a node and a resolver twice")
def test_supervisor_restarts_after_crash_but_not_after_down(directory: Path) -> None:
    with Client.local(directory, {"orders": f"sqlite:///{directory.parent}/orders.db"}) as client:
        cluster, txid = LocalCluster(Config.load(directory)), TxId.new()
        assert client.decide(txid, Verdict.COMMIT, timeout=20)
        assert cluster.kill("n1")
        assert cluster.resolver.kill()
        assert client.status(txid, timeout=30).state is State.COMMITTED
        until(lambda: cluster.resolver.pid, "the resolver runs again")

        assert raftcoord("down", "-c", str(directory)).code == 0
        advice = f"node n1 was stopped by a command .* `raftcoord up -d -c '{directory}'`"
        with pytest.raises(Unavailable, match=advice), client.transaction(timeout=1) as tx:
            tx.call("stock", {})
        with pytest.raises(Unavailable, match=advice):
            client.status(txid, timeout=0.2)
        assert (cluster.pid("n1"), cluster.resolver.pid) == (None, None)
    until(lambda: not supervisors(), "the thread has ended with the client")


class StandIn:
    """A cluster whose processes are shell scripts, which start in milliseconds."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        write_local_config(directory, 1, "shop")
        self.file = directory / "cluster.yaml"
        self.file.write_text(f"{self.file.read_text()}resources:\n  - {{name: a, url: 'sqlite:///a.db'}}\n")
        os.utime(self.file, (0, 0))
        self.script = directory / "script"
        self.behave(READY)

    def behave(self, script: str) -> None:
        self.script.write_text(f"echo >> '{self.script}.starts'; {script}")

    @property
    def starts(self) -> int:
        return len(Path(f"{self.script}.starts").read_text())

    @property
    def cluster(self) -> LocalCluster:
        return LocalCluster(Config.load(self.file))


@pytest.fixture
def stand_in(directory: Path, monkeypatch: pytest.MonkeyPatch) -> StandIn:
    """Provide a stub cluster with a running node."""
    made = StandIn(directory)
    monkeypatch.setattr(commands, "python", lambda *_: ["sh", str(made.script)])
    made.cluster.start_all()
    made.cluster.config.node("n1").data_dir.mkdir()
    return made


def check_later(watching: LocalSupervisor, stand_in: StandIn, now: float = 0.0) -> None:
    """Run a supervisor check with the restart rate limit expired."""
    for path in stand_in.cluster.config.data_dir.glob("*.pid"):
        os.utime(path, (1, 1))
    watching.restart_dead_processes(now)


@pytest.mark.nightly
def test_restart_backoff_grows_and_resets(stand_in: StandIn) -> None:
    watching = LocalSupervisor(stand_in.file)
    stand_in.behave(FAILS)
    stand_in.cluster.kill("n1")
    tried = []
    for now in range(0, 1400, 5):
        before = stand_in.starts
        check_later(watching, stand_in, now / 10)
        tried += [now / 10] * (stand_in.starts - before)
    pauses = [later - earlier for earlier, later in pairwise(tried)]
    assert pauses[:7] == pytest.approx([2, 3, 5, 9, 17, 31, 31], abs=1)
    assert "the automatic restart failed (node n1 did not start: the disk is full)" in watching.advice()

    stand_in.behave(READY)
    for now in 1000, 1005:
        check_later(watching, stand_in, now)
        watching.restart_dead_processes(now)
        assert "restart failed" not in watching.advice()
        assert stand_in.cluster.kill("n1")


def test_restart_limit_is_shared_between_programs(stand_in: StandIn, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "PAUSE_S_MIN", 60.0)
    stand_in.behave(FAILS)
    stand_in.cluster.kill("n1")
    check_later(LocalSupervisor(stand_in.file), stand_in)
    for _ in range(5):
        LocalSupervisor(stand_in.file).restart_dead_processes(0.0)
    assert stand_in.starts == 2


@pytest.mark.parametrize("command", [("down",), ("node", "stop", "n1")])
@pytest.mark.parametrize("has_died", [False, True])
def test_stopped_node_stays_down_until_started(stand_in: StandIn, command: tuple[str, ...], has_died: bool) -> None:
    watching, cluster = LocalSupervisor(stand_in.file), stand_in.cluster
    if has_died:
        cluster.kill("n1")
    assert raftcoord(*command, "-c", str(stand_in.file)).code == 0
    check_later(watching, stand_in)
    assert not cluster.process("n1").restart()  # a program that had seen the dead node before the command
    assert stand_in.starts == 1
    cluster.start("n1")
    cluster.kill("n1")
    check_later(watching, stand_in)
    assert cluster.pid("n1") is not None


@pytest.mark.parametrize("reason", ["paused", "data removed", "directory removed", "closed"])
def test_supervisor_skips_ineligible_nodes(stand_in: StandIn, reason: str) -> None:
    watching, cluster = LocalSupervisor(stand_in.file), stand_in.cluster
    watching.restart_dead_processes(0.0)
    assert cluster.pause("n1") if reason == "paused" else cluster.kill("n1")
    pid = cluster.pid("n1")
    os.utime(cluster.process("n1").pid_path, (1, 1))
    removed = {"data removed": cluster.config.node("n1").data_dir, "directory removed": stand_in.file.parent}.get(
        reason
    )
    if removed:
        shutil.rmtree(removed)
    if reason == "closed":
        watching.close()
    watching.restart_dead_processes(0.0)
    assert cluster.pid("n1") == pid
    assert not removed or (not removed.exists() and str(removed) in watching.advice())


@pytest.mark.parametrize("how", ["kill", "stop"])
def test_stop_does_not_wait_for_replacement_process(
    stand_in: StandIn, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    process, other, send = stand_in.cluster.process("n1"), stand_in.cluster.process("n1"), os.kill

    def send_and_restart(pid: int, number: int) -> None:
        send(pid, number)
        if stand_in.starts == 1:
            until(other.restart, "a program has restarted the node")

    monkeypatch.setattr(os, "kill", send_and_restart)
    assert getattr(process, how)()
    assert other.is_ours


def test_restart_is_skipped_during_concurrent_start(stand_in: StandIn) -> None:
    stand_in.cluster.kill("n1")
    with locked_directory(stand_in.file.parent):
        check_later(LocalSupervisor(stand_in.file), stand_in)
    assert stand_in.starts == 1


@pytest.mark.parametrize(
    ("release", "is_replaced"),
    [(None, True), ([0, 1, 9, 2**40], True), ("damaged", True), ("earlier build", True), ([0, 100, 0, 0], False)],
)
def test_outdated_resolver_is_replaced(stand_in: StandIn, release: object, is_replaced: bool) -> None:
    cluster = stand_in.cluster
    assert cluster.start_resolver()
    assert not cluster.start_resolver()
    record = json.loads(cluster.resolver.pid_path.read_text())
    *version, installed_s = record.pop("release")
    if release is not None:
        record["release"] = [*version, installed_s - 1] if release == "earlier build" else release
    cluster.resolver.pid_path.write_text(json.dumps(record))
    assert stand_in.cluster.start_resolver() is is_replaced
    assert cluster.resolver.pid is not None
    assert (cluster.resolver.pid != record["pid"]) is is_replaced
    assert not stand_in.cluster.start_resolver()


def test_async_client_restarts_resolver_until_closed(stand_in: StandIn) -> None:
    client = AsyncClient.local(stand_in.file.parent)
    try:
        assert stand_in.cluster.resolver.kill()
        until(lambda: stand_in.cluster.resolver.pid, "the resolver runs again")
    finally:
        asyncio.run(client.close())
    until(lambda: not supervisors(), "the thread has ended with the client")


FORKS = """
import asyncio, os, sys, threading, warnings
import raftcoord
from raftcoord.processes.autostart import locked_directory

warnings.simplefilter("ignore")
watches = lambda: sum(thread.name == "raftcoord supervisor" for thread in threading.enumerate())
directory = sys.argv[1]
client, unused = raftcoord.Client.local(directory), raftcoord.AsyncClient.local(directory)

async def use():
    async with unused:
        print("child", watches(), flush=True)

with locked_directory(directory):  # as during a restart
    if (child := os.fork()) == 0:
        client.close()
        asyncio.run(use())
        raftcoord.Client.local(directory).close()
        os._exit(0)
print("parent", os.waitpid(child, 0)[1], watches())
"""


def test_fork_keeps_supervisor_and_leaks_no_lock(stand_in: StandIn) -> None:
    stand_in.cluster.start_resolver()
    command = [sys.executable, "-c", FORKS, str(stand_in.file.parent)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert (done.stdout, done.stderr) == ("child 1\nparent 0 2\n", "")


@pytest.mark.parametrize("executable", ["/bin/false", "", None, "system"])
def test_embedded_interpreter_passes_on_module_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, executable: str | None
) -> None:
    (tmp_path / "only_here.py").write_text("import sys; print('raftcoord node x ready:', sys.prefix)")
    monkeypatch.syspath_prepend(tmp_path)
    if executable == "system":  # mod_wsgi names the first Python in PATH
        executable = str(Path(sys.base_exec_prefix, "bin", "python3"))
        monkeypatch.setattr(sys, "orig_argv", [])
    monkeypatch.setattr(sys, "executable", executable)
    process = LocalCluster(write_local_config(tmp_path, 1), node_module="only_here").process("n1")
    process.start()
    process.wait_ready()
    assert process.log_path.read_text() == f"raftcoord node x ready: {sys.prefix}\n"


def test_missing_interpreter_error_suggests_raftcoord_up(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "executable", "prefix", "base_exec_prefix":
        monkeypatch.setattr(sys, name, str(directory / "frozen"))
    with pytest.raises(ConfigError, match=r"sys\.executable .* is not Python.* raftcoord up -d -c"):
        Client.local(directory)
