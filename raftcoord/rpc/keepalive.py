"""Detects an unresponsive peer.

Neither a machine that loses power nor a suspended process closes its connections. A peer that stays silent during a
pending request is therefore pinged; even a busy peer responds to pings. Without a response, the caller may try another
node.

Any received data counts as a sign of life. This module has no I/O and no clock.
"""

import math
from collections.abc import Callable
from typing import Final

CLIENT_QUIET_MS: Final = 200
"""How long a node may be silent during a pending request before the client pings it (ms)."""


QUIET_S: Final = CLIENT_QUIET_MS / 1000
_PING_TIMEOUT_S_MIN: Final = 0.15
"""Minimum time to wait for a ping response (s), because this process may have been suspended too."""

_PING_INTERVAL_DIVISOR: Final = 10
"""A request that has waited for t seconds sends a ping after t / 10 s of silence, but not before QUIET_S."""

MustLeave = Callable[[float, float], bool]
"""Returns whether to stop waiting for a peer that responds. It receives the request's start time and deadline."""


class Keepalive:
    """The keepalive state of one connection.

    ``asked_at`` is the time of the last ping. In the methods, ``began`` is when the request was sent, and ``heard_at``
    is when data was last received.
    """

    __slots__ = ("asked_at",)

    def __init__(self) -> None:
        self.asked_at = -math.inf

    def is_ping_due(self, now: float, began: float, heard_at: float) -> bool:
        """Return whether the peer has been silent for long enough to send it a ping.

        After a ping, no further ping is due until the peer sends data. The longer a request has been waiting, the
        longer the peer may be silent before it is pinged.
        """
        quiet_s = max(QUIET_S, (now - began) / _PING_INTERVAL_DIVISOR)
        return now - max(began, heard_at) >= quiet_s and self.asked_at <= heard_at

    def is_unresponsive(self, now: float, began: float, heard_at: float, mute_s: float) -> bool:
        """Return whether the peer has sent nothing for ``mute_s`` and has not answered a ping."""
        return now - max(began, heard_at) >= mute_s and heard_at < self.asked_at <= now - _PING_TIMEOUT_S_MIN
