"""The connections and statements of a process, while it is idle and while the server is full."""

import json
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import ConfigError, LocalProtocolError, TxId, Unavailable, limits
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases import gid as gids
from raftcoord.databases.protocols import ConnectionLost
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import DriverSession, execute
from raftcoord.steps.home import pool as pools
from raftcoord.steps.home.pool import SessionPool, mark_worker_thread
from raftcoord.steps.home.setup import create_missing_marker_tables
from raftcoord.steps.jobs import runner as workers
from raftcoord.steps.jobs.other_databases import SiblingDatabases
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import PostgreSqlBank, new_database
from tests.databases.prepared_branches import leave, new_name
from tests.steps.provider import Provider, charge
from tests.steps.shop import EACH, POSTGRESQL, Crash, Shop, buy
from tests.steps.workers import Gate, start_worker
from tests.support.paths import program_environment
from tests.support.until import until

IDLE = [
    ("django", {}, 2),
    ("django", {"RESOLVER": False}, 1),
    ("django", {"WORKER": False}, 1),
    ("client", {"worker": True}, 2),
    ("client", {"worker": True, "resolver": False}, 2),
    ("client", {"worker": True, "resolver": True}, 3),
    ("client", {}, 1),
]
"""The entry point, its options, and the connections of an idle process with a cluster URL."""


def mark_background() -> None:
    mark_worker_thread(is_background=True)


@pytest.mark.slow("it starts a program for each row")
def test_connections_return_to_budget_after_burst(config: Config, postgresql: DatabaseServer) -> None:
    environment = {**program_environment(), "RAFTCOORD_URL": f"raftcoord://{config.nodes[0].client}"}
    with ExitStack() as stack:
        admin = stack.enter_context(closing(drivers.connect(postgresql.url())))
        programs = {}
        for kind, options, _ in IDLE:
            url = postgresql.create_database(database := new_database())
            create_missing_marker_tables([ResourceConfig.from_url(name := new_name(), url)])
            script = str(Path(__file__).with_name("idle_program.py"))
            command = [sys.executable, "-P", script, kind, json.dumps(options), name, url]
            programs[database] = stack.enter_context(
                subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            )
        assert {each.stdout.readline() for each in programs.values()} == {"idle\n"}

        def counts() -> list[int]:
            sql = "SELECT datname::text FROM pg_stat_activity WHERE backend_type = 'client backend'"
            rows = execute(admin, sql, reads=True).rows
            return [rows.count((database,)) for database in programs]

        until(lambda: counts() == [count for *_, count in IDLE], "the spare connections to close")


@EACH
def test_idle_poll_is_one_statement(shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch) -> None:
    def record(session: DriverSession, statement: Any) -> Any:
        if threading.current_thread() in worker._loops:
            sent.append(statement.sql)
        return send(session, statement)

    monkeypatch.setattr(workers, "_POLL_S", 0.02)
    sent, send, worker = [], DriverSession._execute_all, start_worker(shop)
    worker.listens = False
    if shop.store.file is None:
        monkeypatch.setattr(DriverSession, "_execute_all", record)
        until(lambda: sum("COALESCE((" in sql for sql in sent[-10:]) == 10, "ten polls without another statement")
    buy(shop)
    until(lambda: provider.mails and [job.state for job in shop.steps()] == ["committed"])


@POSTGRESQL
@pytest.mark.parametrize(("threads", "running"), [(None, 2), (3, 3)])
def test_hung_tasks_are_capped_and_do_not_block_undos(
    shop: Shop, provider: Provider, gate: Gate, threads: int | None, running: int
) -> None:
    provider.hooks["mail"] = lambda: gate.hang("")
    for key in "abcdef":
        buy(shop, key=key)
    shop.new_client(worker=True, worker_threads=threads)
    until(lambda: len(gate.waiting) >= running)
    buy(shop, Crash)
    shop.store.steps.update("state = 'open'", due_ms=shop.store.now_ms())
    until(lambda: provider.refunds)
    assert len(gate.waiting) == running


@POSTGRESQL
def test_invalid_worker_threads_are_refused(shop: Shop) -> None:
    for worker, threads in ((False, 4), (True, 0), (True, True), (True, "4"), (True, limits.WORKER_THREADS_MAX + 1)):
        with pytest.raises(LocalProtocolError, match="worker_threads"):
            shop.new_client(worker=worker, worker_threads=threads)


@POSTGRESQL
def test_worker_backs_off_on_refused_connections(shop: Shop, provider: Provider, postgresql: DatabaseServer) -> None:
    database, worker = shop.orders.url.rpartition("/")[2], start_worker(shop)
    until(lambda: worker._is_idle)
    with closing(drivers.connect(postgresql.url())) as admin:
        execute(admin, f"ALTER DATABASE {database} ALLOW_CONNECTIONS false")
        try:
            shop.store._reconnect()
            until(lambda: worker._poll_at - workers.monotonic() > 2 * workers._POLL_S)
        finally:
            execute(admin, f"ALTER DATABASE {database} ALLOW_CONNECTIONS true")
    buy(shop)
    until(lambda: provider.mails and [job.state for job in shop.steps()] == ["committed"])


