"""raftcoord's own connections to the home: their settings, a switchover and a fork."""

import os
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from raftcoord import Client, ConfigError, limits
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.database import Database
from raftcoord.databases.mariadb.server import BINLOG_SETTINGS
from raftcoord.databases.session import execute
from raftcoord.steps.home.store import StoredKey
from raftcoord.steps.jobs.other_databases import SiblingDatabases
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import MariaDbBank, PostgreSqlBank
from tests.databases.connections import sync_drivers
from tests.databases.proxy import Proxy
from tests.steps.provider import Provider, charge, confirm
from tests.steps.shop import Shop
from tests.support.until import until

SETTINGS = (
    "SELECT concat_ws(', ', current_setting('transaction_isolation'), current_setting('synchronous_commit'), "
    "current_setting('lock_timeout'))"
)


@pytest.mark.parametrize("name", ["psycopg", "psycopg2", "pg8000"])
def test_connection_settings_are_local_to_each_transaction(
    config: Config, pg: PostgreSqlBank, provider: Provider, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """Otherwise a pooler could pass the settings on to other clients."""
    monkeypatch.setattr(Database, "synchronous_driver", lambda own: next(d for d in own.drivers if d.name == name))
    for setting in ("default_transaction_isolation = serializable", "synchronous_commit = off"):
        pg.sql(f"ALTER DATABASE {pg.database} SET {setting}")
    with Client.from_config(config, resources={"orders": pg.url}) as client:
        store = client._settings.home.open()
        for table in ("rc_steps", "rc_keys"):
            pg.sql(f"ALTER TABLE raftcoord.{table} ADD seen text DEFAULT {SETTINGS.removeprefix('SELECT')}")
        client.run(lambda tx: (str(tx.txid), tx.step(charge, "visa", 5)), key="k", operation="order", timeout=30)
        assert store.wait_for_key(StoredKey("other", "", "", "a", None, 1, 1), 10)
        assert pg.sql("SELECT seen FROM raftcoord.rc_steps") == [("read committed, on, 2s",)]
        assert pg.sql("SELECT seen FROM raftcoord.rc_keys")[0][0].startswith("read committed, on")
        for pool in [store.branches] if name == "psycopg" else [store._home, store.branches]:  # see test_statements.py
            with closing(pool.acquire()[0]) as session:
                session.preamble = ""
                assert execute(session, SETTINGS, reads=True).rows == [("serializable, off, 0",)]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("driver", sync_drivers("postgresql", "mariadb"), indirect=True)
def test_forked_child_releases_parent_sockets(shop: Shop) -> None:
    store, (reading, writing) = shop.store, os.pipe()
    store.close()
    if (parent := os.fork()) == 0:
        try:
            os.close(writing)
            session, _ = store.branches.acquire()
            if os.fork() == 0:
                os.read(reading, 1)
            else:
                execute(session, "UPDATE accounts SET amount = 7")
        finally:
            os._exit(0)
    try:
        os.waitpid(parent, 0)
        until(lambda: not shop.orders.other_sessions(), "the server has ended the parent's session")
        assert shop.orders.balance() == 7
    finally:
        os.close(writing)
        os.close(reading)


@pytest.fixture(scope="module")
def second_mariadb() -> Iterator[DatabaseServer]:
    server = DatabaseServer("mariadb", settings=BINLOG_SETTINGS)
    try:
        server.start()
        yield server
    finally:
        server.stop()


@pytest.fixture
def old(second_mariadb: DatabaseServer) -> Iterator[MariaDbBank]:
    with closing(MariaDbBank(second_mariadb)) as bank:
        yield bank
        bank.sql("SET GLOBAL read_only = 0, binlog_format = 'MIXED'")


def test_statement_based_binary_log_is_a_config_error(config: Config, old: MariaDbBank, provider: Provider) -> None:
    old.sql("SET GLOBAL binlog_format = 'STATEMENT'")
    with Client.from_config(config, resources={"orders": old.url}) as client:
        assert client.run(lambda tx: 1, key="k", operation="order", timeout=30) == 1
        with pytest.raises(ConfigError, match="binlog_format to ROW"):
            client.run(lambda tx: tx.step(charge, "visa", 5))
    assert provider.calls == []


@pytest.mark.parametrize("first", ["enlisted", "own branch", "write", "read"])
def test_connections_follow_a_switchover(
    config: Config, old: MariaDbBank, mariadb: DatabaseServer, monkeypatch: pytest.MonkeyPatch, first: str
) -> None:
    name = old.database

    def work(tx: Any) -> None:
        if first == "enlisted":
            tx.enlist(own.connection, "orders")
        tx.after_commit(confirm, 1)

    with closing(drivers.connect(mariadb.create_database(name))) as new, closing(Proxy(old.server.port)) as proxy:
        for session in (old.other, new):
            execute(session, f"CREATE USER {name}@'127.0.0.1'", f"GRANT ALL ON * TO {name}@'127.0.0.1'")
        url = f"mariadb://{name}@127.0.0.1:{proxy.port}/{name}"
        with Client.from_config(config, resources={"orders": url}) as client:
            client.run(lambda tx: tx.after_commit(confirm, 0), timeout=30)
            for (table,) in old.sql("SHOW TABLES"):
                execute(new, old.sql(f"SHOW CREATE TABLE {table}")[0][1])
            old.sql("SET GLOBAL read_only = 1")
            proxy.upstream, tasks = mariadb.port, client._settings.home.open().tasks
            if first == "write":
                assert tasks.update("1 = 1", failures=1) == 0
            elif first == "read":
                monkeypatch.setattr(limits, "HOME_REFRESH_MS", 0)
                assert tasks.select("1 = 1") == []
            with closing(drivers.connect(url)) as own:
                client.run(work, attempts=2 if first == "own branch" else 1, timeout=30)
            assert execute(new, "SELECT id FROM rc_tasks", reads=True).rows == [(tasks.select("1 = 1")[0].id,)]


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_idle_worker_disconnects_from_read_only_server(shop: Shop) -> None:
    shop.client.run(lambda tx: tx.after_commit(confirm, 1), timeout=30)
    task = shop.store.tasks.select("1 = 1")[0]._replace(branches="orders")
    with closing(SiblingDatabases([shop.store.resource])) as siblings:
        siblings._servers["orders"] = float("inf"), ""  # as on another server
        siblings.have_committed(shop.store, task, time.monotonic())
        for pool, look in (
            (shop.store._home, shop.store.refresh),
            (siblings._pools["orders"], lambda: siblings.have_committed(shop.store, task, time.monotonic())),
        ):
            former = pool.run(lambda session: (execute(session, "SET default_transaction_read_only = on"), session)[1])
            look()
            assert former.is_closed()
