"""A client that has already used a PostgreSQL resource still has each new connection verified by its server."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import psycopg
import pytest

from raftcoord import AsyncClient, Client, ConfigError, LocalProtocolError
from raftcoord.config import Config
from raftcoord.databases.owners import Owner
from raftcoord.steps.home.choice import Home
from tests.databases.banks import OTHER_CLUSTER, Bank, MariaDbBank, PostgreSqlBank
from tests.databases.connections import ASYNC, SYNC, connected, execute_sql, sync_drivers
from tests.databases.pooler import Pooler
from tests.support.until import until

IDLE = "idle_in_transaction_session_timeout"
SECONDS = "SELECT extract(epoch FROM current_setting('{}')::interval)"
RENAME = "UPDATE raftcoord.marks SET gid = {} WHERE gid LIKE 'is.%'"
SWAPS = {
    "resource": (RENAME.format("gid || '2'"), LocalProtocolError, "database of resource 'bank2'"),
    "cluster": (RENAME.format(f"'{Owner(OTHER_CLUSTER, 'bank')}'"), ConfigError, "another ledger"),
    "no table": ("DROP TABLE raftcoord.marks", ConfigError, "no marker table"),
    "no schema": ("DROP SCHEMA raftcoord CASCADE", ConfigError, "no marker table"),
}
"""Ways in which the same address can lead to another database."""


def query_value(connection: Any, sql: str) -> Any:
    with closing(connection.cursor()) as cursor:
        cursor.execute(sql)
        return cursor.fetchall()[0][0] if cursor.description else None


def in_branch(client: Client, connection: Any, sql: str = "SELECT 1", name: str = "bank") -> Any:
    with client.transaction(timeout=60) as tx:
        return query_value(tx.enlist(connection, name), sql)


def add_name(client: Client, bank: Bank, name: str) -> None:
    bank.other.run(bank.dialect.add_owner(Owner(client.cluster_id(timeout=20), name)))


@pytest.fixture
def warm(config: Config, pg: PostgreSqlBank, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """The client of a program with steps, which has used ``pg`` as the resource "bank"."""
    monkeypatch.setattr(Home, "has_steps", True)
    with Client.from_config(config, resources={"home": pg.url, "bank": pg.url}, home="home") as client:
        add_name(client, pg, "bank")
        with pg.connect() as connection:
            in_branch(client, connection)
        yield client


@pytest.fixture(params=sync_drivers("postgresql"))
def new(request: pytest.FixtureRequest, pg: PostgreSqlBank) -> Iterator[Any]:
    with closing(SYNC[request.param][1](pg)) as connection:
        yield connection


@pytest.mark.parametrize("swap", SWAPS)
def test_other_database_at_same_address_is_refused(warm: Client, pg: PostgreSqlBank, new: Any, swap: str) -> None:
    sql, error, text = SWAPS[swap]
    pg.sql(sql)
    for _ in range(2):
        with pytest.raises(error, match=text):
            in_branch(warm, new)
    assert query_value(new, SECONDS.format("lock_timeout")) == 0


@pytest.mark.parametrize("name", ["psycopg", "asyncpg"])
async def test_async_connections_are_verified(client: Client, config: Config, pg: PostgreSqlBank, name: str) -> None:
    async def request() -> None:
        async with connected(ASYNC[name], pg) as connection, own.transaction(timeout=60) as tx:
            await execute_sql(await tx.enlist(connection, "bank"), "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")

    add_name(client, pg, "bank")
    sql, error, text = SWAPS["resource"]
    async with AsyncClient.from_config(config) as own:
        await request()
        await request()
        pg.sql(sql)
        with pytest.raises(error, match=text):
            await request()


def test_owner_check_rejects_wrong_database_of_other_type(warm: Client, my: MariaDbBank) -> None:
    add_name(warm, my, "orders")
    with closing(my.connect()) as connection, pytest.raises(LocalProtocolError, match="resource 'orders'"):
        in_branch(warm, connection)


def test_database_without_owner_rows_is_accepted(warm: Client, pg: PostgreSqlBank, new: Any) -> None:
    pg.sql("DELETE FROM raftcoord.marks")
    assert in_branch(warm, new) == 1


def test_each_resource_in_shared_database_is_verified(warm: Client, pg: PostgreSqlBank, new: Any) -> None:
    add_name(warm, pg, "twin")
    for number in range(2):
        with pg.connect() as first, pg.connect() as second, warm.transaction(timeout=60) as tx:
            pg.add(tx.enlist(first, "bank"), 1)
            tx.enlist(second, "twin").execute(f"INSERT INTO accounts VALUES ('{number}', 1)")
    assert pg.sql("SELECT sum(amount) FROM accounts") == [(104,)]
    pg.sql("DELETE FROM raftcoord.marks WHERE gid LIKE 'is.%.twin'")
    in_branch(warm, new)
    with pytest.raises(LocalProtocolError, match="enlisted as 'twin'"):
        in_branch(warm, new, name="twin")


@pytest.mark.parametrize("setting", ["lock_timeout", IDLE])
@pytest.mark.parametrize("is_kept", [False, True])
def test_branch_lowers_session_timeouts_but_never_raises_them(
    warm: Client, pg: PostgreSqlBank, setting: str, is_kept: bool
) -> None:
    with pg.connect() as kept:
        for own_s in (0, 20, 20, 900, 900, 0):
            with pg.connect() as new:
                connection = kept if is_kept else new
                query_value(connection, f"SET {setting} = '{own_s}s'")
                connection.commit()
                inside_s = in_branch(warm, connection, SECONDS.format(setting))
                assert inside_s == 20 if own_s == 20 else 20 < inside_s <= 62
                assert query_value(connection, SECONDS.format(setting)) == own_s


def test_new_connection_check_takes_no_snapshot(warm: Client, pg: PostgreSqlBank, new: Any) -> None:
    with warm.transaction(timeout=60) as tx:
        query_value(tx.enlist(new, "bank"), "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        for _ in range(2):
            pg.sql("UPDATE accounts SET amount = amount + 1")
            assert query_value(new, "SELECT amount FROM accounts") == 101


def test_new_connection_check_keeps_isolation_level_and_leaves_no_lock(warm: Client, pg: PostgreSqlBank) -> None:
    locks = """SELECT mode FROM pg_locks JOIN pg_database d ON d.oid = database
        WHERE datname = current_database() AND mode = 'SIReadLock'"""
    with pg.connect() as older, pg.connect() as new:
        older.isolation_level = new.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        query_value(older, "SELECT 1")  # predicate locks of committed transactions last as long as this one
        assert in_branch(warm, new, "SHOW transaction_isolation") == "serializable"
        assert pg.sql(locks) == []


@pytest.mark.parametrize("sql", ["UPDATE accounts SET amount = 1", "LOCK TABLE accounts IN SHARE MODE"])
def test_previously_read_only_branch_is_prepared_when_it_writes(
    warm: Client, pg: PostgreSqlBank, new: Any, sql: str
) -> None:
    for statement, markers in (("SELECT 1", 0), ("SELECT 1", 0), (sql, 1)):
        with warm.transaction(timeout=60) as tx:
            _ = tx.txid, query_value(tx.enlist(new, "bank"), statement)
        assert pg.sql("SELECT count(*) FROM raftcoord.marks WHERE gid LIKE 'rc1.%'") == [(markers,)]


def test_pooled_sessions_keep_their_timeouts(warm: Client, pg: PostgreSqlBank) -> None:
    with closing(Pooler(pg.server)) as pooler:
        until(pooler.is_ready, "a connection through PgBouncer")
        url = pooler.url(pg.database)
        with ExitStack() as stack:
            for own_s in (20, 21, 22):
                query_value(
                    stack.enter_context(psycopg.connect(url)), f"SET {IDLE} = '{own_s}s'; SET test.own = '{own_s}s'"
                )
        for _ in range(6):
            with psycopg.connect(url) as new:
                assert in_branch(warm, new, f"SELECT current_setting('{IDLE}') = current_setting('test.own')")
        sql, error, text = SWAPS["resource"]
        pg.sql(sql)
        with psycopg.connect(url) as new, pytest.raises(error, match=text):
            in_branch(warm, new)
