"""A holder of the instances' lock that hangs or freezes loses it soon, and its writes are rolled back.

These tests shorten only LOCK_HOLD_MS. Every other limit is longer than the wait of ``serve_when_free``. The default
times are tested in worker/test_hung_instances.py.
"""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from raftcoord import limits
from raftcoord._internal.env import wall_ms
from raftcoord.databases import drivers, timeouts
from raftcoord.databases.session import execute
from raftcoord.participants.interface import Abort, Commit, Prepare
from raftcoord.participants.sql import requests
from raftcoord.participants.sql.connections import OtherInstanceBusy
from raftcoord.participants.steps import DatabaseStep
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId, Vote
from tests.databases.banks import new_database
from tests.databases.pooler import Pooler
from tests.participants.seat_participant import rows
from tests.participants.sql.orm.services import DjangoService
from tests.participants.sql.two_instances import Hotel, create_tables, endless_query, paused, run, serve_when_free
from tests.participants.sqlalchemy.stacks import STACKS
from tests.support.new_process import NewProcess
from tests.support.until import until

HOLD_MS = 200
NIGHTLY = pytest.mark.nightly
SERVERS = ["postgresql", "mariadb", pytest.param("mysql", marks=NIGHTLY)]


class Inn(Hotel):
    """The second phase pauses after a write, and then writes the balance that it has read before."""

    def confirm(self, db: Any, room: int) -> None:
        balance = run(db, "SELECT balance FROM account WHERE id = 1")
        run(db, "UPDATE account SET balance = 0 WHERE id = 1")
        self.pause(db)
        run(db, f"UPDATE account SET balance = {balance} WHERE id = 1")

    cancel = confirm


class InnStep(DatabaseStep):
    calls = 0
    pause = Hotel.pause
    do = Hotel.reserve

    def undo(self, db: Any, room: int, result: None) -> None:
        Inn.confirm(self, db, room)


@pytest.fixture(autouse=True)
def short_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LOCK_HOLD_MS", HOLD_MS)
    monkeypatch.setattr(requests, "_LOCK_WAIT_MS_MAX", 100)


@pytest.fixture(params=SERVERS)
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "sqlite":
        (tmp_path / "inn.db").touch()
        yield create_tables(f"sqlite:///{tmp_path}/inn.db")
    elif request.param == "pgbouncer":
        server = request.getfixturevalue("postgresql")
        create_tables(server.create_database(database := new_database()))
        with closing(Pooler(server)) as pooler:
            until(pooler.is_ready, "a connection through PgBouncer")
            yield pooler.url(database)
    else:
        yield create_tables(request.getfixturevalue(request.param).create_database(new_database()))


@pytest.fixture
def frozen(monkeypatch: pytest.MonkeyPatch) -> None:
    """The holder does not close its connection at a time limit, as after SIGSTOP."""
    monkeypatch.setattr(timeouts, "shut_down_socket", lambda fileno: None)


def report_others(instance: Any) -> None:
    instance._calls.has_others[""] = True


def take_over(url: str, make: Callable[[], Any], phase: type, stall: str, *, is_alone: bool) -> str:
    """Book a room while another instance is stalled in ``phase``, and return that instance's reply.

    If the holder has other instances, the waiting one cannot end its session, as with another database user.
    """
    has_stalled = threading.Event()
    may_continue = threading.Event()

    def pause(db: Any) -> None:
        has_stalled.set()
        if stall == "statement":
            run(db, endless_query(url))
        while not may_continue.wait(0.01):
            if stall == "loop":
                run(db, "SELECT 1")

    with closing(make()) as holder, closing(make()) as waiter, ThreadPoolExecutor(1) as pool:
        txid = TxId.new()
        if phase is Prepare:
            request = Prepare(txid, 1, wall_ms() + 120_000)
        else:
            assert holder.prepare(txid, 1)
            request = phase(txid)
        if not is_alone:
            report_others(holder)
            waiter.outcome_timeout = 3600
        holder.pause = pause
        stalled = pool.submit(holder._serve_single, request, [0])
        try:
            assert has_stalled.wait(30)
            assert serve_when_free(waiter, 2) == Vote.yes()
        finally:
            may_continue.set()
        reply = stalled.exception() or stalled.result()
    booked = 1 if phase is Prepare else 2
    assert len(rows(url, "SELECT 1 FROM bookings")) == booked
    assert rows(url, "SELECT balance FROM account")[0][0] == 100 - booked
    return str(reply)


