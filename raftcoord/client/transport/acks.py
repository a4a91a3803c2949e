"""Batches commit acknowledgements and sends them in the background.

If an acknowledgement is lost, the transaction stays open in the ledger until the resolver finds the branch's marker.
"""

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Final

from raftcoord._internal.env import monotonic
from raftcoord.api.operations import COMPLETE, COMPLETE_MANY
from raftcoord.client.transport.blocking_link import spawn
from raftcoord.client.transport.deadlines import TIMEOUT_S
from raftcoord.client.transport.failover import RESPONSE_MARGIN_S
from raftcoord.client.transport.requests import RequestExecutor
from raftcoord.errors import LocalProtocolError, RaftcoordError
from raftcoord.limits import BRANCHES_SETTLED_MAX
from raftcoord.types import TxId

BATCH_DELAY_S: Final = 0.1
"""How long to collect acknowledgements before sending a batch (s)."""

_BATCH_DELAY_S_MAX: Final = 0.5
_TARGET_BATCH_SIZE: Final = 32
"""The number of acknowledgements that a busy client tries to collect per batch.

Each batch costs a log entry, so the client waits up to _BATCH_DELAY_S_MAX to fill it.
"""

CLOSE_TIMEOUT_S: Final = 1.0
"""How long ``close`` waits for pending acknowledgements (s)."""

IDLE_TIMEOUT_S: Final = 1.0
"""How long the idle sender thread waits before exiting (s).

The thread is reused because starting one takes about half as long as a request.
"""

_BATCHES_IN_FLIGHT_MAX: Final = 8
"""The maximum number of batches that an asynchronous client has in flight."""

Batch = dict[TxId, tuple[str, ...]]
"""Committed branch names, keyed by txid."""

_Queue = deque[tuple[TxId, tuple[str, ...]]]


async def send(executor: RequestExecutor, batch: Batch, seconds: float) -> None:
    """Send a batch of acknowledgements within ``seconds``. Raises RaftcoordError if no node confirms it.

    If the node rejects the batch, each acknowledgement is resent separately, so that one invalid entry does not
    lose the others.
    """
    until = monotonic() + seconds
    if len(batch) > 1:
        with contextlib.suppress(LocalProtocolError):
            await executor.ask(COMPLETE_MANY, (batch,), seconds)
            return
    for report in batch.items():
        with contextlib.suppress(LocalProtocolError):
            await executor.ask(COMPLETE, report, seconds)
        if (seconds := until - monotonic()) <= 0:
            return


def _fill_batch(batch: Batch, queue: _Queue) -> Batch:
    """Move acknowledgements from ``queue`` into the empty ``batch``, and return the batch.

    The batch is limited to what fits into one request.
    """
    room = BRANCHES_SETTLED_MAX
    with contextlib.suppress(IndexError):  # another thread may empty the queue
        while True:
            txid, branches = report = queue.popleft()
            room -= len(branches)
            if batch and (room < 0 or txid in batch):
                queue.appendleft(report)
                break
            batch[txid] = branches
    return batch


def next_batch_delay_s(count: int, gather_s: float) -> float:
    """Return the next batching delay, given that ``count`` acknowledgements arrived in the last ``gather_s``."""
    return (
        BATCH_DELAY_S
        if count < 2
        else max(BATCH_DELAY_S, min(gather_s * _TARGET_BATCH_SIZE / count, _BATCH_DELAY_S_MAX))
    )


