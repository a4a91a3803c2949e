"""Connections in autocommit, aiosqlite, pools of mysql-connector, and SQLite files with a full-text index."""

import asyncio
import os
import socket
from contextlib import closing, suppress
from typing import Any

import aiosqlite
import psycopg2
import pytest
from mysql.connector.pooling import MySQLConnectionPool

from raftcoord import Aborted, AsyncClient, Client, LocalProtocolError, outbox
from raftcoord.config import Config
from raftcoord.databases.timeouts import borrow_socket
from raftcoord.outbox.messages import ensure_tables, read_unsent_messages
from tests.databases import connections
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.databases.connections import SYNC, Made, add, async_drivers, connected, maybe_await


def set_autocommit(connection: Any) -> Any:
    if hasattr(connection, "total_changes"):
        connection.isolation_level = None
    elif callable(connection.autocommit):
        return connection.autocommit(True)
    elif hasattr(connection, "set_autocommit"):
        return connection.set_autocommit(True)
    else:
        connection.autocommit = True


@pytest.mark.parametrize("driver", [*SYNC, "pymysql-on-mysql"], indirect=True)
def test_autocommit_is_suspended_during_block(client: Client, driver: Made, bank: Bank, other: SqliteBank) -> None:
    ensure_tables(bank.other)
    with closing(driver[1](bank)) as connection, closing(other.connect()) as second:
        set_autocommit(connection)
        for amount in (1, 10, 100):
            with suppress(KeyError), client.transaction() as tx:
                bank.add(enlisted := tx.enlist(connection, "bank"), amount)
                outbox.put(enlisted, "orders", "alice", amount)
                other.add(tx.enlist(second, "other"), amount)
                if amount == 10:
                    raise KeyError
        bank.add(connection, 1000)
        assert (bank.balance(), other.balance(), len(read_unsent_messages(bank.other))) == (1201, 201, 2)

        connection.cursor().execute("BEGIN")
        bank.add(connection, 5)
        with pytest.raises(LocalProtocolError, match="open transaction"), client.transaction() as tx:
            tx.enlist(connection, "bank")
        assert bank.balance() == 1201


@pytest.mark.parametrize("driver", ["psycopg", *async_drivers("mariadb", always=("aiomysql",))], indirect=True)
async def test_async_autocommit_is_suspended_during_block(config: Config, driver: Made, bank: Bank) -> None:
    async with AsyncClient.from_config(config) as client, connected(driver, bank) as connection:
        await maybe_await(set_autocommit(connection))
        with suppress(KeyError):
            async with client.transaction() as tx:
                raise KeyError(await add(await tx.enlist(connection, "bank"), 1))
        await add(connection, 10)
        assert bank.balance() == 110


def test_psycopg2_commits_inside_its_own_with_block(client: Client, pg: PostgreSqlBank) -> None:
    with closing(psycopg2.connect(pg.url)) as connection, connection:
        with client.transaction() as tx:
            _ = tx.txid, pg.add(tx.enlist(connection, "bank"), 1)
        assert (pg.balance(), connection.closed, connection.notices) == (101, 0, [])


def test_pooled_mysql_connection_with_unread_rows_commits(client: Client, my: MariaDbBank) -> None:
    pool = MySQLConnectionPool(pool_size=1, pool_name="test", database=my.database, **connections.my(my))

    def work(tx: Any) -> None:
        my.add(connection := tx.borrow(pool.get_connection(), "bank"), 1)
        connection.cursor().execute("SELECT * FROM accounts")

    client.run(work, attempts=1)
    client.run(work, attempts=1)
    assert (my.balance(), pool._remove_connections()) == (102, 1)


def test_borrowed_socket_stays_blocking_under_default_timeout() -> None:
    with socket.socket() as sock:
        socket.setdefaulttimeout(5)
        try:
            with borrow_socket(sock.fileno()):
                pass
        finally:
            socket.setdefaulttimeout(None)
        assert os.get_blocking(sock.fileno())


async def test_cancelled_aiosqlite_releases_file(config: Config, other: SqliteBank) -> None:
    async def pay() -> None:
        async with aiosqlite.connect(other.path) as connection, client.transaction() as tx:
            await add(await tx.enlist(connection, "other"), 1)

    async with AsyncClient.from_config(config) as client:
        await asyncio.gather(pay(), pay(), pay())
        assert other.balance() == 103
        for step in range(20):
            async with aiosqlite.connect(other.path) as connection:
                with suppress(TimeoutError):
                    async with asyncio.timeout(step / 5000), client.transaction() as tx:
                        await add(await tx.enlist(connection, "other"), 1)
                        await asyncio.Event().wait()
                other.sql("UPDATE accounts SET amount = amount")
        with pytest.raises(Aborted, match="closed inside the block"):
            async with client.transaction() as tx, aiosqlite.connect(other.path) as connection:
                await add(await tx.enlist(connection, "other"), 1)
        await pay()
    assert other.balance() == 104


