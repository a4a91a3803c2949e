"""On a server that cannot prepare, a step is refused only if its transaction is certain to need a prepare."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

import raftcoord
from raftcoord import testing
from raftcoord.databases import drivers
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.tools.database_servers import DatabaseServer
from tests.support.new_process import NewProcess

EVENTS: list[str] = []


@raftcoord.step(name="charge-without-prepare")
def charge(key: str) -> None:
    EVENTS.append("charge")


@charge.undo
def refund(key: str, result: None) -> None:
    EVENTS.append("refund")


class Stock(DatabaseParticipant):
    def reserve(self, db: Any, payload: Any) -> None:
        pass

    confirm = cancel = reserve


def buy(shop: str, reader: str, xa: str, shapes: list[str]) -> list[str]:
    with closing(sqlite3.connect("file.db")) as file:
        file.execute("CREATE TABLE accounts (name TEXT PRIMARY KEY)")
    urls = {"shop": shop, "reader": reader, "xa": xa, "savepoint": f"sqlite:///{Path('file.db').absolute()}"}

    def work(tx: Any, shape: str, db: Any) -> None:
        if shape in urls:
            db = tx.enlist(db, shape)
            db.cursor().execute("SELECT * FROM accounts")
        if shape == "call":
            tx.call("stock", {})
        if shape == "savepoint":
            with suppress(KeyError), tx.savepoint():
                db.execute("INSERT INTO accounts VALUES ('bob')")
                tx.step(charge)
                raise KeyError
        else:
            tx.step(charge)

    with testing.cluster(urls) as cluster:
        Path("stock.db").touch()
        cluster.serve(Stock("stock", "sqlite:///stock.db"), "stock")
        for shape in shapes:
            with closing(drivers.connect(urls.get(shape, shop))) as db:
                try:
                    with cluster.client(home="shop").transaction(locks=["order"] if shape == "locks" else ()) as tx:
                        work(tx, shape, db.connection)
                except raftcoord.ConfigError:
                    EVENTS.append("refused")
    return EVENTS


def check_strictly(port: int) -> str:
    import django
    from django.conf import settings
    from django.core.management import call_command

    server = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": port, "USER": "postgres"}
    settings.configure(INSTALLED_APPS=["raftcoord.django"], DATABASES={"default": server | {"NAME": "postgres"}})
    django.setup()
    call_command("check", "--database=default", "--fail-level=DEBUG")
    return "passed"


@pytest.fixture(scope="module")
def server() -> Iterator[DatabaseServer]:
    made = DatabaseServer("postgresql", settings={"max_prepared_transactions": "0"})
    try:
        made.start()
        yield made
    finally:
        made.stop()


@pytest.mark.nightly
def test_django_check_passes_with_one_database(in_new_process: NewProcess, server: DatabaseServer) -> None:
    assert in_new_process(check_strictly, server.port) == "passed"


@pytest.mark.cluster
@pytest.mark.nightly
def test_step_is_refused_only_before_a_certain_prepare(
    in_new_process: NewProcess, server: DatabaseServer, mariadb: DatabaseServer
) -> None:
    servers = (server, server, mariadb)
    assert in_new_process(buy, *servers, ["call", "locks", "xa"]) == ["refused"] * 3
    assert in_new_process(buy, *servers, ["alone", "reader", "savepoint"]) == ["charge"] * 3 + ["refund"]
