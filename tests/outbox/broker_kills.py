"""Tests the outbox with a message broker while each process is killed in turn.

    python -m tests.outbox.broker_kills [--kills 20] [--broker Kafka] [--messages 10000] [--dir DIRECTORY]

A program writes messages for ten customers into a PostgreSQL database, and ``raftcoord outbox run`` sends them to the
broker. Killed in turn are the program, the relay, the database server and the broker. In the end the broker must have
every message, those of each customer in their order. Repeated messages are counted.
"""

import argparse
import json
import tempfile
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from raftcoord.config import Config
from raftcoord.outbox import put
from tests.outbox.brokers import BROKERS, Broker, running
from tests.support.kill_harness import RAFTCOORD, SETTLE_S, Tell, Victims
from tests.support.until import until

_UNSENT: Final = "SELECT count(*) FROM raftcoord.rc_outbox"
CUSTOMERS: Final = tuple(f"customer {number}" for number in range(10))


def write(directory: Path) -> None:
    """Run the producer. Each transaction writes one message per customer and increments a counter."""
    import psycopg

    (resource,) = Config.load(directory / "cluster.yaml").resources
    while True:
        try:
            with closing(psycopg.connect(resource.url(), connect_timeout=3)) as connection:
                while True:
                    rows = connection.execute("UPDATE customers SET n = n + 1 RETURNING name, n").fetchall()
                    ((allowed,),) = connection.execute("SELECT n FROM allowed").fetchall()
                    if sum(number for _, number in rows) > allowed:
                        connection.rollback()
                        time.sleep(0.05)
                        continue
                    for name, number in rows:
                        put(connection, "orders", name, number)
                    connection.commit()
                    time.sleep(0.01)
        except psycopg.Error:
            time.sleep(0.05)


class Delivered(NamedTuple):
    """The results of a run. ``rate`` is in messages per second, including the time lost to kills."""

    broker: str
    messages: int
    kills: int
    missing: int
    repeated: int
    rate: int


def kill_everybody(
    directory: Path, kills: int, tell: Tell = lambda text: None, kind: type[Broker] = BROKERS[0], messages: int = 500
) -> Delivered:
    """Kill processes while messages are relayed. Raises AssertionError if one is missing or out of order."""
    with ExitStack() as opened:
        broker = opened.enter_context(running(kind, directory / "broker"))
        world = Victims(directory, opened, postgresql="ledger")
        world.rows("ledger", "CREATE TABLE customers (name TEXT PRIMARY KEY, n INT)")
        rows = ", ".join(f"('{name}', 0)" for name in CUSTOMERS)
        world.rows("ledger", f"INSERT INTO customers VALUES {rows}")
        world.rows("ledger", "CREATE TABLE allowed AS SELECT 0 AS n")
        world.command("outbox", "init", "ledger")
        world.start("relay", RAFTCOORD, "outbox", "run", "ledger", "--to", f"orders={broker.url}")
        began = time.monotonic()
        world.start_module("program", __spec__.name, "--dir", str(directory), "--write")

        def broker_again() -> None:
            broker.kill()
            broker.start()

        again = [world.again[name] for name in ("program", "relay", "postgresql")] + [broker_again]

        def written() -> int:
            return int(world.rows("ledger", "SELECT sum(n) FROM customers")[0][0])

        def has_written(count: int) -> bool:
            return written() > count - len(CUSTOMERS)

        # Each kill has its own share of the messages, so that a slow restart does not leave later kills without any.
        for number in range(kills):
            begin, end = messages * number // kills, messages * (number + 1) // kills
            world.rows("ledger", f"UPDATE allowed SET n = {end}")
            until(partial(has_written, (begin + end) // 2), "messages to be written", SETTLE_S * 4)
            tell(f"kill {number + 1} at {written()} messages")
            again[number % len(again)]()
            until(partial(has_written, end), "messages to be written", SETTLE_S * 4)
            until(lambda: world.rows("ledger", _UNSENT) == [(0,)], "every message to be sent", SETTLE_S * 4)
        took_s = time.monotonic() - began
        found = broker.messages()
        first = {each.id: each for each in found}
        for name, count in world.rows("ledger", "SELECT name, n FROM customers"):
            got = [json.loads(each.body) for each in first.values() if each.key == name]
            assert got == list(range(1, count + 1)), f"messages of {name} are missing or out of order: {got}"
        return Delivered(
            kind.name, len(first), kills, written() - len(first), len(found) - len(first), round(len(first) / took_s)
        )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--messages", type=int, default=10_000)
    parser.add_argument("--broker", choices=[kind.name for kind in BROKERS], action="append")
    parser.add_argument("--dir", type=Path)
    parser.add_argument("--write", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.write:
        write(given.dir)
    for kind in BROKERS:
        if given.broker and kind.name not in given.broker:
            continue
        if missing := kind.missing():
            print(f"NOT TESTED: {kind.name}: {missing} is not installed")
            continue
        with tempfile.TemporaryDirectory() as made:
            delivered = kill_everybody(given.dir or Path(made), given.kills, print, kind, given.messages)
            print(json.dumps(delivered._asdict()))
