"""The doctor's advice about blocking sessions and keepalive settings, followed on real servers."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest

from raftcoord.admin.doctor import sessions
from raftcoord.admin.doctor.findings import Row, Severity
from raftcoord.databases import drivers
from raftcoord.databases.mariadb.checks import MariaDbChecks
from raftcoord.databases.protocols import SqlError
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import DriverSession, execute
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import Branch
from tests.admin.doctor.rows import having, run
from tests.admin.doctor.servers import small_server, url_of
from tests.databases.connections import nightly
from tests.databases.pooler import Pooler
from tests.support.shell import raftcoord
from tests.support.until import until

TAKE = "UPDATE stock SET free = free - 1"
Connect = Callable[[], DriverSession]
only_postgresql = pytest.mark.parametrize("server", ["postgresql"], indirect=True)


@pytest.fixture(scope="module", params=["postgresql", "mariadb", *nightly("mysql")])
def server(request: pytest.FixtureRequest) -> Iterator[DatabaseServer]:
    settings = {"performance-schema": "ON"} if request.param == "mysql" else {}
    grants = [] if request.param == "postgresql" else ["GRANT SELECT ON shop.* TO app"]
    yield from small_server(request.param, settings, "CREATE DATABASE shop", "CREATE USER app", *grants)


@pytest.fixture
def connect(server: DatabaseServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Connect]:
    """Opens connections to a database with a stock of 10, where every transaction counts as old."""
    monkeypatch.setattr(sessions, "OLD_TRANSACTION_S", 0)
    with ExitStack() as stack:

        def open_session() -> DriverSession:
            return stack.enter_context(closing(drivers.connect(server.url("shop"))))

        create = ("DROP TABLE IF EXISTS stock", "CREATE TABLE stock (free INT)", "INSERT INTO stock VALUES (10)")
        send(open_session(), *create)
        yield open_session


def send(session: DriverSession, *statements: str) -> DriverSession:
    for sql in statements:
        execute(session, sql, reads=sql.startswith("SELECT"))
    return session


def check(url: str) -> list[Row]:
    with closing(drivers.connect(url)) as session:
        return list(sessions.check_sessions(session, ResourceConfig(Branch("shop"), url)))


def find_holder(server: DatabaseServer, *parts: str) -> Row:
    time.sleep(sessions.SAMPLE_INTERVAL_S)  # polling would keep InnoDB from refreshing its list
    return having(check(server.url("shop")), sessions.BLOCKING, *parts)


def follow(row: Row, admin: DriverSession) -> None:
    send(admin, *row.fix.rpartition(": ")[2].split("; "))


def read_stock(session: DriverSession) -> int:
    return int(execute(session, "SELECT free FROM stock", reads=True).rows[0][0])


def as_remote(url: str) -> str:
    """Spell the loopback address so that the doctor treats it as a host name."""
    return url.replace("127.0.0.1", "127.1")


def test_advice_ends_the_blocking_session(server: DatabaseServer, connect: Connect) -> None:
    send(connect(), "BEGIN", "UPDATE stock SET free = 0")
    send(connect(), "BEGIN", "SELECT * FROM stock")
    assert find_holder(server, "may block").verdict is Severity.NOTE
    waiter, stop = send(connect(), server.database.statements.lock_wait(250)), threading.Event()

    def retry() -> None:
        while not stop.wait(0.4):
            with suppress(SqlError):
                send(waiter, TAKE)
                return

    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        stack.callback(stop.set)
        waiting = pool.submit(retry)
        row = until(lambda: find_holder(server, "blocks other sessions"))
        assert row.verdict is Severity.WARNING
        assert not waiting.done()
        follow(row, connect())
        waiting.result(10)
    assert read_stock(waiter) == 9


def test_late_advice_keeps_a_prepared_branch(server: DatabaseServer, connect: Connect) -> None:
    sql, admin = server.database.statements.by_hand, connect()
    assert sql is not None
    holder = send(connect(), *(each.format("order") for each in sql.begin or ["BEGIN"]), TAKE)
    row = find_holder(server, "may block")
    send(holder, *(each.format("order") for each in sql.prepare))
    follow(row, admin)
    until(lambda: not check(server.url("shop")))
    until(lambda: send(admin, sql.commit.format("order")))
    assert read_stock(admin) == 9


@only_postgresql
def test_late_advice_spares_the_next_transaction(server: DatabaseServer, connect: Connect) -> None:
    holder = send(connect(), "BEGIN", TAKE)
    row = find_holder(server, "locks in stock")
    send(holder, "COMMIT", "BEGIN", TAKE)
    follow(row, connect())
    assert read_stock(send(holder, "COMMIT")) == 8


@pytest.mark.parametrize("setting", [("version", "10.4.1-MariaDB"), ("legacy_xa_rollback_at_disconnect", "ON")])
def test_kill_is_not_advised_if_it_can_lose_a_prepared_branch(setting: tuple[str, str]) -> None:
    (holder,) = run(MariaDbChecks().list_lock_holders(), {"innodb_trx": [(7, 1, 60, "")], "VARIABLES": [setting]})
    assert not holder.end_sql


def test_long_keepalive_time_gets_advice() -> None:
    (found,) = run(MariaDbChecks().check_keepalive(is_pooled=False), {"VARIABLES": [("tcp_keepalive_time", "7200")]})
    assert "tcp_keepalive_time = 15" in found[1]


def test_young_transaction_is_omitted(
    server: DatabaseServer, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "OLD_TRANSACTION_S", 60)
    send(connect(), "BEGIN", TAKE)
    assert check(server.url("shop")) == []


def test_user_with_few_rights_gets_a_note(server: DatabaseServer, connect: Connect) -> None:
    send(connect(), "BEGIN", TAKE)
    reason = "cannot see its age" if server.database.name == "postgresql" else "PROCESS"
    assert having(check(url_of(server, "app", "shop")), reason).verdict is Severity.NOTE


def test_keepalive_note_ends_when_its_advice_is_followed(server: DatabaseServer, connect: Connect) -> None:
    url = as_remote(url_of(server, "app", "shop"))
    row = having(check(url), sessions.KEEPALIVE, "two hours")
    assert row.verdict is Severity.NOTE
    assert check(server.url("shop")) == []
    follow(row, connect())
    until(lambda: all(each.check != sessions.KEEPALIVE for each in check(url)))


@only_postgresql
def test_pooler_advice_passes_strict_without_nodes(server: DatabaseServer, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(Pooler(server)) as pooler:
        until(lambda: drivers.connect(pooler.url("shop"))).close()
        monkeypatch.setenv("RAFTCOORD_URL", "none")
        monkeypatch.setenv("RAFTCOORD_RESOURCES", f"shop={as_remote(pooler.url('shop'))}")
        raftcoord("resource", "init")
        result = raftcoord("doctor", "--strict", "-o", "json")
    assert result.code == 0, result.stdout
    assert [row["verdict"] for row in json.loads(result.stdout)["rows"] if "tcp_keepidle" in str(row["fix"])] == [
        "note"
    ]
