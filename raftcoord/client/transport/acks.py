"""Reports that branches have committed. They are sent in the background, and no transaction waits for them.

If a report is lost, the ledger keeps the transaction open, and the resolver finds by its mark that it has committed.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Final, NamedTuple, TypeVar

from raftcoord._internal.env import monotonic
from raftcoord.api.operations import COMPLETE, CompleteRequest
from raftcoord.client.transport.blocking_link import spawn
from raftcoord.client.transport.deadlines import TIMEOUT_S
from raftcoord.client.transport.failover import PATIENCE_S
from raftcoord.errors import RaftcoordError
from raftcoord.rpc import codes
from raftcoord.rpc.blocking import PendingCall, SharedConnection
from raftcoord.rpc.codes import RpcError
from raftcoord.types import TxId

GATHER_S: Final = 0.05
"""How long the first report of a batch waits for others (s)."""

BATCH_MAX: Final = 256
"""Reports that are sent at a time. A node accepts 4,096 open requests on one connection."""

CLOSE_S: Final = 1.0
"""How long closing a client waits for its reports (s)."""

_Complete = Callable[[TxId, tuple[str, ...]], Coroutine[Any, Any, None]]


class AsyncAckBatcher:
    """The reports of one asynchronous client.

    ``add`` may be called in any thread, the other methods in its event loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, complete: _Complete) -> None:
        self._loop = loop
        self._complete = complete
        self._gathered: deque[tuple[TxId, tuple[str, ...]]] = deque()
        self._due = False
        self._closed = False
        self._timer: asyncio.TimerHandle | None = None
        self._reporting: asyncio.Task[None] | None = None

    def add(self, txid: TxId, branches: tuple[str, ...]) -> None:
        """Report that ``branches`` have committed."""
        self._gathered.append((txid, branches))
        if not self._due:  # set false before the queue is emptied, so that nothing is left in it
            self._due = True
            self._loop.call_soon_threadsafe(self._wait)

    async def close(self) -> None:
        """Send the remaining reports now, for at most CLOSE_S."""
        if self._timer is not None:
            self._timer.cancel()
        reporting = self._report()
        try:
            if reporting is not None:
                await asyncio.wait((reporting,), timeout=CLOSE_S)
        finally:
            self._closed = True
            if reporting is not None and reporting.cancel():
                await asyncio.wait((reporting,))

    def _wait(self) -> None:
        self._timer = self._loop.call_later(GATHER_S, self._report)

    def _report(self) -> asyncio.Task[None] | None:
        """Start the task that sends reports, unless it runs."""
        if self._reporting is None and self._gathered and not self._closed:
            self._reporting = self._loop.create_task(self._report_all(), name="complete")
            self._reporting.add_done_callback(self._reported)
        return self._reporting

    async def _report_all(self) -> None:
        while self._gathered:
            self._due = False
            batch = [self._gathered.popleft() for _ in range(min(len(self._gathered), BATCH_MAX))]
            await asyncio.gather(*(self._report_one(*each) for each in batch))

    async def _report_one(self, txid: TxId, branches: tuple[str, ...]) -> None:
        with contextlib.suppress(RaftcoordError):  # the transaction stays open, and the resolver completes it
            await self._complete(txid, branches)

    def _reported(self, _task: asyncio.Task[None]) -> None:
        self._reporting = None
        self._report()


# -- the synchronous client -------------------------------------------------------------------------------------------

PIGGYBACKED_MAX: Final = 64
"""Reports that are sent together with one request."""

ANSWER_S: Final = 1.0
"""A report without an answer is sent again after this time (s)."""

IDLE_S: Final = 1.0
"""How long the thread waits for more reports before it ends (s). To start one takes as long as half a request."""


class Ack(NamedTuple):
    """These branches have committed. The report is sent until ``until``, unless a node confirms it."""

    txid: TxId
    branches: tuple[str, ...]
    until: float


class Sent(NamedTuple):
    """A report that was sent, and the deadline for its answer."""

    conn: SharedConnection
    call: PendingCall
    until: float
    ack: Ack


