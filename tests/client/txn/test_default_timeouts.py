"""A default timeout does not roll back a transaction in one database that has no key and no step."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

import raftcoord
from raftcoord import testing
from raftcoord.databases import drivers
from tests.support.new_process import NewProcess

BATCHES = ["block", "django", "mariadb", "run", "session"]
LIMITED = ["explicit", "key", "step", "locks", "two databases"]


@raftcoord.task(name="remind-in-batch")
def remind(key: str) -> None:
    pass


@raftcoord.step(name="hold-in-batch")
def hold(key: str) -> None:
    pass


@hold.undo
def release(key: str, result: None) -> None:
    pass


def work(shape: str, execute: Any, tx: Any, seconds: float = 6.5) -> None:
    execute(f"INSERT INTO accounts VALUES ('{shape}', 1)")
    if shape == "step":
        tx.step(hold)
    for wait_s in (seconds, 0):
        if shape != "mariadb":  # a task would add the home database
            tx.after_commit(remind)
        threading.Event().wait(wait_s)


def in_client(client: Any, urls: dict[str, str], shape: str) -> None:
    def batch(tx: Any) -> None:
        work(shape, tx.enlist(db.connection, name).cursor().execute, tx, 5.1)

    name = "stock" if shape in ("mariadb", "two databases") else "shop"
    with closing(drivers.connect(urls[name])) as db:
        if shape in ("block", "locks"):
            with client.transaction(locks=["batch"] if shape == "locks" else ()) as tx:
                batch(tx)
        else:
            client.run(batch, attempts=1, **{"explicit": {"timeout": 5.0}, "key": {"key": "batch"}}.get(shape, {}))


def in_session(client: Any, urls: dict[str, str], shape: str) -> None:
    from sqlalchemy import create_engine, text

    from raftcoord.integrations.sqlalchemy import Session, attach

    engine = attach(create_engine(urls["shop"].replace("postgresql:", "postgresql+psycopg:")), "shop")
    with Session(engine, client=client) as session, session.begin():
        work(shape, lambda sql: session.execute(text(sql)), session)


def in_django(client: Any, urls: dict[str, str], shape: str) -> None:
    from django.db import connection

    from raftcoord.django import atomic

    with atomic() as tx:
        work(shape, connection.cursor().execute, tx, 10.1)


def run_slowly(shop: str, stock: str) -> list[str]:
    """Run all shapes at the same time, and return those whose row was stored."""
    import django
    from django.conf import settings

    def run(shape: str) -> None:
        with suppress(raftcoord.Aborted):
            {"session": in_session, "django": in_django}.get(shape, in_client)(client, urls, shape)

    urls, at, stored = {"shop": shop, "stock": stock}, urlsplit(shop), []
    login = {"NAME": Path(at.path).name, "USER": at.username, "HOST": at.hostname, "PORT": at.port}
    with testing.cluster(urls) as cluster, cluster.client(home="shop") as client, ThreadPoolExecutor(16) as threads:
        settings.configure(
            INSTALLED_APPS=["raftcoord.django"],
            DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **login}},
            RAFTCOORD={"URL": f"raftcoord://{cluster.addresses[0]}", "DATABASES": {"default": "shop"}},
        )
        django.setup()
        client.run(lambda tx: None, key="first", operation="order", timeout=60)
        list(threads.map(run, BATCHES + LIMITED))
    for url in urls.values():
        with closing(drivers.connect(url)) as db:
            (cursor := db.connection.cursor()).execute("SELECT name FROM accounts WHERE amount = 1")
            stored += [name for (name,) in cursor.fetchall()]
    return sorted(stored)


@pytest.mark.slow("the batches must take longer than the default timeouts")
def test_only_batch_in_one_database_outlasts_default_timeout(
    in_new_process: NewProcess, postgresql: Any, mariadb: Any
) -> None:
    """The nearest transactions, which must abort, run in the same program."""
    assert in_new_process(run_slowly, postgresql, mariadb) == BATCHES
