"""Measures the round-trip time to each peer, so that election timeouts adapt to network latency.

Pings are frequent on a new connection or after a slow response, and otherwise a few seconds apart. The estimate is the
minimum of the recent samples, because a busy process or a lost packet can only add delay.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftcoord.rpc.codes import RpcError
from raftcoord.rpc.connection import PING, Connection

LAST: Final = 5
"""The number of recent samples in the estimate."""

_SOON_S: Final = 0.2
_LATER_S: Final = 5.0

_LATE_S: Final = 0.1
"""A sample that exceeds the minimum by this much (s) suggests that the latency has changed."""


class RoundTrips:
    """Pings ``conn`` until it is closed. ``on_measured`` gets the round-trip time (s) after each response."""

    def __init__(self, conn: Connection, on_measured: Callable[[float], None]) -> None:
        self._conn = conn
        self._on_measured = on_measured
        self._loop = asyncio.get_running_loop()
        self._last: deque[float] = deque(maxlen=LAST)
        self._ping()

    def _ping(self) -> None:
        if not self._conn.closed:
            self._conn.call(PING, (), partial(self._answered, self._loop.time()))

    def _answered(self, sent_at: float, error: RpcError | None, _: Any) -> None:
        if self._conn.closed:
            return
        is_late = False
        if error is None:  # otherwise too many requests are open, and the ping was not sent
            self._last.append(self._loop.time() - sent_at)
            shortest_s = min(self._last)
            is_late = self._last[-1] > shortest_s + _LATE_S
            self._on_measured(shortest_s)
        self._loop.call_later(_SOON_S if is_late or len(self._last) < LAST else _LATER_S, self._ping)
