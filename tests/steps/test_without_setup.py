"""``Client.local`` needs no command before the first order, and one stock PostgreSQL is enough."""

import re
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from raftcoord import Attempt, Client, ConfigError, testing
from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import PostgreSqlBank, SqliteBank
from tests.steps.provider import Provider, charge, confirm
from tests.steps.shop import SPEND

pytestmark = [pytest.mark.cluster, pytest.mark.slow("it starts a node and a resolver")]

PROVIDER = """
def charge(card, cents, idempotency_key):
    print("charge", card, cents)
    return "ch-1"

def refund(charge_id, idempotency_key):
    print("refund", charge_id)

def mail(order, idempotency_key):
    import time; time.sleep(0.3)
    print("mail", order)
"""
SHOP = """
import sqlite3, raftcoord, provider

class CardDeclined(raftcoord.Refused): ...

@raftcoord.step
def charge(key, card, cents):
    answer = provider.charge(card, cents, idempotency_key=key)
    if answer is None:
        raise CardDeclined("the card was declined")
    return answer

@charge.undo
def refund(key, charge_id):
    provider.refund(charge_id, idempotency_key=key)

@raftcoord.task
def confirm(key, order):
    provider.mail(order, idempotency_key=key)

def buy(tx):
    orders = tx.enlist(sqlite3.connect("orders.db"), "orders")
    stock = tx.enlist(sqlite3.connect("stock.db"), "stock")
    stock.execute("UPDATE items SET amount = amount - 1")
    charge_id = tx.step(charge, "visa", 500)
    order = orders.execute("INSERT INTO orders (charge) VALUES (?)", [charge_id]).lastrowid
    tx.after_commit(confirm, order)
    return {"order": order}

resources = {"orders": "sqlite:///orders.db", "stock": "sqlite:///stock.db"}
client = raftcoord.Client.local("data", resources=resources, worker=True)
print(client.run(buy, key="order-4711"))
"""


@pytest.fixture
def data(tmp_path: Path) -> Iterator[Path]:
    """The directory for ``Client.local``, whose processes are stopped after the test."""
    yield tmp_path / "data"
    if (path := tmp_path / "data" / "cluster.yaml").exists():
        LocalCluster(Config.load(path)).stop_all()


def test_local_shop_orders_once_and_mails_before_exit(data: Path) -> None:
    here = data.parent
    for name, sql in (("orders", "CREATE TABLE orders (charge)"), ("stock", "CREATE TABLE items AS SELECT 5 amount")):
        with closing(sqlite3.connect(here / f"{name}.db")) as connection:
            connection.execute(sql)
    (here / "provider.py").write_text(PROVIDER)
    (here / "shop.py").write_text(SHOP)
    command = [sys.executable, "-W", "ignore::ResourceWarning", "shop.py"]
    runs = [subprocess.run(command, cwd=here, capture_output=True, text=True, timeout=60) for _ in range(2)]
    assert [(run.stdout, run.stderr) for run in runs] == [
        ("charge visa 500\n{'order': 1}\nmail 1\n", ""),
        ("{'order': 1}\n", ""),
    ]


@pytest.fixture
def stock_server() -> Iterator[DatabaseServer]:
    server = DatabaseServer("postgresql", settings={"max_prepared_transactions": "0"})
    try:
        server.start()
        yield server
    finally:
        server.stop()


def test_default_postgresql_config_supports_one_database(
    stock_server: DatabaseServer, data: Path, provider: Provider
) -> None:
    bank, file = PostgreSqlBank(stock_server, marks=False), SqliteBank(data.parent / "file.db")
    resources = {"orders": bank.url, "file": file.url}
    with Client.local(data, resources, worker=True) as client, bank.connect() as connection:

        def buy(tx: Attempt) -> str:
            tx.enlist(connection, "orders").execute(SPEND)
            tx.after_commit(confirm, 1)
            tx.publish("orders", "alice", {})
            return tx.step(charge, "visa", 500)

        assert [client.run(buy, key="k") for _ in range(2)] == ["charge-1"] * 2
        with (
            pytest.raises(ConfigError, match="set max_prepared_transactions"),
            closing(file.connect()) as second,
            client.transaction() as tx,
        ):
            _ = tx.enlist(connection, "orders").execute(SPEND), tx.enlist(second, "file").execute(SPEND)
        for _ in range(2):  # the connection is known to write, and must be asked anyway
            with closing(file.connect()) as second, client.transaction() as tx:
                tx.enlist(connection, "orders").execute("SELECT 1")
                tx.enlist(second, "file").execute(SPEND)
    assert (bank.balance(), file.balance(), provider.paid, len(provider.mails)) == (99, 98, [500], 1)
    with testing.cluster({"orders": bank.url}) as cluster:
        cluster.reset()
        assert (cluster.client().run(lambda tx: "new", key="k", operation="order"), cluster.messages) == ("new", [])
    bank.close()
    file.close()


@pytest.mark.nightly
def test_missing_privilege_error_contains_working_sql(data: Path, postgresql: DatabaseServer) -> None:
    bank = PostgreSqlBank(postgresql, marks=False)
    user = f"user_{bank.database}"
    bank.sql(f"CREATE ROLE {user} LOGIN")
    resources = {"orders": bank.url.replace("postgres@", f"{user}@")}
    with pytest.raises(ConfigError, match="cannot create its tables") as raised:
        Client.local(data, resources)
    with psycopg.connect(bank.url, autocommit=True) as connection:
        connection.execute(re.split("\n\n", str(raised.value), maxsplit=1)[1].encode())
    bank.sql(f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA raftcoord TO {user}")
    with Client.local(data, resources) as client:
        assert [client.run(lambda tx, n=n: n, key="k", operation="order") for n in (1, 2)] == [1, 1]
    bank.close()
