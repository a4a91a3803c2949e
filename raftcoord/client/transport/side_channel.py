"""Background requests that are sent independently of a transaction's own thread or task.

- Heartbeats: once a transaction has had prepared branches for one heartbeat interval, it sends heartbeats to every node
  until it ends or times out. They keep the resolver and the participants from aborting it.
- Releases: a transaction that is cancelled, or that cannot wait, must still release its participants and locks.

These requests use dedicated threads and lazily opened connections. They are therefore unaffected by cancellation, and
are sent even while a large SQLite transaction blocks the event loop.
"""

import random
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from raftcoord import limits
from raftcoord.api.operations import ALIVE, SHOW, Operation
from raftcoord.client.transport.blocking_link import BlockingLink, ThreadRuntime, add_link
from raftcoord.client.transport.cluster_requests import Request
from raftcoord.client.transport.link import Link
from raftcoord.client.transport.nodes import Nodes
from raftcoord.client.transport.requests import RequestExecutor
from raftcoord.client.transport.runtime import run_now
from raftcoord.client.transport.settings import ClientSettings
from raftcoord.errors import RaftcoordError
from raftcoord.types import State, TxId

_HEARTBEAT_INTERVAL_S: Final = limits.HEARTBEAT_EVERY_MS / 1000
_HEARTBEAT_TIMEOUT_S: Final = limits.HEARTBEAT_VALID_MS / 1000
_HEARTBEAT_TICK_S: Final = _HEARTBEAT_INTERVAL_S / 2
_IDLE_TICKS_MAX: Final = 8
"""The loop that sends heartbeats ends after this many ticks without a transaction."""


class _HeartbeatWindow(NamedTuple):
    """The interval during which heartbeats are sent for a transaction."""

    start: float
    end: float


