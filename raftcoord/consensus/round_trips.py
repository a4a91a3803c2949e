"""Measures the round-trip time to each peer, so that election timeouts adapt to network latency.

Pings are frequent on a new connection or after a slow response, and otherwise a few seconds apart. The estimate is the
minimum of the recent samples, because a busy process or a lost packet can only add delay.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftcoord.rpc.codes import RpcError
from raftcoord.rpc.connection import PING, Connection

SAMPLE_COUNT: Final = 5
"""The number of recent samples in the estimate."""

_FAST_INTERVAL_S: Final = 0.2
_SLOW_INTERVAL_S: Final = 5.0

_OUTLIER_MARGIN_S: Final = 0.1
"""A sample that exceeds the minimum by this much (s) suggests that the latency has changed."""


class RoundTripMonitor:
    """Pings ``conn`` until it is closed. ``on_measured`` gets the round-trip time (s) after each response."""

    def __init__(self, conn: Connection, on_measured: Callable[[float], None]) -> None:
        self._conn = conn
        self._on_measured = on_measured
        self._loop = asyncio.get_running_loop()
        self._last: deque[float] = deque(maxlen=SAMPLE_COUNT)
        self._ping()

    def _ping(self) -> None:
        if not self._conn.closed:
            self._conn.call(PING, (), partial(self._on_response, self._loop.time()))

    def _on_response(self, sent_at: float, error: RpcError | None, _: Any) -> None:
        if self._conn.closed:
            return
        is_late = False
        if error is None:  # otherwise too many requests are open, and the ping was not sent
            self._last.append(self._loop.time() - sent_at)
            shortest_s = min(self._last)
            is_late = self._last[-1] > shortest_s + _OUTLIER_MARGIN_S
            self._on_measured(shortest_s)
        self._loop.call_later(
            _FAST_INTERVAL_S if is_late or len(self._last) < SAMPLE_COUNT else _SLOW_INTERVAL_S, self._ping
        )
