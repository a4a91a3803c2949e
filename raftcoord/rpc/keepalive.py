"""Detects that the other end of a connection has stopped responding.

A machine that loses power does not close its connections, and neither does a suspended process. So if the other end
sends nothing for a while although it owes an answer, it gets a ping, which it answers even when it is busy. If there is
no answer, the caller may ask another node.

An end that sends anything at all counts as alive. This module has no I/O and no clock.
"""

from __future__ import annotations

import math
from typing import Final

CLIENT_QUIET_MS: Final = 200
"""After this time without any message (ms), the client pings a node that owes it a response."""


QUIET_S: Final = CLIENT_QUIET_MS / 1000
_ANSWER_S: Final = 0.15
"""The shortest time for the answer to a ping (s). Our own process may have been suspended, too."""

_ASKS: Final = 10
"""A request that has waited for t seconds sends a ping after t / 10 s of silence, but not before QUIET_S."""


class Keepalive:
    """The state for one connection.

    ``asked_at``: when the last ping was sent. ``began``: when the request was sent. ``heard_at``: when anything was
    last received.
    """

    __slots__ = ("asked_at",)

    def __init__(self) -> None:
        self.asked_at = -math.inf

    def is_quiet(self, now: float, began: float, heard_at: float) -> bool:
        """Whether to send a ping now, one for each silence. The longer a request waits, the fewer pings it sends."""
        quiet_s = max(QUIET_S, (now - began) / _ASKS)
        return now - max(began, heard_at) >= quiet_s and self.asked_at <= heard_at

    def is_mute(self, now: float, began: float, heard_at: float, mute_s: float) -> bool:
        """Whether the other end has sent nothing for ``mute_s`` and has not answered a ping."""
        return now - max(began, heard_at) >= mute_s and heard_at < self.asked_at <= now - _ANSWER_S