@POSTGRESQL
@pytest.mark.parametrize("is_same_server", [True, False])
def test_commit_check_reuses_connection_on_same_server(
    shop: Shop, postgresql: DatabaseServer, is_same_server: bool
) -> None:
    with ExitStack() as stack:
        if not is_same_server:
            stack.callback((postgresql := DatabaseServer("postgresql")).stop)
            postgresql.start()
        bank = stack.enter_context(closing(PostgreSqlBank(postgresql)))
        siblings = stack.enter_context(closing(SiblingDatabases([ResourceConfig.from_url("stock", bank.url)])))
        gid = leave(bank, gids.make(shop.client.cluster_id(), txid := TxId.new(), "stock"))
        was_prepared = siblings._is_prepared(shop.store, "stock", str(txid), workers.monotonic())
        bank.roll_back_by_hand(gid)
        assert was_prepared
        assert not siblings._is_prepared(shop.store, "stock", str(txid), workers.monotonic())
        assert len(siblings._pools["stock"]._process_state.idle) == (not is_same_server)


def overlap(pool: SessionPool, first: Callable[[], object], second: Callable[[], object]) -> int:
    """Use the pool while another thread has a session, and count the sessions. The functions set up the threads."""
    has_session, may_end = threading.Event(), threading.Event()
    with (
        closing(pool),
        ThreadPoolExecutor(1, initializer=first) as one,
        ThreadPoolExecutor(1, initializer=second) as two,
    ):
        holder = one.submit(pool.run, lambda session: (has_session.set(), may_end.wait(60), session)[-1])
        assert has_session.wait(60)
        other = two.submit(pool.run, lambda session: session)
        until(lambda: other.done() or (pool._process_state.waiters and pools._SHARED_SESSION_WAIT_S > 1))
        may_end.set()
        return len({holder.result(), other.result()})


@pytest.mark.parametrize(
    ("first", "second", "turn_s", "sessions"),
    [
        (int, int, 60, 2),
        (mark_background, int, 60, 1),
        (int, mark_background, 60, 1),
        (int, mark_background, 0.01, 2),
    ],
)
def test_background_thread_waits_for_shared_session_before_connecting(
    postgresql: DatabaseServer, monkeypatch: pytest.MonkeyPatch, first: Any, second: Any, turn_s: float, sessions: int
) -> None:
    monkeypatch.setattr(pools, "_SHARED_SESSION_WAIT_S", turn_s)
    assert overlap(SessionPool(lambda: drivers.connect(postgresql.url()), is_file=False), first, second) == sessions


def test_threads_share_a_session_if_the_server_is_full(
    postgresql: DatabaseServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("_SHARED_SESSION_WAIT_S", "_CONNECT_BACKOFF_S"):
        monkeypatch.setattr(pools, name, 60)
    url = f"postgresql://{(role := new_database())}@{postgresql.url().partition('@')[2]}"
    with closing(drivers.connect(postgresql.url())) as admin:
        execute(admin, f"CREATE ROLE {role} LOGIN CONNECTION LIMIT 1")
        assert overlap(SessionPool(lambda: drivers.connect(url), is_file=False), int, int) == 1
        execute(admin, f"ALTER ROLE {role} CONNECTION LIMIT 0")
        with pytest.raises(ConnectionLost):
            SessionPool(lambda: drivers.connect(url), is_file=False).run(str)


def test_worker_is_not_starved_on_full_server(postgresql: DatabaseServer, monkeypatch: pytest.MonkeyPatch) -> None:
    def connect() -> DriverSession:
        if not free:
            raise ConnectionLost("too many clients")
        return free.pop()

    def queue_others(_: DriverSession) -> None:
        for count, threads in enumerate((requests, worker, requests), 1):
            threads.submit(pool.run, lambda _, count=count: served.append(count))
            until(lambda count=count: len(pool._process_state.waiters) == count)

    monkeypatch.setattr(pools, "_CONNECT_BACKOFF_S", 60)
    free, served = [drivers.connect(postgresql.url())], []
    with (
        closing(SessionPool(connect, is_file=False)) as pool,
        ThreadPoolExecutor(2) as requests,
        ThreadPoolExecutor(1, initializer=mark_background) as worker,
    ):
        pool.run(queue_others)
    assert served == [1, 2, 3]


@pytest.fixture
def role(shop: Shop) -> Iterator[str]:
    """A user of the home database with the password "secret"."""
    sql, name = shop.orders.sql, new_database()
    schema = shop.store.prefix.rstrip(".")
    sql(f"CREATE ROLE {name} LOGIN PASSWORD 'secret'")
    sql(f"GRANT ALL ON SCHEMA {schema} TO {name}; GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO {name}")
    rules = (file := Path(sql("SHOW hba_file")[0][0])).read_text()
    file.write_text(f"host all {name} all scram-sha-256\n{rules}")
    loaded = sql("SELECT pg_conf_load_time()")
    sql("SELECT pg_reload_conf()")
    until(lambda: sql("SELECT pg_conf_load_time()") != loaded, "the server to load its login rules")
    yield name
    file.write_text(rules)
    sql("SELECT pg_reload_conf()")


@POSTGRESQL
def test_full_server_with_password_logins_is_unavailable(shop: Shop, provider: Provider, role: str) -> None:
    def log_in(password: str) -> None:
        url = f"postgresql://{role}:{password}@{shop.orders.url.partition('@')[2]}"
        shop.client = shop.new_client(resources={"orders": url})

    log_in("wrong")
    with pytest.raises(ConfigError, match="refuses the login"):
        buy(shop)
    log_in("secret")
    buy(shop, key="first")
    shop.orders.sql(f"ALTER ROLE {role} CONNECTION LIMIT 0")
    with pytest.raises(Unavailable, match="too many connections"), shop.client.transaction() as tx:
        tx.step(charge, "card", 1)  # it needs another connection for its branch
    shop.store._reconnect()
    with pytest.raises(Unavailable, match="too many connections"):
        buy(shop, key="second")
    shop.orders.sql(f"ALTER ROLE {role} CONNECTION LIMIT -1")
    buy(shop, key="second")
    assert shop.spent == (2, 0)
