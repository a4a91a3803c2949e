"""Transactions over two databases and a service, while kill -9 ends one process after another.

    python -m tests.participants.order_kills [--kills 200] [--dir DIRECTORY]

Programs take money from an account in PostgreSQL, call a service in Node.js (docs/examples/stock.mjs) that sends a
parcel, and store the order with the number of the parcel in MariaDB. The script kills the programs, the service, its
``raftcoord participant http``, the leader, another node, the resolver and both database servers. At the end, each order
must be paid once and have one parcel, and no other parcel may have been sent.
"""

import json
import random
import shutil
import time
import urllib.request
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftcoord.client.synchronous import Client
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.errors import RaftcoordError
from raftcoord.processes.ports import find_free_ports
from tests.participants.http.shop_service import EXAMPLES
from tests.support.kill_harness import RAFTCOORD, SETTLE_S, Tell, Victims, main
from tests.support.until import until

PROGRAMS: Final = 4


def order(directory: Path) -> None:
    """The program."""
    import psycopg
    import pymysql

    config, rng = Config.load(directory / "cluster.yaml"), random.Random()
    ledger_url, orders_url = (each.url() for each in config.resources)
    with Client.from_config(config) as client:
        while True:
            account, cents = rng.randrange(20), rng.randrange(1, 10_000)
            try:
                with ExitStack() as connected:
                    ledger = connected.enter_context(closing(psycopg.connect(ledger_url, connect_timeout=3)))
                    orders = connected.enter_context(
                        closing(drivers.registry.get_database("mariadb").drivers[0].connect(orders_url))
                    )
                    for _ in range(20):
                        with client.transaction(timeout=3) as tx:
                            tx.enlist(ledger, "ledger")
                            tx.enlist(orders, "orders")
                            ledger.execute("UPDATE accounts SET paid = paid + %s WHERE id = %s", (cents, account))
                            parcel = tx.call("stock", {"name": "tea", "amount": 1})["parcel"]
                            with orders.cursor() as cursor:
                                cursor.execute("INSERT INTO orders VALUES (%s, %s, %s)", (parcel, account, cents))
            except RaftcoordError, psycopg.Error, pymysql.Error, OSError:
                time.sleep(0.05)


class Ordered(NamedTuple):
    """The totals. ``called_off``: parcels that were prepared for aborted orders."""

    kills: int
    orders: int
    cents: int
    called_off: int


class World(Victims):
    """The programs and the service."""

    def __init__(self, directory: Path, opened: ExitStack) -> None:
        super().__init__(directory, opened, postgresql="ledger", mariadb="orders")
        self.rows("ledger", "CREATE TABLE accounts (id INT PRIMARY KEY, paid BIGINT)")
        self.rows("ledger", "INSERT INTO accounts SELECT id, 0 FROM generate_series(0, 19) id")
        self.rows("orders", "CREATE TABLE orders (parcel BIGINT PRIMARY KEY, account INT, cents BIGINT)")
        (port,) = find_free_ports(1)
        self._url = f"http://127.0.0.1:{port}"
        self.start("service", "node", str(EXAMPLES / "stock.mjs"), str(port), "stock.log")
        self.start("its adapter", RAFTCOORD, "participant", "http", "stock", "--url", f"{self._url}/tcc")
        for number in range(PROGRAMS):
            self.start_role(f"program {number + 1}", __spec__.name, "program")

    def orders(self) -> int:
        """The number of orders."""
        return int(self.rows("orders", "SELECT count(*) FROM orders")[0][0])

    def waiting_parcels(self) -> Any:
        """Parcels that the service has prepared."""
        with urllib.request.urlopen(f"{self._url}/tcc/prepared", timeout=5) as answer:
            return json.load(answer)["prepared"]

    def parcels(self) -> dict[str, set[int]]:
        """The number of parcels by their state."""
        last: dict[str, dict[str, Any]] = {}
        for line in (self.directory / "stock.log").read_text().splitlines():
            entry = json.loads(line)
            if "txid" in entry:
                last[entry["txid"]] = last.get(entry["txid"], {}) | entry
        found: dict[str, set[int]] = {"committed": set(), "aborted": set()}
        for each in last.values():
            if "parcel" in each:
                found[each["state"]].add(each["parcel"])
        return found


def kill_everybody(directory: Path, kills: int, tell: Tell = lambda text: None) -> Ordered:
    """Kill that many processes, then compare the totals. Raises AssertionError if they differ."""
    if not shutil.which("node"):
        raise LookupError("there is no node here")
    with ExitStack() as opened:
        world = World(directory, opened)
        world.kill_in_turn(kills, tell, world.orders)
        for number in range(PROGRAMS):
            world.kill(f"program {number + 1}")
        world.wait_for_branches()
        until(lambda: not world.waiting_parcels(), "the service has every outcome", SETTLE_S)
        orders = world.rows("orders", "SELECT parcel, account, cents FROM orders")
        paid = {account: int(cents) for account, cents in world.rows("ledger", "SELECT id, paid FROM accounts")}
        parcels = world.parcels()
        assert {parcel for parcel, _, _ in orders} == parcels["committed"]
        for account, cents in paid.items():
            assert sum(each for _, whose, each in orders if whose == account) == cents
        return Ordered(kills, len(orders), sum(paid.values()), len(parcels["aborted"]))


if __name__ == "__main__":
    main(__doc__, kill_everybody, {"program": order})
