"""Injected bugs that target blind spots of the other bug lists.

tests/README.md explains how the simulator detects them. Bugs that no simulation can reach are in ``UNSEEN``,
with the reason and the test that catches them.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftcoord.consensus.entries import DecodedEntries
from raftcoord.consensus.group import Group
from raftcoord.consensus.peers import Peers
from raftcoord.consensus.proposals import Proposals
from raftcoord.consensus.pysyncobj.patches import PatchedRaft
from raftcoord.consensus.pysyncobj.raft import Raft
from raftcoord.core import outcome_queries
from raftcoord.core.outcome_queries import ReadBarrier
from raftcoord.core.protocols import two_phase
from raftcoord.core.protocols.two_phase import Ballot, Coordinator, Deliver, ProposalOutcome
from raftcoord.core.tables.decisions import Decisions
from raftcoord.core.tables.locks import LockTable
from raftcoord.core.tables.table import TableChange
from raftcoord.errors import Unavailable
from raftcoord.node.participants.sessions import Sessions
from raftcoord.node.transactions.delivery_queue import DeliveryQueue
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.participants.sqlite.locks import Locks
from raftcoord.storage import snapshot
from raftcoord.types import TxId, Verdict
from tests.consensus.injected_bugs import Plant, replacing

OVERSIGHTS: Final[dict[str, Plant]] = {}


class Unseen(NamedTuple):
    """A bug that no simulation reaches. ``test`` is the pytest node id of a fixture-free test that catches it."""

    plant: Plant
    why: str
    test: str


UNSEEN: Final[dict[str, Unseen]] = {}


def plant(name: str, *replaced: tuple[Any, str, Any]) -> None:
    OVERSIGHTS[name] = replacing(*replaced)


# -- consensus --------------------------------------------------------------------------------------------------------


def _acknowledges_everything(
    self: Any, node: Any, reset: bool = False, nextNodeIdx: int | None = None, success: bool = False
) -> None:
    """Acknowledge the unverified tail of the log along with the verified entries."""
    _send_next(self, node, reset, None if success and not reset else nextNodeIdx, success)


_send_next = PatchedRaft._SyncObj__sendNextNodeIdx
plant(
    "the whole log is acknowledged, an unverified tail included",
    (PatchedRaft, "_SyncObj__sendNextNodeIdx", _acknowledges_everything),
)


plant("nothing is proposed again after a copy", (Proposals, "mark_for_resend", lambda self: None))


def _measured(self: Any, inbound: Any, rows: Any, wall_ms: int) -> None:
    _heard(self, inbound, rows, wall_ms)
    self.measured = {**getattr(self, "measured", {}), inbound.name: wall_ms - self._env.wall_ms()}


def _as_once_measured(self: Any) -> Any:
    return {name: getattr(self, "measured", {}).get(name) for name in self._dialers}


_heard = Peers.receive
plant(
    "a clock's offset outlives its measurement",
    (Peers, "receive", _measured),
    (Peers, "clock_offsets", _as_once_measured),
)

plant(
    "an entry is applied as it was heard, whatever the log holds now",
    (DecodedEntries, "take", lambda self, index, data: self._opened.pop(index, None)),
)


def _held_by_any_majority(self: Any) -> int:
    """Count learners towards the commit quorum."""
    held = [self._SyncObj__raftMatchIndex[node] for node in self._peers]
    held = sorted([*held, self.log.synced_index] if self.is_voter else held, reverse=True)
    index = held[self.majority - 1]
    return index if index > self.commit_index and self.log.term_at(index) == self.term else self.commit_index


plant("learners count for a majority", (Raft, "_compute_commit_index", _held_by_any_majority))

# -- the ledger -------------------------------------------------------------------------------------------------------


def _copy_without_participants(copy: Any, node_db: Path, cluster_name: str, **options: Any) -> Any:
    head = _fill(copy, node_db, cluster_name, **options)
    copy.execute("DELETE FROM participants")
    return head


_fill = snapshot._copy_ledger
plant("a ledger copy without the participants", (snapshot, "_copy_ledger", _copy_without_participants))


def _evict_before_flush(self: Any, stored_index: int, rows_max: int) -> None:
    taken, self.pending = self.pending, TableChange()
    try:
        _shed(self, 1 << 62, rows_max)
    finally:
        self.pending = taken


def _applied_and_shed(self: Any, now: float) -> None:
    _apply(self, now)
    self.ledger.evict_cached_rows(self.applied_index, self._memory_max)


_shed = Decisions.evict_cached_rows
_apply = Group.apply
plant(
    "the ledger is shed before it is stored",
    (Decisions, "evict_cached_rows", _evict_before_flush),
    (Group, "apply", _applied_and_shed),
)


def _stored_whatever_came_since(self: Any, change: TableChange) -> None:
    for txid in change.puts:
        self._unstored.pop(txid, None)


UNSEEN["a newer put is dropped when an older one is stored"] = Unseen(
    replacing((Decisions, "on_stored", _stored_whatever_came_since)),
    "the driver applies nothing between taking the changes and the end of their commit",
    "tests/core/test_ledger.py::test_decision_changed_during_flush_keeps_newest_state",
)

UNSEEN["who aborts for a coordinator that is gone tells nobody, and the locks are free"] = Unseen(
    replacing((LockTable, "_may_have_prepared", lambda self, txid: ())),
    "a coordinator must die between two votes while a participant that has voted is cut off: no seed of the "
    "first 40 has that",
    "tests/core/test_lock_table.py::test_abort_includes_all_possibly_prepared_branches",
)

# -- asking -----------------------------------------------------------------------------------------------------------

_EARLY_MS: Final = 50


def _report_forgotten_early(txid: TxId, applied: Any) -> Any:
    known = _final(txid, applied)
    early = known is None and txid.ms < applied.ledger.horizon_ms + _EARLY_MS
    return outcome_queries.forgotten_status(txid, applied) if early else known


_final = outcome_queries.final_status
plant("FORGOTTEN is told 50 ms early", (outcome_queries, "final_status", _report_forgotten_early))


def _recorded_or_below_the_horizon(txid: TxId, applied: Any) -> Any:
    below = txid.ms < applied.ledger.horizon_ms
    return _recorded(txid, applied) or (outcome_queries.forgotten_status(txid, applied) if below else None)


_recorded = outcome_queries.recorded_status
plant(
    "a horizon is believed that was not confirmed", (outcome_queries, "recorded_status", _recorded_or_below_the_horizon)
)


def _ignore_barrier_failure(applied: Any, txid: TxId, branch: str | None = None) -> Any:
    known = outcome_queries.final_status(txid, applied)
    if known is None:
        try:
            term, index = yield ReadBarrier()
        except Unavailable:
            term, index = applied.applied_term, applied.applied_index
        known = outcome_queries.final_status(txid, applied) or outcome_queries.undecided_status(term, index)
    return outcome_queries.status_for_caller(branch, known, txid, applied)


plant("UNDECIDED when the barrier fails", (outcome_queries, "status", _ignore_barrier_failure))
plant("a decided or running txid runs again", (outcome_queries, "check_new_txid", lambda *_: None))
plant(
    "the commit of another transaction is told",
    (outcome_queries, "is_same_transaction", lambda decision, digest, applied: True),
)


def _is_expired_off_by_one(txid: TxId, applied: Any) -> bool:
    return txid.ms <= applied.ledger.horizon_ms or applied.ledger.in_gap(txid)


plant("the horizon is off by a millisecond", (outcome_queries, "is_expired", _is_expired_off_by_one))

# -- two-phase commit -------------------------------------------------------------------------------------------------

plant(
    "an abort is sent to those alone that voted yes",
    (two_phase, "_MAY_HAVE_PREPARED", frozenset({Ballot.YES})),
)


def _abort_shared_branches(self: Any, result: Any) -> Any:
    """Send ABORT even to a branch shared with another transaction that committed under the same txid."""
    effects, proposed = _conclude(self, result), self._proposed
    if two_phase._classify_result(proposed, result, self._digest) is not ProposalOutcome.ANOTHERS:
        return effects
    others = [effect for effect in effects if not isinstance(effect, Deliver)]
    return [*others, Deliver(Verdict.ABORT, proposed.branches)] if proposed.branches else others


_conclude = Coordinator._conclude
plant("a branch of the commit that stands is told to abort", (Coordinator, "_conclude", _abort_shared_branches))


def _leak_in_flight_count(self: Any, outcome: Any, session: Any) -> None:
    """Keep counting a delivery to an unresponsive instance as in flight."""
    if self._delivery.sessions.pick(self._name, but=outcome.session) is not None:
        self.in_flight += 1
    _overdue(self, outcome, session)


_overdue = DeliveryQueue._on_timeout
plant("an overdue delivery keeps its place", (DeliveryQueue, "_on_timeout", _leak_in_flight_count))


def _any_session(self: Any, name: str, *, but: Any = None, for_outcome: bool = False) -> Any:
    sessions = [session for session in self._by_name.get(name, ()) if session is not but]
    return min(sessions, key=lambda session: session.endpoint.waiting, default=None)


UNSEEN["a closed session is picked"] = Unseen(
    replacing((Sessions, "pick", _any_session)),
    "a closing connection leaves the table in the next pass of the loop, and refuses by itself whatever is "
    "asked in between",
    "tests/node/participants/test_sessions.py::test_closing_session_is_not_picked",
)

# -- participants -----------------------------------------------------------------------------------------------------


def _keep_failed_batch_in_memory(self: Any, error: Any) -> None:
    """Report a failed write to all callers, but keep its changes in memory."""
    answered = [request for request, _ in self._replies]
    answered += [request for waiting in self._waiting.values() for request in waiting.requests]
    self._replies = [(request, error) for request in answered]
    self._waiting.clear()


plant("memory keeps what a full disk refused", (SqliteParticipant, "_undo_batch", _keep_failed_batch_in_memory))


def _lock_first_key_only(self: Any, txid: TxId, keys: Iterable[str]) -> bool:
    wanted = tuple(dict.fromkeys(keys))
    held = _lock(self, txid, wanted)
    if not held and self.owner(wanted[0]) == txid:
        del self._behind[txid]
        return True
    return held


_lock = Locks.acquire
plant("locks are granted with the first key", (Locks, "acquire", _lock_first_key_only))
