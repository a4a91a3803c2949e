"""A node's notifications to systemd."""

import asyncio
import os
import socket
from pathlib import Path

import pytest

from raftcoord.node.main import SystemdNotifier
from raftcoord.processes import readiness
from raftcoord.processes.local_cluster import LocalCluster, write_local_config

pytestmark = pytest.mark.real_start


@pytest.fixture
def manager(tmp_path: Path) -> socket.socket:
    made = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    made.bind(str(tmp_path / "notify"))
    made.settimeout(30)
    return made


def test_node_notifies_ready_watchdog_and_stopping(
    tmp_path: Path, manager: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    monkeypatch.setenv("WATCHDOG_USEC", "300000")
    with manager:
        cluster = LocalCluster(write_local_config(tmp_path, 1), throwaway=True)
        cluster.start("n1")
        while (said := manager.recv(500)).startswith(b"STATUS=reading "):
            pass  # on a busy machine
        assert said.startswith(b"READY=1\nSTATUS=raftcoord node n1 ready")
        assert [manager.recv(500) for _ in range(3)] == [b"WATCHDOG=1"] * 3
        cluster.stop("n1")
        said = b""
        while said != b"STOPPING=1":
            said = manager.recv(500)


def test_startup_progress_extends_timeout(
    tmp_path: Path, manager: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(readiness, "EVERY_S", 0.01)
    with manager, readiness.ProgressReporter(SystemdNotifier(str(tmp_path / "notify")).notify_starting) as start:
        start.reading.begin("decisions", 10)
        assert manager.recv(500) == b"STATUS=reading decisions: 0 of 10\nEXTEND_TIMEOUT_USEC=60000000"
        start.reading.done = 7
        while b"7 of 10" not in manager.recv(500):
            pass


async def test_watchdog_is_off_unless_set_for_this_process(tmp_path: Path, manager: socket.socket) -> None:
    address = str(tmp_path / "notify")
    with manager:
        for environment in (
            {"NOTIFY_SOCKET": address, "WATCHDOG_USEC": "3000", "WATCHDOG_PID": str(os.getpid() + 1)},
            {"NOTIFY_SOCKET": address, "WATCHDOG_USEC": "soon"},
            {"NOTIFY_SOCKET": address},
        ):
            SystemdNotifier.from_environment(environment, os.getpid()).notify_ready("here")
            assert manager.recv(500) == b"READY=1\nSTATUS=here"
        await asyncio.sleep(0.02)
        manager.setblocking(False)
        with pytest.raises(BlockingIOError):
            manager.recv(500)
    SystemdNotifier("").notify_ready("nobody listens")


def test_unreachable_service_manager_is_only_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    SystemdNotifier(str(tmp_path / "gone")).notify_ready("here")
    assert "cannot report 'READY=1'" in caplog.text
