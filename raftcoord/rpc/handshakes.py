"""Paces the TLS handshakes of a port, so that a storm of reconnections ends by itself.

A handshake takes milliseconds of CPU time, and a dialer gives up after a second. A node that served thousands of them
in order would work only for dialers that have left, and would neglect Raft. So handshakes start in turns, the newest
first. Between two turns, the node serves its other connections, and detects the dialers that have left.
"""

import asyncio
from collections.abc import Callable
from typing import Final

_PAUSE_S: Final = 0.002
"""The time between two turns (s). It allows several passes of the event loop, which accepts one connection in each."""

_TURN_S_MAX: Final = 0.05
"""No handshake starts after a turn has lasted this long (s)."""


class HandshakeQueue:
    """Runs the first step of each handshake. A connection that arrives alone does not wait."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[Callable[[], None], None] = {}  # the newest last
        self._is_pausing = False

    def add(self, start: Callable[[], None]) -> None:
        """Call ``start`` now, or in a later turn."""
        self._waiting[start] = None
        if not self._is_pausing:
            self._run_turn(self._loop.time())

    def discard(self, start: Callable[[], None]) -> None:
        """Remove ``start`` if it is still waiting."""
        self._waiting.pop(start, None)

    def _run_turn(self, paused_at: float) -> None:
        """Start at least one handshake, and more for as long as the pause has lasted.

        On a busy node, a pause can be long. The handshakes then still get their part of its time.
        """
        self._is_pausing = bool(self._waiting)
        if not self._waiting:
            return
        now = self._loop.time()
        until = now + min(now - paused_at, _TURN_S_MAX)
        try:
            while True:
                start, _ = self._waiting.popitem()
                start()
                if not self._waiting or self._loop.time() >= until:
                    break
        finally:
            self._loop.call_later(_PAUSE_S, self._run_turn, self._loop.time())
