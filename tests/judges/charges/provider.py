"""A payment provider with idempotency keys, and the scripted work of each service. All processes share one file."""

import sqlite3
import time
from contextlib import closing
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, TypedDict

Action = Literal["work", "slow", "wait", "raise", "busy"]
"""The behaviour of one call. ``wait`` lasts until the order's gate is opened. Only ``busy`` certainly has no effect."""

SLOW_S: Final = 6.0


class Part(TypedDict):
    """A service's payload. Its nth call for the order takes the nth action, and the last action repeats."""

    order: int
    actions: list[Action]


class Busy(Exception):
    """The service has refused a call for now, and did nothing."""


class Statement(NamedTuple):
    """The provider's totals for one order. ``kept`` is the number of charges without a refund."""

    calls: int
    keys: int
    refunds: int
    kept: int

    def __str__(self) -> str:
        return f"{self.calls}/{self.keys}/{self.refunds}"


class Provider:
    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def create(self) -> None:
        self._execute("PRAGMA journal_mode = WAL")
        self._execute("CREATE TABLE calls (number INTEGER, what TEXT, key TEXT)")

    def charge(self, key: str, part: Part) -> None:
        """Charge the card at once, so that a call that fails or is killed later has had its effect."""
        action = self._begin("charge", key, part)
        if action != "busy":
            self._record(part["order"], "charged", key)
        self._perform(action, part)

    def refund(self, key: str, part: Part) -> None:
        """Refund the key's charge, even one that arrives later."""
        self._record(part["order"], "refund", key)

    def work(self, service: str, part: Part) -> None:
        """Take the next action of a service that does not pay."""
        self._perform(self._begin(service, "", part), part)

    def open_gate(self, order: int) -> None:
        self._record(order, "gate", "")

    def read_statement(self, order: int) -> Statement:
        calls = self._list_keys(order, "charge")
        charged = set(self._list_keys(order, "charged"))
        refunded = charged.intersection(self._list_keys(order, "refund"))
        return Statement(len(calls), len(set(calls)), len(refunded), len(charged - refunded))

    def _begin(self, what: str, key: str, part: Part) -> Action:
        self._record(part["order"], what, key)
        calls = len(self._list_keys(part["order"], what))
        return part["actions"][:calls][-1]

    def _perform(self, action: Action, part: Part) -> None:
        match action:
            case "busy":
                raise Busy("too many requests")
            case "raise":
                raise KeyError("postcode")
            case "slow":
                time.sleep(SLOW_S)
            case "wait":
                while not self._list_keys(part["order"], "gate"):
                    time.sleep(0.05)

    def _record(self, order: int, what: str, key: str) -> None:
        self._execute("INSERT INTO calls VALUES (?, ?, ?)", order, what, key)

    def _list_keys(self, order: int, what: str) -> list[str]:
        return [key for (key,) in self._execute("SELECT key FROM calls WHERE number = ? AND what = ?", order, what)]

    def _execute(self, sql: str, *values: object) -> list[Any]:
        with closing(sqlite3.connect(self._directory / "provider.db", timeout=30, autocommit=True)) as db:
            db.execute("PRAGMA synchronous = OFF")
            return db.execute(sql, values).fetchall()
