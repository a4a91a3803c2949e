"""The branches that are in doubt, and when to ask a node for the outcome of each.

The worker calls ``take`` for the queries that are due, and sends them. At most RESOLVES_MAX are open at a time.
Times are seconds of the event loop's clock, and passed in.

A query is ``status`` or ``resolve``. ``status`` changes nothing: the coordinator may still be collecting votes.
``resolve`` aborts the transaction if it is undecided. It is allowed from a certain time on, or as soon as the
coordinator's connection has ended: no other node continues to collect the votes, and the branch would hold its locks
for nothing. A branch of ``tx.call`` has PROGRAM as its coordinator, and keeps its time whatever happens to the nodes.

After a restart the coordinator is not known. The queries then go to one node after another. The coordinator reports
that it runs the transaction, and ``resolve`` is not sent before every node was asked. Every node reports that for a
living program, so the search starts again if that node is lost.
"""

from __future__ import annotations

import heapq
import math
import random
from collections import deque
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord._internal.backoff import backoff
from raftcoord.types import TxId

RESOLVES_MAX: Final = 64
"""Transactions in doubt about which a worker asks the nodes at the same time."""


ANSWER_S_MAX: Final = 5.0
"""How long a node has to answer (s) before the next one is asked."""

BACKOFF_S_MIN: Final = 0.2
BACKOFF_S_MAX: Final = 5.0
RUNNING_BACKOFF_S_MAX: Final = 1.0
"""While a node reports that it runs the transaction. Only that node can end the wait, and nodes are asked in turn."""

RUNS_S: Final = 60.0
"""How long to wait for a coordinator after its last report that it runs a transaction (s). It is asked every few
seconds. A paused process keeps its connection but does not answer, and the locks must not wait for it.
"""

PROGRAM: Final = object()
"""The coordinator of a branch that was prepared by ``tx.call``."""

_HEAP_SLACK: Final = 1_024

LEFT_S: Final = 30.0
"""The pause between queries for a branch that waits for a person (s). There may be thousands of them."""


class OutcomeQuery(NamedTuple):
    """Ask a node for the outcome of ``txid``: with ``resolve``, or else with ``status``. ``number``: counts from 1."""

    txid: TxId
    resolve: bool
    number: int


@dataclass(slots=True)
class _InDoubtBranch:
    resolve_at: float
    ask_at: float
    coordinator: object = None
    asked: int = 0
    open: bool = False
    runs: bool = False
    failed_at: float = math.inf
    last_error: str = ""

    @property
    def may_run_anywhere(self) -> bool:
        """Whether the coordinator is not known, and may be a node that was not asked yet."""
        return self.coordinator is None and self.asked <= limits.MEMBERS_MAX


