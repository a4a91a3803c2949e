"""Injected bugs in raftcoord's commit protocol.

Each is a context manager that breaks exactly one rule. None specifies which invariant must catch it.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from unittest import mock

from raftcoord.consensus import consensus, entries, proposals
from raftcoord.consensus.group import Group
from raftcoord.consensus.host import Host
from raftcoord.consensus.pysyncobj import patches
from raftcoord.consensus.pysyncobj.patches import PatchedRaft
from raftcoord.consensus.pysyncobj.raft import Raft
from raftcoord.core import outcome_queries, participant
from raftcoord.core.participant import Action, Ask, BranchState, Rule
from raftcoord.core.protocols import two_phase
from raftcoord.core.protocols.two_phase import (
    Ballot,
    Coordinator,
    Phase,
    PrepareDeadline,
    ProposalOutcome,
    ProposeDecide,
    Reply,
)
from raftcoord.core.tables.decision import Decision
from raftcoord.core.tables.decisions import Decide, DecideResult, Decisions
from raftcoord.core.tables.table import NO_CHANGES, CommandKind
from raftcoord.errors import LocalProtocolError, NotKnown, RaftcoordError, Unavailable
from raftcoord.node.ledger.retention import HorizonAdvancer
from raftcoord.node.participants.admission import Admission
from raftcoord.node.rpc import port
from raftcoord.node.transactions.completion import AckBatcher
from raftcoord.node.transactions.recovery import Recovery
from raftcoord.node.transactions.running import RunningTransaction
from raftcoord.participants.sqlite import SqliteParticipant, accounts
from raftcoord.participants.sqlite.accounts import AccountsFile
from raftcoord.participants.sqlite.locks import Locks
from raftcoord.storage import snapshot
from raftcoord.storage.node_db import NodeDb
from raftcoord.types import State, TxnStatus, Verdict
from tests.consensus.injected_bugs import Plant, both, handling, replacing

MUTATIONS: Final[dict[str, Plant]] = {}


def plant(name: str, *replaced: tuple[Any, str, Any]) -> None:
    MUTATIONS[name] = replacing(*replaced)


def table(name: str, where: dict[Any, Any], changed: dict[Any, Any]) -> None:
    """Override some rows of a transition table."""
    assert changed.keys() <= where.keys(), f"{changed.keys() - where.keys()} are gone: {name} changes nothing"
    MUTATIONS[name] = lambda: mock.patch.dict(where, changed)


def deciding(name: str, rule: Any) -> None:
    """Replace the rule for Decide: in the table of commands, and as the method that ``decide_all`` calls."""
    table(name, Decisions.commands, {1: CommandKind(Decide, rule)})
    MUTATIONS[name] = both(MUTATIONS[name], replacing((Decisions, "_decide", rule)))


def _decision(txid: Any, proposal: Any, replica: Any) -> Decision:
    """Build a decision that the ledger has not recorded."""
    verdict, branches = proposal.verdict, proposal.branches
    at = (0, 0) if replica is None else (replica.term, replica.status.position().log_last)
    return Decision(txid, verdict, branches, branches, proposal.reason, proposal.branch, 0, *at)


# -- deciding ---------------------------------------------------------------------------------------------------------


def _reply_before_commit(self: Any, command: Any, deadline: float, done: Callable[[Any], None]) -> None:
    if not isinstance(command, Decide):
        _propose(self, command, deadline, done)
        return
    _propose(self, command, deadline, lambda result: None)
    known = self.ledger.decision(command.txid) or _decision(command.txid, command, self)
    done(DecideResult(known.state, known, True))


_propose = consensus.Consensus.propose
plant("reply before commit", (consensus.Consensus, "propose", _reply_before_commit))


_propose_together = consensus.Consensus.propose_batch


def together(name: str, changed: Callable[[Any, Any], Any]) -> None:
    """Register a bug that replaces the results of batched decisions with ``changed(commands, results)``."""

    def propose(self: Any, commands: Any, deadline: float, done: Callable[[Any], None]) -> None:
        _propose_together(self, commands, deadline, lambda results: done(changed(commands, results)))

    plant(name, (consensus.Consensus, "propose_batch", propose))


def _as_proposed(commands: Any, results: Any) -> Any:
    if isinstance(results, RaftcoordError):
        return results
    return [DecideResult(State.COMMITTED, result.decision, True) for result in results]


def _assumed(commands: Any, results: Any) -> Any:
    if not isinstance(results, RaftcoordError):
        return results
    return [DecideResult(State.COMMITTED, _decision(each.txid, each, None), True) for each in commands]


together("together: all are told their proposal", _as_proposed)
together("together: not known is taken for a commit", _assumed)
together("together: results in reverse", lambda _, found: found if isinstance(found, RaftcoordError) else found[::-1])
together(
    "together: not known is told as unavailable",
    lambda _, found: Unavailable(proposals.NO_LEADER_MESSAGE) if isinstance(found, NotKnown) else found,
)


def _send_before_inline_sync(self: Any, ready: Any, write: Any, now: float) -> None:
    if self._runner.can_sync_inline:
        self._send(ready.after_sync)
        ready = ready._replace(after_sync=[])
    _sync(self, ready, write, now)


_sync = Host._sync
plant("a quick disk is not waited for", (Host, "_sync", _send_before_inline_sync))


def _deliver_before_decision(self: Any, proposal: ProposeDecide) -> None:
    for branch in proposal.branches:
        self._owner.delivery.deliver(self._request.txid, proposal.verdict, branch)
    _run_propose(self, proposal)


_run_propose = RunningTransaction._propose
plant("deliver before it is decided", (RunningTransaction, "_propose", _deliver_before_decision))


def _treat_timeout_as_yes(self: Any, event: Any) -> Any:
    if isinstance(event, PrepareDeadline) and self.phase is Phase.PREPARING:
        named = tuple(name for name, ballot in self.ballots.items() if ballot in (Ballot.ASKED, Ballot.YES))
        return self._propose(ProposeDecide(Verdict.COMMIT, named, "", ""))
    return _handle(self, event)


_handle = Coordinator.handle
plant("commit on a timed-out vote", (Coordinator, "handle", _treat_timeout_as_yes))
table(
    "the proposal is delivered, not what stands",
    two_phase.REPLIES,
    {(Verdict.COMMIT, ProposalOutcome.ABORTED): (Reply, Verdict.COMMIT)},
)


def _treat_unknown_as_abort(self: Any, proposal: ProposeDecide, result: Any) -> None:
    if not isinstance(result, DecideResult):
        proposal = ProposeDecide(Verdict.ABORT, (), "no majority confirmed it in time", "")
        made = _decision(self._request.txid, proposal, self._owner.replica)
        result = DecideResult(State.ABORTED, made, True)
    _decided(self, proposal, result)


_decided = RunningTransaction._on_decided
plant("not known is taken for an abort", (RunningTransaction, "_on_decided", _treat_unknown_as_abort))
plant("not known is told as unavailable", (proposals, "NotKnown", lambda: Unavailable(proposals.NO_LEADER_MESSAGE)))


def _skip_recording_if(which: Callable[[ProposeDecide], bool]) -> Callable[[Any, ProposeDecide], None]:
    def propose(self: Any, proposal: ProposeDecide) -> None:
        if not which(proposal):
            _run_propose(self, proposal)
            return
        made = _decision(self._request.txid, proposal, self._owner.replica)
        self._on_decided(proposal, DecideResult(made.state, made, True))  # as if the ledger had said so

    return propose


plant(
    "an all read-only commit is not recorded",
    (
        RunningTransaction,
        "_propose",
        _skip_recording_if(lambda proposal: proposal.verdict is Verdict.COMMIT and not proposal.branches),
    ),
)
plant(
    "an abort is not recorded",
    (RunningTransaction, "_propose", _skip_recording_if(lambda proposal: proposal.verdict is Verdict.ABORT)),
)

# -- asking -----------------------------------------------------------------------------------------------------------

plant(
    "absence read as abort",
    (
        outcome_queries,
        "undecided_status",
        lambda term, index: TxnStatus(State.ABORTED, "nothing is recorded", "", term, index),
    ),
)


def _skip_barrier(self: Any, deadline: float, done: Callable[[Any], None]) -> None:
    done((self.applied_term, self.applied_index))


plant("a barrier skipped", (consensus.Consensus, "barrier", _skip_barrier))


def _resolve_without_proposing(
    applied: Any, txid: Any, now_ms: int, branch: str | None = None, who: str = "", digest: str = "", **_: Any
) -> Any:
    yield from ()
    presumed = TxnStatus(State.ABORTED, "presumed abort", "", applied.applied_term, applied.applied_index)
    return outcome_queries.status_for_caller(
        branch, outcome_queries.final_status(txid, applied) or presumed, txid, applied
    )


plant("resolve without proposing", (outcome_queries, "resolve", _resolve_without_proposing))


def _ignore_branch_list(known: TxnStatus, txid: Any, branch: str, applied: Any) -> TxnStatus:
    return known._replace(state=State.ABORTED, branch="") if known.state is State.FORGOTTEN else known


plant("a commit is told to a branch that it does not name", (outcome_queries, "status_for_branch", _ignore_branch_list))


def _report_last_applied_entry(txid: Any, applied: Any) -> Any:
    known = _recorded(txid, applied)
    return known and known._replace(term=applied.applied_term, index=applied.applied_index)


_recorded = outcome_queries.recorded_status
plant(
    "an answer names the last applied entry instead of the decision's",
    (outcome_queries, "recorded_status", _report_last_applied_entry),
)

# -- the ledger -------------------------------------------------------------------------------------------------------


def _last_wins(self: Any, command: Decide, term: int, index: int) -> DecideResult:
    known = self.decision(command.txid)
    if known is None or known.verdict is command.verdict:
        return _decide(self, command, term, index)
    made = _decision(command.txid, command, None)._replace(term=term, index=index)
    self._put(made)
    return DecideResult(made.state, made, True)


_decide = Decisions._decide
deciding("a decision overwritten", _last_wins)


def _decided_anew(self: Any, command: Decide, term: int, index: int) -> DecideResult:
    bound, self.bound = self.bound, b""
    try:
        return _decide(self, command, term, index)
    finally:
        self.bound = bound


deciding("a forgotten txid is decided anew", _decided_anew)
plant("an open commit is forgotten", (Decision, "is_deletable", property(lambda self: True)))


def _use_wrong_retention_unit(
    self: Any, replica: Any, timers: Any, env: Any, retention_ms: int, stored: Any, bounds: Any
) -> None:
    _retirement(self, replica, timers, env, retention_ms // 1000, stored, bounds)


_retirement = HorizonAdvancer.__init__
plant("the horizon moved too early", (HorizonAdvancer, "__init__", _use_wrong_retention_unit))
plant(
    "the horizon moved by a wrong clock",
    (HorizonAdvancer, "is_clock_in_sync", lambda self: True),
    (HorizonAdvancer, "_compute_target_ms", lambda self: self._env.wall_ms() - self._retention_ms),
)


def _complete_on_first_ack(self: Any, txid: Any, branch: str, **_: bool) -> None:
    decision = self._replica.ledger.decision(txid)
    for each in decision.outstanding if decision is not None else ():
        _add(self, txid, each)


def _credit_ack_to_wrong_branch(self: Any, txid: Any, branch: str, **_: bool) -> None:
    decision = self._replica.ledger.decision(txid)
    others = [name for name in decision.outstanding if name != branch] if decision is not None else []
    _add(self, txid, others[0] if others else branch)


_add = AckBatcher.add
plant("complete before the last acknowledgement", (AckBatcher, "add", _complete_on_first_ack))
plant("an acknowledgement taken from another branch", (AckBatcher, "add", _credit_ack_to_wrong_branch))
plant("the request to abort a branch has no name", (port, "_METHOD", {Verdict.COMMIT: "commit"}))
plant("acknowledgements are not recorded", (AckBatcher, "add", lambda self, txid, branch, **_: None))


def _redeliver_timeout_as_abort(self: Any, txid: Any, branch: str) -> bool:
    seen = self._delivery.find_awaited(txid, branch)
    if seen is None or not self._sessions.pick(branch):
        return False
    overdue = self._delivery.env.wall_ms() - seen.at_ms > 1_000
    self._delivery.deliver(txid, Verdict.ABORT if overdue else seen.verdict, branch)
    return True


plant("a redelivery that aborts what timed out", (Recovery, "_deliver", _redeliver_timeout_as_abort))


def _admit_any_identity(self: Any, name: str, value: object) -> str:
    """Admit any identity under a participant's name."""
    with suppress(LocalProtocolError, Unavailable):
        _check_admission(self, name, value)
    return str(value or "")


