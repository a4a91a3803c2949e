"""The keys with which callers sign tickets, and services verify them.

Each node has its own keys, and keeps them only in memory. They expire, so a client whose certificate was revoked cannot
sign tickets for long.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from raftcoord.api.operations import EmptyRequest
from raftcoord.node.callers import Caller, OnAnswer

REPLACED_AFTER_S: Final = 3600
VALID_S: Final = 2 * REPLACED_AFTER_S


@dataclass(frozen=True)
class _SigningKey:
    made_at: float
    id: str = field(default_factory=lambda: secrets.token_hex(8))
    key: str = field(default_factory=lambda: secrets.token_hex(32), repr=False)


class TicketKeys:
    """Holds this node's keys for signing tickets.

    At most two keys are valid at a time. ``time`` is a monotonic clock (s).
    """

    def __init__(self, time: Callable[[], float]) -> None:
        self._time = time
        self._keys: list[_SigningKey] = []
        """The valid keys, newest first."""
        self.is_stopping = False
        """Whether the node is stopping. Services still need its keys, but a caller should take another node's."""

    def describe(self, request: EmptyRequest, caller: Caller, answer: OnAnswer) -> None:
        now = self._time()
        keys = self._keys = [each for each in self._keys if now - each.made_at < VALID_S]
        if not keys or now - keys[0].made_at >= REPLACED_AFTER_S:
            keys.insert(0, _SigningKey(now))
        valid = [
            {"id": each.id, "key": each.key, "left_ms": int(1000 * (VALID_S - (now - each.made_at)))} for each in keys
        ]
        answer({"id": keys[0].id, "key": keys[0].key, "valid": valid, "stopping": self.is_stopping})