class InDoubtBranches:
    """The branches in doubt. ``rng`` is for jitter."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._doubts: dict[TxId, _InDoubtBranch] = {}
        self._heap: list[tuple[float, TxId]] = []  # entries that differ from the ask_at of their branch are outdated
        self._due: deque[TxId] = deque()  # due, but too many queries are open
        self._open = 0

    def __contains__(self, txid: TxId) -> bool:
        return txid in self._doubts

    def __len__(self) -> int:
        return len(self._doubts)

    def txids(self) -> set[TxId]:
        """All branches in doubt."""
        return set(self._doubts)

    def add(self, txid: TxId, resolve_at: float, ask_at: float, coordinator: object = None) -> None:
        """Ask for ``txid`` from ``ask_at`` on, and resolve it from ``resolve_at`` on. Does nothing if it was
        added before.

        ``coordinator``: the connection on which the prepare arrived.
        """
        if txid not in self._doubts:
            self._doubts[txid] = _InDoubtBranch(resolve_at, ask_at, coordinator)
            self._push(ask_at, txid)

    def coordinator_lost(self, coordinator: object, resolve_at: float) -> None:
        """The connection ``coordinator`` has ended: resolve its branches from ``resolve_at`` on, if not earlier."""
        for txid, doubt in self._doubts.items():
            if doubt.coordinator is coordinator and doubt.resolve_at > resolve_at:
                doubt.resolve_at = resolve_at
                if doubt.runs:
                    doubt.coordinator, doubt.runs, doubt.asked = None, False, 0
                if doubt.ask_at > resolve_at and not doubt.open:
                    doubt.ask_at = resolve_at
                    self._push(resolve_at, txid)

    def coordinator_found(self, txid: TxId, coordinator: object, now: float) -> None:
        """The node at the other end of ``coordinator`` reports that it runs the transaction. Wait for its decision."""
        doubt = self._doubts.get(txid)
        if doubt is not None and doubt.coordinator is not PROGRAM:
            doubt.coordinator, doubt.runs, doubt.resolve_at = coordinator, True, now + RUNS_S

    def does_not_run(self, txid: TxId, node: object, now: float) -> None:
        """The node does not run the transaction. If it was the coordinator, it has given up: resolve the branch."""
        doubt = self._doubts.get(txid)
        if doubt is not None and doubt.coordinator is node and doubt.runs:
            doubt.runs, doubt.resolve_at = False, now

    def failed(self, txid: TxId, error: str, now: float) -> None:
        """Record why the branch cannot be finished."""
        if (doubt := self._doubts.get(txid)) is not None:
            doubt.failed_at, doubt.last_error = min(doubt.failed_at, now), error

    def overdue(self, now: float) -> dict[TxId, str]:
        """The last error of each branch whose deadline or first failure was limits.OVERDUE_MS ago."""
        before = now - limits.OVERDUE_MS / 1000
        return {
            txid: each.last_error
            for txid, each in self._doubts.items()
            if min(each.resolve_at, each.failed_at) <= before
        }

    def drop(self, txid: TxId) -> None:
        """The branch has ended."""
        doubt = self._doubts.pop(txid, None)
        if doubt is not None and doubt.open:
            self._open -= 1

    def take(self, now: float) -> list[OutcomeQuery]:
        """The queries to send now. Each is open until ``retry`` or ``drop``."""
        questions = []
        while self._heap and self._heap[0][0] <= now:
            ask_at, txid = heapq.heappop(self._heap)
            doubt = self._doubts.get(txid)
            if doubt is None or doubt.ask_at != ask_at:
                continue
            if doubt.open:  # no answer in time: the next query replaces this one
                questions.append(self._ask(txid, doubt, now))
            else:
                self._due.append(txid)
        while self._due and self._open < RESOLVES_MAX:
            txid = self._due.popleft()
            doubt = self._doubts.get(txid)
            if doubt is not None and not doubt.open:
                self._open += 1
                doubt.open = True
                questions.append(self._ask(txid, doubt, now))
        return questions

    def _ask(self, txid: TxId, doubt: _InDoubtBranch, now: float) -> OutcomeQuery:
        doubt.asked += 1
        doubt.ask_at = now + ANSWER_S_MAX
        self._push(doubt.ask_at, txid)
        return OutcomeQuery(txid, now >= doubt.resolve_at and not doubt.may_run_anywhere, doubt.asked)

    def retry(self, txid: TxId, now: float, pause_s_min: float = 0.0) -> None:
        """Ask again later: the query returned no outcome, or the participant could not carry it out."""
        doubt = self._doubts.get(txid)
        if doubt is None:
            return
        if doubt.open:
            doubt.open = False
            self._open -= 1
        attempt = 0 if doubt.may_run_anywhere else doubt.asked
        longest_s = BACKOFF_S_MAX if not doubt.runs else RUNNING_BACKOFF_S_MAX
        pause = backoff(attempt, BACKOFF_S_MIN, longest_s) * (0.5 + self._rng.random() / 2)
        doubt.ask_at = now + max(pause, pause_s_min)
        if now < doubt.resolve_at < doubt.ask_at:
            doubt.ask_at = doubt.resolve_at
        self._push(doubt.ask_at, txid)

    def next_at(self) -> float | None:
        """When to call ``take`` next, or None if no branch is in doubt. A time in the past means now."""
        if self._due and self._open < RESOLVES_MAX:
            return 0.0
        while self._heap:
            ask_at, txid = self._heap[0]
            doubt = self._doubts.get(txid)
            if doubt is not None and doubt.ask_at == ask_at:
                return ask_at
            heapq.heappop(self._heap)
        return None

    def _push(self, ask_at: float, txid: TxId) -> None:
        heapq.heappush(self._heap, (ask_at, txid))
        if len(self._heap) > 2 * len(self._doubts) + _HEAP_SLACK:
            due = set(self._due)
            self._heap = [(doubt.ask_at, txid) for txid, doubt in self._doubts.items() if txid not in due]
            heapq.heapify(self._heap)