_check_admission = Admission.check
plant("a second state of a participant is admitted", (Admission, "check", _admit_any_identity))

# -- participants -----------------------------------------------------------------------------------------------------

table(
    "tombstone missing",
    participant.TABLE,
    {(BranchState.UNKNOWN, Ask.ABORT): Rule(Action.DONE, BranchState.UNKNOWN)},
)
table(
    "commit of an unknown txid is a success",
    participant.TABLE,
    {(state, Ask.COMMIT): Rule(Action.DONE, state) for state in (BranchState.UNKNOWN, BranchState.EXPIRED)},
)
table(
    "a finished txid runs again",
    participant.TABLE,
    {(BranchState.COMMITTED, Ask.PREPARE): Rule(Action.VOTE, BranchState.PREPARED)},
)


def _expire_prepared_branches(self: Any, batch: Any, now_ms: int) -> None:
    for txid in [txid for txid in self._prepared if txid.ms < now_ms - 1_500]:
        self._mark_finished(txid, Verdict.ABORT, now_ms)
    _serve_batch(self, batch, now_ms)


_serve_batch = SqliteParticipant._serve_batch
plant("a prepared branch times out by itself", (SqliteParticipant, "_serve_batch", _expire_prepared_branches))


def _defer_write(self: Any, changes: Any) -> None:
    """Defer the write of a batch with a yes vote until the next batch."""
    if late := self.__dict__.pop("late", None):
        _write(self, late)
    if any(branch is not None for branch in changes.prepared.values()):
        self.late = changes
    else:
        _write(self, changes)


