"""The instances of a SQL participant run one function at a time, unless its class declares that it locks its rows."""

import logging
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from raftcoord import limits
from raftcoord._internal.env import wall_ms
from raftcoord.errors import AbortCause, LocalProtocolError
from raftcoord.participants.interface import Abort, Prepare
from raftcoord.participants.interface.outages import DatabaseBusy
from raftcoord.participants.sql import requests, statements
from raftcoord.participants.sql.connections import OtherInstanceBusy
from raftcoord.participants.steps import DatabaseStep, RemoteStep, VoteNo
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.databases.banks import new_database
from tests.databases.pooler import Pooler
from tests.judges.participants.replicated.topologies import Galera
from tests.participants.seat_participant import rows
from tests.participants.sql.two_instances import (
    LEVELS,
    Hotel,
    create_tables,
    endless_query,
    has_waiter,
    overlap,
    paused,
    race,
    race_in_django,
    run,
    serve_when_free,
)
from tests.participants.sqlalchemy.stacks import STACKS
from tests.support.new_process import NewProcess
from tests.support.until import until

SERVERS = ("postgresql", "mariadb", "mysql")
EXACT = [97, [1, 3, 4], 3]
"""The result of ``race`` if the second instance has always waited, and never had to repeat a function."""

Open = Callable[..., Any]


@pytest.fixture(params=SERVERS)
def server(request: pytest.FixtureRequest) -> DatabaseServer:
    return request.getfixturevalue(request.param)


@pytest.fixture
def url(server: DatabaseServer) -> str:
    return create_tables(server.create_database(new_database()))


@pytest.fixture
def open_instance(url: str) -> Iterator[Open]:
    with ExitStack() as stack:
        yield lambda kind=Hotel, name="hotel", at=url: stack.enter_context(closing(kind(name, at)))


@pytest.fixture
def short_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "_LOCK_WAIT_MS_MAX", 20)


def with_level(url: str, level: str) -> Callable[[], Hotel]:
    prefix = "SET SESSION CHARACTERISTICS AS" if url.startswith("postgres") else "SET SESSION"
    return lambda: Hotel("hotel", url, configure=lambda db: run(db, f"{prefix} TRANSACTION ISOLATION LEVEL {level}"))


def book(instance: Any, room: int = 1) -> Callable[[], Any]:
    return lambda: instance.prepare(TxId.new(), room)


# -- exact results


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.part("quick")
def test_instances_with_url_are_exact(url: str, level: str) -> None:
    assert race(url, with_level(url, level)) == EXACT


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("orm", ["sqlalchemy", "async"])
def test_instances_with_sqlalchemy_are_exact(url: str, orm: str, level: str) -> None:
    stack = STACKS[orm]()
    stack.connect(url, isolation_level=level, poolclass=sa.NullPool)
    assert race(url, lambda: stack.adapt(Hotel)("hotel", stack.make_adapter())) == EXACT


@pytest.mark.slow("it starts Django")
def test_instances_with_django_are_exact(server: DatabaseServer, in_new_process: NewProcess) -> None:
    urls = [create_tables(server.create_database(new_database())) for _ in LEVELS]
    assert in_new_process(race_in_django, urls) == [EXACT] * len(LEVELS)


@pytest.mark.parametrize("server", ["postgresql"], indirect=True)
@pytest.mark.parametrize(
    ("orm", "driver"), [("sqlalchemy", "psycopg2"), ("sqlalchemy", "pg8000"), ("async", "psycopg")]
)
def test_other_drivers_lock_before_their_snapshot(url: str, orm: str, driver: str) -> None:
    stack = STACKS[orm]()
    stack.connect(url, driver, isolation_level="REPEATABLE READ", poolclass=sa.NullPool)
    assert race(url, lambda: stack.adapt(Hotel)("hotel", stack.make_adapter())) == EXACT


