"""The calls that wait for an answer, with one timer for all of them. A timer for each would cost as much as the call.

A call without an answer ends as SILENT: at most SWEEP_S after its deadline, or earlier if its node does not answer
pings (rpc/keepalive.py).
"""

from __future__ import annotations

import asyncio
import math
from typing import Any, Final

from raftcoord import limits
from raftcoord.rpc.codes import SILENT, RpcError
from raftcoord.rpc.connection import PING, Connection
from raftcoord.rpc.keepalive import QUIET_S

TIMEOUT_S: Final = 5.0
"""The default timeout of a call (s)."""

ATTEMPTS: Final = 5
"""The default number of attempts of ``client.run``."""

GRACE_S: Final = limits.GRACE_MS_DEFAULT / 1000
"""How long after its timeout the outcome of a transaction is still requested by default (s)."""

SWEEP_S: Final = 0.01
_LISTEN_S: Final = 0.1
"""How often quiet connections are checked (s)."""


class Exchange:
    """One call: it is the ``on_reply`` of Connection.call, and ``future`` gets the result, or an RpcError as a value.

    ``conn``: where it was sent, at ``began``. ``mute_s``: how long that node may be mute.
    """

    __slots__ = ("_deadlines", "began", "conn", "deadline", "future", "mute_s")

    def __init__(
        self,
        future: asyncio.Future[Any],
        conn: Connection,
        began: float,
        deadline: float,
        mute_s: float,
        deadlines: Deadlines,
    ) -> None:
        self.future = future
        self.conn = conn
        self.began = began
        self.deadline = deadline
        self.mute_s = mute_s
        self._deadlines = deadlines

    def __call__(self, error: RpcError | None, result: Any) -> None:
        """The answer has arrived."""
        self._deadlines.discard(self)
        if not self.future.done():
            self.future.set_result(result if error is None else error)


class Deadlines:
    """The exchanges that wait, and the timer for the earliest deadline among them."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._waiting: dict[Exchange, None] = {}  # in the order in which they were made
        self._timer: asyncio.TimerHandle | None = None
        self._due = math.inf
        self._listener: asyncio.TimerHandle | None = None

    def exchange(self, conn: Connection, deadline: float, mute_s: float) -> Exchange:
        """A new exchange over ``conn`` that ends at ``deadline`` (loop.time())."""
        loop = self._loop
        exchange = Exchange(loop.create_future(), conn, loop.time(), deadline, mute_s, self)
        self._waiting[exchange] = None
        if deadline < self._due:
            self._arm(deadline)
        if self._listener is None:
            self._listener = loop.call_later(QUIET_S, self._listen)
        return exchange

    def discard(self, exchange: Exchange) -> None:
        """It is answered."""
        self._waiting.pop(exchange, None)

    def close(self) -> None:
        """End all of them now."""
        if self._timer is not None:
            self._timer.cancel()
        if self._listener is not None:
            self._listener.cancel()
        self._end(tuple(self._waiting))

    def _arm(self, due: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._due = due
        self._timer = self._loop.call_at(due, self._sweep)

    def _sweep(self) -> None:
        self._timer, self._due = None, math.inf
        now = self._loop.time()
        self._end([exchange for exchange in self._waiting if exchange.deadline <= now])
        if self._waiting:
            self._arm(max(min(exchange.deadline for exchange in self._waiting), now + SWEEP_S))

    def _listen(self) -> None:
        """Ping the nodes that are quiet, and end the calls of those that do not answer pings."""
        now = self._loop.time()
        mute = []
        for exchange in self._waiting:
            conn, began = exchange.conn, exchange.began
            if now - conn.heard_at < QUIET_S:
                continue
            keepalive = conn.keepalive
            if keepalive.is_quiet(now, began, conn.heard_at) and conn.call(PING, (), _heard):
                keepalive.asked_at = now
            if keepalive.is_mute(now, began, conn.heard_at, exchange.mute_s):
                mute.append(exchange)
        self._end(mute)
        self._listener = self._loop.call_later(_LISTEN_S, self._listen) if self._waiting else None

    def _end(self, exchanges: list[Exchange] | tuple[Exchange, ...]) -> None:
        for exchange in exchanges:
            exchange(SILENT, None)


def _heard(_error: RpcError | None, _result: Any) -> None:
    """The connection has already noted the time of the answer."""
