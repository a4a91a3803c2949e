"""Runs the manual's two-database framework examples in subprocesses, and checks the committed data."""

import re
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from raftcoord import Client
from raftcoord.config import Config
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.processes.local_cluster import LocalCluster
from raftcoord.tools.database_servers import DatabaseServer
from tests.integrations.world import Banks
from tests.support.pages import block
from tests.support.paths import program_environment
from tests.support.until import until

# The manual describes these three without code.
PLAIN_FASTAPI = """
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI
from fastapi.responses import JSONResponse
from shop.models import Account, Order
from shop.settings import BILLING, ORDERS
from sqlalchemy import create_engine, update
from sqlalchemy.orm import sessionmaker

from raftcoord.fastapi import Client, Session, attach
from raftcoord.integrations.http import NOT_COMMITTED, answer

billing = attach(create_engine(BILLING), "billing")
orders = attach(create_engine(ORDERS), "orders")


@asynccontextmanager
async def lifespan(app: FastAPI):
    with Client.from_env(worker=True) as client:
        binds = {Account: billing, Order: orders}
        app.state.sessions = sessionmaker(class_=Session, client=client, timeout=10, binds=binds)
        yield


app = FastAPI(lifespan=lifespan)


def transaction():
    with app.state.sessions.begin() as session:
        yield session


Transaction = Annotated[Session, Depends(transaction, scope="function")]


@app.post("/buy")
def buy(session: Transaction):
    session.execute(update(Account).where(Account.name == "alice").values(amount=Account.amount - 10))
    session.add(Order(customer="alice", amount=10))
    return "bought"


def not_committed(request, error):
    return JSONResponse(*answer(error))


for kind in NOT_COMMITTED:
    app.add_exception_handler(kind, not_committed)
"""
PLAIN_FLASK = """
from functools import cache

from flask import Flask
from shop.models import Account, Order
from shop.settings import BILLING, ORDERS
from sqlalchemy import create_engine, update
from sqlalchemy.orm import sessionmaker

from raftcoord import Client
from raftcoord.integrations.http import NOT_COMMITTED, answer
from raftcoord.integrations.sqlalchemy import Session, attach

app = Flask(__name__)
billing = attach(create_engine(BILLING), "billing")
orders = attach(create_engine(ORDERS), "orders")


@cache
def sessions():
    client = Client.from_env(worker=True)
    return sessionmaker(class_=Session, client=client, timeout=10, binds={Account: billing, Order: orders})


@app.post("/buy")
def buy():
    def work(session):
        session.execute(update(Account).where(Account.name == "alice").values(amount=Account.amount - 10))
        session.add(Order(customer="alice", amount=10))

    with sessions()() as session:
        session.run(work)
    return "bought"


for kind in NOT_COMMITTED:
    app.register_error_handler(kind, answer)
"""
CELERY_SUBMIT = """
from functools import cache
from itertools import count
from time import monotonic

from celery import Celery

from raftcoord import Client, InDoubt, Overloaded, Unavailable, txid_for

app = Celery("shop")
AGAIN = (InDoubt, Overloaded, Unavailable, TimeoutError)


@cache
def coordinator():
    return Client.from_env()


@app.task(
    bind=True, acks_late=True, reject_on_worker_lost=True,
    autoretry_for=AGAIN, retry_backoff=True, max_retries=None,
)
def pay(self, amount, created_ms):
    payloads = {"bank": [{"op": "add", "key": "alice", "amount": -amount}]}
    give_up_at = monotonic() + 10
    for attempt in count():
        txid = txid_for(self.request.id, created_ms, attempt)
        outcome = coordinator().submit(payloads, txid=txid)
        if outcome:
            return "paid"
        if not outcome.cause.retryable:
            raise LookupError(f"cannot be paid: {outcome.reason}")
        if monotonic() > give_up_at:
            raise TimeoutError(f"not paid yet: {outcome.reason}")
"""
NAMES = ("celery", "zope")
EXAMPLES = {"fastapi": PLAIN_FASTAPI, "flask": PLAIN_FLASK, "celery_submit": CELERY_SUBMIT}
EXAMPLES |= {name: block(f"python {name}") for name in NAMES}
BUYING = [name for name in EXAMPLES if name != "celery_submit"]
"""The examples that debit alice by 10 in the billing database and insert an order."""

SQLALCHEMY_MODELS = """
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

class Base(DeclarativeBase):
    pass

class Account(Base):
    __tablename__ = "accounts"
    name: Mapped[str] = mapped_column(primary_key=True)
    amount: Mapped[int]

class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]
    amount: Mapped[int]
"""
SQLALCHEMY_SETTINGS = """
BILLING = "postgresql+psycopg://postgres@127.0.0.1:{pg.server.port}/{pg.database}"
ORDERS = "mysql+pymysql://root@127.0.0.1:{my.server.port}/{my.database}"
"""
SETTINGS = {
    "celery": SQLALCHEMY_SETTINGS,
    "celery_submit": "",
    "fastapi": SQLALCHEMY_SETTINGS,
    "flask": SQLALCHEMY_SETTINGS,
    "zope": """
BILLING = "{pg.url}"
ORDERS = dict(host="127.0.0.1", port={my.server.port}, user="root", database="{my.database}")
""",
}
ABORTING = """
import os
from raftcoord import Client
decide = Client.decide
def resolved_before(client, txid, *args, **kwargs):
    client.resolve(txid)
    return decide(client, txid, *args, **kwargs)
if os.environ["FATE"] == "ABORT":
    Client.decide = resolved_before
def killed_after(call):
    def then_killed(*args, **kwargs):
        call(*args, **kwargs)
        os.kill(os.getpid(), 9)
    return then_killed
if os.environ["FATE"] == "KILL":
    from raftcoord.client.txn.transaction import Transaction
    Transaction.__exit__ = killed_after(Transaction.__exit__)
    Client.submit = killed_after(Client.submit)
"""
VISITS = {
    "fastapi": """
import example
from fastapi.testclient import TestClient
with TestClient(example.app, raise_server_exceptions=False) as browser:
    answer = browser.post("/buy")
    print(answer.status_code, answer.text)
""",
    "flask": """
import example
answer = example.app.test_client().post("/buy")
print(answer.status_code, answer.text)
""",
    "celery": """
import example
from raftcoord import Aborted
done = example.buy.apply(args=("alice",), task_id="task-1")
print(503 if done.failed() else 200, done.result)
""",
    "celery_submit": """
import example
print(200, example.pay.apply(args=(10, int(os.environ["CREATED_MS"])), task_id="task-1").get())
""",
    "zope": """
from raftcoord import Aborted
try:
    import example
    print(200, "bought")
except Aborted as error:
    print(503, error)
""",
}


