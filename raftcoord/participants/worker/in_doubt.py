"""Tracks in-doubt branches, and schedules the queries for their outcomes.

The worker calls ``take_due_queries`` to get the queries that are due, and sends them. Only a limited number are in
flight. The caller passes in all times, as seconds on the event loop's clock.

A query is either ``status`` or ``resolve``. ``status`` is read-only, so it is safe while the coordinator collects
votes. ``resolve`` aborts an undecided transaction. It is allowed after the branch's deadline, or once no node runs the
transaction, because the branch would hold its locks needlessly. A ``tx.call`` branch has PROGRAM as its coordinator,
and keeps its deadline regardless of node failures.

The coordinator is unknown after a restart, and after it disconnects, because its caller can send the request to another
node. The nodes are then queried in rotation until one reports that it is running the transaction. ``resolve`` is not
sent before every node has been queried. Any node reports a live program's transaction as running.

Every instance of a participant finds the same backlog in their store, and the leader delivers its outcomes to one of
them. So the queries for a backlog are postponed for as long as it shrinks.
"""

import heapq
import math
import random
from collections import deque
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord._internal.backoff import backoff
from raftcoord.limits import WorkerBounds
from raftcoord.types import TxId

CONCURRENT_QUERIES_MAX: Final = 64
"""Maximum number of concurrent outcome queries per worker."""

RUNNING_BACKOFF_S_MAX: Final = 1.0
"""Maximum backoff while a node reports the transaction as running, in seconds.

It is short because queries rotate over all nodes, so only some of them reach the coordinator.
"""

COORDINATOR_TIMEOUT_S: Final = 60.0
"""How long a coordinator's "running" response postpones ``resolve``, in seconds.

The coordinator is queried every few seconds. A suspended coordinator stays connected but does not respond. Without this
timeout, the branch would hold its locks indefinitely.
"""

PROGRAM: Final = sentinel("PROGRAM")
"""A sentinel used as the coordinator of a branch that the client program prepared with ``tx.call``."""

_HEAP_SLACK: Final = 1_024

BACKLOG_MIN: Final = 500
"""The number of newly listed branches from which they count as a backlog."""

_BACKLOG_PROGRESS_MIN: Final = 10
"""A backlog is being delivered if this many of its branches have ended between two listings."""

_BACKLOG_START_S: Final = 2.5
"""How long the delivery of a backlog may take to start, in seconds. A restarted node first waits for its voters."""

_BACKLOG_WAIT_S_MAX: Final = 600.0
"""The longest time for which the queries for a backlog are postponed, in seconds."""


class OutcomeQuery(NamedTuple):
    """A ``resolve`` or ``status`` query for the outcome of ``txid``. ``number`` is the attempt, starting at 1."""

    txid: TxId
    resolve: bool
    number: int


@dataclass(slots=True)
class _InDoubtBranch:
    resolve_at: float
    query_at: float
    coordinator: object = None
    query_count: int = 0
    open: bool = False
    runs: bool = False
    is_listed: bool = False
    was_attempted: bool = False
    has_claimed_try: bool = False
    failed_at: float = math.inf
    last_error: str = ""

    @property
    def is_searching_for_coordinator(self) -> bool:
        """Whether the coordinator is unknown and could be a node that has not been queried yet."""
        return self.coordinator is None and self.query_count <= limits.MEMBERS_MAX


