"""A provider with idempotency keys, which fails as Stripe and PayPal do. Calls, undos and tasks share these faults:

down       an error before the key is read
429        the same, but applications mistake it for a refusal
lost       the call takes effect, and its response is lost
late       the call times out and takes effect later; until then, repeats get 409
declined   a refusal, which is stored under the key
400        an error without an effect, which is stored under the key
500        an error after the effect, which is stored under the key
"""

import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

LATE_S = 250
STORED_ERRORS = ("declined", "400", "500")


class ProviderError(Exception):
    pass


class Call(NamedTuple):
    """``kind``: "step", "undo" or "task". ``account``: the function that makes the call."""

    kind: str
    account: str
    arguments: tuple[Any, ...]


class Effect(NamedTuple):
    """``id``: its position in the books."""

    id: int
    key: str
    call: Call
    at: int


@dataclass
class Key:
    call: Call
    faults: list[str]
    first_at: int
    stored: int | str | None = None
    """The id of the effect, or an error."""
    stored_at: int = 0


class Provider:
    def __init__(self, note: Callable[[str], None]) -> None:
        self.now = 0
        self.keys: dict[str, Key] = {}
        self.effects: list[Effect] = []
        self.misused: list[Call] = []
        """The calls that came with the key of another call."""
        self._note = note
        self._lock = threading.Lock()

    def send(self, key: str, call: Call, faults: tuple[str, ...], lifetime: int) -> int:
        """Return the id of the effect, or raise ProviderError. ``faults`` applies if the key is new."""
        with self._lock:
            self.keys.setdefault(key, Key(call, list(faults), self.now))
            answer = self._answer(key, call, lifetime)
            self._note(f"    provider: {call.kind} {call.account}{call.arguments}, key {key[26:]}: {answer!r}")
        if isinstance(answer, str):
            raise ProviderError(answer)
        return answer

    def _answer(self, key: str, call: Call, lifetime: int) -> int | str:
        known = self.keys[key]
        if call != known.call:
            self.misused.append(call)
            return "400"
        fault = known.faults.pop(0) if known.faults else ""
        if fault in ("down", "429"):
            return fault
        if known.stored is None or self.now - known.stored_at >= lifetime:
            known.stored_at = self.now
            known.stored = "409" if fault == "late" else fault if fault in ("declined", "400") else self._book(key)
            if fault == "500":
                known.stored = fault
        return fault or known.stored

    def _book(self, key: str, delay: int = 0) -> int:
        known = self.keys[key]
        self.effects.append(Effect(len(self.effects), key, known.call, known.stored_at + delay))
        return len(self.effects) - 1

    def search(self, key: str, lag: int) -> int | None:
        found = next((each.id for each in self.effects if each.key == key and each.at + lag <= self.now), None)
        self._note(f"    provider: search for key {key[26:]}: {found}")
        return found

    def wait(self, seconds: int) -> None:
        self.now += seconds
        for key, known in self.keys.items():
            if known.stored == "409" and known.stored_at + LATE_S <= self.now:
                known.stored = self._book(key, LATE_S)

    def booked(self, kind: str, *arguments: Any) -> list[Effect]:
        """The effects of that kind whose arguments begin with ``arguments``."""
        found = [each for each in self.effects if each.call.kind == kind]
        return [each for each in found if each.call.arguments[: len(arguments)] == arguments]
