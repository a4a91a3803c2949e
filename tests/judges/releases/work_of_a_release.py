"""``python -P work_of_a_release.py ROLE [URL]``: leaves unfinished work, or finishes that of another release.

reserve    leaves a committed, an aborted and two prepared branches in the participant at URL
settle     repeats the requests of all four branches, and commits one prepared branch and aborts the other
pay        commits a transfer between the resources in cluster.yaml, and dies after the decision of a second one
relay      prints the messages in the outbox of the resource ``orders``, and whether the inbox has seen them
"""

import json
import os
import sqlite3
import sys
import threading
from contextlib import closing
from dataclasses import dataclass, field
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

from raftcoord import Client, TxId, VoteKind
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.registry import get_database
from raftcoord.outbox import OutboxMessage, OutboxRelay, is_new, put

BRANCHES = ("committed", "aborted", "commits", "aborts")


@dataclass
class Order:
    name: str
    price: Decimal
    id: UUID = field(default_factory=uuid4)


@dataclass
class Ticket:
    order: UUID


def open_participant(url: str) -> Any:
    """Return a participant that appends its calls to the list, collection or table ``calls``."""
    if url.startswith("redis:"):
        from raftcoord.participants.redis import RedisParticipant as Base
    elif url.startswith("mongodb:"):
        from raftcoord.participants.mongodb import MongoParticipant as Base
    else:
        from raftcoord.participants.database import DatabaseParticipant as Base

    def book(store: Any, call: str, order: Order, ticket: Ticket) -> Ticket:
        assert (order.price, ticket) == (Decimal("9.50"), Ticket(order.id))
        line = f"{call} {order.name}"
        if url.startswith("redis:"):
            store.rpush("calls", line)
        elif url.startswith("mongodb:"):
            store.calls.insert_one({"line": line})
        else:
            store.execute(f"INSERT INTO calls VALUES ('{line}')")
        return ticket

    class Seats(Base):
        payload = Order

        def reserve(self, store: Any, order: Order) -> Ticket:
            return book(store, "reserve", order, Ticket(order.id))

        def confirm(self, store: Any, order: Order, result: Ticket) -> None:
            book(store, "confirm", order, result)

        def cancel(self, store: Any, order: Order, result: Ticket) -> None:
            book(store, "cancel", order, result)

    return Seats("seats", url)


def reserve(url: str) -> None:
    txids = {name: TxId.new() for name in BRANCHES}
    with closing(open_participant(url)) as seats:
        seats.join("00c1a5be77f0d2e4")
        results = {name: seats.prepare(txid, {"name": name, "price": "9.50"}).result for name, txid in txids.items()}
        seats.commit(txids["committed"])
        seats.abort(txids["aborted"])
        state = {"identity": seats.identity(), "cluster": seats.cluster(), "results": results}
    Path("state.json").write_text(json.dumps(state | {name: str(txid) for name, txid in txids.items()}, default=vars))


def settle(url: str) -> None:
    state = json.loads(Path("state.json").read_text())
    txids = {name: TxId.parse(state[name]) for name in BRANCHES}
    with closing(open_participant(url)) as seats:
        assert (seats.identity(), seats.cluster()) == (state["identity"], state["cluster"])
        assert set(seats.prepared()) == {txids["commits"], txids["aborts"]}
        for name, txid in txids.items():
            vote = seats.prepare(txid, {"name": name, "price": "9.50"})
            assert vote.kind is VoteKind.NO if name.endswith("ed") else vote.result == state["results"][name]
            (seats.commit if name.startswith("commit") else seats.abort)(txid)
        assert not seats.prepared()


def pay() -> None:
    config = Config.load("cluster.yaml")
    orders, bank = sqlite3.connect("orders.db"), drivers.connect(config.resources[1].url()).connection
    with Client.from_config(config) as client:
        client.cluster_id(timeout=60)
        for number in (1, 2):
            with client.transaction(timeout=60) as tx:
                tx.enlist(bank, "bank").cursor().execute("UPDATE accounts SET amount = amount - 10")
                message = put(enlisted := tx.enlist(orders, "orders"), "orders", "alice", {"number": number})
                enlisted.execute("UPDATE accounts SET amount = amount + 10")
                if number == 1:
                    assert is_new(enlisted, "mail", message)
                else:
                    type(get_database("sqlite").dialect).commit_prepared = lambda *_, **__: os._exit(0)
    sys.exit("the second transfer was not interrupted")


def relay() -> None:
    class Consumer:
        def send(self, message: OutboxMessage) -> None:
            with closing(sqlite3.connect("orders.db", timeout=60)) as inbox:
                print(message.key, message.body, is_new(inbox, "mail", message.id))
            if json.loads(message.body) == {"number": 2}:
                stop.set()

        def close(self) -> None: ...

    OutboxRelay("sqlite:///orders.db", "orders", Consumer()).run(stop := threading.Event())


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
