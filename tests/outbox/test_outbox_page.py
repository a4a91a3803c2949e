"""The manual's examples of `put` and of a custom target run."""

import json
import sqlite3
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import raftcoord.testing
from raftcoord.databases.programs import Statement
from raftcoord.outbox import put
from raftcoord.outbox.messages import read_backlog
from tests.outbox.programs import made
from tests.outbox.targets import speaking
from tests.support.pages import block
from tests.support.until import until

PLAIN = block("python outbox put")
PRINTER = block("python outbox printer")
TABLES = "CREATE TABLE accounts (name TEXT, amount INTEGER); CREATE TABLE orders (customer TEXT);"


def test_put_example_writes_message(postgresql: Any, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, "postgresql", tmp_path)
    with speaking(url) as other:
        other.execute(Statement("CREATE TABLE accounts (name TEXT, amount INTEGER)"))
        there = PLAIN.replace("postgresql://app@db1.example.org/shop", url)
        assert there != PLAIN
        exec(there, {})
        (row,) = other.execute(Statement("SELECT topic, message_key, body FROM raftcoord.rc_outbox", reads=True)).rows
        assert (*row[:2], json.loads(row[2])) == ("orders", "alice", {"order": 4711, "amount": 10})


def test_custom_target_example_sends_only_its_topic(tmp_path: Path) -> None:
    urls = {name: f"sqlite:///{tmp_path}/{name}" for name in ("billing", "orders")}
    for name in urls:
        with closing(sqlite3.connect(tmp_path / name)) as database:
            database.executescript(TABLES)
    paper, stop = tmp_path / "paper", threading.Event()
    paper.touch()
    with raftcoord.testing.cluster(resources=urls) as cluster, speaking(urls["billing"]) as other:
        with (
            closing(sqlite3.connect(tmp_path / "billing")) as billing,
            closing(sqlite3.connect(tmp_path / "orders")) as orders,
        ):
            with cluster.client().transaction() as tx:
                tx.enlist(orders, "orders").execute("INSERT INTO orders (customer) VALUES ('alice')")
                put(tx.enlist(billing, "billing"), "orders", "alice", {"amount": 10})
            assert [each[:2] for each in read_backlog(other)] == [("orders", 1)]
            put(billing, "letters", "alice", "thank you")
            billing.commit()
        there = PRINTER.replace("/dev/lp0", str(paper)).replace("sqlite:////var/lib/shop/shop.db", urls["billing"])
        printing = threading.Thread(target=exec, args=(there.replace("threading.Event()", "stop"), {"stop": stop}))
        printing.start()
        until(lambda: paper.read_text() == 'alice: "thank you"\n')
        stop.set()
        printing.join()
        assert [each[:2] for each in read_backlog(other)] == [("orders", 1)]
