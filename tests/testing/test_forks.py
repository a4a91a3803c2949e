"""A child that is forked next to a test cluster can use SQLite."""

import os
import signal
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raftcoord import COMMIT, TxId, testing
from raftcoord.resolver.resource import Resource
from raftcoord.testing import forks
from raftcoord.testing.one_node import OneNodeCluster
from tests.support import forking


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[OneNodeCluster]:
    (tmp_path / "stock.db").touch()
    with testing.cluster({"stock": f"sqlite:///{tmp_path / 'stock.db'}"}) as made:
        yield made


def is_true_in_a_child(condition: Callable[[], object]) -> bool:
    pid = forking.fork()
    if pid == 0:
        try:
            os._exit(0 if condition() else 1)
        finally:
            os._exit(2)
    return forking.wait(pid) == 0


@pytest.mark.parametrize("thread", ["event loop", "disk", "resolver"])
def test_fork_waits_for_busy_thread(cluster: OneNodeCluster, thread: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forks, "_PAUSE_TIMEOUT_S", 60)
    begun, finished = threading.Event(), threading.Event()

    def work(*_: object) -> float:
        begun.set()
        time.sleep(0.1)
        finished.set()
        return 0.01

    if thread == "event loop":
        cluster._loop.call_soon_threadsafe(work)
    elif thread == "disk":
        cluster._disk.run(work, lambda *_: None)
    else:
        monkeypatch.setattr(Resource, "step", work)
    assert begun.wait(60)
    assert is_true_in_a_child(finished.is_set)
    assert cluster.client().decide(TxId.new(), COMMIT).committed


def test_fork_continues_if_thread_does_not_pause(cluster: OneNodeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forks, "_PAUSE_TIMEOUT_S", 0.05)
    forked, finished = threading.Event(), threading.Event()
    cluster._loop.call_soon_threadsafe(lambda: (forked.wait(60), finished.set()))
    assert not is_true_in_a_child(finished.is_set)
    forked.set()
    assert cluster.client().decide(TxId.new(), COMMIT).committed


@pytest.mark.nightly
def test_child_inherits_no_sqlite_lock(cluster: OneNodeCluster) -> None:
    """Without the pause, about one child in 700 waits forever."""

    def use_sqlite() -> object:
        signal.alarm(20)
        return sqlite3.connect(":memory:").execute("SELECT 1").fetchone()

    client = cluster.client()
    for _ in range(3000):
        for _ in range(3):
            client.decide(TxId.new(), COMMIT)
        assert is_true_in_a_child(use_sqlite)
