"""With RAFTCOORD_URL=none, one database commits everything, and whatever needs a decision is refused."""

import asyncio
import logging
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import pytest
import transaction as zope_transaction
from fastapi import FastAPI
from sqlalchemy import create_engine, event, text
from sqlalchemy.orm import sessionmaker

import raftcoord
from raftcoord import AsyncClient, Client, ConfigError, Refused, TxId
from raftcoord.fastapi import atomic
from raftcoord.integrations import zope
from raftcoord.integrations.sqlalchemy import Session, attach
from raftcoord.participants.serve import serve_in_thread
from raftcoord.tools.database_servers import DatabaseServer
from tests.client.no_nodes.shop import Shop, charge, confirm, provider
from tests.databases.banks import new_database
from tests.support.paths import program_environment
from tests.support.until import until

NEEDS_NODE = "needs a raftcoord node.*raftcoord up"


@pytest.fixture
def client(shop: Shop, caplog: pytest.LogCaptureFixture) -> Iterator[Client]:
    with Client.from_env(worker=True) as made:
        yield made
    assert not [each for each in caplog.get_records("call") if each.levelno >= logging.WARNING]


@pytest.fixture
def sessions(shop: Shop, client: Client) -> Iterator[Any]:
    engine = attach(create_engine(shop.engine_url), "shop")
    yield sessionmaker(engine, class_=Session, client=client)
    engine.dispose()


def order_in_session(session: Any) -> str:
    session.execute(text("INSERT INTO orders VALUES ('tea')"))
    session.after_commit(confirm, "tea")
    return str(session.step(charge, 950))


def assert_one_order(shop: Shop) -> None:
    until(lambda: provider.mails)
    assert (shop.orders, len(provider.charges), provider.refunds, provider.mails) == (["tea"], 1, [], ["tea"])


def test_key_commits_once(shop: Shop, client: Client) -> None:
    assert [client.run(shop.order, key="k") for _ in range(2)] == ["charge-1"] * 2
    assert_one_order(shop)


def test_block_commits_without_txid(shop: Shop, client: Client) -> None:
    with client.transaction(wait="completed") as tx:
        shop.order(tx)
        tx.publish("orders", "tea", {"cents": 950})
    assert (tx.txid, tx.outcome) == (None, None)
    assert shop.query(f"SELECT topic FROM {'' if 'sqlite' in shop.url else 'raftcoord.'}rc_outbox") == ["orders"]
    assert_one_order(shop)


def test_async_client(shop: Shop) -> None:
    async def order(tx: Any) -> str:
        await tx.after_commit(confirm, "tea")
        return str(await tx.step(charge, 950))

    async def main() -> None:
        async with AsyncClient.from_env(worker=True) as client:
            assert [await client.run(order, key="k") for _ in range(2)] == ["charge-1"] * 2
            with pytest.raises(ConfigError, match=NEEDS_NODE):
                await client.status(TxId.new())

    asyncio.run(main())
    assert provider.mails == ["tea"]


def test_sqlalchemy_listener_may_format_the_xid(shop: Shop, sessions: Any) -> None:
    shown: list[str] = []
    event.listen(sessions.kw["bind"], "begin_twophase", lambda _, xid: shown.append(str(xid)))
    event.listen(sessions.kw["bind"], "prepare_twophase", lambda _, xid: shown.append(str(xid)))
    with sessions(twophase=True) as session:
        session.run(order_in_session, key="k")
    assert shown
    assert_one_order(shop)


def test_fastapi(shop: Shop, sessions: Any) -> None:
    app = FastAPI()

    @app.post("/orders")
    @atomic(sessions, key="Idempotency-Key", scope=None)
    def buy(session: Session, is_sold_out: bool = False) -> str:
        paid = order_in_session(session)
        if is_sold_out:
            raise Refused("sold out")
        return paid

    async def post(path: str, key: str) -> httpx.Response:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as web:
            return await web.post(path, headers={"Idempotency-Key": key})

    assert [asyncio.run(post("/orders", "k")).json() for _ in range(2)] == ["charge-1"] * 2
    assert_one_order(shop)
    assert asyncio.run(post("/orders?is_sold_out=1", "other")).status_code == 409
    assert (shop.orders, provider.refunds) == (["tea"], ["charge-2"])


def test_zope(shop: Shop, client: Client) -> None:
    with zope_transaction.TransactionManager() as current:
        manager = Mock(get=lambda: current)
        zope.join(client, manager).enlist(shop.connect(), "shop").execute("INSERT INTO orders VALUES ('tea')")
    assert shop.orders == ["tea"]


def send(*_: Any, **__: Any) -> None:
    raise AssertionError("the service was called")


DECISIONS: dict[str, Callable[[Client, Any, Shop], object]] = {
    "txid": lambda _, tx, __: tx.txid,
    "lock": lambda client, *_: client.lock("stock"),
    "participant": lambda _, tx, __: tx.call("bank", {}),
    "service": lambda _, tx, __: tx.http("stock", send, "http://127.0.0.1/unused"),
    "database": lambda _, tx, shop: tx.enlist(shop.connect(), "second"),
    "status": lambda client, *_: client.status(TxId.new()),
}


