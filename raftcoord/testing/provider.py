"""A payment and mail provider in memory, for tests and examples."""

import threading
from typing import Any

from raftcoord.testing.faults import can_time_out


class FakeProvider:
    """A payment and mail provider that honours idempotency keys, and keeps its records in memory.

    A call with a known key returns the first call's result and has no effect. If its arguments differ, it raises
    ValueError. A call without a key is always a new request. An amount must be a positive int, and a key a str of 1
    to 255 characters. In a crash test, each call also raises TimeoutError before and after its effect.

    Attributes:
        charges: The card and the amount of each charge, by its id. Refunded charges are included.
        refunds: The charge id of each refund.
        mails: The messages that were sent.

    Example:
        provider = FakeProvider()
        for _ in range(2):
            provider.charge("visa", 950, idempotency_key="k")
        assert len(provider.charges) == 1
    """

    def __init__(self) -> None:
        self.charges: dict[str, tuple[str, int]] = {}
        self.refunds: list[str] = []
        self.mails: list[Any] = []
        self._calls: dict[str | None, tuple[object, ...]] = {}
        self._charge_ids: dict[str | None, str] = {}
        self._lock = threading.Lock()

    @can_time_out
    def charge(self, card: str, cents: int, idempotency_key: str | None = None) -> str | None:
        """Charge a card and return the charge's id. The card "declined" is not charged, and the result is None."""
        if type(cents) is not int or cents <= 0:
            raise ValueError(f"cents must be a positive int, got {cents!r}")
        with self._lock:
            is_new = self._is_new(idempotency_key, "charge", card, cents)
            if card == "declined":
                return None
            if is_new:
                charge_id = self._charge_ids[idempotency_key] = f"charge-{len(self.charges) + 1}"
                self.charges[charge_id] = card, cents
            return self._charge_ids[idempotency_key]

    @can_time_out
    def find_charge(self, idempotency_key: str) -> str | None:
        """Return the id of the charge that was made with a key, or None. Use it in a step's lookup."""
        with self._lock:
            return self._charge_ids.get(idempotency_key)

    @can_time_out
    def refund(self, charge_id: str, idempotency_key: str | None = None) -> None:
        """Refund a charge. An unknown id raises ValueError, and so does a second refund with a new key or none."""
        with self._lock:
            if charge_id not in self.charges:
                raise ValueError(f"there is no charge {charge_id!r}; pass an id that charge() has returned")
            if charge_id in self.refunds and (idempotency_key is None or idempotency_key not in self._calls):
                raise ValueError(f"{charge_id} is already refunded; repeat a refund with the same idempotency key")
            if self._is_new(idempotency_key, "refund", charge_id):
                self.refunds.append(charge_id)

    @can_time_out
    def mail(self, message: Any, idempotency_key: str | None = None) -> None:
        """Send a message, which can be any value."""
        with self._lock:
            if self._is_new(idempotency_key, "mail", message):
                self.mails.append(message)

    def reset(self) -> None:
        """Delete all charges, refunds, mails and keys."""
        with self._lock:
            for records in (self.charges, self.refunds, self.mails, self._calls, self._charge_ids):
                records.clear()

    def __repr__(self) -> str:
        return f"FakeProvider(charges={self.charges}, refunds={self.refunds}, mails={self.mails})"

    def _is_new(self, key: str | None, *call: object) -> bool:
        if key is not None and not (isinstance(key, str) and 0 < len(key) <= 255):
            raise ValueError(f"an idempotency key must be a str of 1 to 255 characters, got {key!r:.80}")
        if key is None or key not in self._calls:
            self._calls[key] = call
            return True
        if (first := self._calls[key]) != call:
            raise ValueError(f"the idempotency key {key!r} was used for {first}; use another key for {call}")
        return False
