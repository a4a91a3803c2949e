"""The invariants that the simulator checks after every step, under any fault.

    one outcome            a txid has one outcome, on all nodes, in all answers, at all times
    nothing lost           a confirmed decision is committed; a synced write survives any crash
    votes first            COMMIT only after the durable yes vote of every participant
    runs once              no node runs a transaction that it already runs or knows as decided; no client
                           submits one with locks twice
    together               no participant commits a transaction that another one aborts
    nobody alone           an entry is committed when a majority has it on disk; branches end only as the ledger says
    one leader             one per term, and it has every committed entry
    log matching           equal index and term mean equal entries, and equal entries before them
    verified               the commit index covers only committed entries
    disk first             term, vote and entries are on disk before a message depends on them
    no halt                a process stops itself only after a fault that justifies it
    nothing unknown        only commands that every node can apply are replicated
    complete               a branch is marked complete only when it is
    isolated               a transaction prepares only when every earlier transaction with the same lock has finished
    in turn                a saga step begins after the step before it, and never after the decision
    in reverse             a saga step is undone after the later steps, if the saga began at SAGA_ORDER_VERSION
    voter finishes         see voter_check.py
    forgets                the horizon moves only to times that are past the retention on a majority of the clocks
    kept, released         see living_programs.py
    real deadlock          programs that lock in one global order get no Deadlock (sim/failovers.py)
    keeps waiting          see waits.py
    progress               see workloads/progress_workload.py
    of callers             see workloads/booking_workload.py and charges.py
    of nodes               see node_checks.py
    snapshot = replay      a stored or copied ledger equals the replay of the log (``check_ledger_matches_log``)

The simulation stops at the first violation and reports it. The checks change nothing.
"""

import zlib
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final

from raftcoord import limits
from raftcoord.consensus import engine
from raftcoord.consensus.entries import decode_members
from raftcoord.consensus.group import Group
from raftcoord.core.commands import KINDS, decode_entry_header
from raftcoord.core.tables.decisions import Decide
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.core.tables.members import Members
from raftcoord.core.tables.table import Command
from raftcoord.core.tables.version import SAGA_ORDER_VERSION
from raftcoord.telemetry.events import Observers
from raftcoord.tools.sim.checks.branches import BranchChecker
from raftcoord.tools.sim.checks.synced_disks import Violation
from raftcoord.tools.sim.world.events import EntryCommitted
from raftcoord.types import State, TxId, Verdict

PEER_CLOCK_TTL_S: Final = 0.6
"""How long a node trusts a peer's clock after it has read a heartbeat (s).

The heartbeat may have been sent much earlier.
"""

_CLOCK_SLACK_MS: Final = 100
"""Allowance for clock drift during ``PEER_CLOCK_TTL_S`` (ms)."""


