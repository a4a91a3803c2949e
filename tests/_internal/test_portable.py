"""Windows and macOS, simulated by removing what Python lacks there."""

import fcntl
import os
import resource
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from raftcoord import testing
from raftcoord._internal import portable
from raftcoord._internal.files import permissions
from raftcoord.databases import drivers
from raftcoord.databases.session import NO_BRANCH
from raftcoord.node.main import raise_open_file_limit
from raftcoord.participants.serve import serve
from raftcoord.processes.local_process import _inspect_with_ps
from raftcoord.rpc.dial import _describe_os_error

WINDOWS = """
import asyncio, concurrent.futures.thread, os, select, signal, socket, sqlite3, subprocess, sys, time, uuid, pytest
for module, names in {
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC clock_gettime",
    os: "register_at_fork fork fdatasync getuid geteuid O_CLOEXEC O_DIRECTORY O_NOFOLLOW pread pwrite dup",
    signal: "SIGHUP SIGQUIT SIGKILL SIGSTOP SIGCONT SIGUSR1",
    socket: "SOCK_NONBLOCK SOCK_CLOEXEC TCP_USER_TIMEOUT MSG_DONTWAIT",
    select: "poll",
}.items():
    for name in names.split():
        delattr(module, name)
sys.modules.update(dict.fromkeys(["fcntl", "pwd", "grp", "resource", "termios", "uvloop"]))

import raftcoord.flask.testing
import raftcoord.testing.plugin, raftcoord.outbox, raftcoord.fastapi, raftcoord.django.apps, raftcoord.django.testing
from raftcoord import *
from raftcoord_cli.entry import main

@task
def confirm(key):
    print("confirmed")

def work(tx):
    for name in "ab":
        tx.enlist(sqlite3.connect(name), name).execute("INSERT INTO t VALUES (1)")
    tx.after_commit(confirm)

async def decide():
    async with AsyncClient.from_config(config) as client:
        assert await client.decide(TxId.new(), COMMIT)

config = sys.argv.pop()
with Client.from_config(config, worker=True) as client, client.lock("l"):
    client.run(work, key="k")
asyncio.run(decide())
for start in (Client.local, raftcoord.testing.cluster().__enter__):
    with pytest.raises(ConfigError, match="WSL"):
        start()
main()
"""


@pytest.mark.nightly
def test_windows_client_works_and_node_suggests_wsl(tmp_path: Path) -> None:
    for name in "ab":
        with closing(sqlite3.connect(tmp_path / name)) as connection:
            connection.execute("CREATE TABLE t (id)")
    with testing.cluster({name: f"sqlite:///{tmp_path / name}" for name in "ab"}) as cluster:
        command = [sys.executable, "-c", WINDOWS, "up", str(cluster.config.path)]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert (done.stdout, done.returncode, "WSL" in done.stderr) == ("confirmed\n", 2, True), done.stderr


def test_serve_on_windows_suggests_wsl(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(portable, "IS_UNIX", False)
    with pytest.raises(SystemExit, match="2"):
        serve(pytest.fail, "alice")
    assert "WSL" in capsys.readouterr().err


@pytest.mark.parametrize("code", [10061, 22])
def test_refused_connection_on_windows_is_named(code: int) -> None:
    assert _describe_os_error(ConnectionRefusedError(code, "")) == "Connection refused"


def test_process_start_time_ignores_time_zone(monkeypatch: pytest.MonkeyPatch) -> None:
    seen = set()
    for zone in ("UTC", "CET-1"):
        monkeypatch.setenv("TZ", zone)
        seen.add(_inspect_with_ps(os.getpid()).started)
    assert len(seen) == 1


def test_macos_uses_fullfsync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(sqlite3.connect(tmp_path / "a")) as given, closing(drivers.connect(f"sqlite:///{tmp_path}/a")) as own:
        drivers.session(given, NO_BRANCH).enter()
        assert [each.execute("PRAGMA fullfsync").fetchone() for each in (given, own.connection)] == [(1,), (1,)]
    commands = []
    with monkeypatch.context() as patch:
        patch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
        patch.setattr(fcntl, "fcntl", lambda _, command: commands.append(command))
        patch.setattr(sys, "platform", "darwin")
        permissions.replace_file(tmp_path / "b", "")
    assert commands == [51, 51]  # the file and its directory


def test_macos_open_file_limit_is_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    granted = []

    def set_limit(_: int, limits: tuple[int, int]) -> None:
        if limits[0] == resource.RLIM_INFINITY:
            raise ValueError
        granted.append(limits[0])

    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    raise_open_file_limit()
    assert granted == [10_240]


@pytest.mark.real_start
def test_macos_enables_keepalive() -> None:
    program = f"""
import socket
socket.TCP_KEEPALIVE = vars(socket).pop("TCP_KEEPIDLE")
from raftcoord.rpc.sockets import enable_keepalive
enable_keepalive(sock := socket.socket(), 9000)
print(sock.getsockopt(socket.IPPROTO_TCP, {socket.TCP_KEEPIDLE}))
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "3\n"
