"""Signals reach a command's workers too, and the workers end with the process that started the command."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcoord.errors import ConfigError
from raftcoord.processes.local_process import inspect_process, wait_until
from raftcoord.processes.process_group import ProcessGroup

SERVER = ["sh", "-c", "sleep 60 & echo $! > pid.new; mv pid.new worker.pid; wait"]
TIMEOUT_S = 10


def make_group(directory: Path, command: list[str]) -> ProcessGroup:
    return ProcessGroup("the server", command, directory / "log", directory, os.environ)


def read_worker_pid(directory: Path) -> int:
    assert wait_until((directory / "worker.pid").exists, TIMEOUT_S)
    return int((directory / "worker.pid").read_text())


def is_paused(pid: int) -> bool:
    state = inspect_process(pid)
    return state is not None and state.paused


@pytest.fixture
def server(tmp_path: Path) -> Iterator[ProcessGroup]:
    group = make_group(tmp_path, SERVER)
    group.start()
    yield group
    group.kill()


def test_signals_reach_the_worker(server: ProcessGroup, tmp_path: Path) -> None:
    worker = read_worker_pid(tmp_path)
    server.pause()
    assert wait_until(lambda: is_paused(worker), TIMEOUT_S)
    server.resume()
    assert wait_until(lambda: not is_paused(worker), TIMEOUT_S)
    server.kill()
    assert inspect_process(worker) is None
    assert server.describe_exit() == "", "a kill is not an unexpected exit"


def test_worker_is_killed_after_its_command_has_exited(tmp_path: Path) -> None:
    group = make_group(tmp_path, ["sh", "-c", "sleep 60 & echo $! > worker.pid; echo no database; exit 3"])
    group.start()
    try:
        assert wait_until(lambda: group.pid is None, TIMEOUT_S)
        assert group.describe_exit() == "exited with code 3"
        assert group.describe_output().endswith("\n    no database")
    finally:
        group.kill()
    assert inspect_process(read_worker_pid(tmp_path)) is None


def test_paused_worker_ends_when_the_parent_is_killed(tmp_path: Path) -> None:
    program = f"""
import os, pathlib, time
from raftcoord.processes.process_group import ProcessGroup
here = pathlib.Path({str(tmp_path)!r})
group = ProcessGroup("the server", {SERVER!r}, here / "log", here, os.environ)
group.start()
while not (here / "worker.pid").exists():
    time.sleep(0.01)
group.pause()
time.sleep(60)
"""
    with subprocess.Popen([sys.executable, "-c", program]) as parent:
        try:
            worker = read_worker_pid(tmp_path)
            assert wait_until(lambda: is_paused(worker), TIMEOUT_S)
        finally:
            parent.kill()
    assert wait_until(lambda: inspect_process(worker) is None, TIMEOUT_S)


def test_missing_program_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="the server did not start: no-such-server: No such file"):
        make_group(tmp_path, ["no-such-server"]).start()


@pytest.mark.skipif(sys.platform != "linux", reason="descendants are found in /proc")
@pytest.mark.parametrize("ending", ["wait", "true"], ids=["launcher", "daemon"])
def test_signals_reach_a_worker_in_another_session(tmp_path: Path, ending: str) -> None:
    worker_script = "echo $$ > pid.new; mv pid.new worker.pid; exec sleep 20"
    group = make_group(tmp_path, ["sh", "-c", f"(setsid sh -c '{worker_script}' & {ending}); exec sleep 20"])
    group.start()
    try:
        worker = read_worker_pid(tmp_path)
        group.pause()
        assert wait_until(lambda: is_paused(worker), TIMEOUT_S / 5)
        group.resume()
        assert wait_until(lambda: not is_paused(worker), TIMEOUT_S)
    finally:
        group.kill()
    assert inspect_process(worker) is None
