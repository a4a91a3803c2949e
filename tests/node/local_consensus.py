"""The ReplicatedLedger of a node, without Raft: real ledgers, and an order of events that the test chooses.

``Log`` is what a majority keeps. Each ``LocalConsensus`` is one node's view of it: it applies at once, or when the
test lets it.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Any, cast

from raftcoord.consensus.founding import Founding
from raftcoord.consensus.identity import MemberAddresses
from raftcoord.consensus.listeners import ChangeListeners
from raftcoord.consensus.status import ConsensusStatus, RaftStatus
from raftcoord.core.commands import decode_entry_header, encode_command, encode_entry
from raftcoord.core.ledger import Ledger
from raftcoord.core.releases import NodeRelease, make_own_release
from raftcoord.core.tables.decision import Decision
from raftcoord.core.tables.decisions import Decide, DecideResult, Decisions, Result
from raftcoord.core.tables.key_times import KeyTime
from raftcoord.core.tables.members import Member, Members
from raftcoord.core.tables.table import Command
from raftcoord.core.tables.version import NEWEST
from raftcoord.errors import NotKnown, RaftcoordError, Unavailable
from raftcoord.telemetry.events import Applied, Observers
from raftcoord.types import NodeName
from tests.support.memory_store import fields

Done = Callable[[Result | RaftcoordError], None]
MembersDone = Callable[[Members | RaftcoordError], None]
BarrierDone = Callable[[tuple[int, int] | RaftcoordError], None]
CLUSTER = "00000000000000aa"


def round_trip(command: Command) -> Command:
    """Return the command as other nodes would decode it."""
    (read,) = decode_entry_header(encode_entry(1, 1, 1, [encode_command(command)])).commands()
    return read


class Log:
    """The replicated log. ``names``: the nodes; ``leader``: one of them, or None."""

    def __init__(self, *names: str, founded: bool = True) -> None:
        self.entries: list[tuple[int, Command | None]] = []
        self.term = 1
        self.first = 0
        """The index up to which the log is compacted."""
        self.nodes = [LocalConsensus(self, name, founded) for name in names]
        self.leader: LocalConsensus | None = self.nodes[0]

    def append(self, command: Command | None) -> int:
        """Commit an entry, apply it on every node that is not held back, and return its index."""
        self.entries.append((self.term, command))
        index = len(self.entries)
        for node in self.nodes:
            node.catch_up()
        return index

    def lead(self, leader: LocalConsensus | None) -> None:
        """Change the leader, possibly to none."""
        self.leader = leader
        self.term += 1
        for node in self.nodes:
            for listener in node.listeners.on_leader_change:
                listener()


class LocalConsensus:
    """One node's view of the log. ``held`` delays proposals until ``release``; ``behind`` stops applying."""

    def __init__(self, log: Log, name: str, founded: bool) -> None:
        self.log = log
        self.name = NodeName(name)
        self.ledger = Ledger(fields(cluster=CLUSTER, version=NEWEST) if founded else {})
        self.applied_index = 0
        self.applied_term = 0
        self.held = False
        self.behind = False
        self.commit_s = 0.0
        """If set, each proposal commits after this time (s), even past its deadline, as on slow disks."""
        self.is_isolated = False
        self.refusing: RaftcoordError | None = None
        self.offsets: dict[NodeName, int | None] = {}
        self.others_run: NodeRelease | None = make_own_release("this", self.ledger)
        self.links: dict[NodeName, dict[str, Any]] = {}
        self.proposed: list[Command] = []
        self.changes: list[tuple[str, NodeName]] = []
        self.changed: Members | RaftcoordError = Unavailable("nobody leads")
        self.waiting: list[tuple[Command | None, Callable[[int], None]]] = []
        self.listeners = ChangeListeners(self.ledger)
        self.status = cast("ConsensusStatus", self)  # this object also has the methods of these two parts
        self.founding = cast("Founding", self)
        self.events = Observers(time.monotonic)
        self._answers: dict[int, Callable[[Result | None], None]] = {}

    async def start(self) -> None:
        """Notify the listeners of the current leader."""
        for listener in (*self.listeners.on_keys_change, *self.listeners.on_leader_change):
            listener()

    async def leave(self, patience_s: float) -> None:
        """There is no leadership to hand over."""

    async def stop(self) -> None:
        """Nothing runs here."""

    @property
    def is_leader(self) -> bool:
        return self.log.leader is self

    @property
    def leader(self) -> NodeName | None:
        return None if self.log.leader is None or self.is_isolated else self.log.leader.name

    @property
    def term(self) -> int:
        return self.log.term

    @property
    def proposals_open(self) -> int:
        return len(self.waiting)

    def position(self) -> RaftStatus:
        last = len(self.log.entries)
        return RaftStatus(
            "leader" if self.is_leader else "follower", self.leader, self.term, last, last, self.log.first, last
        )

    def store_soon(self) -> Callable[[], bool]:
        return lambda: True

    def applied_entry(self, index: int) -> tuple[int, Sequence[Command]] | None:
        if not self.log.first < index <= self.applied_index:
            return None
        term, command = self.log.entries[index - 1]
        return term, () if command is None else (command,)

    is_held = False
    is_corrupt = False
    disk_hang_s = 0.0
    sync_s = 0.0
    recent_elections = 0

    def allow(self) -> None:
        pass

    def peers_status(self) -> dict[NodeName, dict[str, Any]]:
        others = [node.name for node in self.log.nodes if node is not self]
        return {name: {"up": True, "match": None, "refused": ""} | self.links.get(name, {}) for name in others}

    @property
    def members(self) -> Members | None:
        return None

    def addresses_of(self, member: Member) -> MemberAddresses:
        return MemberAddresses(member.peer, member.client, False)

    def change_members(self, step: str, name: NodeName, deadline: float, done: MembersDone) -> None:
        self.changes.append((step, name))
        done(self.changed)

    def releases(self) -> dict[NodeName, NodeRelease | None]:
        others = [node.name for node in self.log.nodes if node is not self]
        return dict.fromkeys(others, self.others_run)

    def clock_offsets(self) -> dict[NodeName, int | None]:
        return self.offsets

    # -- proposing ------------------------------------------------------------------------------------------------

    def propose(self, command: Command, deadline: float, done: Done) -> None:
        if self.refusing is not None:
            raise self.refusing
        self.proposed.append(round_trip(command))
        self._hand_over(command, deadline, done, done)

    def propose_batch(
        self,
        commands: Sequence[Decide],
        deadline: float,
        done: Callable[[Sequence[DecideResult] | RaftcoordError], None],
    ) -> None:
        answers: list[Result | RaftcoordError] = []

        def answered(answer: Result | RaftcoordError) -> None:
            answers.append(answer)
            if len(answers) == len(commands):
                error = next((each for each in answers if isinstance(each, RaftcoordError)), None)
                done(cast("list[DecideResult]", answers) if error is None else error)

        for command in commands:
            self.propose(command, deadline, answered)

    def barrier(self, deadline: float, done: BarrierDone) -> None:
        if self.refusing is not None:
            raise self.refusing

        def reached(_: Result | None) -> None:
            done((self.applied_term, self.applied_index))

        self._hand_over(None, deadline, reached, done)

    def _hand_over(
        self,
        command: Command | None,
        deadline: float,
        answer: Callable[[Any], None],
        failed: Callable[[RaftcoordError], None],
    ) -> None:
        loop = asyncio.get_running_loop()
        answered = False

        def once(result: Result | None) -> None:
            nonlocal answered
            if not answered:
                answered = True
                timer.cancel()
                answer(result)

        def late() -> None:
            nonlocal answered
            answered = True
            failed(NotKnown() if self.leader is not None else Unavailable("no leader"))

        def appended(index: int) -> None:
            self._answers[index] = once

        timer = loop.call_at(deadline, late)
        if self.commit_s:
            loop.call_later(self.commit_s, self._commit, command, appended)
        else:
            self.waiting.append((command, appended))
            loop.call_soon(self._advance)

    def _commit(self, command: Command | None, appended: Callable[[int], None]) -> None:
        appended(len(self.log.entries) + 1)
        self.log.append(command)

    def _advance(self) -> None:
        if not self.held and self.log.leader is not None:
            self.release()

    def release(self) -> None:
        """Commit the held proposals."""
        waiting, self.waiting = self.waiting, []
        for command, appended in waiting:
            self._commit(command, appended)

    def lose(self) -> None:
        """Drop the held proposals, as if their leader had failed."""
        self.waiting.clear()

    def catch_up(self) -> None:
        """Apply what is committed, unless held back."""
        while not self.behind and self.applied_index < len(self.log.entries):
            index = self.applied_index + 1
            term, command = self.log.entries[index - 1]
            bound, keys = self.ledger.participants, (self.ledger.version, self.ledger.ticket_keys)
            result = None if command is None else self.ledger.apply(command, term, index)
            self.applied_index, self.applied_term = index, term
            if self.ledger.participants is not bound:
                for rebound in self.listeners.on_bound:
                    rebound()
            if (self.ledger.version, self.ledger.ticket_keys) != keys:
                for listener in self.listeners.on_keys_change:
                    listener()
            answer = self._answers.pop(index, None)
            if answer is not None:
                answer(result)
            for listener in self.listeners.on_applied:
                listener()
            if self.events.wanted:
                self.events.emit(Applied(index))

    # -- listing --------------------------------------------------------------------------------------------------

    def decisions(self, state: str | None, limit: int, before: bytes | None) -> list[Decision]:
        """As storage.NodeDb: newest first."""
        wanted = {
            None: lambda decision: True,
            "open": lambda decision: bool(decision.outstanding),
            "committed": lambda decision: bool(decision.verdict),
            "aborted": lambda decision: not decision.verdict,
        }[state]
        known = sorted(self.ledger[Decisions]._decisions.values(), reverse=True)
        return [d for d in known if wanted(d) and (before is None or d.txid < before)][:limit]

    def list_expired_keys(self, after: KeyTime, before_ms: int) -> tuple[tuple[bytes, ...], KeyTime | None]:
        """Nothing is stored here, so no key expires. tests/storage/test_key_times.py has a real disk."""
        return (), None

    def txid_after(self, above: bytes, count: int) -> bytes | None:
        """As storage.NodeDb."""
        return next(iter(sorted(txid for txid in self.ledger[Decisions]._decisions if txid >= above)[count:]), None)
