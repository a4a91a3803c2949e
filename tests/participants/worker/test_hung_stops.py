"""A function that hangs cannot keep a process from stopping."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from raftcoord import Client, Config, testing
from tests.support.paths import program_environment
from tests.support.until import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow("it starts a node and a participant")]

PROGRAM = """
import asyncio, atexit, os, signal, sys, threading
from pathlib import Path

from raftcoord.participants import serve
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.processes import daemon
from raftcoord_cli.main import main

name, threads = sys.argv[1:]


class Stock(DatabaseParticipant):
    concurrency = int(threads)

    def reserve(self, db, payload):
        Path("hangs").touch()
        if name.startswith("exit-async"):
            return asyncio.to_thread(threading.Event().wait)
        threading.Event().wait()

    def confirm(self, db, payload): ...

    def cancel(self, db, payload): ...


def make():
    return Stock(name, "sqlite:///stock.db")


daemon._EXIT_GRACE_S = 0.2
if name.startswith("serve"):
    serve.serve(make, name)
elif name.startswith("worker"):
    main(["worker", "--participant", f"{name}=__main__:make"])
else:
    serve._STOP_TIMEOUT_S = 0.2 if name.startswith("exit") else 600
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    atexit.register(Path("exited").touch)
    serve.serve_in_thread(make, name)
    signal.pause()
"""


@pytest.fixture(scope="module")
def own_config() -> Iterator[Config]:
    """A cluster for this module, because the transactions of its participants stay unfinished."""
    with testing.cluster() as cluster:
        yield cluster.config


@contextmanager
def run_hung(config: Config, directory: Path, runner: str, threads: int) -> Iterator[subprocess.Popen[bytes]]:
    name = f"{runner}{threads}"
    command = [sys.executable, "-c", PROGRAM, name, str(threads)]
    environment = program_environment() | {"RAFTCOORD_CONFIG": os.fspath(config.path)}
    with ExitStack() as stack:
        caller = stack.enter_context(ThreadPoolExecutor(1))
        client = stack.enter_context(Client.from_config(config))
        process = stack.enter_context(subprocess.Popen(command, cwd=directory, env=environment))
        stack.callback(process.kill)
        until(lambda: all(name in status["participants"] for status in client.admin.nodes().values()))
        caller.submit(client.submit, {name: None}, timeout=60)
        until((directory / "hangs").exists)
        yield process


@pytest.mark.parametrize(
    ("runner", "threads"),
    [
        ("serve", 1),
        ("worker", 2),
        *(pytest.param(*each, marks=pytest.mark.nightly) for each in [("serve", 2), ("worker", 1)]),
        *(pytest.param("thread", threads, marks=pytest.mark.nightly) for threads in (1, 2)),
    ],
)
def test_second_signal_ends_the_process(own_config: Config, tmp_path: Path, runner: str, threads: int) -> None:
    with run_hung(own_config, tmp_path, runner, threads) as process:
        process.terminate()
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.5)
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == (0 if runner == "thread" else 128 + signal.SIGTERM)


@pytest.mark.parametrize(
    ("runner", "threads"),
    [*(pytest.param("exit", each, marks=pytest.mark.nightly) for each in (1, 2)), ("exit-async", 2)],
)
def test_exit_waits_for_a_participant_thread_only_until_its_limit(
    own_config: Config, tmp_path: Path, runner: str, threads: int
) -> None:
    with run_hung(own_config, tmp_path, runner, threads) as process:
        process.terminate()
        assert process.wait(20) == 0
    assert (tmp_path / "exited").exists()