_write = AccountsFile.write
plant("a yes vote before its commit", (AccountsFile, "write", _defer_write))


def _connect_without_sync(path: Path) -> Any:
    db = _connect(path)
    db.execute("PRAGMA synchronous = OFF")
    return db


_connect = accounts._connect
plant("a yes vote before its sync", (accounts, "_connect", _connect_without_sync))


def _load_without_locks(self: Any) -> None:
    _load(self)
    self._locks = Locks()


_load = SqliteParticipant._load
plant("locks are lost with the process", (SqliteParticipant, "_load", _load_without_locks))

# -- consensus and storage --------------------------------------------------------------------------------------------


def _vote_before_sync(self: Any, messages: Any) -> Any:
    at_once, after_sync = _sorted(self, messages)
    votes = [pair for pair in after_sync if pair[1]["type"] == "response_vote"]
    return at_once + votes, [pair for pair in after_sync if pair not in votes]


_sorted = Raft._partition_messages
plant("a vote before its sync", (Raft, "_partition_messages", _vote_before_sync))


def _count_unsynced_entries(self: Any) -> int:
    return _commit_up_to(self, [self.log.last_index, *_matches(self)], any_term=False)


def _counts_any_term(self: Any) -> int:
    return _commit_up_to(self, [self.log.synced_index, *_matches(self)], any_term=True)