@pytest.mark.parametrize("url", [*SERVERS, "pgbouncer"], indirect=True)
@pytest.mark.parametrize(
    ("phase", "stall"), [(Prepare, "python"), (Commit, "statement"), pytest.param(Abort, "loop", marks=NIGHTLY)]
)
def test_hung_function_loses_the_lock_and_names_the_attribute(url: str, phase: type, stall: str) -> None:
    reply = take_over(url, lambda: Inn("inn", url), phase, stall, is_alone=False)
    assert "was rolled back: make it faster, or raise outcome_timeout of Inn" in reply


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
def test_hung_statement_releases_sqlite_file(url: str) -> None:
    reply = take_over(url, lambda: Inn("inn", url), Commit, "statement", is_alone=False)
    assert "was rolled back: make it faster, or raise outcome_timeout of Inn" in reply


@pytest.mark.usefixtures("frozen")
@pytest.mark.parametrize("url", [*SERVERS, pytest.param("pgbouncer", marks=NIGHTLY)], indirect=True)
def test_server_ends_idle_session_of_frozen_holder(url: str) -> None:
    take_over(url, lambda: InnStep("inn", url), Abort, "python", is_alone=False)


@pytest.mark.usefixtures("frozen")
@pytest.mark.parametrize("url", [*SERVERS, pytest.param("pgbouncer", marks=NIGHTLY)], indirect=True)
@pytest.mark.parametrize("stall", [pytest.param("python", marks=NIGHTLY), "statement"])
def test_waiter_ends_session_of_holder_that_began_alone(url: str, stall: str, caplog: pytest.LogCaptureFixture) -> None:
    take_over(url, lambda: Inn("inn", url), Commit, stall, is_alone=True)
    assert "If that function is only slow, raise outcome_timeout of Inn" in caplog.text


@pytest.mark.usefixtures("frozen")
@pytest.mark.parametrize("url", ["postgresql", pytest.param("mariadb", marks=NIGHTLY)], indirect=True)
def test_holder_that_freezes_after_pipelined_commit_loses_the_lock(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "GROUP_COMMIT_S", 60)
    has_frozen = threading.Event()
    may_thaw = threading.Event()
    commit = requests.LocalTransaction.commit

    def commit_and_freeze(local: requests.LocalTransaction, *arguments: Any) -> None:
        commit(local, *arguments)
        if local.early_response is not None:
            has_frozen.set()
            assert may_thaw.wait(60)

    monkeypatch.setattr(requests.LocalTransaction, "commit", commit_and_freeze)
    with closing(Inn("inn", url)) as holder, closing(Inn("inn", url)) as waiter, ThreadPoolExecutor(1) as pool:
        report_others(holder)
        waiter.outcome_timeout = 3600
        pool.submit(holder.run, [Prepare(TxId.new(), room, wall_ms() + 120_000) for room in (1, 2)])
        try:
            assert has_frozen.wait(30)
            assert serve_when_free(waiter, 2) == Vote.yes()
        finally:
            may_thaw.set()
    assert rows(url, "SELECT balance FROM account")[0][0] == 98


@NIGHTLY
@pytest.mark.filterwarnings("ignore:.*PROCESSLIST")  # MySQL's successor of that table can be turned off
@pytest.mark.parametrize("is_alone", [False, True])
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
@pytest.mark.parametrize("orm", ["sqlalchemy", "async"])
def test_stalled_holder_with_sqlalchemy_loses_the_lock(url: str, orm: str, level: str, is_alone: bool) -> None:
    stack = STACKS[orm]()
    stack.connect(url, isolation_level=level, poolclass=sa.NullPool)
    take_over(url, lambda: stack.adapt(Inn)("inn", stack.make_adapter()), Commit, "statement", is_alone=is_alone)


