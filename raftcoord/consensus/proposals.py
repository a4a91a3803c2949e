"""The proposals of one node that have no answer yet.

Everything that is proposed between two steps gathers in a batch. When a leader is known, a batch becomes one entry,
named (origin, boot, seq). Commands are idempotent, so an entry whose fate is not known is handed to the next leader
again. The exception is a command that was proposed for one term only.

Each proposal gets exactly one answer: the results of its commands or, at its deadline, an error that says whether it
was handed to a leader (hazard H14): Unavailable if not, NotKnown if it may have been.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord.core.commands import Sealed, encode_command, encode_entry
from raftcoord.core.tables.decisions import Result
from raftcoord.core.tables.table import Command
from raftcoord.errors import LocalProtocolError, NotKnown, Overloaded, RaftcoordError, Unavailable, check

Done = Callable[[Result | RaftcoordError], None]
AllDone = Callable[[Sequence[Result] | RaftcoordError], None]
BarrierDone = Callable[[tuple[int, int] | RaftcoordError], None]

NEVER: Final = float("inf")
NEVER_HANDED_OVER: Final = (
    "no leader could be reached before the deadline, so nothing was attempted; check that a majority of the nodes is "
    "up (raftcoord status) and try again"
)


class Proposal(NamedTuple):
    """Commands that were proposed together, and as MessagePack.

    ``done`` gets their results, or one error for all of them.
    """

    commands: Sequence[Command]
    encoded: bytes
    deadline: float
    done: AllDone


@dataclass(slots=True)
class Batch:
    """Proposals that share an entry. ``count`` and ``size``: of their commands, and of these in bytes."""

    proposals: list[Proposal] = field(default_factory=list)
    barriers: list[tuple[float, BarrierDone]] = field(default_factory=list)
    count: int = 0
    size: int = 0
    deadline: float = NEVER
    proposer: tuple[int, int] = (0, 0)
    """(origin, boot) in the name of the entry."""
    seq: int = 0
    entry: bytes = b""
    commands: list[Command] = field(default_factory=list)
    """Set, as ``proposer``, ``seq`` and ``entry``, when the batch becomes an entry."""
    only_term: int | None = None
    """If set, only the leader of that term gets the batch."""

    def has_room(self, count: int, size: int) -> bool:
        """Whether that many commands, of ``size`` bytes, belong into this entry. One proposal always does."""
        return not self.count or (
            self.count + count <= limits.ENTRY_COMMANDS_MAX and self.size + size <= limits.ENTRY_BYTES_MAX
        )

    def drop_late(self, now: float) -> list[Callable[[RaftcoordError], None]]:
        """Before the batch is handed over: remove overdue proposals with their commands. Returns the callbacks to
        answer.
        """
        late: list[Callable[[RaftcoordError], None]] = [each.done for each in self.proposals if each.deadline <= now]
        late += [done for at, done in self.barriers if at <= now]
        self.proposals = [each for each in self.proposals if each.deadline > now]
        self.barriers = [pair for pair in self.barriers if pair[0] > now]
        self.count = sum(len(each.commands) for each in self.proposals)
        self.size = sum(len(each.encoded) for each in self.proposals)
        self._next_deadline()
        return late

    def answer_late(self, now: float) -> list[Callable[[RaftcoordError], None]]:
        """After the batch is handed over: mark overdue proposals as answered. Returns their callbacks. The entry may
        still be applied.
        """
        late: list[Callable[[RaftcoordError], None]] = [each.done for each in self.proposals if each.deadline <= now]
        late += [done for at, done in self.barriers if at <= now]
        self.proposals = [
            each._replace(deadline=NEVER, done=_answered) if each.deadline <= now else each for each in self.proposals
        ]
        self.barriers = [(NEVER, _answered) if at <= now else (at, done) for at, done in self.barriers]
        self._next_deadline()
        return late

    def _next_deadline(self) -> None:
        times = [each.deadline for each in self.proposals] + [at for at, _ in self.barriers]
        self.deadline = min(times, default=NEVER)


def _answered(_: object) -> None:
    """The callback of a proposal that got NotKnown at its deadline."""


class Proposals:
    """The open proposals of a node.

    ``gathering``: batches that no leader has. ``flying``: batches that were handed to one, by sequence number.
    """

    def __init__(self, open_max: int) -> None:
        self._open_max: Final = open_max
        self.gathering: list[Batch] = []
        self.flying: dict[int, Batch] = {}
        self.open = 0
        """The number of commands and barriers without an answer."""
        self._seq = 0
        self._unplaced: list[Batch] = []  # sealed since all batches were last handed over
        self._placed_all: tuple[int, int, int] = (0, 0, 0)  # (leader, term, number of the connection) at that time
        self.earliest = NEVER
        """No deadline is earlier than this time."""

    def propose(self, command: Command, deadline: float, done: Done, only_term: int | None = None) -> None:
        """Propose a command. ``done`` gets the result from the ledger, Unavailable, or NotKnown at ``deadline`` (s).

        ``only_term``: hand the command to no leader of another term.

        Raises Overloaded if too many proposals are open. Raises LocalProtocolError for a command that the other nodes
        would reject: if this node had it in its log, they could not replicate that log any more. In both cases nothing
        was attempted.
        """
        if wrong := command.bounds_error(limits.TIME_MS_MAX):
            raise LocalProtocolError(f"{wrong} would be proposed, and no node takes that; nothing was attempted")

        def alone(results: Sequence[Result] | RaftcoordError) -> None:
            done(results if isinstance(results, RaftcoordError) else results[0])

        self.propose_together((command,), encode_command(command), deadline, alone, only_term)

    def propose_together(
        self, commands: Sequence[Command], encoded: bytes, deadline: float, done: AllDone, only_term: int | None = None
    ) -> None:
        """Propose commands that are within their bounds, and fit into one entry; otherwise as ``propose``."""
        batch = self._room_for(len(commands), len(encoded), only_term)
        batch.proposals.append(Proposal(commands, encoded, deadline, done))
        batch.count += len(commands)
        batch.size += len(encoded)
        self._due(batch, deadline)

    def barrier(self, deadline: float, done: BarrierDone) -> None:
        """Call ``done`` when the entry of a batch was applied. Raises as ``propose``."""
        batch = self._room_for(1, 0)
        batch.barriers.append((deadline, done))
        self._due(batch, deadline)

    def _due(self, batch: Batch, deadline: float) -> None:
        batch.deadline = min(batch.deadline, deadline)
        self.earliest = min(self.earliest, deadline)

    def _room_for(self, count: int, size: int, only_term: int | None = None) -> Batch:
        if self.open + count > self._open_max:
            raise Overloaded(f"{self.open} proposals are open at this node; try again in a moment, or more slowly")
        self.open += count
        last = self.gathering[-1] if self.gathering else None
        if last is None or last.only_term != only_term or not last.has_room(count, size):
            last = Batch(only_term=only_term)
            self.gathering.append(last)
        return last

    # -- handing over ---------------------------------------------------------------------------------------------

    def seal(self, origin: int, boot: int) -> None:
        """Turn each gathered batch into an entry, because a leader is known now. ``origin`` and ``boot`` are part of
        its name.
        """
        for batch in self.gathering:
            self._seq += 1
            batch.proposer, batch.seq = (origin, boot), self._seq
            batch.commands = [command for each in batch.proposals for command in each.commands]
            encoded = [each.encoded for each in batch.proposals]
            batch.entry = encode_entry(origin, boot, batch.seq, encoded, batch.count)
            self.flying[batch.seq] = batch
            self._unplaced.append(batch)
        self.gathering.clear()

    def hand_over(self, place: tuple[int, int, int]) -> list[Batch]:
        """The batches that the leader of ``place`` (leader, term, link generation) does not have."""
        batches = self._unplaced if place == self._placed_all else list(self.flying.values())
        self._placed_all, self._unplaced = place, []
        return [batch for batch in batches if batch.only_term in (None, place[1])] if batches else batches

    def hand_over_again(self) -> None:
        """Hand all batches over again, because the entries that would have answered them may be lost or skipped."""
        self._placed_all = (0, 0, 0)

    def take_over(self, waiting: Proposals) -> None:
        """Take over the proposals that gathered in ``waiting``, which never handed anything over."""
        check(not waiting.flying, "proposals that were handed over would be proposed under another name")
        self.gathering, waiting.gathering = waiting.gathering, []
        self.open, waiting.open = waiting.open, 0
        self.earliest = waiting.earliest

    # -- answering ------------------------------------------------------------------------------------------------

    def batch_of(self, entry: Sealed) -> Batch | None:
        """The batch that waits for ``entry``, or None.

        The node's current id is not compared: a joining node proposes before its log has reached the entry with its id.
        """
        batch = self.flying.get(entry.seq)
        return batch if batch is not None and batch.proposer == (entry.origin, entry.boot) else None

    def applied(self, batch: Batch, results: Sequence[Result], term: int, index: int) -> None:
        """The entry of ``batch`` was applied at (term, index): answer its proposals, unless all were
        answered before.
        """
        if not self._land(batch):
            return
        start = 0
        for proposal in batch.proposals:
            end = start + len(proposal.commands)
            proposal.done(results[start:end])
            start = end
        for _, reached in batch.barriers:
            reached((term, index))

    def _land(self, batch: Batch) -> bool:
        if self.flying.pop(batch.seq, None) is None:
            return False
        self.open -= batch.count + len(batch.barriers)
        return True

    def expire(self, now: float) -> None:
        """Answer the proposals whose deadline has passed."""
        late: list[tuple[Callable[[RaftcoordError], None], RaftcoordError]] = []
        for batch in self.gathering:
            before = batch.count + len(batch.barriers)
            late += [(done, Unavailable(NEVER_HANDED_OVER)) for done in batch.drop_late(now)]
            self.open -= before - batch.count - len(batch.barriers)
        self.gathering = [batch for batch in self.gathering if batch.proposals or batch.barriers]
        for batch in list(self.flying.values()):
            late += [(done, NotKnown()) for done in batch.answer_late(now)]
            if batch.deadline == NEVER:
                self._land(batch)
        self.earliest = min((batch.deadline for batch in (*self.gathering, *self.flying.values())), default=NEVER)
        for done, error in late:
            done(error)

    def fail_all(self, error: Unavailable) -> None:
        """Answer all proposals: ``error`` if no leader got them, otherwise NotKnown."""
        batches: list[tuple[Batch, RaftcoordError]] = [(batch, NotKnown()) for batch in self.flying.values()]
        batches += [(batch, error) for batch in self.gathering]
        self.flying.clear()
        self.gathering.clear()
        self.open = 0
        for batch, answer in batches:
            for proposal in batch.proposals:
                proposal.done(answer)
            for _, done in batch.barriers:
                done(answer)
