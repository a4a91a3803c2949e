"""The code that both products share: the SQL, the fake provider, and the process that runs the clients.

``python -m tests.judges.comparison.shop MODULE URL [URL]`` reads JSON lines from stdin, each with a ``Clients`` method
name and arguments, and prints each result. ``MODULE.create_shop`` returns the product's ``Shop``.
"""

import importlib
import json
import os
import random
import sys
import time
import traceback
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import Final, Protocol

from sqlalchemy import Connection, Engine, create_engine, text
from sqlalchemy.orm import Session

from tests.judges.comparison.books import CASES, ROWS, SOLD_OUT, Case

PRICE_CENTS: Final = 950
DECLINED: Final = "declined"

_CHANGE_STOCK: Final = text("UPDATE stock SET amount = amount + :by WHERE id = :id AND amount + :by >= 0 RETURNING id")
_INSERT_ENTRY: Final = text("INSERT INTO entries VALUES (:key, :id, :by, :charge)")


def create_pooled_engine(url: str, pool_size: int) -> Engine:
    """Return an engine with SQLAlchemy's default overflow of 10 connections."""
    return create_engine(url.replace("postgresql://", "postgresql+psycopg://"), pool_size=pool_size)


def change_stock(db: Session | Connection, row: int, by: int) -> bool:
    """Change an item's stock or an account's balance. Return False if it would become negative."""
    return db.execute(_CHANGE_STOCK, {"id": row, "by": by}).first() is not None


def insert_entry(db: Session | Connection, key: str, row: int, by: int, charge_id: str | None = None) -> None:
    """Record an order, or one half of a transfer."""
    db.execute(_INSERT_ENTRY, {"key": key, "id": row, "by": by, "charge": charge_id})


class Provider:
    """A payment and mail provider that honours idempotency keys. The audit combines the records of all processes."""

    def __init__(self) -> None:
        self.delay_s = 0.0
        self.charges: dict[str, int] = {}
        self.refunds: dict[str, str] = {}
        self.mails: dict[str, str] = {}

    def charge(self, key: str, card: str, cents: int) -> str | None:
        """Return the charge's id, or None if the card is declined."""
        if self.delay_s:
            time.sleep(self.delay_s)
        if card == DECLINED:
            return None
        self.charges[key] = cents
        return key

    def refund(self, key: str, charge_id: str) -> None:
        self.refunds[key] = charge_id

    def mail(self, key: str, order: str) -> None:
        self.mails[key] = order


class Shop(Protocol):
    """A product's requests. Each takes effect once per key, and returns False if it was refused."""

    def order_charge_first(self, key: str, item: int, card: str) -> bool: ...

    def order_stock_first(self, key: str, item: int, card: str) -> bool: ...

    def order_unit(self, key: str, item: int, card: str) -> bool: ...

    def transfer(self, key: str, source: int, target: int, cents: int) -> bool: ...


class Clients:
    """Threads that each send one request at a time."""

    def __init__(self, module: str, urls: list[str]) -> None:
        self._create_shop, self._urls = importlib.import_module(module).create_shop, urls
        self._provider = Provider()
        self._accepted: list[str] = []

    def open(self, case: str, threads: int) -> None:
        """Start the product, and send a repeated request and refused ones, which the audit then covers."""
        self._case: Case = CASES[case]
        self._shop: Shop = self._create_shop(self._urls, self._case.pool_size or threads, self._provider)
        self._threads, self._pool = threads, ThreadPoolExecutor(threads)
        key = self._send_new_request()
        assert self._send(key, 1, 1), "a repeated request was refused"
        assert not self._send(uuid.uuid4().hex, SOLD_OUT, 1), "a request for an empty row was accepted"
        assert not self._send(uuid.uuid4().hex, 1, None), "a declined card or an unknown account was accepted"

    def run(self, seconds: float, is_warm_up: bool) -> int:
        """Send requests for ``seconds``, and return their number."""
        self._provider.delay_s = 0 if is_warm_up else self._case.provider_s
        before, end_s = len(self._accepted), time.monotonic() + seconds

        def send_requests(_: int) -> None:
            self._send_new_request()
            while time.monotonic() < end_s:
                self._send_new_request()

        list(self._pool.map(send_requests, range(self._threads)))
        return len(self._accepted) - before

    def count_unsent_mails(self) -> int:
        """Return orders minus mails. Only the sum is meaningful, because any process can send an order's mail."""
        return 0 if self._case.is_transfer else len(self._accepted) - len(self._provider.mails)

    def records(self) -> dict[str, list[str]]:
        provider = self._provider
        made = {"charges": provider.charges, "refunds": provider.refunds.values(), "mails": provider.mails.values()}
        return {"accepted": self._accepted, **{name: list(values) for name, values in made.items()}}

    def _send_new_request(self) -> str:
        key, is_first = uuid.uuid4().hex, not self._accepted
        row = 1 if self._case.is_popular or is_first else random.randint(1, ROWS)
        assert self._send(key, row, row), "a request was refused"
        self._accepted.append(key)
        return key

    def _send(self, key: str, row: int, target: int | None) -> bool:
        """Without ``target``, the card is declined, or the receiving account does not exist."""
        if self._case.is_transfer:
            return self._shop.transfer(key, row, target or ROWS + 1, 1)
        return bool(getattr(self._shop, self._case.order)(key, row, "visa" if target else DECLINED))


def main(module: str, *urls: str) -> None:
    clients = Clients(module, list(urls))
    replies, sys.stdout = sys.stdout, sys.stderr
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        print(json.dumps(getattr(clients, name)(*arguments)), file=replies, flush=True)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except Exception:
        traceback.print_exc()
    os._exit(1)  # a product's threads would keep the process running
