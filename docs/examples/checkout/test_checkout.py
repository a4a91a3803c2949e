"""The checkout's responses after a commit, after an abort, and after a node's response was lost."""

import json
import socket
import subprocess
import time
import urllib.request
from pathlib import Path

import pytest
from checkout import Account, Order, create_app
from fastapi.testclient import TestClient
from sqlalchemy import create_engine, select
from sqlalchemy.orm import Session


@pytest.fixture(scope="session")
def raftcoord_resources(tmp_path_factory):
    """The test databases, keyed by resource name."""
    directory = tmp_path_factory.mktemp("databases")
    urls = {name: f"sqlite:///{directory / name}" for name in ("billing", "shop")}
    for name, model in {"billing": Account, "shop": Order}.items():
        model.__table__.create(engine := create_engine(urls[name]))
        engine.dispose()
    return urls


@pytest.fixture(scope="session")
def stock(raftcoord_session_cluster, tmp_path_factory):
    """The service in Node.js, as a participant. Its URL shows the parcels that it has shipped."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    program = Path(__file__).parents[1] / "stock.mjs"
    with subprocess.Popen(["node", program, str(port), "stock.log"], cwd=tmp_path_factory.mktemp("stock")) as service:
        try:
            raftcoord_session_cluster.serve(f"http://127.0.0.1:{port}/tcc", "stock")
            yield f"http://127.0.0.1:{port}/report"
        finally:
            service.kill()


class Shop:
    def __init__(self, urls, http, stock):
        self.engines = {name: create_engine(url) for name, url in urls.items()}
        self.http = http
        self.stock = stock

    def fill(self, cents):
        with Session(self.engines["billing"]) as billing:
            billing.merge(Account(name="alice", cents=cents))
            billing.commit()

    def cents(self):
        with Session(self.engines["billing"]) as billing:
            return billing.get(Account, "alice").cents

    def orders(self):
        with Session(self.engines["shop"]) as shop:
            return len(shop.scalars(select(Order)).all())

    def shipped(self):
        """How many parcels have left. The nodes tell the service shortly after the commit."""
        with urllib.request.urlopen(self.stock, timeout=5) as answer:
            return json.load(answer)["taken"].get("tea", 0)

    def buy(self, item="tea"):
        return self.http.post("/checkout", params={"customer": "alice", "item": item})


@pytest.fixture
def shop(raftcoord_cluster, raftcoord_resources, stock, monkeypatch):
    monkeypatch.delenv("RAFTCOORD_URL", raising=False)
    monkeypatch.setenv("RAFTCOORD_CONFIG", str(raftcoord_cluster.config.path))
    for name, url in raftcoord_resources.items():
        monkeypatch.setenv(f"{name.upper()}_URL", url)
    with TestClient(create_app()) as http:
        made = Shop(raftcoord_resources, http, stock)
        made.fill(cents=1000)
        yield made
        until(lambda: made.shipped() == made.orders())
        for engine in made.engines.values():
            engine.dispose()


def until(is_so):
    for _ in range(1000):
        if is_so():
            return
        time.sleep(0.02)
    raise AssertionError("this took too long")


def test_order_is_paid_and_sent(shop):
    before = shop.orders()
    bought = shop.buy()
    assert (bought.status_code, bought.json()["paid"]) == (201, 300)
    assert (shop.cents(), shop.orders()) == (700, before + 1)


@pytest.mark.parametrize(
    ("cents", "item", "status", "code"), [(1000, "coffee", 409, "sold-out"), (200, "tea", 402, "CannotPay")]
)
def test_refused_order_changes_nothing(shop, cents, item, status, code):
    shop.fill(cents)
    before = shop.orders()
    refused = shop.buy(item)
    assert (refused.status_code, refused.json()["code"]) == (status, code)
    assert (shop.cents(), shop.orders()) == (cents, before)


def test_aborted_order_can_be_retried(shop, raftcoord_cluster):
    sessions = shop.http.app.state.sessions
    sessions.configure(timeout=2)  # the nodes refuse it for so long
    raftcoord_cluster.fail_next("before-decision")
    answer = shop.buy()
    assert (answer.status_code, answer.headers["Retry-After"]) == (503, "1")
    assert shop.cents() == 1000
    raftcoord_cluster.heal()
    sessions.configure(timeout=10)
    assert shop.buy().status_code == 201


def test_order_commits_despite_lost_response(shop, raftcoord_cluster):
    raftcoord_cluster.fail_next("after-decision")
    assert shop.buy().status_code == 201  # the decorator resolves the outcome
    raftcoord_cluster.settle()
    assert shop.cents() == 700
