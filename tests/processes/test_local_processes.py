"""Processes are tracked by pid file, and an unrelated process that reuses a pid is never signalled."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raftcoord.config import Config
from raftcoord.errors import ConfigError, RaftcoordError
from raftcoord.processes import local_process
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.processes.local_process import LocalProcess, inspect_process
from raftcoord_cli.main import main
from tests.support.ports import CLOSED_PORT
from tests.support.until import Stopwatch, until

pytestmark = pytest.mark.real_start

READY = "import signal; print('raftcoord node x ready: here', flush=True); signal.pause()"


class Room:
    """Provide a process factory, and stop any remaining processes after the test."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.made: list[LocalProcess] = []

    def process(self, program: str) -> LocalProcess:
        paths = (self.directory / "x.log", self.directory / "x.pid")
        self.made.append(LocalProcess("node x", [sys.executable, "-c", program], *paths))
        return self.made[-1]


@pytest.fixture
def room(tmp_path: Path) -> Iterator[Room]:
    made = Room(tmp_path / "data")
    yield made
    for process in made.made:
        process.kill()


def test_process_is_found_and_stopped_via_pid_file(room: Room) -> None:
    process = room.process(READY)
    assert process.pid is None
    process.start()
    process.wait_ready()
    again = room.process(READY)
    assert again.pid == process.pid is not None
    assert process.stop()
    assert again.pid is None
    assert not again.stop()


def test_process_runs_in_its_own_session(room: Room) -> None:
    process = room.process(READY)
    process.start()
    pid = process.pid
    assert pid is not None
    assert os.getsid(pid) == pid


def test_second_start_is_refused(room: Room) -> None:
    process = room.process(READY)
    process.start()
    pid = process.pid
    with pytest.raises(ConfigError, match=rf"node x is already running \(pid {pid}\); nothing was started"):
        room.process(READY).start()
    assert process.pid == pid