class InvariantChecker(BranchChecker):
    """Watches every node and participant of a simulation. Calls ``on_violation`` once, with the first violation."""

    def __init__(
        self,
        nodes: Sequence[str],
        participants: Collection[str],
        on_violation: Callable[[Violation], None],
        events: Observers | None = None,
    ) -> None:
        super().__init__(nodes, participants, on_violation, events)
        self.leaders: dict[int, str] = {}
        self.decisions_committed = 0
        self.retention_ms = limits.RETENTION_MS_DEFAULT
        self.clocks: Callable[[str], list[int]] = lambda reader: []
        """Callback that returns upper bounds for all node clocks (ms), as seen by the given node."""
        self._majority = len(nodes) // 2 + 1
        self._replicas: dict[str, Group] = {}
        self._ids: dict[int, str] = {}
        """Node identities, keyed by node id."""
        self._members: Members | None = None
        """The members according to the last committed change."""

    def on_halt(self, name: str, error: BaseException, *, expected: bool) -> None:
        """Check that a node halted only because of an injected disk fault."""
        self.require(expected, "no halt", f"{name} halted: {error}")

    # -- consensus -----------------------------------------------------------------------------------------------------

    def on_message_received(self, name: str, sender: int, message: dict[str, Any]) -> None:
        """Forward a received Raft message to the node checks."""
        if self.node_checks is not None:
            self.node_checks.on_receive(name, sender, message)

    def on_link_changed(self, name: str, peer: int, up: bool) -> None:
        """Forward a link state change to the node checks."""
        if self.node_checks is not None:
            self.node_checks.on_link_changed(name, peer, up)

    def on_messages_sent(self, name: str, replica: Group, messages: list[tuple[int, dict[str, Any]]]) -> None:
        """Check that a node has synced the term, vote and entries that its outgoing messages depend on."""
        disk = self._disks[name]
        term, vote = disk.hard
        for to, message in messages:
            if _affects_quorum(message):
                self.check_may_vote(name, message["type"])
            if self.node_checks is not None:
                self.node_checks.on_send(name, replica, to, message)
            match message["type"]:
                case "append_entries" | "pre_vote_reply":
                    good = message["term"] <= term
                case "request_vote":
                    good = message["term"] < term or (message["term"], replica.node) == (term, vote)
                case "response_vote":  # no second vote is possible in a term that has ended on disk
                    good = message["term"] < term or (message["term"], to) == (term, vote)
                case "next_node_idx":
                    good = message["term"] <= term and (
                        not message["success"] or message["next_node_idx"] <= disk.last_index + 1
                    )
                case _:
                    good = True
            if not good:
                shown = f"its disk (term {term}, vote {vote}, log to {disk.last_index})"
                self.report_violation("disk first", f"{name} sent {message['type']}, which {shown} does not show")
            if message["type"] == "next_node_idx" and message["success"]:
                self._check_acknowledgement(name, replica, to, message)

    def _check_acknowledgement(self, name: str, replica: Group, to: int, message: dict[str, Any]) -> None:
        """Check that the entries a follower acknowledges match the leader's log."""
        members = replica.members
        member = None if members is None else members.find_by_id(to)
        leader = None if member is None else self._replicas.get(member.name)
        if leader is None or not leader.raft.is_leader or leader.raft.term != message["term"]:
            return
        last = message["next_node_idx"] - 1
        ours, theirs = replica.log.term_at(last), leader.log.term_at(last)
        compacted = last < max(replica.log.first_index, leader.log.first_index)
        self.require(
            compacted or (ours == theirs and ours is not None),
            "verified",
            f"{name} acknowledges up to entry {last} of term {ours}; its leader has it of term {theirs}",
        )

    def on_transaction_started(self, name: str, txid: TxId, known: bool, version: int) -> None:
        """Check that node ``name`` does not start a transaction a second time.

        ``known`` is true if the node is already running the transaction or has a decision for it. ``version`` is the
        cluster version that it has applied.
        """
        self.record_run(name, txid)
        if self.sagas and version < SAGA_ORDER_VERSION:
            self.unordered.add(txid)
        self.require(
            not known, "runs once", f"{name} runs a transaction that it runs already, or knows to be decided", txid
        )

    def on_ledger_copied(self, name: str, replica: Group) -> None:
        """Check a node's state after it has installed a ledger copy."""
        self.check_ledger_matches_log(name, replica.ledger, replica.applied_index)
        if self.node_checks is not None:
            self.node_checks.on_copy_installed(name, replica)

    def on_proposed(self, name: str, command: Command) -> None:
        """Check a command that node ``name`` proposes, if it is an ABORT decision or advances the horizon.

        A new horizon is checked against the machines' actual clocks, because the clock readings that the node has
        received may be stale.
        """
        if isinstance(command, Decide) and command.verdict is Verdict.ABORT:
            self.check_abort_branches(name, command)
        if isinstance(command, AdvanceHorizon):
            latest = sorted(self.clocks(name), reverse=True)[self._majority - 1] - self.retention_ms + _CLOCK_SLACK_MS
            self.require(
                command.before_ms <= latest,
                "forgets",
                f"{name} moves the horizon {command.before_ms - latest} ms beyond what a majority of the clocks allows",
            )

    def on_step(self, name: str, replica: Group, local: float) -> None:
        """Check the Raft invariants after a node's step. ``local`` is the time on the node's clock (s)."""
        self._replicas[name] = replica
        if self.node_checks is not None:
            self.node_checks.check_step(name, replica, local)
        raft = replica.raft
        seen = (raft.term, raft.role, raft.commit_index, replica.applied_index)
        before = self._seen.get(name)
        if seen == before:
            return
        self._seen[name] = seen
        self.require(replica.applied_index <= raft.commit_index, "verified", f"{name} applied more than is committed")
        if raft.is_leader and self.leaders.setdefault(raft.term, name) != name:
            self.report_violation(
                "one leader", f"{name} leads in term {raft.term}, and so did {self.leaders[raft.term]}"
            )
        for index in range(before[2] + 1 if before else 2, raft.commit_index + 1):
            self._check_committed_entry(name, replica, index)
        if before is None or before[3] != seen[3]:
            self.check_recent_transactions(name, replica.ledger, replica.applied_index)
        if raft.is_leader and before is not None and before[2] < raft.commit_index:
            own = replica.log.term_at(raft.commit_index) == raft.term
            self.require(
                own,
                "verified",
                f"{name} commits up to {raft.commit_index} without an entry of its own term {raft.term}",
            )
        if raft.is_leader and (before is None or before[:2] != seen[:2]):
            self._check_leader_completeness(name, replica)

    def _check_committed_entry(self, name: str, replica: Group, index: int) -> None:
        term = replica.log.term_at(index)
        if term is None:  # compacted: covered by a ledger copy, or applied before a restart
            return
        if index < len(self.log):
            self.require(
                self.log[index][0] == term,
                "verified",
                f"{name} takes entry {index} of term {term} for committed; the committed one is of term "
                f"{self.log[index][0]}",
            )
            return
        if index != len(self.log):
            self.report_violation("verified", f"{name} commits entry {index} before entry {len(self.log)}")
            return
        disks = (*self._disks.items(), *self._lost.items())
        holders = sorted({node for node, disk in disks if disk.has_entry(index, term)})
        members = replica.members
        voters = {member.name for member in members.members if member.voter} if members is not None else set()
        self.require(
            len(voters.intersection(holders)) * 2 > len(voters),
            "nobody alone",
            f"{name} takes entry {index} of term {term} for committed; on disk only "
            f"{', '.join(holders) or 'nobody'} has it",
        )
        data = replica.log.entries_between(index - 1, index)[0][0]
        self.log.append((term, zlib.crc32(data)))
        self.entries.append(data)
        if self.events.wanted:
            self.events.emit(EntryCommitted(index, term, data))
        self._apply(data, term, index)

    def _check_leader_completeness(self, name: str, replica: Group) -> None:
        # A stale leader, elected by delayed votes, cannot commit anything and may lack newer entries.
        if replica.raft.term < max(self.leaders):
            return
        last = len(self.log) - 1
        held = replica.log.term_at(last)
        self.require(
            held == self.log[last][0] or replica.log.first_index > last,
            "one leader",
            f"{name} leads in term {replica.raft.term} without the committed entry {last}",
        )

    def _apply(self, data: bytes, term: int, index: int) -> None:
        if data[:1] == engine.MEMBERS:
            self._check_membership_change(decode_members(data))
            self.ledger_model.replay(data, term, index)
            self.wiped -= {m.name for m in decode_members(data).members if m.identity == self._identity.get(m.name)}
        if data[:1] != engine.REGULAR:
            return
        sealed = decode_entry_header(data[1:])
        if not all(row[0] in KINDS for row in sealed.rows):
            self.report_violation(
                "nothing unknown", f"entry {index} is committed with a command that no release writes"
            )
        for command in sealed.commands():
            self.check_complete(command)
            self.check_leases(command)
            self.on_command(command)
            self.track_recent_transactions(command)
            made = self.ledger_model.apply(command, term, index)
            if made is not None and isinstance(command, Decide):
                self.decisions_committed += 1
                self.check_decision(command.txid, made)

    def _check_membership_change(self, members: Members) -> None:
        """Check a committed membership change: node ids are never reused, and at most one voter changes."""
        for member in members.members:
            known = self._ids.setdefault(member.id, member.identity)
            self.require(
                known == member.identity, "one leader", f"id {member.id} of {member.name} was given to another before"
            )
        before, self._members = self._members, members
        self.require(
            before is None or (members.epoch == before.epoch + 1 and len(members.voters ^ before.voters) <= 1),
            "one leader",
            f"the members {before} are followed by {members}",
        )

    # -- answers -------------------------------------------------------------------------------------------------------

    def on_query_rejected(self, who: str, txid: TxId, why: str, since: int) -> None:
        """Check that a node did not reject a query about a transaction that was already decided.

        ``since`` is the commit index at the time of the request.
        """
        known = self.model.decided.get(txid)
        hidden = known is not None and known.index <= since
        self.require(not hidden, "one outcome", f"{who} asked for a decided transaction, and was refused: {why}", txid)

    def on_answer(self, who: str, txid: TxId, state: State, term: int, index: int, since: int = 0) -> None:
        """Check that the transaction state that a client received agrees with the ledger model.

        ``since`` is the commit index at the time of the request.
        """
        known = self.model.decided.get(txid)
        match state:
            case State.COMMITTED | State.ABORTED:
                good = known is not None and (known.verdict is Verdict.COMMIT) == (state is State.COMMITTED)
            case State.FORGOTTEN:
                # The horizon can be lowered, so FORGOTTEN must have been true at an index committed during the request.
                good = index > since and self.model.state_at(txid, index) is State.FORGOTTEN
                self.forgotten.add(txid)
            case _:
                good = index > since and (known is None or known.index > index)
        self.require(
            good,
            "one outcome",
            f"{who} received {state} at ({term}, {index}); the ledger says {self.describe_decision(txid)}",
            txid,
        )


def _affects_quorum(message: dict[str, Any]) -> bool:
    """Return whether the message is a vote, a vote request, a granted pre-vote or a successful append response."""
    match message["type"]:
        case "response_vote" | "request_vote":
            return True
        case "pre_vote_reply":
            return bool(message["granted"])
        case "next_node_idx":
            return bool(message["success"])
    return False