@pytest.mark.parametrize("server", ["postgresql"], indirect=True)
def test_level_that_function_sets_for_later_calls_gets_no_old_snapshot(url: str) -> None:
    class Strict(Hotel):
        def reserve(self, db: Any, room: int) -> None:
            run(db, "SET default_transaction_isolation = 'repeatable read'")
            super().reserve(db, room)

    with closing(Strict("hotel", url)) as first, closing(Strict("hotel", url)) as second, ThreadPoolExecutor(1) as own:
        for room in 1, 2, 3:
            assert not overlap(url, first, room, lambda room=room: own.submit(book(second, room)).result())
            assert own.submit(book(second, -room)).result()
    assert second.calls == 6


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
@pytest.mark.parametrize("event", ["begin", "engine_connect"])
def test_snapshot_of_listener_is_not_used(url: str, event: str, level: str) -> None:
    stack = STACKS["sqlalchemy"]()
    stack.connect(url, isolation_level=level, poolclass=sa.NullPool)
    stack.engine.update_execution_options(raftcoord_connect_early=True)

    @sa.event.listens_for(stack.engine, event)
    def read(connection: sa.Connection) -> None:
        run(connection.connection, "SELECT count(*) FROM bookings")

    assert race(url, lambda: Hotel("hotel", stack.make_adapter())) == EXACT


@pytest.mark.parametrize("server", ["postgresql"], indirect=True)
@pytest.mark.parametrize("level", LEVELS)
def test_instances_behind_pooler_are_exact_and_leave_no_lock(server: DatabaseServer, url: str, level: str) -> None:
    database = url.rpartition("/")[2]
    rows(url, f"ALTER DATABASE {database} SET default_transaction_isolation = '{level}'")
    held = (
        "SELECT 1 FROM pg_locks JOIN pg_database d ON d.oid = database "
        "WHERE locktype = 'advisory' AND datname = current_database()"
    )
    with closing(Pooler(server)) as pooler:
        until(pooler.is_ready, "a connection through PgBouncer")
        assert race(url, lambda: Hotel("hotel", pooler.url(database))) == EXACT
        assert not rows(url, held)


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
def test_shared_transaction_waits_for_other_instance(url: str, level: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Hotel, "share_transactions", True)
    make = with_level(url, level)
    group = [Prepare(TxId.new(), room, wall_ms() + 60_000) for room in (1, 2, 3, 3)]
    with closing(make()) as first, closing(make()) as second:
        replies = overlap(url, first, 1, lambda: second.run(group))
    assert [bool(vote) for _, vote in replies] == [False, True, True, False]
    assert rows(url, "SELECT balance FROM account")[0][0] == 97


def test_saga_step_waits_for_other_instance(url: str, open_instance: Open) -> None:
    class Step(DatabaseStep):
        calls = 0
        pause = Hotel.pause
        do = Hotel.reserve

        def undo(self, db: Any, room: int, result: None) -> None: ...

    assert not overlap(url, open_instance(Step), 1, book(open_instance(Step)))


def test_sqlite_runs_one_function_at_a_time(tmp_path: Path) -> None:
    (tmp_path / "hotel.db").touch()
    url = create_tables(f"sqlite:///{tmp_path}/hotel.db")
    with closing(Hotel("hotel", url)) as first, closing(Hotel("hotel", url)) as second, paused(first, book(first)):
        with pytest.raises(DatabaseBusy):
            second._serve_single(Prepare(TxId.new(), 1, wall_ms() + 60_000), [0])
        assert second.calls == 0


@pytest.mark.nightly
def test_instances_on_galera_are_exact_on_one_writer_and_on_two() -> None:
    with ExitStack() as stack:
        nodes = Galera(stack).nodes
        url = create_tables(nodes[0].create_database("hotel"))
        first = stack.enter_context(closing(Hotel("hotel", url)))
        neighbour = stack.enter_context(closing(Hotel("hotel", url)))
        with paused(first, book(first, 1)), pytest.raises(OtherInstanceBusy):
            neighbour.prepare(TxId.new(), 1)

        def apply_replicated(db: Any) -> None:
            run(db, "SET wsrep_sync_wait = 1")

        until(lambda: rows(nodes[1].url("hotel"), "SELECT 1 FROM bookings"), "the second node's copy")
        remote = stack.enter_context(closing(Hotel("hotel", nodes[1].url("hotel"), configure=apply_replicated)))
        first.reserve = lambda db, room: book_without_common_row(first, db, room)
        remote.reserve = lambda db, room: book_without_common_row(remote, db, room)
        with paused(first, book(first, 2)) as overtaken:
            assert remote.prepare(TxId.new(), 2)
        assert not overtaken.result()
        assert len(rows(url, "SELECT 1 FROM bookings WHERE room = 2")) == 1


