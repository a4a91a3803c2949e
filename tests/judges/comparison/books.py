"""The measured cases, their tables, and the audit that follows each turn."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import psycopg

RESOURCES: Final = ("first", "second")
ROWS: Final = 5_000
SOLD_OUT: Final = 0
"""The id of an additional item or account, which is empty."""

_OPENING: Final = 10**9
_UNITS: Final = 20_000
"""The popular item also has this many rows in ``units``."""


@dataclass(frozen=True)
class Case:
    is_transfer: bool = False
    is_popular: bool = False
    order: str = "order_charge_first"
    """The method of ``Shop`` that places an order."""
    provider_s: float = 0.0
    clients: tuple[int, ...] = (1, 8)
    pool_size: int | None = None
    """Per process. The default is a connection for each client."""


CASES: Final = {
    "orders": Case(),
    "transfers": Case(is_transfer=True),
    "popular-stock-first": Case(is_popular=True, order="order_stock_first", provider_s=0.2, clients=(8,)),
    "popular-charge-first": Case(is_popular=True, provider_s=0.2, clients=(8,)),
    "popular-units": Case(is_popular=True, order="order_unit", provider_s=0.2, clients=(8,)),
    "slow-payments": Case(provider_s=1.0, clients=(100,), pool_size=5),
}


def create_tables(url: str) -> None:
    """Create ``stock``, for items or accounts, and ``entries``, for orders or payments."""
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE stock (id integer PRIMARY KEY, amount bigint NOT NULL)")
        db.execute("CREATE TABLE entries (key text PRIMARY KEY, id integer, change bigint, charge text)")
        db.execute(f"INSERT INTO stock SELECT id, {_OPENING} FROM generate_series(1, {ROWS}) AS id")
        db.execute(f"INSERT INTO stock VALUES ({SOLD_OUT}, 0)")
        db.execute("CREATE TABLE units (id integer PRIMARY KEY, item integer); CREATE INDEX ON units (item, id)")
        db.execute(f"INSERT INTO units SELECT id, 1 FROM generate_series(1, {_UNITS}) AS id")
        db.execute("ANALYZE stock, units")


def audit(case: Case, urls: Sequence[str], records: Mapping[str, Sequence[str]]) -> list[str]:
    """Compare the databases with the accepted requests and the provider's records. Return the differences."""
    faults, accepted = [], Counter(records["accepted"])
    for url, change in zip(urls, (-1, 1), strict=False):
        with psycopg.connect(url) as db:
            entries = db.execute("SELECT key, id, change, charge FROM entries").fetchall()
            amounts: dict[int, int] = dict(db.execute("SELECT id, amount FROM stock").fetchall())
            amounts[1] -= _UNITS - db.execute("SELECT count(*) FROM units").fetchall()[0][0]
            prepared = db.execute("SELECT gid FROM pg_prepared_xacts WHERE database = current_database()").fetchall()
        expected = dict.fromkeys(range(1, ROWS + 1), _OPENING) | {SOLD_OUT: 0}
        for _, row, _, _ in entries:
            expected[row] += change
        checks = {
            "the entries differ from the accepted requests": Counter(key for key, *_ in entries) == accepted,
            "the amounts differ from the entries": amounts == expected,
            "a transaction is still prepared": not prepared,
        }
        if not case.is_transfer:
            paid_or_refunded = Counter([*(charge for *_, charge in entries), *records["refunds"]])
            checks["the charges differ from the orders and refunds"] = Counter(records["charges"]) == paid_or_refunded
            checks["the mails differ from the orders"] = Counter(records["mails"]) == accepted
        faults += [fault for fault, holds in checks.items() if not holds]
    return faults