@pytest.mark.parametrize("what", DECISIONS)
def test_decision_is_refused_and_earlier_steps_are_undone(shop: Shop, client: Client, what: str) -> None:
    def work(tx: Any) -> None:
        shop.order(tx)
        DECISIONS[what](client, tx, shop)

    with pytest.raises(ConfigError, match=NEEDS_NODE):
        client.run(work, key="k")
    assert (shop.orders, list(provider.charges), provider.refunds) == ([], ["charge-1"], ["charge-1"])


@pytest.mark.parametrize("what", DECISIONS)
def test_transaction_commits_after_caught_refusal(shop: Shop, client: Client, what: str) -> None:
    with client.transaction() as tx:
        shop.order(tx)
        with pytest.raises(ConfigError, match=NEEDS_NODE):
            DECISIONS[what](client, tx, shop)
    assert_one_order(shop)


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
@pytest.mark.parametrize(
    "use",
    [
        lambda client: client.transaction(locks=["stock"]).__enter__(),
        lambda client: client.submit({"bank": {}}),
        lambda client: client.resolve(TxId.new()),
        lambda client: client.cluster_id(),
        lambda client: next(iter(client.watch())),
        lambda client: client.admin.transactions(),
        lambda _: Client.from_env(resolver=True),
        lambda _: serve_in_thread(lambda: Mock(raftcoord.Participant), "bank"),
        lambda _: serve_in_thread(
            lambda: Mock(raftcoord.Participant), "bank", raftcoord.Config("shop", (), url="none")
        ),
    ],
)
def test_cluster_requests_are_refused(client: Client, use: Callable[[Client], object]) -> None:
    with pytest.raises(ConfigError, match=NEEDS_NODE):
        use(client)


@pytest.mark.parametrize(
    ("resources", "message"),
    [
        ({"a": "sqlite:///a.db", "b": "sqlite:///b.db"}, f"a second database .* {NEEDS_NODE}"),
        ({"a": "mysql://app@127.0.0.1:1/shop"}, f"MySQL or MariaDB .* {NEEDS_NODE}"),
        ({}, "no database is configured"),
    ],
)
@pytest.mark.part("quick")
def test_start_is_refused(
    resources: dict[str, str], message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTCOORD_URL", "none")
    with pytest.raises(ConfigError, match=message):
        Client.from_env(resources=resources)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_mariadb_connection_is_refused_under_any_name(client: Client, mariadb: DatabaseServer) -> None:
    import pymysql

    connection = pymysql.connect(host="127.0.0.1", port=mariadb.port, user="root")
    with connection, pytest.raises(ConfigError, match=NEEDS_NODE):
        client.run(lambda tx: tx.enlist(connection, "shop"))


@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
def test_database_may_appear_after_the_start(shop: Shop, postgresql: DatabaseServer) -> None:
    late = Shop(postgresql.url(name := new_database()), shop.connections)
    with Client.from_env(resources={"shop": late.url}, worker=True) as client:
        postgresql.create_database(name)
        late.query("CREATE TABLE orders (name text)")
        client.run(late.order)
        assert_one_order(late)


AUDITED = """
import os, sys
import raftcoord
from tests.client.no_nodes.shop import Shop, provider

def audit(event, args):
    is_write = event == "open" and args[2] & (os.O_WRONLY | os.O_RDWR | os.O_CREAT) and args[0] != os.devnull
    if is_write or event in ("subprocess.Popen", "os.fork", "os.mkdir", "socket.bind", "socket.connect"):
        print(event, args)

shop = Shop(sys.argv[1])
shop.connect()  # a driver may run programs to find its library
sys.addaudithook(audit)
with raftcoord.Client.from_env(worker=True) as client:
    client.run(shop.order, key="k")
    try:
        with client.transaction() as tx:
            shop.order(tx)
            raise raftcoord.Refused("sold out")
    except raftcoord.Refused:
        pass
print(provider.mails, provider.refunds)
"""


@pytest.mark.real_start
@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
def test_no_process_port_or_file(shop: Shop) -> None:
    command = [sys.executable, "-B", "-c", AUDITED, shop.url]
    output = subprocess.check_output(command, env=program_environment(), text=True, timeout=120)
    assert output == "['tea'] ['charge-2']\n"


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
def test_first_transaction_of_a_file_that_has_a_reader_blocks_no_other_reader(shop: Shop) -> None:
    """It creates triggers and tries to commit them. A commit that a reader prevents keeps SQLite's pending lock."""
    with Client.from_env() as client, client.transaction() as tx:
        reader = shop.connect()
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM orders").fetchall()
        tx.enlist(shop.connect(), "shop").execute("INSERT INTO orders VALUES ('tea')")
        reader.rollback()
        assert shop.orders == []
    assert shop.orders == ["tea"]