class InDoubtBranches:
    """The query schedule for in-doubt branches. ``rng`` provides the backoff jitter."""

    def __init__(self, rng: random.Random, bounds: WorkerBounds) -> None:
        self._rng = rng
        self._bounds = bounds
        self._doubts: dict[TxId, _InDoubtBranch] = {}
        self._heap: list[tuple[float, TxId]] = []  # an entry is stale if its time differs from the branch's query_at
        self._due: deque[TxId] = deque()  # due, but too many queries are in flight
        self._due_after_failure: deque[TxId] = deque()  # these come last, because they may never finish
        self._open = 0
        self._backlog: set[TxId] = set()
        """The branches whose first query is postponed, as of the last listing."""
        self._backlog_starts_until = 0.0

    def __contains__(self, txid: TxId) -> bool:
        return txid in self._doubts

    def __len__(self) -> int:
        return len(self._doubts)

    def txids(self) -> set[TxId]:
        """Return all branches in doubt."""
        return set(self._doubts)

    def has_backlog(self) -> bool:
        return bool(self._backlog)

    def add(self, txid: TxId, resolve_at: float, query_at: float, coordinator: object = None) -> None:
        """Start tracking the in-doubt branch ``txid``. If it is tracked, only a new coordinator has an effect.

        The first query for its outcome is due at ``query_at``. After ``resolve_at``, a query may also ask the node to
        resolve the transaction. ``coordinator`` is the connection on which the prepare arrived.
        """
        branch = self._doubts.get(txid)
        if branch is None:
            self._doubts[txid] = _InDoubtBranch(resolve_at, query_at, coordinator)
            self._schedule_query(query_at, txid)
        elif coordinator is not None and branch.coordinator is not PROGRAM:
            branch.coordinator = coordinator
            branch.runs = False
            branch.resolve_at = max(branch.resolve_at, resolve_at)

    def add_listed(self, listed: set[TxId], resolve_at: float, now: float) -> None:
        """Track the branches that the store lists as prepared, and query the new ones unless they are a backlog.

        While ``has_backlog`` returns True, the caller must list the branches again soon.
        """
        new = listed - self._doubts.keys()
        left = self._backlog & self._doubts.keys()
        progress = len(self._backlog) - len(left)
        # A small rest is cheap to query, so it waits only if the leader is about to finish it.
        progress_min = len(left) if len(left) < BACKLOG_MIN else _BACKLOG_PROGRESS_MIN
        if progress:
            self._backlog_starts_until = 0.0
        is_stalled = progress < progress_min and now >= self._backlog_starts_until
        if is_stalled:  # the rest is undecided, or cannot be delivered
            for txid in sorted(left):
                self._query_first_time(txid, now)
            left.clear()
        is_backlog = len(new) >= BACKLOG_MIN and not self._backlog
        self._backlog = new if is_backlog else left
        if is_backlog:
            self._backlog_starts_until = now + _BACKLOG_START_S
        for txid in sorted(new):
            self.add(txid, resolve_at, now + _BACKLOG_WAIT_S_MAX if is_backlog else now)
            self._doubts[txid].is_listed = True

    def may_have_program(self, txid: TxId) -> bool:
        """Return whether the branch was found in the store, so that its coordinator may be a program."""
        return txid in self._doubts and self._doubts[txid].is_listed

    def _query_first_time(self, txid: TxId, now: float) -> None:
        branch = self._doubts[txid]
        if not branch.query_count and branch.query_at > now:
            branch.query_at = now
            self._schedule_query(now, txid)

    def on_coordinator_lost(self, coordinator: object, resolve_at: float) -> None:
        """Search for another node that runs the transactions of a ``coordinator`` that has disconnected.

        The search begins at ``resolve_at``, which also becomes the deadline of each branch that has a later one.
        """
        for txid, branch in self._doubts.items():
            if branch.coordinator is coordinator and branch.resolve_at > resolve_at:
                branch.resolve_at = resolve_at
                branch.coordinator = None
                branch.runs = False
                branch.query_count = 0
                if branch.query_at > resolve_at and not branch.open:
                    branch.query_at = resolve_at
                    self._schedule_query(resolve_at, txid)

    def on_coordinator_found(self, txid: TxId, coordinator: object, now: float) -> None:
        """Record that ``coordinator`` is running the transaction, and extend the wait for its decision."""
        branch = self._doubts.get(txid)
        if branch is not None and branch.coordinator is not PROGRAM:
            branch.coordinator = coordinator
            branch.runs = True
            branch.resolve_at = now + COORDINATOR_TIMEOUT_S

    def record_not_running(self, txid: TxId, node: object, now: float) -> None:
        """Record that ``node`` is not running the transaction ``txid``.

        If the same node reported earlier that it was running the transaction, the branch may be resolved immediately.
        """
        branch = self._doubts.get(txid)
        if branch is not None and branch.coordinator is node and branch.runs:
            branch.runs = False
            branch.resolve_at = now

    def record_failure(self, txid: TxId, error: str, now: float, *, was_attempted: bool = False) -> None:
        """Record why the branch cannot be finished."""
        if (branch := self._doubts.get(txid)) is not None:
            branch.failed_at = min(branch.failed_at, now)
            branch.last_error = error
            branch.was_attempted |= was_attempted

    def has_failed(self, txid: TxId) -> bool:
        """Return whether the participant has failed to apply the branch's outcome."""
        return self._doubts[txid].was_attempted

    def forget_attempts(self, txid: TxId, now: float) -> None:
        """Query a branch that has failed at once, and treat the next attempt as its first."""
        branch = self._doubts.get(txid)
        if branch is not None and branch.was_attempted:
            branch.was_attempted = False
            branch.query_at = now
            self._schedule_query(now, txid)

    def claim_first_try(self, txid: TxId) -> bool:
        """Return True once, if this instance has voted for the branch and has not failed to apply its outcome."""
        branch = self._doubts.get(txid)
        if branch is None or branch.is_listed or branch.was_attempted or branch.has_claimed_try:
            return False
        branch.has_claimed_try = True
        return True

    def overdue_errors(self, now: float) -> dict[TxId, str]:
        """Return the last error of each overdue branch, keyed by txid.

        A branch becomes overdue limits.OVERDUE_MS after its deadline or its first failure, whichever is earlier.
        """
        before = now - limits.OVERDUE_MS / 1000
        return {
            txid: each.last_error
            for txid, each in self._doubts.items()
            if min(each.resolve_at, each.failed_at) <= before
        }

    def drop(self, txid: TxId) -> None:
        """Stop tracking a finished branch."""
        branch = self._doubts.pop(txid, None)
        if branch is not None and branch.open:
            self._open -= 1

    def take_due_queries(self, now: float) -> list[OutcomeQuery]:
        """Return the queries to send now. Each counts as in flight until ``retry`` or ``drop`` is called."""
        queries = []
        while self._heap and self._heap[0][0] <= now:
            query_at, txid = heapq.heappop(self._heap)
            branch = self._doubts.get(txid)
            if branch is None or branch.query_at != query_at:
                continue
            if branch.open:  # the previous query timed out, so replace it
                queries.append(self._start_query(txid, branch, now))
            elif branch.last_error:
                self._due_after_failure.append(txid)
            else:
                self._due.append(txid)
        while (due := self._due or self._due_after_failure) and self._open < CONCURRENT_QUERIES_MAX:
            txid = due.popleft()
            branch = self._doubts.get(txid)
            if branch is not None and not branch.open:
                self._open += 1
                branch.open = True
                queries.append(self._start_query(txid, branch, now))
        return queries

    def _start_query(self, txid: TxId, branch: _InDoubtBranch, now: float) -> OutcomeQuery:
        branch.query_count += 1
        branch.query_at = now + self._bounds.query_timeout_s
        self._schedule_query(branch.query_at, txid)
        return OutcomeQuery(
            txid, now >= branch.resolve_at and not branch.is_searching_for_coordinator, branch.query_count
        )

    def retry(self, txid: TxId, now: float, delay_s_min: float = 0.0) -> None:
        """Schedule another query with backoff, because the outcome is still unknown or could not be applied."""
        branch = self._doubts.get(txid)
        if branch is None:
            return
        if branch.open:
            branch.open = False
            self._open -= 1
        search_count = limits.MEMBERS_MAX if branch.coordinator is None else 0  # the backoff begins after the search
        attempt = max(0, branch.query_count - search_count)
        longest_s = self._bounds.backoff_s_max if not branch.runs else RUNNING_BACKOFF_S_MAX
        delay_s = backoff(attempt, self._bounds.backoff_s_min, longest_s) * (0.5 + self._rng.random() / 2)
        branch.query_at = now + max(delay_s, delay_s_min)
        if now < branch.resolve_at < branch.query_at:
            branch.query_at = branch.resolve_at
        self._schedule_query(branch.query_at, txid)

    def next_query_at(self) -> float | None:
        """Return when to call ``take_due_queries`` next, or None if no branch is in doubt.

        A time in the past means now.
        """
        if (self._due or self._due_after_failure) and self._open < CONCURRENT_QUERIES_MAX:
            return 0.0
        while self._heap:
            query_at, txid = self._heap[0]
            branch = self._doubts.get(txid)
            if branch is not None and branch.query_at == query_at:
                return query_at
            heapq.heappop(self._heap)
        return None

    def _schedule_query(self, query_at: float, txid: TxId) -> None:
        heapq.heappush(self._heap, (query_at, txid))
        if len(self._heap) > 2 * len(self._doubts) + _HEAP_SLACK:
            due = {*self._due, *self._due_after_failure}
            self._heap = [(branch.query_at, txid) for txid, branch in self._doubts.items() if txid not in due]
            heapq.heapify(self._heap)