class SideChannel:
    """Sends a client's background requests. It is thread-safe, and methods that wait for a response block.

    The simulator has no threads, so it uses the event loop's connections in ``loop_nodes`` instead.
    """

    def __init__(self, settings: ClientSettings, loop_nodes: Nodes) -> None:
        self._runtime = ThreadRuntime()
        self._links: list[BlockingLink] = []
        self._own_nodes = own_nodes = Nodes(settings, random.Random())
        own_nodes.create_links(partial(add_link, self._links, settings, None), self._runtime)
        self._nodes = loop_nodes if settings.is_simulated else own_nodes
        self._executor = RequestExecutor(self._nodes, TxId.new)
        self._periods: dict[TxId, _HeartbeatWindow] = {}
        self._beating = threading.Lock()  # held by the loop that sends heartbeats
        self._waiting_for: set[Link] = set()
        self._requests: set[object] = set()

    @property
    def is_busy(self) -> bool:
        """Whether a request started by ``send`` is still pending."""
        return bool(self._requests)

    def close(self) -> None:
        """Close the connections, and stop the threads."""
        self._own_nodes.is_closed = True
        for link in self._links:
            link.close()
        self._runtime.close()

    def start_heartbeats(self, txid: TxId, seconds: float) -> None:
        """Send heartbeats for ``txid`` until ``stop_heartbeats`` is called or ``seconds`` have passed."""
        now = self._nodes.runtime.time()
        self._periods.setdefault(txid, _HeartbeatWindow(now + _HEARTBEAT_INTERVAL_S, now + seconds))
        if not self._beating.locked():
            self._nodes.runtime.call_later(0, self._run_heartbeats)

    def stop_heartbeats(self, txid: TxId) -> None:
        """Stop the heartbeats for a transaction that has finished or was left to the resolver."""
        self._periods.pop(txid, None)

    def send(self, request: Request[object]) -> None:
        """Run ``request`` in the background, on a best-effort basis.

        Errors are ignored, and the request is dropped if too many requests are pending. If a lost request was meant to
        release a participant's reservation, the reservation remains until it times out.
        """
        if len(self._requests) >= limits.BACKGROUND_REQUESTS_MAX:
            return

        async def run() -> None:
            try:
                with suppress(RaftcoordError):
                    await request(self._executor)
            finally:
                self._requests.discard(run)

        self._requests.add(run)
        self._nodes.runtime.call_later(0, run)

    def fetch_state(self, txid: str, seconds: float) -> State:
        """Fetch a transaction's state from the nodes. This blocks, and is used by the threads that undo steps."""
        return run_now(self._executor.status(txid, seconds)).state

    def fetch_outstanding(self, txid: str, seconds: float) -> list[str] | None:
        """Return the branches that have not acknowledged the decision.

        Return None if the transaction has committed but the node has not applied the decision yet. If the ledger has no
        decision, return an empty list.
        """
        row = self.ask(SHOW, txid, seconds=seconds)
        if row is not None and row["state"] is not State.UNDECIDED:
            return list(row["outstanding"])
        # Otherwise one database has committed it alone, or the decision is forgotten or was in a ledger that is lost.
        return None if self.fetch_state(txid, seconds) is State.COMMITTED else []

    def ask[A](self, operation: Operation[Any, A], *args: Any, seconds: float) -> A:
        """Send ``operation`` with failover, block for the response, and return it."""
        return run_now(self._executor.ask(operation, args, seconds))

    def broadcast_until[A](self, operation: Operation[Any, A], is_enough: Callable[[A], bool], seconds: float) -> None:
        """Send ``operation`` to all nodes, and block until a response satisfies ``is_enough`` or all have finished.

        ``is_enough`` is also called for responses that arrive after this method has returned.
        """
        deadline = self._runtime.time() + seconds
        is_done = threading.Event()

        async def ask(link: Link) -> None:
            with suppress(RaftcoordError):
                if is_enough(await self._executor.ask_node(link, deadline, operation)):
                    is_done.set()

        asked: list[Link] = []
        while not is_done.is_set() and (links := [each for each in self._nodes.links if each not in asked]):
            asked += links  # the responses may reveal more members
            run_now(self._runtime.gather_until(list(map(ask, links)), lambda _: is_done.is_set()))

    async def _run_heartbeats(self) -> None:
        # The periods are checked again after the release, because ``start_heartbeats`` may have found the lock held.
        while self._periods and not self._is_closed and self._beating.acquire(blocking=False):
            try:
                await self._send_heartbeats_until_idle()
            finally:
                self._beating.release()

    async def _send_heartbeats_until_idle(self) -> None:
        runtime = self._nodes.runtime
        idle_ticks = 0
        next_at = 0.0
        while idle_ticks < _IDLE_TICKS_MAX and not self._is_closed:
            await runtime.sleep(_HEARTBEAT_TICK_S)
            now = runtime.time()
            idle_ticks = 0 if self._periods else idle_ticks + 1
            if now >= next_at and (due := self._collect_due_txids(now)):
                next_at = now + _HEARTBEAT_INTERVAL_S - _HEARTBEAT_TICK_S / 2
                for link in self._nodes.links:
                    if link not in self._waiting_for:  # a node that hangs must not delay the others
                        self._waiting_for.add(link)
                        runtime.call_later(0, partial(self._send_heartbeat, link, due))

    def _collect_due_txids(self, now: float) -> list[TxId]:
        """Return the transactions that need a heartbeat, and drop those that have timed out."""
        due = []
        for txid, period in self._periods.copy().items():
            if period.end <= now:
                self.stop_heartbeats(txid)
            elif period.start <= now:
                due.append(txid)
        return due

    async def _send_heartbeat(self, link: Link, txids: list[TxId]) -> None:
        try:
            with suppress(RaftcoordError):  # the node is down
                for at in range(0, len(txids), limits.HEARTBEAT_TXIDS_MAX):
                    deadline = self._nodes.runtime.time() + _HEARTBEAT_TIMEOUT_S
                    await self._executor.ask_node(link, deadline, ALIVE, txids[at : at + limits.HEARTBEAT_TXIDS_MAX])
        finally:
            self._waiting_for.discard(link)

    @property
    def _is_closed(self) -> bool:
        return self._nodes.links[0].closed
