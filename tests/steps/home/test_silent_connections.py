"""A server ends the sessions and transactions of a silent client, and keeps those of a slow one."""

from contextlib import closing
from typing import Any

import psycopg
import pytest

from raftcoord import Attempt, Client, TxId, limits
from raftcoord.databases import drivers, logins
from raftcoord.databases.session import execute
from raftcoord.participants.sql import statements
from raftcoord.steps.home.store import StoredKey
from tests.client.txn.joined.plain import Start, start
from tests.client.txn.joined.spending import spend
from tests.databases.banks import Bank, PostgreSqlBank
from tests.databases.connections import ON_MYSQL, Made, sync_drivers
from tests.databases.prepared_branches import new_name
from tests.steps.home import silent_programs as programs
from tests.steps.home.silent_programs import SETTINGS, query, short_limits
from tests.steps.shop import POSTGRESQL, SPEND, Shop
from tests.support.until import until

__all__ = ["start"]


@pytest.mark.parametrize("driver", sync_drivers("postgresql"), indirect=True)
def test_session_from_login_function_has_tcp_limits(driver: Made, bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(logins, "fetch", lambda _: driver[1](bank))
        with closing(drivers.connect(bank.url)) as session:
            assert query(session.connection, SETTINGS) == ["25000", "10", "5", "0"]
            execute(session, *statements.prepare_begin(session, 60))
            assert query(session.connection, SETTINGS) == ["62000", "10", "5", "62s"]


@pytest.mark.parametrize(
    ("options", "limit"),
    [
        ("", "25000"),
        ("?tcp_user_timeout=60000", "85000"),
        ("?keepalives=0", "0"),
        ("?options=-ctcp_keepalives_idle%3D2", "0"),
        ("?options=-ctcp_user_timeout%3D0", "0"),
    ],
)
def test_tcp_limit_follows_own_settings(pg: PostgreSqlBank, options: str, limit: str) -> None:
    with closing(drivers.connect(pg.url + options)) as session:
        assert query(session.connection, SETTINGS)[0] == limit


def test_refused_tcp_limits_are_skipped(pg: PostgreSqlBank) -> None:
    assert programs.connect_without_access_to_settings(pg.url) == "0"


@pytest.mark.parametrize("driver", ["psycopg", "pymysql", f"pymysql{ON_MYSQL}"], indirect=True)
def test_server_rolls_back_silent_participant(driver: Made, bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(statements, "_SERVER_MARGIN_S", 0)
    bank.sql(bank.other.database.statements.lock_wait(20_000))
    with short_limits, closing(drivers.connect(bank.url)) as session:
        execute(session, *statements.prepare_begin(session, 1))
        execute(session, SPEND)
        bank.sql(SPEND)
    assert bank.balance() == 99


@pytest.mark.parametrize("driver", ["pymysql"], indirect=True)
def test_idle_session_expires_and_is_reopened(shop: Shop) -> None:
    store = shop.store
    with short_limits:
        store._home.reconnect()
        (number,) = store.run(lambda session: query(session.connection, "SELECT CONNECTION_ID()"))
    listed = f"SELECT 1 FROM information_schema.processlist WHERE id = {number}"
    until(lambda: not execute(shop.orders.other, listed, reads=True).rows, "the server has ended the session")
    assert store.wait_for_key(StoredKey("k", "", "", "a", None, 1, 1), 1000)


@POSTGRESQL
def test_probe_for_key_has_idle_limit(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    def record(session: Any, statement: Any) -> Any:
        if statement.sql == "ROLLBACK":
            seen.append(query(session.connection, SETTINGS)[-1])
        return original(session, statement)

    kind = shop.store.run(type)
    seen, original = [], kind.execute
    monkeypatch.setattr(kind, "execute", record)
    assert shop.store.wait_for_key(StoredKey("k", "", "", "a", None, 1, 1), 1000)
    assert seen == [f"{limits.SESSION_SILENT_MS // 1000}s"]


@POSTGRESQL
@pytest.mark.parametrize("names", [("orders", "bank"), ("bank", "orders")])
def test_key_sets_tcp_limits_in_every_branch(shop: Shop, pg: Bank, names: tuple[str, str]) -> None:
    def work(tx: Attempt) -> list[int]:
        for name in names:
            tx.enlist(connections[name], name).execute(SPEND)
        return [int(query(each, SETTINGS)[0]) for each in connections.values()]

    client = shop.new_client(resources=(urls := {"orders": shop.orders.url, "bank": pg.url}))
    connections = {name: shop.enter_context(psycopg.connect(url, autocommit=True)) for name, url in urls.items()}
    before = [query(each, SETTINGS) for each in connections.values()]
    for key in "ab":
        assert all(5000 < limit_ms <= 65_000 for limit_ms in client.run(work, key=key, timeout=60))
        assert [query(each, SETTINGS) for each in connections.values()] == before
    for each in connections.values():
        each.execute("SET tcp_user_timeout = 777000")
    assert client.run(work, key="c", timeout=60) == [777_000, 777_000]


def test_joined_view_has_server_limits(client: Client, start: Start, pg: Bank) -> None:
    has_limits = " AND ".join(f"current_setting('{name}') <> '0'" for name in programs.NAMES)
    pg.sql(f"ALTER TABLE accounts ADD CHECK ({has_limits}) NOT VALID")
    service = start(name := new_name(), pg, resolver=True)
    with client.transaction(timeout=60) as tx:
        tx.http(name, spend, service, pg, [])
    assert pg.balance() == 99


@pytest.mark.slow("it pauses for longer than the session's limit")
def test_participant_can_pause_a_streamed_result(pg: PostgreSqlBank) -> None:
    assert programs.slow_confirm(pg.url, "pause_stream", 60) == [500]


@POSTGRESQL
def test_key_keeps_shorter_keepalive_time(shop: Shop) -> None:
    def work(tx: Attempt) -> str:
        return query(tx.enlist(connection, "orders"), SETTINGS)[1]

    client = shop.new_client(resources={"orders": shop.orders.url})
    connection = shop.enter_context(psycopg.connect(shop.orders.url, options="-c tcp_keepalives_idle=2"))
    assert [client.run(work, key=key, timeout=30) for key in "ab"] == ["2", "2"]


@pytest.mark.parametrize("driver", ["pymysql"], indirect=True)
@pytest.mark.parametrize(("sql", "expected"), [("DO 1", 28_800), ("SET wait_timeout = 600", 600)])
def test_participant_has_no_limit_between_transactions(driver: Made, bank: Bank, sql: str, expected: int) -> None:
    """Its functions may keep state in the session, such as a time zone."""
    with closing(programs.Scripted("stock", bank.url)) as stock:
        stock.work = lambda connection: connection.cursor().execute(sql)
        for txid in TxId.new(), TxId.new():
            stock.prepare(txid, None)
            stock.commit(txid)
        assert query(stock._sessions.get_session().connection, "SELECT @@wait_timeout") == [expected]
