"""One instance hangs or freezes in a function, and the other serves the orders."""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Client, limits, testing
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.serve import serve, serve_in_thread
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import new_database
from tests.participants.seat_participant import rows
from tests.participants.sql.two_instances import create_tables, run
from tests.support.paths import program_environment
from tests.support.until import until


class Till(DatabaseParticipant):
    """``confirm`` adds to a balance that it does not lock. ``pause`` runs between its read and its write."""

    def pause(self) -> None:
        pass

    def reserve(self, db: Any, cents: int) -> None:
        pass

    def confirm(self, db: Any, cents: int) -> None:
        balance = run(db, "SELECT balance FROM account")
        self.pause()
        run(db, f"UPDATE account SET balance = {balance + cents}")

    def cancel(self, db: Any, cents: int) -> None:
        pass


class FreezingTill(Till):
    def pause(self) -> None:
        if not Path("frozen").exists():
            Path("frozen").touch()
            os.kill(os.getpid(), signal.SIGSTOP)


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    with testing.cluster() as cluster, cluster.client() as client:
        monkeypatch.setenv("RAFTCOORD_URL", f"raftcoord://{cluster.config.nodes[0].client}")
        yield client


@pytest.fixture
def url(postgresql: DatabaseServer) -> str:
    return create_tables(postgresql.create_database(new_database()))


def read_balance(url: str) -> int:
    return rows(url, "SELECT balance FROM account")[0][0]


def hang(till: Till, stack: ExitStack) -> Callable[[], bool]:
    """Make the instance's ``confirm`` hang until ``stack`` is closed. The result returns whether it has begun."""
    has_begun = threading.Event()
    may_continue = threading.Event()
    stack.callback(may_continue.set)
    till.pause = lambda: has_begun.set() or may_continue.wait(120)
    return has_begun.is_set


@pytest.mark.slow("it waits for the default limit, which a shorter one would not test")
def test_hung_confirm_stops_no_order_with_default_settings(client: Client, url: str) -> None:
    """The orders' timeout is half of ``outcome_timeout``. One of them waits behind the hung call."""
    tills = [Till("till", url), Till("till", url)]
    with ExitStack() as stack, ThreadPoolExecutor(4) as pool:
        stack.callback(serve_in_thread(tills[0], "till"))
        assert client.submit({"till": 0}, timeout=30, wait="completed")
        stack.callback(serve_in_thread(tills[1], "till"))
        until(lambda: client.submit({"till": 0}, wait="completed") and any(tills[0]._calls.has_others.values()))
        has_hung = hang(tills[0], stack)
        until(lambda: client.submit({"till": 0}) and has_hung())
        assert all(pool.map(lambda _: client.submit({"till": 1}, timeout=30), range(4)))
        until(lambda: not rows(url, "SELECT 1 FROM raftcoord_branches WHERE state = 'prepared'"), seconds=30)
    assert read_balance(url) == 104


def test_instance_whose_threads_all_hang_passes_its_requests_on_and_returns(
    client: Client, url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(limits, "LOCK_HOLD_MS", 100)
    hanging = type("Threaded", (Till,), {"concurrency": 2, "outcome_timeout": 0.1})("till", url)
    with ExitStack() as stack, ThreadPoolExecutor(1) as pool, ExitStack() as hangs:
        stack.callback(serve_in_thread(hanging, "till"))
        hang(hanging, hangs)
        for _ in range(2):
            assert client.submit({"till": 1}, timeout=30, wait="decided")
        until(hanging._calls.list_blocking)
        queued = pool.submit(client.submit, {"till": 1}, timeout=30)
        until(lambda: len(hanging._current_branches.source.branches) == 3)
        assert "leaves its requests" not in caplog.text
        stack.callback(serve_in_thread(Till("till", url), "till"))
        assert queued.result()
        assert "leaves its requests to other instances: no thread is free" in caplog.text
        hangs.close()
        until(lambda: "can use its store again" in caplog.text)
        until(lambda: not rows(url, "SELECT 1 FROM raftcoord_branches WHERE state = 'prepared'"))


@pytest.mark.nightly
@pytest.mark.parametrize("server", ["postgresql", "mariadb", "mysql"])
def test_replacement_of_frozen_instance_serves_orders_with_default_settings(
    client: Client, server: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    url = create_tables(request.getfixturevalue(server).create_database(new_database()))
    with ExitStack() as stack:
        frozen = stack.enter_context(
            subprocess.Popen([sys.executable, "-m", __name__, url], cwd=tmp_path, env=program_environment())
        )
        stack.callback(frozen.kill)
        until(lambda: client.submit({"till": 0}, timeout=30, wait="decided"))
        until((tmp_path / "frozen").exists)
        stack.callback(serve_in_thread(Till("till", url), "till"))
        until(lambda: client.submit({"till": 1}), seconds=30)
        until(lambda: read_balance(url) == 101)
        frozen.send_signal(signal.SIGCONT)
        frozen.terminate()
        frozen.wait(60)
    assert read_balance(url) == 101


if __name__ == "__main__":
    serve(FreezingTill("till", sys.argv[1]), "till")