def book_without_common_row(instance: Hotel, db: Any, room: int) -> None:
    """Galera would detect two changes to the account by itself."""
    if run(db, f"SELECT count(*) FROM bookings WHERE room = {room}"):
        raise VoteNo("taken")
    instance.pause(db)
    run(db, f"INSERT INTO bookings VALUES ({room})")


# -- who waits


@pytest.mark.usefixtures("short_wait")
def test_lock_covers_all_clusters(open_instance: Open) -> None:
    first = open_instance()
    second = open_instance()
    second.name_cluster("other", "0123456789abcdef")
    with paused(first, book(first)), second.using("other"), pytest.raises(OtherInstanceBusy):
        second.prepare(TxId.new(), 1)


@pytest.mark.usefixtures("short_wait")
@pytest.mark.parametrize("attributes", [{"locks_rows": True}, {"concurrency": 2}], ids=str)
def test_class_that_locks_its_rows_takes_no_lock(open_instance: Open, attributes: dict[str, Any]) -> None:
    declared = open_instance(type("Declared", (Hotel,), attributes))
    plain = open_instance()
    with paused(declared, book(declared, 1)):
        assert plain.prepare(TxId.new(), 2)
    with paused(plain, book(plain, 3)):
        assert declared.prepare(TxId.new(), 4)


def test_locks_rows_must_be_a_boolean(tmp_path: Path) -> None:
    with pytest.raises(LocalProtocolError, match="locks_rows must be True or False"):
        type("Wrong", (Hotel,), {"locks_rows": "no"})("hotel", f"sqlite:///{tmp_path}/hotel.db")


@pytest.mark.usefixtures("short_wait")
def test_remote_step_takes_no_lock(open_instance: Open) -> None:
    class Remote(RemoteStep):
        concurrency = 1

        def do(self, txid: TxId, payload: Any) -> None: ...

        def undo(self, txid: TxId, payload: Any, result: Any) -> None: ...

    holder = open_instance()
    with paused(holder, book(holder)):
        assert open_instance(Remote).prepare(TxId.new(), 1)


@pytest.mark.usefixtures("short_wait")
def test_other_participants_do_not_wait(server: DatabaseServer, url: str, open_instance: Open) -> None:
    elsewhere = [create_tables(server.create_database(new_database()))]
    if url.startswith("postgres"):
        rows(url, "CREATE SCHEMA other")
        elsewhere.append(create_tables(f"{url}?options=-csearch_path%3Dother"))
    others = [open_instance(name="motel"), *(open_instance(at=each) for each in elsewhere)]
    holder = open_instance()
    with paused(holder, book(holder)):
        assert all(each.prepare(TxId.new(), 2) for each in others)


@pytest.mark.usefixtures("short_wait")
def test_function_can_read_its_participant_and_keeps_the_lock(open_instance: Open) -> None:
    first = open_instance()
    second = open_instance()

    assert first.prepare(earlier := TxId.new(), 9)

    def read_and_compete(db: Any) -> None:
        assert first.identity()
        assert earlier in first.prepared()
        with pytest.raises(OtherInstanceBusy):
            second.prepare(TxId.new(), 2)

    first.pause = read_and_compete
    assert first.prepare(TxId.new(), 1)
    assert second.prepare(TxId.new(), 2)


@pytest.mark.usefixtures("short_wait")
def test_failed_function_releases_the_lock(open_instance: Open) -> None:
    first = open_instance()
    first.pause = lambda db: run(db, "SELECT no_such_column")
    assert not first.prepare(TxId.new(), 1)
    assert open_instance().prepare(TxId.new(), 1)


# -- waiting