def take_over_in_django(url: str, is_alone: bool) -> None:
    limits.LOCK_HOLD_MS = HOLD_MS
    timeouts.shut_down_socket = lambda fileno: None
    database = DjangoService(url, "").make_adapter(url)
    take_over(url, lambda: Inn("inn", database), Prepare, "python", is_alone=is_alone)


@NIGHTLY
@pytest.mark.parametrize("is_alone", [False, True])
def test_frozen_holder_with_django_loses_the_lock(url: str, is_alone: bool, in_new_process: NewProcess) -> None:
    assert in_new_process(take_over_in_django, url, is_alone) is None


# -- the nearest correct programs


@pytest.mark.parametrize("url", ["postgresql", "sqlite", pytest.param("mariadb", marks=NIGHTLY)], indirect=True)
def test_slow_function_of_lone_instance_or_on_sqlite_finishes(url: str) -> None:
    with closing(Inn("inn", url)) as instance:
        if url.startswith("sqlite"):
            report_others(instance)
        instance.pause = lambda db: time.sleep(1.2 if url.startswith("mariadb") else 2 * HOLD_MS / 1000)
        txid = TxId.new()
        assert instance.prepare(txid, 1)
        assert instance.run([Commit(txid)]) == [(Commit(txid), None)]


@pytest.mark.parametrize("url", ["postgresql", pytest.param("mariadb", marks=NIGHTLY)], indirect=True)
def test_class_with_outcome_timeout_keeps_the_lock(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Inn, "outcome_timeout", 60.0)
    with closing(Inn("inn", url)) as holder, closing(Inn("inn", url)) as waiter:
        report_others(holder)
        with paused(holder, lambda: holder.prepare(TxId.new(), 1)) as vote:
            for _ in range(15 if url.startswith("mariadb") else 4):
                with pytest.raises(OtherInstanceBusy):
                    waiter.prepare(TxId.new(), 2)
        assert vote.result()


@NIGHTLY
@pytest.mark.parametrize("kind", ["postgresql", "mariadb"])
def test_holder_whose_commit_waits_for_a_standby_is_left_alone(kind: str) -> None:
    if kind == "postgresql":
        settings = {}
        require = ["ALTER SYSTEM SET synchronous_standby_names = 'absent'", "SELECT pg_reload_conf()"]
        release = ["ALTER SYSTEM RESET synchronous_standby_names", "SELECT pg_reload_conf()"]
        waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND state_change < now() - interval '1s'"
    else:
        settings = {"log-bin": "binlog", "sync-binlog": "1", "rpl-semi-sync-master-timeout": "3600000"}
        require = ["SET GLOBAL rpl_semi_sync_master_enabled = 1"]
        release = ["SET GLOBAL rpl_semi_sync_master_enabled = 0"]
        waiting = "SELECT 1 FROM information_schema.processlist WHERE state LIKE '%semi-sync%' AND time > 1"
    server = DatabaseServer(kind, settings=settings)
    with ExitStack() as stack:
        stack.callback(server.stop)
        server.start()
        url = create_tables(server.create_database("inn"))
        with closing(Inn("inn", url)) as holder, closing(Inn("inn", url)) as waiter, ThreadPoolExecutor(1) as pool:
            with closing(drivers.connect(url)) as admin:
                for sql in require:
                    execute(admin, sql)
                time.sleep(1)  # PostgreSQL's processes reload their settings in the background
                report_others(holder)
                vote = pool.submit(holder.prepare, TxId.new(), 1)
                try:
                    until(lambda: execute(admin, waiting, reads=True).rows)
                    assert not waiter._sessions.get_session().end_stalled_holder("inn", HOLD_MS)
                    assert not vote.done()
                finally:
                    for sql in release:
                        execute(admin, sql)
            assert (vote.result(), holder.calls) == (Vote.yes(), 1)