class AsyncAckBatcher:
    """Batches an AsyncClient's acknowledgements.

    ``add`` is thread-safe. The other methods must run in the client's event loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, complete: Callable[[Batch], Coroutine[Any, Any, None]]) -> None:
        self._loop = loop
        self._complete = complete
        self._gathered: _Queue = deque()
        self._due = False
        self._gather_s = BATCH_DELAY_S
        self._closing = self._closed = False
        self._timer: asyncio.TimerHandle | None = None
        self._reporting: asyncio.Task[None] | None = None

    def add(self, txid: TxId, branches: tuple[str, ...]) -> None:
        """Queue an acknowledgement that ``branches`` have committed."""
        self._gathered.append((txid, branches))
        if not self._due:  # the flag is cleared before the queue is checked, so no entry is missed
            self._due = True
            self._loop.call_soon_threadsafe(self._schedule_flush)

    async def close(self) -> None:
        """Flush the pending acknowledgements, waiting at most CLOSE_TIMEOUT_S."""
        self._closing = True
        if self._timer is not None:
            self._timer.cancel()
        reporting = self._start_sender()
        try:
            if reporting is not None:
                await asyncio.wait((reporting,), timeout=CLOSE_TIMEOUT_S)
        finally:
            self._closed = True
            if reporting is not None and reporting.cancel():
                await asyncio.wait((reporting,))

    def _schedule_flush(self) -> None:
        self._timer = self._loop.call_later(self._gather_s, self._start_sender)

    def _start_sender(self) -> asyncio.Task[None] | None:
        """Start the sender task unless it is running or the batcher is closed. Return the latest task, if any."""
        if (self._reporting is None or self._reporting.done()) and not self._closed:
            self._reporting = self._loop.create_task(self._send_queued_batches(), name="complete")
            self._reporting.add_done_callback(self._on_flush_done)
        return self._reporting

    async def _send_queued_batches(self) -> None:
        self._gather_s = next_batch_delay_s(len(self._gathered), self._gather_s)
        while self._gathered:
            batches = [_fill_batch({}, self._gathered) for _ in range(_BATCHES_IN_FLIGHT_MAX)]
            await asyncio.gather(*(self._send_batch(each) for each in batches if each))
            if not batches[1] and not self._closing:  # no backlog, so wait for the next batch to fill
                return

    async def _send_batch(self, batch: Batch) -> None:
        with contextlib.suppress(RaftcoordError):  # the transactions stay open, and the resolver completes them
            await self._complete(batch)

    def _on_flush_done(self, _task: asyncio.Task[None]) -> None:
        self._due = False
        if self._gathered and not self._closing:
            self._due = True
            self._schedule_flush()


class AckBatcher:
    """Batches a Client's acknowledgements and sends them from a background thread. It is thread-safe.

    No method waits for a lock, because a signal handler may close the client. ``report(batch, seconds)`` sends a batch.
    """

    def __init__(self, report: Callable[[Batch, float], None]) -> None:
        self._report = report
        self._gathered: _Queue = deque()
        self._unconfirmed: Batch = {}
        self._sending = threading.Lock()  # held by the sender thread
        self._open = threading.Lock()  # held until ``close``
        self._open.acquire()
        self._thread: threading.Thread | None = None

    def add(self, txid: TxId, branches: tuple[str, ...]) -> None:
        """Queue an acknowledgement that ``branches`` have committed, and start the sender thread if necessary."""
        self._gathered.append((txid, branches))
        if not self._sending.locked():
            asker = threading.get_ident()
            self._thread = spawn(lambda: self._send_until_idle(asker), "raftcoord complete")

    def close(self) -> None:
        """Flush the pending acknowledgements, waiting at most CLOSE_TIMEOUT_S. Call this only once."""
        self._open.release()
        until = monotonic() + CLOSE_TIMEOUT_S
        while (left := until - monotonic()) > 0:
            batch = _fill_batch({}, self._gathered)
            if not batch:  # resend the thread's batch, because closing the connections will abort its request
                batch, self._unconfirmed = dict(self._unconfirmed), {}
            if not batch:
                return
            self._report(batch, max(left - RESPONSE_MARGIN_S, 0.001))

    def join(self) -> None:
        """Wait for the sender thread to exit. Close the connections first."""
        if self._thread is not None:
            self._thread.join(CLOSE_TIMEOUT_S)

    def _send_until_idle(self, asker: int) -> None:
        """Send batches until idle for IDLE_TIMEOUT_S. ``asker`` is the thread that called ``add``."""
        is_inline = threading.get_ident() == asker  # no thread could be started, and the program waits
        gather_s, idle_s = (0.0, 0.0) if is_inline else (BATCH_DELAY_S, IDLE_TIMEOUT_S)
        while self._gathered and self._sending.acquire(blocking=False):
            try:
                ends_at = 0.0
                has_backlog = False
                while self._gathered or monotonic() < ends_at:
                    if self._open.acquire(timeout=0 if has_backlog else gather_s):
                        self._open.release()
                        return
                    if not is_inline and not has_backlog:
                        gather_s = next_batch_delay_s(len(self._gathered), gather_s)
                    batch = _fill_batch(self._unconfirmed, self._gathered)
                    has_backlog = bool(self._gathered)
                    if batch:
                        try:
                            self._report(batch, TIMEOUT_S)
                        finally:
                            self._unconfirmed = {}
                        ends_at = monotonic() + idle_s
            finally:
                self._sending.release()
