"""A group on one node: its engine, its ledger and its open proposals. It has no I/O and does not use asyncio.

The caller (host.py or the simulator) repeats these steps:

    receive, propose, barrier      any number of times
    ready = step(now)
    send ready.at_once             before, during or after the next line
    store ready.write              in one synced commit; during it, call nothing but ``propose``, ``barrier``
                                   and ``apply``
    stored(ready.write)
    send ready.after_sync          votes, vote requests and acknowledgements: they promise what is on disk
    apply(now)                     any time before the next step: neither sending nor syncing waits for it
    ledger_write(now)              returns what to store of the ledger, in a commit that needs no sync; then
                                   call ``stored``

``apply`` calls the ``done`` callbacks. So an answer is given only when a majority has the entry on disk.

The proposals that gather between two steps become one entry (proposals.py). The leader appends it, which may be this
node or another, and this node answers the proposals when it applies that entry.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord.consensus.engine import (
    MEMBERS,
    NO_OP,
    REGULAR,
    Engine,
    Log,
    Message,
    Ready,
    StoredLog,
)
from raftcoord.consensus.entries import (
    DecodedEntries,
    DecodedEntry,
    MembersInLog,
    acceptable,
    decode_logged,
    members_in,
)
from raftcoord.consensus.proposals import BarrierDone, Batch, Done, Proposals
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.decisions import Decisions
from raftcoord.core.tables.horizon import LowerHorizon
from raftcoord.core.tables.members import Members, encode, follows
from raftcoord.core.tables.table import Command
from raftcoord.errors import Halt, NotKnown, RaftcoordError, Unavailable, check
from raftcoord.limits import NodeBounds
from raftcoord.storage.node_db import Stored
from raftcoord.storage.records import Entry
from raftcoord.storage.write import Write

MembersDone = Callable[[Members | RaftcoordError], None]

STORE_DELAY: Final = 0.5
"""How long applied decisions may wait before they are stored in the ledger (s). The log on disk has them already."""

STORE_SOON: Final = 0.05
"""The same while a listing waits for them, and for the other tables (s). A node that restarts without a quorum applies
nothing, and has only the cluster id and the members that it has stored.
"""

STORE_DECISIONS: Final = 512
"""The number of applied decisions that may wait. Storing many at once writes each page of the ledger once instead of
many times.
"""


class Start(NamedTuple):
    """The state from which a group starts.

    ``applied``: (index, term) of the last entry in ``ledger``. ``members``: the members at that point; ``from_peer``:
    another node reported them.
    """

    ledger: Ledger
    applied: tuple[int, int]
    members: Members | None
    from_peer: bool


def log_of(stored: Stored) -> StoredLog:
    """The log from ``stored``."""
    return StoredLog(stored.log, stored.term, stored.vote, stored.applied_index)


def start_of(stored: Stored) -> Start:
    """The group's initial state from ``stored``. The members that another node reported are used only if the ledger has
    none.
    """
    applied = (stored.applied_index, stored.applied_term)
    return Start(ledger_of(stored), applied, stored.members or stored.joined, from_peer=stored.members is None)


def ledger_of(stored: Stored) -> Ledger:
    """The ledger from ``stored``. It reads from disk what it does not keep in memory."""
    return Ledger(stored.tables)


class Group:
    """The replicated state of one node. The module's docstring describes how to drive it.

    ``boot``: a random number of 63 bits, different after each start. ``horizon_ms_max`` returns the latest time to
    which a peer may move the horizon at the moment. ``has_room``: whether the disk has room for more log than this node
    itself needs.

    A group whose log has no members does not take part (hazard H16).
    """

    def __init__(
        self,
        engine: Engine,
        start: Start,
        boot: int,
        now: float,
        bounds: NodeBounds,
        horizon_ms_max: Callable[[], int] = lambda: limits.TIME_MS_MAX,
        has_room: Callable[[], bool] = lambda: True,
    ) -> None:
        self.raft = engine
        self.log: Log = engine.log
        self.ledger = start.ledger
        self.boot = boot
        self.applied_index, self.applied_term = start.applied
        after = engine.log.between(self.applied_index, engine.log.last_index)
        self._sets = MembersInLog(start.members, self.applied_index, after, from_peer=start.from_peer)
        for in_force in self._sets.in_order:  # if this node is not in the latest set, an earlier one has its id
            engine.follow(in_force)
        self._leaving: Collection[int] = ()
        self._leaving_until = math.inf
        self._changing: tuple[int, int, float, MembersDone] | None = None  # (index, term, deadline, done)
        self.proposals = Proposals(bounds.proposals_max)
        self._links: dict[int, int] = {}  # a number for each connection, by peer: a new connection gets a new one
        self._generation = 0
        self._forwarded: list[tuple[int, bytes, Sequence[Command]]] = []
        self._decoded = DecodedEntries(self.log)
        self._horizon_ms_max = horizon_ms_max
        self._has_room = has_room
        self._slack: Final = bounds.log_compact_slack
        self._memory_max: Final = bounds.memory_decisions_max
        self._stored_at = now
        self._stored_index = self._storing_index = self.applied_index
        self._unstored = self.ledger.changed_count  # updated when entries are applied, and not in every step
        self._store_delay = STORE_SOON

    @property
    def node(self) -> int:
        """This node's id, or 0 until its log has the entry that adds it."""
        return self.raft.id

    # -- asking ---------------------------------------------------------------------------------------------------

    @property
    def members(self) -> Members | None:
        """The latest set of members in the log, committed or not, or None if there is none."""
        return self._sets.newest.members

    @property
    def reachable_leader(self) -> int | None:
        """The leader, if this node can hand proposals to it now: it is this node, or its connection is up."""
        # Do not compare ids: this node may have its id from an uncommitted set, and another node may have that id now.
        if self.raft.is_leader:
            return self.node
        leader = self.raft.leader
        return leader if leader is not None and leader in self._links else None

    @property
    def has_work(self) -> bool:
        """Whether a step would do something now even if no message arrives and no timer expires."""
        return bool(self.proposals.gathering or self._forwarded) or self.raft.can_commit

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing here waits for the time: there is a leader, and no request, entry or change is open."""
        is_urgent = self._unstored and self._store_delay < STORE_DELAY
        return not (self.proposals.open or is_urgent or self._leaving or self._changing) and (
            self.raft.leader is not None
        )

    # -- proposing ------------------------------------------------------------------------------------------------

    def propose(self, command: Command, deadline: float, done: Done) -> None:
        """See ``Proposals.propose``.

        A lowered horizon is above the txids that exist when the leader computes it. A later txid must not be answered
        with FORGOTTEN before the command is applied, so no later read barrier may overtake the command in the log.
        Therefore the leader appends it before the entries that peers forwarded, and in this term or never.
        """
        self.proposals.propose(command, deadline, done, self.raft.term if type(command) is LowerHorizon else None)

    def barrier(self, deadline: float, done: BarrierDone) -> None:
        """Call ``done((term, index))`` when this node has applied everything that was committed before this call."""
        self.proposals.barrier(deadline, done)

    def change_members(self, members: Members, deadline: float, done: MembersDone) -> None:
        """Propose the next set of members, on the leader only.

        ``done`` gets the set when it is committed. It gets NotKnown at ``deadline``, or if the entry may be lost.
        Raises Unavailable if nothing was proposed.
        """
        before = self.members
        check(before is not None and follows(before, members), "members would change in more than one step")
        if not self.raft.may_change_members or self._changing is not None:
            raise Unavailable(
                "this node is not the leader, or the last change of the members is not committed yet; try again"
            )
        index, term = self.raft.propose(MEMBERS + encode(members)), self.raft.term
        self._sets.add(index, term, members)
        self.raft.follow(self._sets.newest)
        self._changing = (index, term, deadline, done)

    def leave(self, told: Collection[int], until: float = math.inf) -> None:
        """Hand leadership over to one of ``told`` that has the complete log. Until that succeeds, this node appends
        nothing more.

        ``until``: when to give up and continue as the leader (s, as ``now``).
        """
        self._leaving, self._leaving_until = told, until

    # -- links and messages ---------------------------------------------------------------------------------------

    def connected(self, node: int, now: float) -> None:
        """The connection to that peer is up."""
        self._generation += 1
        self._links[node] = self._generation
        self.raft.connected(node, now)

    def disconnected(self, node: int, now: float) -> None:
        """The connection to that peer is down."""
        self._links.pop(node, None)
        self.raft.disconnected(node, now)

    def receive(self, sender: int, message: Message, now: float) -> None:
        """Process a decoded message. The next step appends the entries that a peer forwarded, if this node is the
        leader.

        Raises RemoteProtocolError, and changes nothing, if an entry could not be applied or the term is impossible.
        """
        if message["type"] == "propose":
            if self.raft.is_leader:
                entries, latest = message["entries"], self._horizon_ms_max()
                self._forwarded += [(sender, entry, acceptable(entry, latest)) for entry in entries]
            return
        new_entries = self.raft.new_entries(message)
        if not new_entries.entries:
            self.raft.receive(sender, message, now)
            return
        sets = self._decoded.open(new_entries, self.proposals, self._horizon_ms_max(), self._sets.before)
        self.raft.receive(sender, message, now)
        self._follow_log(sets)

    def _follow_log(self, arrived: list[tuple[int, int, Members]]) -> None:
        """Update the members after the engine has truncated and appended, or rejected the message."""
        before = self._sets.newest
        self._sets.truncated(self.log)
        for index, term, members in arrived:
            if self.log.term_at(index) == term:
                self._sets.add(index, term, members)
        if self._sets.newest is not before:
            self.raft.follow(self._sets.newest)

    # -- the step -------------------------------------------------------------------------------------------------

    def step(self, now: float, congested: Collection[int] = ()) -> Ready:
        """Do everything that other nodes or clients wait for. The module's docstring says what the caller must do next.

        ``congested``: peers with so much unsent data that they should get no more entries now.
        """
        if now >= self._leaving_until:
            self._leaving = ()
        if self._leaving and self.raft.is_leader:
            self.raft.resign(now, self._leaving)
        forwards = self._place()
        self._append_forwarded()  # after this node's own proposals; see ``propose``
        ready = self.raft.step(now, congested)
        return ready._replace(at_once=forwards + ready.at_once) if forwards else ready

    def apply(self, now: float) -> None:
        """Apply committed entries, and answer the proposals that are committed or overdue."""
        if committed := self.raft.take_committed():
            self._apply(committed)
            if self._store_delay < STORE_DELAY:
                self._unstored = self.ledger.changed_count
            else:  # counting in all tables would cost more than applying a decision
                self._unstored = self.ledger[Decisions].pending.count
        self.expire(now)

    def expire(self, now: float) -> None:
        """Answer overdue requests (H14). The caller also does this during a sync, which can hang as long as the disk
        does.
        """
        if self._changing is not None and self._changing[2] <= now:
            self._changed(NotKnown())
        if self.proposals.earliest <= now:
            self.proposals.expire(now)

    def ledger_write(self, now: float) -> Write | None:
        """The changes of the ledger that are due to be stored, or None. They need no sync, because the log on disk has
        them.
        """
        if not self._ledger_is_due(now):
            return None
        check(not self.log.dirty, "the ledger overtook the log")
        drop_before = self.raft.compact(self.applied_index, has_room=self._has_room)
        if drop_before is not None:
            self._sets.compacted(self.applied_index)
        applied = (self.applied_index, self.applied_term)
        self._unstored, self._store_delay, self._storing_index = 0, STORE_DELAY, self.applied_index
        changes = self.ledger.take_changes()
        return Write(changes=changes, applied=applied, drop_log_before=drop_before, synced=False)

    def store_soon(self) -> int:
        """Store the waiting changes early. Returns the ``stored_index`` at which the disk has all applied changes."""
        if not self._unstored:
            return self._storing_index
        self._store_delay = STORE_SOON
        return self.applied_index

    def stored(self, write: Write, now: float) -> None:
        """``write`` is on disk."""
        if write.append:  # otherwise the whole log was on disk before
            self.raft.synced(write.append[-1].index)
        if write.applied is None:
            return
        self._stored_at = now
        self._stored_index = write.applied[0]
        self.ledger.stored(write.changes)
        self.ledger.shed(self._stored_index, self._memory_max)

    @property
    def stored_index(self) -> int:
        """The index up to which the ledger on disk is applied. A copy of the ledger begins there."""
        return self._stored_index

    def needs_copy(self, index: int, term: int) -> bool:
        """Whether to install a copy of the ledger up to (index, term).

        Not if that index is applied here. Also not if the log has that entry: this node may have acknowledged later
        ones, and they would be lost (Raft section 7).
        """
        return index > self.applied_index and self.log.term_at(index) != term

    def installed(self, ledger: Ledger, index: int, term: int) -> None:
        """A copy of the ledger up to (index, term) has replaced the stored one.

        Forwarded proposals are proposed again, because the copy may already include the entries that would have
        answered them.
        """
        check(self.needs_copy(index, term), "a copy of the ledger replaced what was applied or acknowledged")
        self.ledger = ledger
        self.applied_index, self.applied_term = index, term
        self._stored_index = index
        self._unstored, self._store_delay = ledger.changed_count, STORE_SOON
        self.proposals.hand_over_again()
        self.raft.installed(index, term)
        self._sets.reset(ledger.members, index)
        self.raft.follow(self._sets.newest)

    def take_over(self, waiting: Group) -> None:
        """Take the open proposals of ``waiting``, a group that never took part."""
        self.proposals.take_over(waiting.proposals)

    def fail_all(self, error: Unavailable) -> None:
        """Answer all open requests when this group stops: ``error`` if no leader got them, otherwise NotKnown."""
        self._changed(NotKnown())
        self.proposals.fail_all(error)

    def ledger_is_overdue(self, now: float) -> bool:
        """Whether the ledger must be stored before the next step, because the disk was never idle."""
        return self._ledger_is_due(now, patience=8)

    def _ledger_is_due(self, now: float, patience: int = 1) -> bool:
        return (
            (self._unstored > 0 and now - self._stored_at >= self._store_delay * patience)
            or self._unstored >= STORE_DECISIONS * patience
            or self.applied_index - self._stored_index >= self._slack * patience
        )

    def _place(self) -> list[tuple[int, Message]]:
        """Hand every batch to the current leader, unless that leader already got it over this connection."""
        leader = self.reachable_leader
        if leader is None or (self._leaving and self.raft.is_leader):
            return []
        place = (leader, self.raft.term, self._links.get(leader, 0))
        if self.proposals.gathering:
            self.proposals.seal(self.node, self.boot)
        batches = self.proposals.hand_over(place)
        if self.raft.is_leader:
            for batch in batches:
                self._append(batch.entry, batch.commands, batch, None)
            return []
        return [(leader, {"type": "propose", "entries": [batch.entry]}) for batch in batches]

    def _append_forwarded(self) -> None:
        if self.raft.is_leader:
            if self._leaving:  # if no other node takes over, this one appends them later
                return
            for forwarded_by, entry, commands in self._forwarded:
                self._append(entry, commands, None, forwarded_by)
        self._forwarded.clear()  # the next leader gets them from the peers that sent them

    def _append(self, entry: bytes, commands: Sequence[Command], batch: Batch | None, forwarded_by: int | None) -> None:
        data = REGULAR + entry
        index = self.raft.propose(data, forwarded_by)
        self._decoded.put(index, DecodedEntry(data, commands, batch))

    # -- applying -------------------------------------------------------------------------------------------------

    def _apply(self, entries: list[Entry]) -> None:
        for data, index, term in entries:
            check(index == self.applied_index + 1, f"entry {index} does not follow the applied {self.applied_index}")
            self.applied_index, self.applied_term = index, term
            if data[:1] == REGULAR:
                self._apply_entry(data, term, index)
            elif data[:1] == MEMBERS:
                self._apply_members(members_in(data), term, index)
            elif data != NO_OP:
                raise Halt(
                    f"log entry {index} is of a kind this version does not know; it was written by a newer version of "
                    "raftcoord: start this node with that version"
                )

    def _apply_entry(self, data: bytes, term: int, index: int) -> None:
        entry = self._decoded.take(index, data) or decode_logged(data, self.proposals)
        if not self.ledger.changes_only_decisions(entry.commands):
            self._store_delay = STORE_SOON
        results = self.ledger.apply_all(entry.commands, term, index)
        if entry.batch is not None:
            self.proposals.applied(entry.batch, results, term, index)

    def _apply_members(self, members: Members, term: int, index: int) -> None:
        self.ledger.change_members(members)
        self._store_delay = STORE_SOON
        if self._changing is not None and self._changing[0] <= index:
            self._changed(members if self._changing[:2] == (index, term) else NotKnown())

    def _changed(self, answer: Members | RaftcoordError) -> None:
        changing, self._changing = self._changing, None
        if changing is not None:
            changing[3](answer)
