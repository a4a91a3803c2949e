"""The measured cases, their tables, and the audit that follows each turn."""

from __future__ import annotations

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


@dataclass(frozen=True)
class Case:
    is_transfer: bool = False
    is_popular: bool = False
    is_stock_first: bool = False
    provider_s: float = 0.0


CASES: Final = {
    "orders": Case(),
    "transfers": Case(is_transfer=True),
    "popular-stock-first": Case(is_popular=True, is_stock_first=True, provider_s=0.2),
    "popular-charge-first": Case(is_popular=True, provider_s=0.2),
}


def create_tables(url: str) -> None:
    """Create ``stock``, for items or accounts, and ``entries``, for orders or payments."""
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE stock (id integer PRIMARY KEY, amount bigint NOT NULL)")
        db.execute("CREATE TABLE entries (key text PRIMARY KEY, id integer, change bigint, charge text)")
        db.execute(f"INSERT INTO stock SELECT id, {_OPENING} FROM generate_series(1, {ROWS}) AS id")
        db.execute(f"INSERT INTO stock VALUES ({SOLD_OUT}, 0)")
        db.execute("ANALYZE stock")


def audit(case: Case, urls: Sequence[str], records: Mapping[str, Sequence[str]]) -> list[str]:
    """Compare the databases with the accepted requests and the provider's records. Return the differences."""
    faults, accepted = [], Counter(records["accepted"])
    for url, change in zip(urls, (-1, 1), strict=False):
        with psycopg.connect(url) as db:
            entries = db.execute("SELECT key, id, change, charge FROM entries").fetchall()
            amounts: dict[int, int] = dict(db.execute("SELECT id, amount FROM stock").fetchall())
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