def test_fts5_file_commits_but_rejects_index_writes(client: Client, other: SqliteBank) -> None:
    other.sql("CREATE VIRTUAL TABLE search USING fts5(name)")
    other.sql("CREATE TABLE search_history (word)")
    other.sql("INSERT INTO search VALUES ('alice')")
    other.sql("CREATE TRIGGER renamed AFTER UPDATE OF name ON accounts BEGIN INSERT INTO search VALUES (NEW.name); END")
    other.other.run(other.dialect.create_marker_table())
    with closing(other.connect()) as connection, client.transaction() as tx:
        _, branch = tx.txid, tx.enlist(connection, "other")
        other.add(branch, 1)
        branch.execute("INSERT INTO search_history SELECT name FROM search WHERE search MATCH ?", ["alice"])
        for sql in ("INSERT INTO search VALUES ('bob')", "DELETE FROM search", "UPDATE accounts SET name = 'bob'"):
            with pytest.raises(LocalProtocolError, match="FTS5"):
                branch.execute(sql)
    assert other.sql("SELECT * FROM search") == other.sql("SELECT * FROM search_history") == [("alice",)]
    assert other.balance() == 101


def test_table_named_like_shadow_table_commits(client: Client, other: SqliteBank) -> None:
    other.sql("CREATE TABLE pages_content (body)")
    other.sql("CREATE VIRTUAL TABLE pages USING fts5(body, content='pages_content')")
    other.other.run(other.dialect.create_marker_table())
    with closing(other.connect()) as connection, client.transaction() as tx:
        _ = tx.txid, tx.enlist(connection, "other").execute("INSERT INTO pages_content VALUES ('text')")
    assert other.sql("SELECT * FROM pages_content") == [("text",)]


async def test_second_task_on_one_aiosqlite_connection_is_refused(config: Config, other: SqliteBank) -> None:
    async def pay(amount: int) -> None:
        async with client.transaction() as tx:
            await add(await tx.enlist(connection, "other"), amount)

    async with AsyncClient.from_config(config) as client, aiosqlite.connect(other.path) as connection:
        await pay(1)
        first, second = await asyncio.gather(pay(10), pay(1000), return_exceptions=True)
        assert (first, other.balance(), connection.isolation_level) == (None, 111, "")
        assert "enlisted in another transaction" in str(second)


@pytest.mark.parametrize("driver", ["pymysql", "mysql-connector-pure"], indirect=True)
def test_reconnect_inside_block_does_not_autocommit(client: Client, driver: Made, bank: Bank) -> None:
    def work(tx: Any) -> None:
        tx.enlist(connection, "bank")
        bank.end_other_sessions()
        connection.connect()
        bank.add(connection, 1)

    with closing(driver[1](bank)) as connection:
        set_autocommit(connection)
        with pytest.raises(Aborted):
            client.run(work, attempts=1)
        connection.connect()
        bank.add(connection, 10)
    assert bank.balance() == 110


def test_psycopg2_keeps_its_isolation_level_in_autocommit(client: Client, pg: PostgreSqlBank) -> None:
    with closing(psycopg2.connect(pg.url)) as connection, connection.cursor() as cursor:
        connection.set_session("SERIALIZABLE", autocommit=True)
        client.run(lambda tx: pg.add(tx.enlist(connection, "bank"), 1))
        cursor.execute("SHOW transaction_isolation")
        assert cursor.fetchall() == [("serializable",)]


def test_outbox_detects_autocommit_set_by_sql(my: MariaDbBank) -> None:
    ensure_tables(my.other)
    with closing(SYNC["mysql-connector-pure"][1](my)) as connection:
        connection.cursor().execute("SET autocommit = 1")
        with pytest.raises(LocalProtocolError, match="no open transaction"):
            outbox.put(connection, "orders", "alice", 1)


@pytest.mark.parametrize("mistake", ["close", "reset_session"])
def test_pooled_mysql_connection_restores_autocommit_after_error(client: Client, my: MariaDbBank, mistake: str) -> None:
    options = {"pool_size": 1, "pool_name": "test", "pool_reset_session": False, "autocommit": True}
    pool = MySQLConnectionPool(database=my.database, **options, **connections.my(my))
    connection = pool.get_connection()
    with pytest.raises((Aborted, LocalProtocolError)), client.transaction() as tx:
        _ = my.add(tx.enlist(connection, "bank"), 1), getattr(connection, mistake)()
    with pool.get_connection() if mistake == "close" else connection as again:
        again.ping(reconnect=True)
        my.add(again, 10)
    assert (my.balance(), pool._remove_connections()) == (110, 1)