class AckBatcher:
    """The reports of one synchronous client. Any thread may call its methods.

    They are sent together with the next request. If there is none for GATHER_S, a thread sends them. No method waits
    for a lock, because a signal handler may close the client.

    ``report(report, seconds)``: sends one as a request, and the others with it. ``listen(conn, seconds)``: reads from a
    connection.
    """

    def __init__(self, report: Callable[[Ack, float], None], listen: Callable[[SharedConnection, float], None]) -> None:
        self._report = report
        self._listen = listen
        self._gathered: deque[Ack] = deque()
        self._sent: deque[Sent] = deque()
        self._sending = threading.Lock()  # held by the thread that sends them
        self._open = threading.Lock()  # held until ``close``
        self._open.acquire()
        self._thread: threading.Thread | None = None

    def add(self, txid: TxId, branches: tuple[str, ...]) -> None:
        """Report that ``branches`` have committed."""
        self._gathered.append(Ack(txid, branches, monotonic() + TIMEOUT_S))
        if not self._sending.locked():
            asker = threading.get_ident()
            self._thread = spawn(lambda: self._send_until_idle(asker), "raftcoord complete")

    def send_along(self, conn: SharedConnection) -> None:
        """Add them to the next packet on ``conn``."""
        if self._sent:
            self._sort()
        for _ in range(min(len(self._gathered), PIGGYBACKED_MAX)):
            if ack := _first(self._gathered):
                waiting = conn.put(COMPLETE.method, COMPLETE.encode(CompleteRequest(ack.txid, ack.branches)))
                self._sent.append(Sent(conn, waiting, monotonic() + ANSWER_S, ack))

    def close(self, *, may_wait: bool) -> None:
        """Send the remaining reports now, for at most CLOSE_S.

        Call it once. ``may_wait``: also wait for the answers.
        """
        self._open.release()
        until = monotonic() + CLOSE_S
        while not self._is_done() and (left := until - monotonic()) > 0 and (self._gathered or may_wait):
            self._push(max(left - PATIENCE_S, 0.001))

    def join(self) -> None:
        """Wait for the end of the thread. The connections must be closed."""
        if self._thread is not None:
            self._thread.join(CLOSE_S)

    def _send_until_idle(self, asker: int) -> None:
        """Send the reports that no request has taken along, until there are none for IDLE_S.

        ``asker``: the thread that called ``add``.
        """
        idle_s = 0.0 if threading.get_ident() == asker else IDLE_S  # no thread could be started, and the program waits
        while not self._is_done() and self._sending.acquire(blocking=False):
            try:
                ends_at = monotonic() + idle_s
                while True:
                    if self._is_done() and monotonic() >= ends_at:
                        break
                    if self._open.acquire(timeout=GATHER_S):
                        self._open.release()
                        return
                    if not self._is_done():
                        self._push(TIMEOUT_S)
                        ends_at = monotonic() + idle_s
            finally:
                self._sending.release()

    def _push(self, seconds: float) -> None:
        """Send one and wait for its answer, or wait for the answers to earlier ones."""
        if ack := _first(self._gathered):
            self._report(ack, seconds)
        elif sent := _first(self._sent):
            self._sent.appendleft(sent)
            self._listen(sent.conn, seconds)

    def _is_done(self) -> bool:
        self._sort()
        return not self._gathered and not self._sent

    def _sort(self) -> None:
        """Remove the confirmed reports, and queue those that failed again."""
        now = monotonic()
        while sent := _first(self._sent):
            reply, ack = sent.call.reply, sent.ack
            if not sent.call.is_answered:
                if now < sent.until:
                    self._sent.appendleft(sent)
                    return
            elif not isinstance(reply, RpcError) or reply.code == codes.BAD_REQUEST:
                continue
            if now < ack.until:
                self._gathered.append(ack)


_D = TypeVar("_D", Ack, Sent)


def _first(waiting: deque[_D]) -> _D | None:
    """The first one, removed; None if there is none. Another thread may be faster than a check."""
    try:
        return waiting.popleft()
    except IndexError:
        return None
