"""Leaves a committed, an aborted and two prepared branches of each kind of participant in the store at a URL.

It prints each participant's identity, and the txid, payload and result of each branch.
"""

import json
from contextlib import closing
from dataclasses import dataclass, field
from decimal import Decimal
from importlib import import_module
from importlib.util import find_spec
from typing import Any
from uuid import UUID, uuid4

from raftcoord import TxId, VoteKind
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.steps import DatabaseStep, RemoteStep

BRANCHES = ("committed", "aborted", "commits", "aborts")
CLUSTER = "00c1a5be77f0d2e4"
HAS_SNAPSHOTS = any(find_spec(f"raftcoord.participants.{name}") for name in ("stored", "payloads"))
"""Rows without snapshots store neither generated defaults nor typed results, so their branches use plain values."""
HAS_RESULTS = any(find_spec(f"raftcoord.participants.{name}") for name in ("clusters", "payloads"))
"""Without those modules, only a saga step can return a result."""


@dataclass
class Order:
    name: str
    price: Decimal
    id: UUID = field(default_factory=uuid4)


@dataclass
class Ticket:
    order: UUID


@dataclass
class PlainOrder:
    name: str
    price: str


class Seats:
    """The functions of participants and saga steps. ``calls`` lists each call's function, payload and result."""

    calls: list[list[str]]

    def reserve(self, store: Any, order: Order | PlainOrder) -> Any:
        result = Ticket(order.id) if isinstance(order, Order) else {"seat": str(uuid4())}
        if not HAS_RESULTS and isinstance(self, DatabaseParticipant):
            result = None
        self.calls.append(["reserve", repr(order), repr(result)])
        return result

    def confirm(self, store: Any, order: Order | PlainOrder, result: Any = None) -> None:
        self.calls.append(["confirm", repr(order), repr(result)])

    def cancel(self, store: Any, order: Order | PlainOrder, result: Any = None) -> None:
        self.calls.append(["cancel", repr(order), repr(result)])

    do = reserve
    undo = cancel


def list_bases(url: str) -> dict[str, type]:
    """Return the base classes that can use this store, keyed by participant name."""
    if url.startswith("redis:"):
        return {"participant": import_module("raftcoord.participants.redis").RedisParticipant}
    if url.startswith("mongodb:"):
        return {"participant": import_module("raftcoord.participants.mongodb").MongoParticipant}
    return {"participant": DatabaseParticipant, "database-step": DatabaseStep, "remote-step": RemoteStep}


def open_participant(name: str, url: str, *, has_snapshots: bool, **options: Any) -> Any:
    class RecordedSeats(Seats, list_bases(url)[name]):
        payload = Order if has_snapshots else PlainOrder

    seats = RecordedSeats(name, url, **options)
    seats.calls = []
    return seats


def prepare(seats: Any, name: str) -> dict[str, Any]:
    txid = TxId.new()
    sent = {"name": name, "price": "9.50"}
    vote = seats.prepare(txid, sent)
    assert vote.kind is VoteKind.YES, vote
    _, payload, result = seats.calls[-1]
    return {"txid": str(txid), "sent": sent, "vote": vote.result, "payload": payload, "result": result}


def leave_branches(name: str, url: str) -> dict[str, Any]:
    with closing(open_participant(name, url, has_snapshots=HAS_SNAPSHOTS)) as seats:
        seats.join(CLUSTER)
        branches = {each: prepare(seats, each) for each in BRANCHES}
        seats.commit(TxId.parse(branches["committed"]["txid"]))
        seats.abort(TxId.parse(branches["aborted"]["txid"]))
        return {"identity": seats.identity(), "has_snapshots": HAS_SNAPSHOTS, "branches": branches}


def main(url: str) -> None:
    print(json.dumps({name: leave_branches(name, url) for name in list_bases(url)}))
