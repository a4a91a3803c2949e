"""Programs whose libraries replace parts of Python: frozen time, no select.poll, connections wrapped for tracing."""

import select
import socket
import sqlite3
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raftcoord import COMMIT, Client, TxId, Unavailable, testing
from raftcoord.processes.ports import find_free_ports
from raftcoord.rpc.sockets import is_ready

pytestmark = pytest.mark.real_start


@contextmanager
def frozen_time() -> Iterator[None]:
    """Patch the ``time`` functions in every module, as freezegun does."""
    at = time.time() - 365 * 86400
    fakes = {
        time.time: lambda: at,
        time.time_ns: lambda: int(at * 1e9),
        time.monotonic: lambda: at,
        time.monotonic_ns: lambda: int(at * 1e9),
        time.perf_counter: lambda: at,
    }
    with ExitStack() as patched:
        for module in list(sys.modules.values()):
            if getattr(module, "__name__", "").partition(".")[0] in ("raftcoord", "time", "asyncio"):
                for name, value in list(vars(module).items()):
                    if type(value) is type(time.time) and value in fakes:
                        patched.enter_context(mock.patch.object(module, name, fakes[value]))
        yield


def test_decide_works_with_frozen_time() -> None:
    with testing.cluster() as cluster, cluster.client() as client, frozen_time():
        assert time.time() == time.time()
        assert client.decide(TxId.new(), COMMIT, timeout=10).committed


def test_timeout_expires_with_frozen_time() -> None:
    (port,) = find_free_ports(1)
    with frozen_time(), Client.from_addresses([f"127.0.0.1:{port}"]) as client, pytest.raises(Unavailable):
        client.decide(TxId.new(), COMMIT, timeout=0.5)


def test_client_works_without_select_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    with testing.cluster() as cluster, cluster.client() as client:
        monkeypatch.delattr(select, "poll")
        assert client.decide(TxId.new(), COMMIT, timeout=10).committed


@pytest.mark.parametrize("has_poll", [True, False])
def test_is_ready_detects_incoming_data(monkeypatch: pytest.MonkeyPatch, has_poll: bool) -> None:
    if not has_poll:
        monkeypatch.delattr(select, "poll")
    near, far = socket.socketpair()
    with near, far:
        assert not is_ready(near, 0)
        assert is_ready(near, 0, to_read=False, to_write=True)
        far.send(b"x")
        assert is_ready(near, 5)


class Traced:
    """A proxy like wrapt.ObjectProxy, which OpenTelemetry uses to wrap connections."""

    def __init__(self, wrapped: Any) -> None:
        object.__setattr__(self, "__wrapped__", wrapped)

    @property
    def __class__(self) -> Any:
        return type(self.__wrapped__)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "__wrapped__"), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self.__wrapped__, name, value)


def test_enlist_accepts_traced_connection(tmp_path: Path) -> None:
    files = {name: tmp_path / f"{name}.db" for name in ("ledger", "orders")}
    for file in files.values():
        with closing(sqlite3.connect(file)) as made:
            made.execute("CREATE TABLE work (x)")
    resources = {name: f"sqlite:///{file}" for name, file in files.items()}
    with testing.cluster(resources) as cluster, cluster.client() as client:
        traced = {name: Traced(sqlite3.connect(file)) for name, file in files.items()}
        with client.transaction(timeout=10) as tx:
            for name, connection in traced.items():
                tx.enlist(connection, name).execute("INSERT INTO work VALUES (1)")
        assert tx.outcome is not None
        for connection in traced.values():
            assert connection.execute("SELECT count(*) FROM work").fetchone() == (1,)
            connection.close()
