"""A stock with a journal of its calls, in each kind of store. As a program: ``stock URL NAME CONCURRENCY``.

No function checks the free stock, so only raftcoord can refuse an order in an empty store.
"""

import logging
import sys
from typing import Any, Final

from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Participant
from raftcoord.participants.serve import serve

OPENING: Final = 1_000_000
"""The stock before the first order. docs/examples/shop.py has the same."""

Order = dict[str, int]
"""An order's number and amount."""


class _Stock:
    def reserve(self, db: Any, order: Order) -> None:
        self.book(db, f"reserve {order['number']}", free=-order["amount"], taken=0)

    def confirm(self, db: Any, order: Order) -> None:
        self.book(db, f"confirm {order['number']}", free=0, taken=order["amount"])

    def cancel(self, db: Any, order: Order) -> None:
        self.book(db, f"cancel {order['number']}", free=order["amount"], taken=0)

    def book(self, db: Any, entry: str, *, free: int, taken: int) -> None:
        """Add ``entry`` to the journal, and the amounts to the stock."""
        raise NotImplementedError


class _SqlStock(_Stock):
    def book(self, db: Any, entry: str, *, free: int, taken: int) -> None:
        db.cursor().execute(f"UPDATE stock SET free = free + {free}, taken = taken + {taken}")
        db.cursor().execute(f"INSERT INTO journal VALUES ('{entry}')")


class _RedisStock(_Stock):
    def book(self, db: Any, entry: str, *, free: int, taken: int) -> None:
        db.hincrby("stock", "free", free)
        db.hincrby("stock", "taken", taken)
        db.rpush("journal", entry)


class _MongoStock(_Stock):
    def book(self, db: Any, entry: str, *, free: int, taken: int) -> None:
        db.stock.update_one({}, {"$inc": {"free": free, "taken": taken}})
        db.journal.insert_one({"entry": entry})


def make_stock(url: str, name: str, concurrency: int = 1) -> Participant:
    """Create the participant for the store at ``url``. Only that store's driver is imported."""
    bases: tuple[type, type]
    if url.startswith("redis"):
        from raftcoord.participants.redis import RedisParticipant

        bases = (_RedisStock, RedisParticipant)
    elif url.startswith("mongodb"):
        from raftcoord.participants.mongodb import MongoParticipant

        bases = (_MongoStock, MongoParticipant)
    else:
        bases = (_SqlStock, DatabaseParticipant)
    stock: Participant = type("Stock", bases, {"concurrency": concurrency})(name, url)
    return stock


def main(url: str, name: str, concurrency: str) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    serve(lambda: make_stock(url, name, int(concurrency)), name)


if __name__ == "__main__":
    main(*sys.argv[1:])