def test_wait_is_exempt_from_the_lock_timeout(url: str, open_instance: Open, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "_LOCK_WAIT_MS_MAX", 9_000)
    first = open_instance()
    second = open_instance()
    sleep = "SELECT pg_sleep(0.4)" if url.startswith("postgres") else "SELECT SLEEP(1.2)"
    with ThreadPoolExecutor(1) as pool:
        with paused(first, book(first)):
            vote = pool.submit(second._serve_single, Prepare(TxId.new(), 2, wall_ms() + 60_000), [0])
            until(lambda: has_waiter(url), "the second instance's wait")
            rows(url, sleep)
        assert vote.result()


def test_prepare_is_refused_with_a_reason_at_its_deadline(open_instance: Open) -> None:
    first = open_instance()
    second = open_instance()
    replies: list[Any] = []
    with paused(first, book(first)):
        replies += second.run([Prepare(TxId.new(), 2, wall_ms() + 500)])
        until(lambda: replies.extend(second.run([])) or replies, "the vote")
    ((_, vote),) = replies
    assert (vote.cause, second.calls, second.state_trouble()) == (AbortCause.UNAVAILABLE, 0, "")
    assert "waiting for another of its instances" in vote.reason


def test_late_prepare_is_refused_without_waiting(open_instance: Open) -> None:
    first = open_instance()
    second = open_instance()
    with paused(first, book(first)):
        ((_, vote),) = second.run([Prepare(TxId.new(), 2, wall_ms() - 1)])
    assert (vote.cause, second.calls) == (AbortCause.NO_ANSWER, 0)


@pytest.mark.usefixtures("short_wait")
def test_waiting_outcome_stays_queued_and_only_a_long_wait_is_logged(
    open_instance: Open, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = open_instance()
    second = open_instance()
    assert second.prepare(txid := TxId.new(), 2)
    second._start_threads(lambda: None)
    caplog.clear()
    caplog.set_level(logging.INFO)
    with paused(first, book(first)):
        assert [*second.run([Abort(txid)]), *second.run([])] == []
        assert not caplog.messages
        monkeypatch.setattr(requests, "_LONG_WAIT_S", 0)
        assert [*second.run([]), *second.run([])] == []
        assert ["for another of its instances" in each for each in caplog.messages] == [True]
    assert second.run([]) == [(Abort(txid), None)]


# -- holders that do not end


@pytest.mark.slow("it waits for the server's idle limit")
@pytest.mark.parametrize("is_in_statement", [False, True], ids=["idle", "in a statement"])
def test_frozen_holder_loses_the_lock(
    url: str, open_instance: Open, monkeypatch: pytest.MonkeyPatch, is_in_statement: bool
) -> None:
    """The holder's process does nothing, as after SIGSTOP: its own time limit is far away."""
    first = open_instance()
    second = open_instance()
    has_frozen = threading.Event()
    may_thaw = threading.Event()
    with monkeypatch.context() as patched:
        patched.setattr(limits, "SESSION_IDLE_MS", 1_000)
        patched.setattr(limits, "SESSION_SILENT_MS", 1_000)
        patched.setattr(statements, "_SERVER_MARGIN_S", -119)

        def freeze(db: Any) -> None:
            has_frozen.set()
            try:
                if is_in_statement:
                    run(db, endless_query(url))
            finally:
                assert may_thaw.wait(60)

        first.pause = freeze
        pool = ThreadPoolExecutor(1)
        frozen = pool.submit(first._serve_single, Prepare(TxId.new(), 1, wall_ms() + 120_000), [0])
        assert has_frozen.wait(30)
    with pool:
        try:
            assert serve_when_free(second, 1)
        finally:
            may_thaw.set()
    assert frozen.exception() or not frozen.result()
    assert (rows(url, "SELECT balance FROM account")[0][0], len(rows(url, "SELECT 1 FROM bookings"))) == (99, 1)


def test_server_cancels_statement_that_was_given_up(url: str, open_instance: Open) -> None:
    first = open_instance()
    first.pause = lambda db: run(db, endless_query(url))
    ((_, vote),) = first.run([Prepare(TxId.new(), 1, wall_ms() + 700)])
    assert (vote.cause, first.calls) == (AbortCause.NO_ANSWER, 1)
    assert open_instance().prepare(TxId.new(), 1)
