"""The outbox, while kill -9 ends one process after another.

    python -m tests.outbox.outbox_kills [--kills 200] [--dir DIRECTORY]

Two programs sell goods over two databases: the account is in PostgreSQL, with the message in the same transaction, and
the order is in MariaDB. ``raftcoord outbox run`` sends the messages to a shop. The script kills the programs, the
relay, the shop, the leader, another node, the resolver and both database servers. At the end, every sale must be once
in the account, in the orders and at the shop, and the shop must have got the messages of each customer in order.
"""

import json
import random
import sqlite3
import time
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftcoord.client.synchronous import Client
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.errors import RaftcoordError
from raftcoord.outbox import put
from raftcoord.processes.ports import find_free_ports
from tests.support.kill_harness import RAFTCOORD, SETTLE_S, Tell, Victims, main
from tests.support.until import until

CUSTOMERS: Final = ("alice", "bob", "carol")


def sell(directory: Path) -> None:
    """Run the program that makes the sales."""
    import psycopg
    import pymysql

    config, rng = Config.load(directory / "cluster.yaml"), random.Random()
    ledger_url, orders_url = (each.url() for each in config.resources)
    with Client.from_config(config) as client:
        while True:
            name, cents = rng.choice(CUSTOMERS), rng.randrange(1, 10_000)
            try:
                with ExitStack() as closing_both:
                    ledger = closing_both.enter_context(closing(psycopg.connect(ledger_url, connect_timeout=3)))
                    orders = closing_both.enter_context(
                        closing(drivers.registry.get_database("mariadb").drivers[0].connect(orders_url))
                    )
                    with client.transaction(timeout=3) as tx:
                        tx.enlist(ledger, "ledger")
                        tx.enlist(orders, "orders")
                        sql = "UPDATE accounts SET n = n + 1, cents = cents + %s WHERE name = %s RETURNING n"
                        (number,) = ledger.execute(sql, (cents, name)).fetchone()  # type: ignore[misc]
                        put(ledger, "orders", name, {"n": number, "cents": cents})
                        with orders.cursor() as cursor:
                            cursor.execute("INSERT INTO orders VALUES (%s, %s, %s)", (name, number, cents))
            except RaftcoordError, psycopg.Error, pymysql.Error, OSError:
                time.sleep(0.05)


def shop(directory: Path) -> None:
    """Run the shop, which stores each message once, in arrival order."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            row = (self.headers["Idempotency-Key"], self.headers["Raftcoord-Key"], body["n"], body["cents"])
            with closing(sqlite3.connect(directory / "shop.db", timeout=10, isolation_level=None)) as database:
                database.execute("INSERT OR IGNORE INTO got (id, name, n, cents) VALUES (?, ?, ?, ?)", row)
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            pass

    ThreadingHTTPServer(("127.0.0.1", int((directory / "port").read_text())), Handler).serve_forever()


class Sold(NamedTuple):
    """The totals."""

    kills: int
    sales: int
    cents: int


class World(Victims):
    """The programs, the relay and the shop."""

    def __init__(self, directory: Path, opened: ExitStack) -> None:
        super().__init__(directory, opened, postgresql="ledger", mariadb="orders")
        accounts = ", ".join(f"('{name}', 0, 0)" for name in CUSTOMERS)
        self.rows("ledger", "CREATE TABLE accounts (name TEXT PRIMARY KEY, n INT, cents BIGINT)")
        self.rows("ledger", f"INSERT INTO accounts VALUES {accounts}")
        self.rows("orders", "CREATE TABLE orders (name VARCHAR(20), n INT, cents BIGINT, PRIMARY KEY (name, n))")
        with closing(sqlite3.connect(directory / "shop.db")) as database:
            database.execute(
                "CREATE TABLE got (arrival INTEGER PRIMARY KEY, id TEXT UNIQUE, name TEXT, n INTEGER, cents INTEGER)"
            )
        self.command("outbox", "init", "ledger")
        (port,) = find_free_ports(1)
        (directory / "port").write_text(str(port))
        self.start_role("program", __spec__.name)
        self.start_role("another program", __spec__.name, "program")
        self.start("relay", RAFTCOORD, "outbox", "run", "ledger", "--to", f"orders=http://127.0.0.1:{port}/hook")
        self.start_role("shop", __spec__.name)

    def sales(self) -> int:
        """Return the number of sales."""
        return int(self.rows("ledger", "SELECT sum(n) FROM accounts")[0][0])


def kill_everybody(directory: Path, kills: int, tell: Tell = lambda text: None) -> Sold:
    """Kill that many processes, then compare the totals. Raises AssertionError if they differ."""
    with ExitStack() as opened:
        world = World(directory, opened)
        world.kill_in_turn(kills, tell, world.sales)
        for name in ("program", "another program"):
            world.kill(name)
        return _compared(world, kills)


def _compared(world: World, kills: int) -> Sold:
    world.wait_for_branches()
    unsent = "SELECT count(*) FROM raftcoord.rc_outbox"
    until(lambda: world.rows("ledger", unsent) == [(0,)], "every message is sent", SETTLE_S)
    accounts = {name: (n, cents) for name, n, cents in world.rows("ledger", "SELECT name, n, cents FROM accounts")}
    with closing(sqlite3.connect(world.directory / "shop.db")) as database:
        got = database.execute("SELECT name, n, cents FROM got ORDER BY arrival").fetchall()
    for name, (count, cents) in accounts.items():
        mine = [(n, amount) for customer, n, amount in got if customer == name]
        assert [n for n, _ in mine] == list(range(1, count + 1)), f"the shop has got {name} out of order, or not of all"
        assert sum(amount for _, amount in mine) == cents
    assert sorted(map(tuple, got)) == sorted(map(tuple, world.rows("orders", "SELECT name, n, cents FROM orders")))
    return Sold(kills, len(got), sum(cents for _, cents in accounts.values()))


if __name__ == "__main__":
    main(__doc__, kill_everybody, {"program": sell, "shop": shop})
