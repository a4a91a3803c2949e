"""The example of a custom target in the docstring of Adapter runs."""

import sqlite3
import threading
from contextlib import closing
from pathlib import Path
from textwrap import dedent

import raftcoord.testing
from raftcoord.outbox import Adapter, NotDelivered, OutboxRelay, put
from raftcoord.outbox.messages import read_backlog
from tests.outbox.targets import speaking
from tests.support.until import until

PRINTER = dedent((Adapter.__doc__ or "").partition("Example:\n")[2])
TABLES = "CREATE TABLE accounts (name TEXT, amount INTEGER); CREATE TABLE orders (customer TEXT);"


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
        names = {"stop": stop, "NotDelivered": NotDelivered, "OutboxRelay": OutboxRelay}
        printing = threading.Thread(target=exec, args=(there.replace("threading.Event()", "stop"), names))
        printing.start()
        until(lambda: paper.read_text() == 'alice: "thank you"\n')
        stop.set()
        printing.join()
        assert [each[:2] for each in read_backlog(other)] == [("orders", 1)]
