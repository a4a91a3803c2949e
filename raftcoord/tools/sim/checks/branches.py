"""Branch invariants: COMMIT requires every durable yes vote, and all branches end with the same outcome.

This layer of the invariant checker tracks votes, participant replies and decisions, but not Raft messages or terms.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from raftcoord._internal.abort_reasons import is_presumed_abort
from raftcoord.core.tables.decisions import Complete, Decide
from raftcoord.core.tables.locks import Expire
from raftcoord.core.tables.table import Command
from raftcoord.core.tables.version import DIGESTS_VERSION
from raftcoord.errors import AbortCause
from raftcoord.participants.interface import Abort, AlreadyCommitted, Commit, NotPrepared, Prepare, Reply, Request
from raftcoord.telemetry.events import Observers
from raftcoord.tools.sim.checks.models import LocksModel, ModelDecision, VersionModel
from raftcoord.tools.sim.checks.synced_disks import DurabilityChecker, Violation
from raftcoord.tools.sim.world.events import BranchAnswered, OutcomeMade
from raftcoord.types import Payload, State, TxId, Verdict, Vote, VoteKind
from raftcoord.values.plain import Reference


class BranchChecker(DurabilityChecker):
    """Tracks and checks the branches of all transactions. Calls ``on_violation`` once, with the first violation."""

    def __init__(
        self,
        nodes: Sequence[str],
        participants: Collection[str],
        on_violation: Callable[[Violation], None],
        events: Observers | None = None,
    ) -> None:
        super().__init__(nodes, on_violation, events)
        self.submitted: dict[TxId, tuple[str, ...]] = {}
        """The participants of each transaction that a node coordinates."""
        self.completed_by_caller: set[tuple[TxId, str]] = set()
        """Branches that callers have completed themselves, or are about to complete."""
        self.committed_unprepared: set[TxId] = set()
        """Transactions that a caller committed with an unprepared branch. The ledger must record them as damaged."""
        self.not_attempted: set[TxId] = set()
        """Transactions that were reported to their only caller as not attempted."""
        self.given_up: set[tuple[TxId, str]] = set()
        """Participant calls that the program has abandoned. These branches may abort before the decision."""
        self.sagas = False
        """Whether clients submit sagas. Saga steps run sequentially, and no step begins after the decision."""
        self.unordered: set[TxId] = set()
        """Sagas that a node has started below SAGA_ORDER_VERSION, whose undos can run in any order."""
        self.locking: frozenset[str] = frozenset()
        """Participants that lock the accounts in a payload from the yes vote until the outcome."""
        self.locks: dict[TxId, frozenset[str]] = {}
        """Requested lock names, keyed by txid."""
        self.program_with: Callable[[frozenset[str]], str] = lambda names: ""
        """Callback that describes a program that holds one of the given locks.

        It returns "" if there is none. Programs that have detected the loss of their lock are ignored.
        """
        self.forgotten: set[TxId] = set()
        """Transactions that a node has reported as FORGOTTEN. They must never be decided again."""
        self.reused: set[TxId] = set()
        """Txids that a second program has also submitted. The recorded votes may belong to either submission."""
        self.on_decided: Callable[[TxId, ModelDecision], None] = lambda txid, decided: None
        self.on_command: Callable[[Command], None] = lambda command: None
        """Called with each committed command."""
        self.on_prepare: Callable[[str, Prepare], None] = lambda name, request: None
        self.on_vote: Callable[[str, TxId, Reply], None] = lambda name, txid, reply: None
        """Called when a participant receives a prepare request, and when it replies with a vote or an error."""
        self.databases: frozenset[str] = frozenset()
        """Names of the database branches. ``is_carried_out(txid, name)`` reports whether such a branch committed."""
        self.is_carried_out: Callable[[TxId, str], bool] = lambda txid, name: False
        self._participants = frozenset(participants)
        self._asked: dict[TxId, set[str]] = {}
        self._asked_by: dict[TxId, dict[str, set[str]]] = {}
        """The participants that each node has asked in its latest run of a submitted transaction.

        Participant calls are not tracked, because a program may retry them at another node.
        """
        self.runs: Counter[TxId] = Counter()
        """How often a node has started to coordinate each transaction."""
        self._released: set[tuple[TxId, str]] = set()
        """Branches that have voted no or read-only at least once."""
        self._votes: dict[tuple[TxId, str], VoteKind] = {}
        self._accepted_payloads: dict[tuple[TxId, str], list[Payload]] = {}
        """Payloads that received a yes or read-only vote, keyed by (txid, participant)."""
        self._in_doubt: dict[str, set[TxId]] = {name: set() for name in participants}
        self._unconfirmed: dict[str, dict[TxId, Request]] = {name: {} for name in participants}
        """Commit and abort requests that may or may not have taken effect, keyed by participant and txid."""
        self._keys: dict[tuple[TxId, str], set[str]] = {}
        self._ended: dict[tuple[TxId, str], Verdict] = {}
        self._completed: set[tuple[TxId, str]] = set()

    # -- decisions ---------------------------------------------------------------------------------------------------

    def check_abort_branches(self, name: str, command: Decide) -> None:
        """Check that an ABORT decision lists every participant that may have prepared.

        This includes participants whose votes never reached the coordinator.

        If a client has sent the transaction again, each run answers only for the participants that it has asked, and a
        no vote releases a branch even if the other run got a yes. A node cannot know more. This is safe because a
        prepared branch asks for its outcome, which the checks "liveness" and "released" require. A saga's order does
        not depend on it, because the ledger adds the steps of all runs ("in reverse").
        """
        txid = command.txid
        if txid not in self.submitted or txid in self.reused or is_presumed_abort(command.reason):
            return  # decided by a caller, not by a coordinator
        released = (VoteKind.NO, VoteKind.READ_ONLY)
        asked = {bank for bank in self._asked.get(txid, ()) if self._votes.get((txid, bank)) not in released}
        if self.runs[txid] > 1:
            own = self._asked_by.get(txid, {}).get(name, ())
            asked = {bank for bank in asked if bank in own and (txid, bank) not in self._released}
            # A worker responds without its participant if it is stopping, or if a node has announced the abort.
            if command.cause in (AbortCause.UNAVAILABLE, AbortCause.DECIDED_ELSEWHERE):
                asked.discard(command.branch)
        named_by_the_ledger = self.ledger_model[LocksModel].possibly_prepared(txid)
        left = asked - set(command.branches) - named_by_the_ledger
        self.require(
            not left,
            "together",
            f"{name} aborts, and not at {', '.join(sorted(left))}, which it asked to prepare",
            txid,
        )

    def check_complete(self, command: Command) -> None:
        """Check that no branch of a committed transaction is marked complete before the branch has committed."""
        if not isinstance(command, Complete):
            return
        for txid, branches in command.acks:
            known = self.model.decided.get(txid)
            for name in branches if known is not None and known.verdict is Verdict.COMMIT else ():
                done = (txid, name) in (self._ended if name in self._participants else self.completed_by_caller)
                done = done or (name in self.databases and self.is_carried_out(txid, name))
                mine = known is not None and name in known.branches
                self.require(done or not mine, "complete", f"{name} is called complete and has not committed", txid)

    def check_decision(self, txid: TxId, made: ModelDecision) -> None:
        """Check a new decision: COMMIT needs every yes vote, and no decision may contradict an earlier result."""
        if self.events.wanted:
            self.events.emit(OutcomeMade(txid, made.verdict, made.branches))
        if txid in self.model.lost:
            self.report_violation(
                "one outcome", f"{made.verdict.name} of a transaction that was decided and forgotten earlier", txid
            )
        if txid in self.forgotten:
            self.report_violation("one outcome", f"{made.verdict.name}, although a client has received FORGOTTEN", txid)
        if made.verdict is Verdict.COMMIT and txid in self.not_attempted:
            self._report_unexpected_commit(txid)
        for name in made.branches if made.verdict is Verdict.COMMIT else ():
            ended = self._ended.get((txid, name))
            self.require(ended is not Verdict.ABORT, "together", f"COMMIT that names {name}, which has aborted", txid)
        if made.verdict is Verdict.COMMIT and txid not in self.committed_unprepared:
            asked = None if txid in self.reused else self.submitted.get(txid)
            needed = made.branches & self._participants if asked is None else set(asked)
            for name in sorted(needed):
                vote = self._votes.get((txid, name))
                if vote not in (VoteKind.YES, VoteKind.READ_ONLY):
                    self.report_violation("votes first", f"COMMIT without a yes of {name}", txid)
                elif vote is VoteKind.YES and name not in made.branches:
                    self.report_violation("votes first", f"COMMIT that does not name {name}, which voted yes", txid)
        self.on_decided(txid, made)

    def on_submitted(self, who: str, txid: TxId, payloads: Mapping[str, Payload]) -> None:
        """Check that the participants prepared the payloads of the client that has just received COMMITTED.

        The check is skipped while the cluster version is too old to store payload digests. This happens, for example,
        if a node was missing during the bootstrap. Without digests, the cluster cannot always detect that one txid was
        submitted twice with different payloads.
        """
        if self.ledger_model[VersionModel].version < DIGESTS_VERSION:
            return
        token = self.ledger_model[LocksModel].tokens.get(txid, 0)
        for name, payload in payloads.items():
            voted = self.list_accepted_payloads(txid, name)
            self.require(
                self.sagas or any(_payloads_match(payload, each, token) for each in voted),
                "one outcome",
                f"{who} received COMMITTED, but {name} has prepared {voted or 'nothing'} instead of {payload}",
                txid,
            )

    def on_completed(self, who: str, txid: TxId, participants: Collection[str]) -> None:
        """Check that no participant is still prepared when ``wait="completed"`` has returned before its timeout."""
        for name in participants:
            self._completed.add((txid, name))
            is_applied = txid not in self._in_doubt[name]
            self.require(is_applied, "applied", f"{who} has stopped waiting, but {name} is still prepared", txid)

    def list_accepted_payloads(self, txid: TxId, name: str) -> list[Payload]:
        """Return the payloads for which participant ``name`` has voted yes or read-only."""
        return self._accepted_payloads.get((txid, name), [])

    # -- participants ------------------------------------------------------------------------------------------------

    def on_requests_received(self, name: str, batch: Sequence[Request]) -> None:
        """Record the prepare requests that participant ``name`` has received, and check the order of saga steps."""
        for request in batch:
            if isinstance(request, Prepare):
                self._asked.setdefault(request.txid, set()).add(name)
                self.on_prepare(name, request)
                if self.sagas:
                    self._check_saga_order(name, request.txid)
            elif self.sagas and isinstance(request, Abort):
                self._check_undo_order(name, request.txid)

    def record_run(self, node: str, txid: TxId) -> None:
        """Record that ``node`` starts to coordinate ``txid``. After a restart, it has forgotten an earlier run."""
        self.runs[txid] += 1
        self._asked_by.get(txid, {}).get(node, set()).clear()

    def on_prepare_sent(self, node: str, txid: TxId, step: str, known: bool) -> None:
        """Check that one node runs a transaction with locks, and that no saga step starts after the decision.

        ``step`` is the receiving participant. ``known`` is true if ``node`` has already applied a decision.

        Without locks, a client that loses its node sends the txid to another, and both nodes may run it. This is safe
        because a participant repeats its yes vote, and the first decision wins ("votes first", "one outcome"). With
        locks it is not: a node that aborts completes the branches that it has not asked, which frees the locks.
        """
        if txid in self.submitted:
            asked_by = self._asked_by.setdefault(txid, {})
            asked_by.setdefault(node, set()).add(step)
            self.require(
                len(asked_by) == 1 or txid in self.reused or not self.locks.get(txid),
                "runs once",
                f"{' and '.join(asked_by)} both run a transaction with locks: its client has sent it twice",
                txid,
            )
        if self.sagas and known:
            self.report_violation(
                "in turn", f"{node} begins the step of {step} in a saga that it knows to be decided", txid
            )

    def _check_saga_order(self, name: str, txid: TxId) -> None:
        """Check that all earlier saga steps finished before the step at participant ``name`` begins."""
        steps = () if txid in self.reused else self.submitted.get(txid, ())
        before = steps[: steps.index(name)] if name in steps else ()
        for step in before:
            done = self._votes.get((txid, step)) in (VoteKind.YES, VoteKind.READ_ONLY)
            self.require(done, "in turn", f"{name} is to do its step, and {step} has not done the one before", txid)

    def _check_undo_order(self, name: str, txid: TxId) -> None:
        """Check that no later step is still done when participant ``name`` receives its abort."""
        steps = () if txid in self.reused or txid in self.unordered else self.submitted.get(txid, ())
        if name not in steps or txid not in self._in_doubt[name]:
            return
        for step in steps[steps.index(name) + 1 :]:
            is_undone = txid not in self._in_doubt[step]
            self.require(is_undone, "in reverse", f"{name} is to undo its step, and the later {step} has not", txid)

    def _check_late_step(self, name: str, txid: TxId) -> None:
        """Check that no earlier step is already undone when participant ``name`` does its own."""
        steps = () if txid in self.reused or txid in self.unordered else self.submitted.get(txid, ())
        for step in steps[: steps.index(name)] if name in steps else ():
            is_undone = self._ended.get((txid, step)) is Verdict.ABORT and self._votes[txid, step] is VoteKind.YES
            self.require(not is_undone, "in reverse", f"{name} does its step after the undo of {step}", txid)

    def on_failed_batch(self, name: str, batch: Sequence[Request]) -> None:
        """Mark a failed batch's commit and abort requests as unconfirmed: each may or may not have taken effect."""
        self._unconfirmed[name].update({request.txid: request for request in batch if not isinstance(request, Prepare)})

    def on_replies(self, name: str, replies: Sequence[tuple[Request, Reply]], prepared: Collection[TxId]) -> None:
        """Check a participant's replies against the ledger and against its durable list of prepared branches."""
        if self.events.wanted:
            for request, reply in replies:
                self.events.emit(BranchAnswered(name, request, reply))
        doubts = self._in_doubt[name]
        willing: dict[TxId, Any] = {}
        for request, reply in replies:
            txid = request.txid
            if isinstance(request, Prepare):
                self.on_vote(name, txid, reply)
            match request, reply:
                case Prepare(_, payload), Vote(kind):
                    if kind is not VoteKind.NO:
                        self._accepted_payloads.setdefault((txid, name), []).append(payload)
                    if kind is not VoteKind.YES:
                        self._released.add((txid, name))
                    if kind is VoteKind.YES:
                        willing[txid] = payload
                        self.require(
                            (txid, name) not in self._ended,
                            "together",
                            f"{name} votes yes on a branch that it has finished",
                            txid,
                        )
                        is_late = (txid, name) in self._completed
                        self.require(not is_late, "applied", f"{name} prepares after a wait for completion", txid)
                        if self.sagas:
                            self._check_late_step(name, txid)
                        doubts.add(txid)
                    if self._votes.get((txid, name)) is not VoteKind.YES:
                        self._votes[txid, name] = kind
                case Commit(), None:
                    doubts.discard(txid)
                    self._record_outcome(name, txid, Verdict.COMMIT)
                case Abort(), None:
                    doubts.discard(txid)
                    self._record_outcome(name, txid, Verdict.ABORT)
                case Commit(), NotPrepared() if txid in self.committed_unprepared:
                    pass
                case Abort(), AlreadyCommitted() if self._was_committed_and_forgotten(txid, name):
                    pass
                case _, (NotPrepared() | AlreadyCommitted()):
                    self.report_violation("together", f"{name}: {reply}", txid)
        gone = doubts - set(prepared)
        doubts -= (
            gone & self._unconfirmed[name].keys()
        )  # before the locks are checked, because these accounts are free, too
        for txid, payload in willing.items() if name in self.locking else ():
            self._check_account_locks(name, txid, payload)
        for txid in willing if self.locks else ():
            self._check_lock_isolation(name, txid)
        if gone := gone - self._unconfirmed[name].keys():
            self.report_violation(
                "nobody alone", f"{name} voted yes, received no outcome, and is no longer prepared", min(gone)
            )

    def _was_committed_and_forgotten(self, txid: TxId, name: str) -> bool:
        """Return whether the branch has committed and the ledger has since forgotten its transaction."""
        return self.model.state_at(txid) is State.FORGOTTEN and self._ended.get((txid, name)) is Verdict.COMMIT

    def _check_account_locks(self, name: str, txid: TxId, payload: Any) -> None:
        """Check that no other prepared transaction at this participant holds an account in ``payload``."""
        keys = self._keys[txid, name] = {operation["key"] for operation in payload}
        for other in sorted(self._in_doubt[name]):
            shared = keys & self._keys.get((other, name), set()) if other != txid else set()
            self.require(
                not shared,
                "together",
                f"{name} votes yes on two that change {', '.join(sorted(shared))}, the other is {other}",
                txid,
            )

    def _check_lock_isolation(self, name: str, txid: TxId) -> None:
        """Check that a transaction prepares only after all other holders of its locks have finished.

        Forgotten transactions are not checked, because they hold no locks. A forgotten transaction can still prepare if
        the retention period is only a few seconds and a clock is slow.
        """
        names = self.locks.get(txid, frozenset())
        if names and txid not in self.reused and self.model.state_at(txid) is not State.FORGOTTEN:
            other = self.program_with(names) or self.describe_unfinished_holder(names, txid)
            self.require(
                not other, "isolated", f"{name} votes yes, which needs {', '.join(sorted(names))}; {other}", txid
            )

    def check_leases(self, command: Command) -> None:
        """Check that an Expire command does not end a transaction's lease.

        The lease must last until the transaction is decided.
        """
        for lease, _ in command.leases if isinstance(command, Expire) else ():
            txid = next((txid for txid in self.locks if str(txid) == lease), None)
            self.require(
                txid is None,
                "isolated",
                "its locks are free because its time has passed, although it is undecided",
                txid,
            )

    def describe_unfinished_holder(self, names: frozenset[str], but: TxId | None = None) -> str:
        """Describe a prepared transaction that holds one of the locks in ``names``.

        The transaction ``but`` is ignored. Return "" if there is no other holder.
        """
        for bank, doubts in self._in_doubt.items():
            for txid in sorted(doubts - self.reused):
                held = names & self.locks.get(txid, frozenset())
                if held and txid != but and self.model.state_at(txid) is not State.FORGOTTEN:
                    return f"{bank} has {txid} prepared, which holds {', '.join(sorted(held))}"
        return ""

    def _record_outcome(self, name: str, txid: TxId, verdict: Verdict) -> None:
        ended = self._ended.setdefault((txid, name), verdict)
        self.require(ended is verdict, "one outcome", f"{name} ended {ended.name} and then {verdict.name}", txid)
        known = self.model.decided.get(txid)
        if verdict is Verdict.COMMIT:
            good = known is not None and known.verdict is Verdict.COMMIT and name in known.branches
            self.require(
                good, "together", f"{name} committed, and the ledger says {self.describe_decision(txid)}", txid
            )
            voted = self._votes.get((txid, name)) is VoteKind.YES
            self.require(voted, "together", f"{name} reports a commit of a branch that it never prepared", txid)
        elif self._votes.get((txid, name)) is VoteKind.YES:
            good = known is not None and (known.verdict is Verdict.ABORT or name not in known.branches)
            good = good or (known is None and self.model.state_at(txid) is State.FORGOTTEN)
            good = good or (known is None and (txid, name) in self.given_up)
            self.require(good, "together", f"{name} aborted, and the ledger says {self.describe_decision(txid)}", txid)

    def describe_decision(self, txid: TxId) -> str:
        """Describe the ledger's decision for ``txid``, for use in violation messages."""
        known = self.model.decided.get(txid)
        return (
            "nothing" if known is None else f"{known.verdict.name} for {', '.join(sorted(known.branches)) or 'nobody'}"
        )

    def on_reuse(self, txid: TxId) -> None:
        """Record that another program is about to submit a transaction with the same txid."""
        self.reused.add(txid)
        self.not_attempted.discard(txid)

    def on_not_attempted(self, txid: TxId) -> None:
        """Record that a client received "not attempted" for this transaction.

        The transaction must then never commit, unless another program has reused its txid.
        """
        if txid not in self.reused:
            self.not_attempted.add(txid)
            known = self.model.decided.get(txid)
            if known is not None and known.verdict is Verdict.COMMIT:
                self._report_unexpected_commit(txid)

    def _report_unexpected_commit(self, txid: TxId) -> None:
        self.report_violation(
            "one outcome", "COMMIT, although its caller received the answer that nothing was attempted", txid
        )

    def in_doubt_by_participant(self) -> dict[str, set[TxId]]:
        """Return the prepared but unfinished transactions, keyed by participant."""
        return {name: doubts for name, doubts in self._in_doubt.items() if doubts}

    def has_committed(self, txid: TxId, name: str) -> bool:
        """Return whether participant ``name`` has committed its branch or has voted read-only.

        A commit counts even if the participant's acknowledgement was lost.
        """
        if (txid, name) not in self._ended and isinstance(self._unconfirmed.get(name, {}).get(txid), Commit):
            return self._votes.get((txid, name)) is VoteKind.YES and txid not in self._in_doubt[name]
        return self._votes.get((txid, name)) is VoteKind.READ_ONLY or self._ended.get((txid, name)) is Verdict.COMMIT


def _payloads_match(given: Payload, asked: Payload, token: int) -> bool:
    """Return whether the received payload ``asked`` matches the submitted payload ``given``.

    Wherever ``given`` has the placeholder for a fencing token, ``asked`` must have the value ``token``.
    """
    if isinstance(given, Reference):
        return bool(asked == token > 0)
    if isinstance(given, dict):
        alike = isinstance(asked, dict) and given.keys() == asked.keys()
        return alike and all(_payloads_match(given[key], asked[key], token) for key in given)
    if isinstance(given, list | tuple):
        alike = isinstance(asked, list | tuple) and len(given) == len(asked)
        return alike and all(_payloads_match(one, other, token) for one, other in zip(given, asked, strict=True))
    return bool(given == asked)
