"""A card provider with idempotency keys, and the steps and tasks that call it."""

import threading
from collections.abc import Callable
from typing import Any, NoReturn

import raftcoord


class CardDeclined(raftcoord.Refused):
    pass


class Provider:
    """A fake provider. ``hooks`` and ``after`` map method names to callbacks that run before and after the effect."""

    def __init__(self) -> None:
        self.charges: dict[str, tuple[str, int]] = {}
        self.calls: list[str] = []
        self.refunds: dict[str, str] = {}
        self.mails: dict[str, Any] = {}
        self.hooks: dict[str, Callable[[], object]] = {}
        self.after: dict[str, Callable[[], object]] = {}
        self._lock = threading.Lock()

    def charge(self, key: str, card: str, cents: int) -> str:
        self.calls.append(key)
        self.hooks.get("charge", list)()
        if card == "declined":
            raise CardDeclined("the card was declined")
        with self._lock:
            charge_id = self.charges.setdefault(key, (f"charge-{len(self.charges) + 1}", cents))[0]
        self.after.get("charge", list)()
        return charge_id

    def refund(self, key: str, charge_id: str) -> None:
        self.hooks.get("refund", list)()
        assert charge_id in dict(self.charges.values())
        self.refunds.setdefault(key, charge_id)
        self.after.get("refund", list)()

    def mail(self, key: str, order: Any) -> None:
        self.hooks.get("mail", list)()
        self.mails.setdefault(key, order)

    @property
    def refunded(self) -> list[str]:
        return list(self.refunds.values())

    @property
    def paid(self) -> list[int]:
        """The amounts that were charged and not refunded."""
        assert len(set(self.refunded)) == len(self.refunded), "a charge was refunded twice"
        return [cents for charge_id, cents in self.charges.values() if charge_id not in self.refunded]


current = Provider()
"""The fixture ``provider`` replaces it for each test."""


@raftcoord.step(name="test-charge")
def charge(key: str, card: str, cents: int) -> str:
    return current.charge(key, card, cents)


@charge.undo
def refund(key: str, charge_id: str) -> None:
    current.refund(key, charge_id)


@raftcoord.step(name="test-charge-with-lookup")
def charge_with_lookup(key: str, card: str, cents: int) -> str:
    return current.charge(key, card, cents)


charge_with_lookup.undo(refund)


@charge_with_lookup.lookup
def find_charge(key: str, card: str, cents: int) -> str | None:
    return current.charges.get(key, (None,))[0]


@raftcoord.step(name="test-async-charge")
async def async_charge(key: str, card: str, cents: int) -> str:
    return current.charge(key, card, cents)


@async_charge.undo
async def async_refund(key: str, charge_id: str) -> None:
    current.refund(key, charge_id)


@raftcoord.task(name="test-confirm")
def confirm(key: str, order: Any) -> None:
    current.mail(key, order)


@raftcoord.task(name="test-async-confirm")
async def async_confirm(key: str, order: Any) -> None:
    current.mail(key, order)


def throw(error: BaseException | type[BaseException]) -> NoReturn:
    """``raise`` as an expression."""
    raise error


def fail_once(hooks: dict[str, Callable[[], object]], name: str, error: BaseException) -> None:
    """Make the next call of the method ``name`` raise ``error``."""

    def fail() -> None:
        del hooks[name]
        raise error

    hooks[name] = fail