@pytest.fixture(scope="module")
def the_banks(postgresql: DatabaseServer, mariadb: DatabaseServer, config: Config) -> Iterator[Banks]:
    made = Banks(postgresql, mariadb, config)
    made.orders.sql(
        "CREATE TABLE orders (id INT AUTO_INCREMENT PRIMARY KEY, customer VARCHAR(20) NOT NULL, amount BIGINT NOT NULL)"
    )
    yield made
    made.close()


@pytest.fixture
def banks(the_banks: Banks) -> Banks:
    the_banks.reset()
    the_banks.orders.sql("DELETE FROM orders")
    the_banks.ledger.sql("DROP TABLE IF EXISTS raftcoord.rc_keys")
    return the_banks


def visit(banks: Banks, directory: Path, framework: str, fate: str) -> str:
    """Run the example against the test cluster, and return its output."""
    shop = directory / "shop"
    shop.mkdir(exist_ok=True)
    files = {
        "__init__": "",
        "settings": SETTINGS[framework].format(pg=banks.ledger, my=banks.orders),
        "models": "" if framework == "zope" else SQLALCHEMY_MODELS,
    }
    for name, text in files.items():
        (shop / f"{name}.py").write_text(text)
    (directory / "example.py").write_text(EXAMPLES[framework])
    (directory / "visit.py").write_text(ABORTING + VISITS[framework])
    urls = {"billing": banks.ledger.url, "orders": banks.orders.url}
    resources = tuple(ResourceConfig.from_url(name, url) for name, url in urls.items())
    (directory / "cluster.yaml").write_text(replace(banks.config, resources=resources).to_yaml())
    variables = {"RAFTCOORD_RESOURCES": " ".join(f"{name}={url}" for name, url in urls.items())}
    variables["RAFTCOORD_URL"] = "raftcoord://" + ",".join(str(node.client) for node in banks.config.nodes)
    done = subprocess.run(
        [sys.executable, "visit.py"],
        cwd=directory,
        env={**program_environment(), **variables, "FATE": fate},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == (-signal.SIGKILL if fate == "KILL" else 0), done.stderr
    return done.stdout


def orders(banks: Banks) -> list[tuple[object, ...]]:
    return banks.orders.sql("SELECT customer, amount FROM orders")


@pytest.mark.nightly
@pytest.mark.parametrize("framework", BUYING)
def test_example_commits_both_databases(banks: Banks, client: Client, tmp_path: Path, framework: str) -> None:
    told = visit(banks, tmp_path, framework, "COMMIT")
    assert told.replace('"', "") == "200 bought\n"
    assert (banks.ledger.balance(), orders(banks)) == (90, [("alice", 10)])
    assert not banks.prepared(client)


@pytest.mark.nightly
@pytest.mark.parametrize("framework", BUYING)
def test_aborted_example_returns_503(banks: Banks, client: Client, tmp_path: Path, framework: str) -> None:
    told = visit(banks, tmp_path, framework, "ABORT")
    assert re.search(r"^503 .*(transaction [0-9a-f-]+ was aborted|decided-elsewhere)", told), told
    assert (banks.ledger.balance(), orders(banks)) == (100, [])
    assert not banks.prepared(client)


def test_redelivered_celery_task_commits_once(banks: Banks, client: Client, tmp_path: Path) -> None:
    """The worker is killed after the commit, and the task runs again with the same id."""
    visit(banks, tmp_path, "celery", "KILL")
    assert (banks.ledger.balance(), orders(banks)) == (90, [("alice", 10)])
    assert visit(banks, tmp_path, "celery", "COMMIT") == "200 bought\n"
    assert (banks.ledger.balance(), orders(banks)) == (90, [("alice", 10)])


def test_redelivered_celery_task_submits_once(
    banks: Banks, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CREATED_MS", str(time.time_ns() // 1_000_000))
    cluster, file = LocalCluster(banks.config), tmp_path / "bank.db"
    cluster.start_participant("bank", file, arguments=["--open", "alice=100"])
    try:
        visit(banks, tmp_path, "celery_submit", "KILL")
        for _ in range(2):
            assert visit(banks, tmp_path, "celery_submit", "COMMIT") == "200 paid\n"
        with closing(sqlite3.connect(file)) as bank:
            until(lambda: bank.execute("SELECT amount FROM accounts WHERE key = 'alice'").fetchall() == [(90,)])
    finally:
        cluster.kill_participant("bank")