def _matches(self: Any) -> list[int]:
    return [self._SyncObj__raftMatchIndex[node] for node in self._peers if node.id in self.voters]


def _commit_up_to(self: Any, held: list[int], *, any_term: bool) -> int:
    index = sorted(held, reverse=True)[self.majority - 1]
    may = any_term or self.log.term_at(index) == self.term
    return index if index > self.commit_index and may else int(self.commit_index)


plant("the leader counts what it has not synced", (Raft, "_compute_commit_index", _count_unsynced_entries))
plant("entries of older terms are committed by counting", (Raft, "_compute_commit_index", _counts_any_term))


def _asked_as_if_complete(self: Any, node: Any, message: Any) -> None:
    _on_vote_request(self, node, {**message, "last_log_term": 1 << 40, "last_log_index": 1 << 40})


_on_vote_request = PatchedRaft._on_vote_request
MUTATIONS["a vote for an incomplete log"] = both(
    handling("request_vote", _asked_as_if_complete),
    replacing((PatchedRaft, "_is_up_to_date", lambda self, message: True)),
)
plant(
    "a vote is forgotten by a restart",
    (consensus, "to_stored_log", lambda stored: _log_of(stored._replace(vote=None))),
)
_log_of = consensus.to_stored_log


def _apply_uncommitted(self: Any) -> None:
    if self.is_leader:
        _apply_committed(self)
        return
    self._committed.extend(self.log.entries_between(self.applied_index, self.log.last_index))
    self._SyncObj__raftLastApplied = self.log.last_index


_apply_committed = Raft._SyncObj__applyLogEntries
plant("a follower applies what is not committed", (Raft, "_SyncObj__applyLogEntries", _apply_uncommitted))


def _reuse_boot_id(self: Any, *args: Any, **named: Any) -> None:
    _replica(self, *args, **named)
    self.boot = 1


_replica = Group.__init__
plant("every life numbers its proposals alike", (Group, "__init__", _reuse_boot_id))
plant(
    "a copy replaces an acknowledged tail",
    (Group, "needs_snapshot", lambda self, index, term: index > self.applied_index),
)


def _copy_without_open_decisions(copy: Any, node_db: Path, cluster_name: str, **options: Any) -> Any:
    head = _fill(copy, node_db, cluster_name, **options)
    copy.execute("DELETE FROM decisions WHERE flags = 3")
    return head


_fill = snapshot._copy_ledger
plant("a ledger copy without the open decisions", (snapshot, "_copy_ledger", _copy_without_open_decisions))


def _store_decisions_late(self: Any, w: Any) -> None:
    """Store the applied index now, but the decisions only with the next commit."""
    late, self.late = getattr(self, "late", NO_CHANGES), w.changes or NO_CHANGES
    _store(self, w._replace(changes=late))


_store = NodeDb._store
plant("the applied index before the decisions", (NodeDb, "_store", _store_decisions_late))


def _leave_sync_disabled(self: Any, synced: bool) -> None:
    if not synced:
        _sync_commits(self, synced)


_sync_commits = NodeDb._sync_commits
plant("a sync that is left out after one that was not needed", (NodeDb, "_sync_commits", _leave_sync_disabled))


# -- numbers and entries that no node would send ----------------------------------------------------------------------

plant("a peer's term is believed, however far ahead", (patches, "check_term", lambda *_: None))
plant("what a leader sends is appended unread", (entries, "decode_received", lambda *_: None))