def test_ctrl_c_is_deferred_until_pid_file_exists(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise `raftcoord up` would leave behind a node that no command can stop."""
    process, begin = room.process(READY), subprocess.Popen

    def interrupted(*args: Any, **kwargs: Any) -> Any:
        begun = begin(*args, **kwargs)
        signal.raise_signal(signal.SIGINT)
        return begun

    monkeypatch.setattr(local_process.subprocess, "Popen", interrupted)
    with pytest.raises(KeyboardInterrupt):
        process.start()
    assert process.pid is not None
    assert process.stop()


def test_concurrent_starts_launch_one_process(room: Room) -> None:
    refused: list[ConfigError] = []

    def start() -> None:
        try:
            room.process(READY).start()
        except ConfigError as error:
            refused.append(error)

    threads = [threading.Thread(target=start) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(refused) == 3


def test_early_exit_reports_last_log_line(room: Room) -> None:
    process = room.process("print('noise', flush=True); raise SystemExit('port 127.0.0.1:7401 is in use')")
    process.start()
    with pytest.raises(RaftcoordError, match=r"^node x did not start: port 127\.0\.0\.1:7401 is in use$") as caught:
        process.wait_ready()
    assert not isinstance(caught.value, ConfigError)


def test_start_error_names_process_once(room: Room) -> None:
    process = room.process("raise SystemExit('node x: its disk is full')")
    process.start()
    with pytest.raises(RaftcoordError, match=r"^node x did not start: its disk is full$"):
        process.wait_ready()


def test_exit_code_2_raises_config_error(room: Room) -> None:
    process = room.process("import sys; print('bad file', file=sys.stderr); sys.exit(2)")
    process.start()
    with pytest.raises(ConfigError, match="node x did not start: bad file"):
        process.wait_ready()


@pytest.mark.skipif(sys.platform != "linux", reason="ends the first thread alone, by a system call of Linux")
def test_process_is_alive_while_any_thread_runs(room: Room) -> None:
    process = room.process(
        "import ctypes, os, platform, threading, time\n"
        "def last():\n"
        "    print('bad port', flush=True)\n"
        "    time.sleep(0.5)\n"
        "    os._exit(2)\n"
        "threading.Thread(target=last).start()\n"
        "ctypes.CDLL(None).syscall({'x86_64': 60}.get(platform.machine(), 93), 0)\n"
    )
    process.start()
    with pytest.raises(ConfigError, match="node x did not start: bad port"):
        process.wait_ready()


def test_stale_ready_line_is_ignored(room: Room) -> None:
    process = room.process(READY)
    process.start()
    process.wait_ready()
    process.kill()
    later = room.process("raise SystemExit('no')")
    later.start()
    with pytest.raises(RaftcoordError, match="did not start: no"):
        later.wait_ready()


def test_startup_timeout_points_to_log(room: Room) -> None:
    process = room.process("import signal; print('still reading', flush=True); signal.pause()")
    process.start()
    with pytest.raises(RaftcoordError, match=r"not ready after 0\.\d+ s .*look at .*x\.log"):
        process.wait_ready(timeout_s=0.5)


READER = (
    "import sys, time\n"
    "for done in range({rows}):\n"
    "    print(f'12:00 n1 INFO raftcoord.node: reading decisions: {{done}} of {rows}, for 1 s', flush=True); "
    "time.sleep(0.2)\n"
    "{end}"
)


@pytest.fixture
def busy_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Exclude time spent waiting for a CPU from the progress timeout."""
    monkeypatch.setattr(time, "monotonic", Stopwatch().seconds)


def start_and_hear(process: LocalProcess) -> None:
    """Wait for the first log line. On a busy machine, interpreter startup can exceed the progress timeout."""
    process.start()
    until(lambda: process.log_path.stat().st_size, "its first line")


@pytest.mark.usefixtures("busy_machine")
def test_progress_extends_startup_timeout(room: Room) -> None:
    process = room.process(READER.format(rows=10, end=READY))
    start_and_hear(process)
    heard: list[tuple[str, str]] = []
    process.wait_ready(timeout_s=1.0, on_reading=lambda what, reading: heard.append((what, reading)))
    assert ("node x", "reading decisions: 9 of 10, for 1 s") in heard


@pytest.mark.usefixtures("busy_machine")
def test_stalled_startup_reports_last_progress(room: Room) -> None:
    process = room.process(READER.format(rows=3, end="time.sleep(60)"))
    start_and_hear(process)
    with pytest.raises(RaftcoordError, match=r"not ready after 1 s without progress .*: reading decisions: 2 of 3"):
        process.wait_ready(timeout_s=1.0)


def test_paused_process_is_detected_and_stoppable(room: Room) -> None:
    process = room.process(READY)
    process.start()
    process.wait_ready()
    assert not process.is_paused
    assert process.pause()
    assert process.is_paused
    assert process.pid is not None
    assert process.stop()
    assert process.pid is None


def test_recycled_pid_is_never_signalled(room: Room) -> None:
    stranger = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"])
    try:
        earlier = inspect_process(os.getpid())
        assert earlier is not None
        room.directory.mkdir()
        (room.directory / "x.pid").write_text(json.dumps({"pid": stranger.pid, "started": earlier.started}))
        process = room.process(READY)
        assert process.pid is None
        assert not process.kill()
        assert not process.stop()
        assert not process.pause()
        assert stranger.poll() is None
    finally:
        stranger.kill()
        stranger.wait()


@pytest.mark.parametrize("text", ["", "{", "[]", '{"pid": "x"}', '{"pid": 1}'])
def test_torn_pid_file_means_not_running(room: Room, text: str) -> None:
    room.directory.mkdir()
    (room.directory / "x.pid").write_text(text)
    process = room.process(READY)
    assert process.pid is None
    process.start()
    assert process.pid is not None


def test_zombie_counts_as_exited() -> None:
    child = subprocess.Popen([sys.executable, "-c", ""], stdout=subprocess.PIPE)
    assert child.stdout is not None
    child.stdout.read()
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    assert inspect_process(child.pid) is None
    child.wait()
    child.stdout.close()


def test_exit_during_lookup_still_reports_exit_code(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    process = room.process("import sys; sys.exit(7)")
    process.start()

    def look_when_it_has_ended(pid: int) -> object:
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        return inspect_process(pid)

    monkeypatch.setattr(local_process, inspect_process.__name__, look_when_it_has_ended)
    assert process.poll_exit() == (True, 7)


def test_file_as_data_dir_raises_config_error(room: Room) -> None:
    room.directory.write_text("")
    with pytest.raises(ConfigError, match=r"node x cannot be started: .*check data_dir"):
        room.process(READY).start()


def test_local_config_uses_distinct_low_ports(tmp_path: Path) -> None:
    config = write_local_config(tmp_path, nodes=5)
    ports = {address.port for node in config.nodes for address in (node.peer, node.client)}
    assert len(ports) == 10
    assert max(ports) < 32_000
    assert Config.load(tmp_path / "cluster.yaml") == config


def test_unknown_node_name_is_refused(tmp_path: Path) -> None:
    cluster = LocalCluster(write_local_config(tmp_path))
    assert cluster.pid("n1") is None
    assert not cluster.kill("n1")
    assert cluster.stop_all() == []
    with pytest.raises(ConfigError, match="there is no node 'n4'"):
        cluster.kill("n4")
    with pytest.raises(RaftcoordError, match=r"participant '\.\./n1' is not a name"):
        cluster.kill_participant("../n1")


@pytest.mark.parametrize("way", ["start_all", "start"])
def test_concurrent_cluster_start_stops_no_node(way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two terminals, or a terminal and a service manager: both have seen that no node runs."""
    config = write_local_config(tmp_path, nodes=1)
    first, second, start = (
        LocalCluster(config, throwaway=True),
        LocalCluster(config, throwaway=True),
        LocalProcess.start,
    )

    def late(process: LocalProcess) -> None:
        monkeypatch.setattr(LocalProcess, "start", start)
        first.start_all()
        start(process)

    monkeypatch.setattr(LocalProcess, "start", late)
    try:
        with pytest.raises(ConfigError, match="n1 is already running"):
            second.start_all() if way == "start_all" else second.start("n1")
        assert first.pid("n1") is not None
        with pytest.raises(ConfigError, match="n1 is already running"):
            first.start("n1")
        assert first.pid("n1") is not None
    finally:
        first.stop_all()


def test_ctrl_c_during_start_stops_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, start = LocalCluster(write_local_config(tmp_path, nodes=1), throwaway=True), LocalProcess.start

    def interrupted(process: LocalProcess) -> None:
        start(process)
        raise KeyboardInterrupt

    monkeypatch.setattr(LocalProcess, "start", interrupted)
    with pytest.raises(KeyboardInterrupt):
        cluster.start("n1")
    assert cluster.pid("n1") is None


def test_node_removed_from_config_can_be_stopped(tmp_path: Path) -> None:
    """After `node remove n4`, an operator may edit cluster.yaml before stopping the node."""
    data = write_local_config(tmp_path).data_dir
    cluster = LocalCluster(Config.load(tmp_path / "cluster.yaml"))
    n4 = LocalProcess("node n4", [sys.executable, "-c", READY], data / "n4.log", data / "n4.pid")
    participant = LocalProcess(
        "x", [sys.executable, "-c", READY], data / "participant.x.log", data / "participant.x.pid"
    )
    try:
        n4.start()
        participant.start()
        assert list(cluster.former_nodes()) == ["n4"]
        done = CliRunner().invoke(main, ["down", "-c", str(tmp_path / "cluster.yaml")])
        assert done.stdout.splitlines()[0] == "stopped: participant x"
        assert "next: raftcoord node stop n4" in done.stdout
        assert cluster.stop("n4")
        assert (n4.pid, cluster.former_nodes()) == (None, {})
    finally:
        n4.kill()
        participant.kill()


def test_local_cluster_requires_config_file(tmp_path: Path) -> None:
    config = write_local_config(tmp_path)
    (tmp_path / "cluster.yaml").unlink()
    with pytest.raises(ConfigError, match="write the configuration to a file first"):
        LocalCluster(config)


def test_only_resolver_inherits_database_passwords(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A variable that is also used outside the resource URLs is inherited, because the node needs it."""
    path = write_local_config(tmp_path, nodes=1).path
    assert path is not None
    written = path.read_text().replace("cluster: 'demo'", "cluster: ${CLUSTER}") + (
        "resources:\n- {name: ledger, url: 'postgresql://app:${PG_PASSWORD}@127.0.0.1:PORT/${CLUSTER}'}\n".replace(
            "PORT", str(CLOSED_PORT)
        )
    )
    path.write_text(written)
    monkeypatch.setenv("PG_PASSWORD", "hush")
    monkeypatch.setenv("CLUSTER", "shop")
    cluster = LocalCluster(Config.load(path))
    try:
        cluster.start_all()
        cluster.start_resolver()
        cluster.start_participant("bank-a", tmp_path / "a.db")
        inherited = {}
        for what, pid in (
            ("node", cluster.pid("n1")),
            ("participant", cluster._participant_process("bank-a").pid),
            ("resolver", cluster.resolver.pid),
        ):
            pairs = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
            inherited[what] = [pair for pair in pairs if pair.startswith((b"PG_PASSWORD", b"CLUSTER"))]
        assert inherited["node"] == inherited["participant"] == [b"CLUSTER=shop"]
        assert sorted(inherited["resolver"]) == [b"CLUSTER=shop", b"PG_PASSWORD=hush"]
    finally:
        cluster.stop_all()


def test_node_survives_sighup(tmp_path: Path) -> None:
    cluster = LocalCluster(write_local_config(tmp_path, nodes=1))
    try:
        cluster.start("n1")
        pid = cluster.pid("n1")
        assert pid is not None
        old = cluster.log_path("n1")
        old.rename(tmp_path / "moved.log")
        os.kill(pid, signal.SIGHUP)
        until(old.exists, "it opens its log again")
        assert cluster.pid("n1") == pid
    finally:
        cluster.stop_all()


def test_throwaway_cluster_exits_when_parent_is_killed(tmp_path: Path) -> None:
    config = write_local_config(tmp_path, nodes=1)
    program = (
        "import signal, sys; from raftcoord.config import Config; from raftcoord.processes.local_cluster import "
        "LocalCluster\n"
        "cluster = LocalCluster(Config.load(sys.argv[1]), throwaway=True); cluster.start_all()\n"
        "cluster.start_participant('bank-a', Config.load(sys.argv[1]).data_dir / 'a.db')\n"
        "print('up', flush=True); signal.pause()\n"
    )
    cluster = LocalCluster(config)
    command = [sys.executable, "-c", program, str(config.path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as parent:
        try:
            assert parent.stdout is not None
            assert parent.stdout.readline() == "up\n"
            pids = [cluster.pid("n1"), cluster._participant_process("bank-a").pid]
            assert None not in pids
            parent.kill()
            parent.wait()
            until(lambda: not any(inspect_process(pid) for pid in pids if pid is not None), "both have ended")
        finally:
            parent.kill()
            cluster.stop_all()


def test_regular_cluster_outlives_parent(tmp_path: Path) -> None:
    config = write_local_config(tmp_path, nodes=1)
    program = (
        "import sys; from raftcoord.config import Config; from raftcoord.processes.local_cluster import LocalCluster\n"
        "LocalCluster(Config.load(sys.argv[1])).start_all()\n"
    )
    subprocess.run([sys.executable, "-c", program, str(config.path)], check=True, timeout=60)
    cluster = LocalCluster(config)
    assert cluster.pid("n1") is not None
    assert cluster.stop("n1")


def test_nodes_run_until_the_resolver_has_stopped(room: Room, tmp_path: Path) -> None:
    """A stopping resolver needs the nodes to finish its branches, and would wait for them until it is killed."""
    cluster = LocalCluster(write_local_config(tmp_path, nodes=1))
    for process, name, delay_s in (cluster.resolver, "resolver", 0.5), (cluster.process("n1"), "node", 0):
        program = (
            "import signal, time; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]);"
            f"print('raftcoord {name} x ready: here', flush=True); signal.sigwait([signal.SIGTERM]);"
            f"time.sleep({delay_s}); print({name!r}, file=open({str(tmp_path / 'stopped')!r}, 'a'), flush=True)"
        )
        started = LocalProcess(process.what, [sys.executable, "-c", program], process.log_path, process.pid_path)
        room.made.append(started)
        started.start()
        started.wait_ready()
    assert cluster.stop_all() == ["resolver", "node n1"]
    assert (tmp_path / "stopped").read_text() == "resolver\nnode\n"


def test_ctrl_c_before_the_new_session_does_not_prevent_the_start(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    popen = subprocess.Popen

    def interrupt() -> None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)

    def start_interrupted(command: list[str], **options: Any) -> Any:
        monkeypatch.setattr(subprocess, "Popen", popen)
        return popen(command, **options | {"start_new_session": False, "preexec_fn": interrupt})

    process = room.process(READY)
    monkeypatch.setattr(subprocess, "Popen", start_interrupted)
    process.start()
    process.wait_ready()
    assert process.poll_exit() == (False, None)
