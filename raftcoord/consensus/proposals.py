"""The pending proposals of one node.

Proposals made between two steps are batched. Once a leader is known, each batch becomes one entry, identified by
(origin, boot, seq). Commands are idempotent, so an entry with an unknown result is resent to the next leader, unless it
was proposed for one term only.

Each proposal completes exactly once, with its results or with an error at its deadline (hazard H14). The error is
Unavailable if the proposal was never sent to a leader, and NotKnown if it may have been.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord.core.commands import RawEntry, encode_command, encode_entry
from raftcoord.core.tables.decisions import Result
from raftcoord.core.tables.table import Command
from raftcoord.errors import LocalProtocolError, NotKnown, Overloaded, RaftcoordError, Unavailable, check

Done = Callable[[Result | RaftcoordError], None]
BatchCallback = Callable[[Sequence[Result] | RaftcoordError], None]
BarrierDone = Callable[[tuple[int, int] | RaftcoordError], None]

NEVER: Final = float("inf")
NO_LEADER_MESSAGE: Final = (
    "no leader could be reached before the deadline, so nothing was attempted; check that a majority of the nodes is "
    "up (raftcoord status) and try again"
)


class Proposal(NamedTuple):
    """Commands proposed together, with their MessagePack encoding.

    ``done`` gets their results, or one error for all of them.
    """

    commands: Sequence[Command]
    encoded: bytes
    deadline: float
    done: BatchCallback


@dataclass(slots=True)
class Batch:
    """Proposals that share a log entry. ``count`` is the number of commands, and ``size`` their total bytes."""

    proposals: list[Proposal] = field(default_factory=list)
    barriers: list[tuple[float, BarrierDone]] = field(default_factory=list)
    count: int = 0
    size: int = 0
    deadline: float = NEVER
    proposer: tuple[int, int] = (0, 0)
    """The (origin, boot) part of the entry's identifier."""
    seq: int = 0
    entry: bytes = b""
    commands: list[Command] = field(default_factory=list)
    """The batch's commands. ``Proposals.seal`` sets them, along with ``proposer``, ``seq`` and ``entry``."""
    only_term: int | None = None
    """If set, only the leader of that term gets the batch."""

    def has_room(self, count: int, size: int) -> bool:
        """Return whether ``count`` more commands of ``size`` bytes fit. An empty batch accepts any proposal."""
        return not self.count or (
            self.count + count <= limits.ENTRY_COMMANDS_MAX and self.size + size <= limits.ENTRY_BYTES_MAX
        )

    def drop_expired(self, now: float) -> list[Callable[[RaftcoordError], None]]:
        """Remove timed-out proposals from an unsent batch, and return their callbacks."""
        late: list[Callable[[RaftcoordError], None]] = [each.done for each in self.proposals if each.deadline <= now]
        late += [done for at, done in self.barriers if at <= now]
        self.proposals = [each for each in self.proposals if each.deadline > now]
        self.barriers = [pair for pair in self.barriers if pair[0] > now]
        self.count = sum(len(each.commands) for each in self.proposals)
        self.size = sum(len(each.encoded) for each in self.proposals)
        self._update_deadline()
        return late

    def detach_expired(self, now: float) -> list[Callable[[RaftcoordError], None]]:
        """Remove and return the callbacks of the timed-out proposals in a batch that was already sent.

        The proposals stay in the batch, because the batch's log entry may still be applied.
        """
        late: list[Callable[[RaftcoordError], None]] = [each.done for each in self.proposals if each.deadline <= now]
        late += [done for at, done in self.barriers if at <= now]
        self.proposals = [
            each._replace(deadline=NEVER, done=_ignore_result) if each.deadline <= now else each
            for each in self.proposals
        ]
        self.barriers = [(NEVER, _ignore_result) if at <= now else (at, done) for at, done in self.barriers]
        self._update_deadline()
        return late

    def _update_deadline(self) -> None:
        times = [each.deadline for each in self.proposals] + [at for at, _ in self.barriers]
        self.deadline = min(times, default=NEVER)


def _ignore_result(_: object) -> None:
    """Ignore the result of a proposal that has already timed out with NotKnown."""


class Proposals:
    """The pending proposals of a node.

    ``gathering`` holds the batches not yet sent to a leader, and ``flying`` the sent ones, keyed by sequence number.
    """

    def __init__(self, open_max: int) -> None:
        self._open_max: Final = open_max
        self.gathering: list[Batch] = []
        self.flying: dict[int, Batch] = {}
        self.open = 0
        """The number of pending commands and barriers."""
        self._seq = 0
        self._unplaced: list[Batch] = []  # sealed, but not yet sent to the leader
        self._placed_all: tuple[int, int, int] = (0, 0, 0)  # (leader, term, link generation) of the last send
        self.earliest = NEVER
        """A lower bound on all pending deadlines."""

    def propose(self, command: Command, deadline: float, done: Done, only_term: int | None = None) -> None:
        """Propose a command, and call ``done`` with the result.

        ``done`` receives the ledger's result or Unavailable. It receives NotKnown if the result is still unknown at
        ``deadline`` (s). With ``only_term``, the command is sent only to the leader of that term.

        Raises Overloaded if too many proposals are open. Raises LocalProtocolError if the other nodes would reject the
        command, because appending such a command would stop them from replicating this node's log. Nothing was
        attempted if either error is raised.
        """
        if wrong := command.bounds_error(limits.TIME_MS_MAX):
            raise LocalProtocolError(f"{wrong} would be proposed, and no node takes that; nothing was attempted")

        def on_results(results: Sequence[Result] | RaftcoordError) -> None:
            done(results if isinstance(results, RaftcoordError) else results[0])

        self.propose_batch((command,), encode_command(command), deadline, on_results, only_term)

    def propose_batch(
        self,
        commands: Sequence[Command],
        encoded: bytes,
        deadline: float,
        done: BatchCallback,
        only_term: int | None = None,
    ) -> None:
        """Like ``propose``, for validated commands that fit into one entry."""
        batch = self._reserve_batch(len(commands), len(encoded), only_term)
        batch.proposals.append(Proposal(commands, encoded, deadline, done))
        batch.count += len(commands)
        batch.size += len(encoded)
        self._track_deadline(batch, deadline)

    def barrier(self, deadline: float, done: BarrierDone) -> None:
        """Add a read barrier to the next batch, and call ``done((term, index))`` when that batch is applied.

        Raises Overloaded if too many proposals are open.
        """
        batch = self._reserve_batch(1, 0)
        batch.barriers.append((deadline, done))
        self._track_deadline(batch, deadline)

    def _track_deadline(self, batch: Batch, deadline: float) -> None:
        batch.deadline = min(batch.deadline, deadline)
        self.earliest = min(self.earliest, deadline)

    def _reserve_batch(self, count: int, size: int, only_term: int | None = None) -> Batch:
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
        """Encode each unsent batch as an entry identified by ``origin`` and ``boot``. Called once a leader is known."""
        for batch in self.gathering:
            self._seq += 1
            batch.proposer, batch.seq = (origin, boot), self._seq
            batch.commands = [command for each in batch.proposals for command in each.commands]
            encoded = [each.encoded for each in batch.proposals]
            batch.entry = encode_entry(origin, boot, batch.seq, encoded, batch.count)
            self.flying[batch.seq] = batch
            self._unplaced.append(batch)
        self.gathering.clear()

    def take_unsent(self, place: tuple[int, int, int]) -> list[Batch]:
        """Return the sealed batches that must be sent to the leader, and mark them as sent.

        ``place`` is (leader, term, connection generation). When it changes, all in-flight batches are returned again.
        Batches that are restricted to another term are omitted.
        """
        batches = self._unplaced if place == self._placed_all else list(self.flying.values())
        self._placed_all, self._unplaced = place, []
        return [batch for batch in batches if batch.only_term in (None, place[1])] if batches else batches

    def mark_for_resend(self) -> None:
        """Mark all batches for resending, because their entries may have been lost or skipped."""
        self._placed_all = (0, 0, 0)

    def adopt(self, waiting: Proposals) -> None:
        """Adopt the proposals of ``waiting``, which must not have sent any to a leader."""
        check(not waiting.flying, "proposals that were handed over would be proposed under another name")
        self.gathering, waiting.gathering = waiting.gathering, []
        self.open, waiting.open = waiting.open, 0
        self.earliest = waiting.earliest

    # -- answering ------------------------------------------------------------------------------------------------

    def batch_of(self, entry: RawEntry) -> Batch | None:
        """Return the in-flight batch from which ``entry`` was made, or None.

        The entry's origin is compared with the node id stored in the batch, because this node's id may have changed
        since. A joining node can propose commands before it receives the log entry that assigns its id.
        """
        batch = self.flying.get(entry.seq)
        return batch if batch is not None and batch.proposer == (entry.origin, entry.boot) else None

    def on_applied(self, batch: Batch, results: Sequence[Result], term: int, index: int) -> None:
        """Complete the proposals of a batch applied at (term, index), unless they are already complete."""
        if not self._remove_in_flight(batch):
            return
        start = 0
        for proposal in batch.proposals:
            end = start + len(proposal.commands)
            proposal.done(results[start:end])
            start = end
        for _, reached in batch.barriers:
            reached((term, index))

    def _remove_in_flight(self, batch: Batch) -> bool:
        if self.flying.pop(batch.seq, None) is None:
            return False
        self.open -= batch.count + len(batch.barriers)
        return True

    def expire(self, now: float) -> None:
        """Fail the proposals whose deadline has passed."""
        late: list[tuple[Callable[[RaftcoordError], None], RaftcoordError]] = []
        for batch in self.gathering:
            before = batch.count + len(batch.barriers)
            late += [(done, Unavailable(NO_LEADER_MESSAGE)) for done in batch.drop_expired(now)]
            self.open -= before - batch.count - len(batch.barriers)
        self.gathering = [batch for batch in self.gathering if batch.proposals or batch.barriers]
        for batch in list(self.flying.values()):
            late += [(done, NotKnown()) for done in batch.detach_expired(now)]
            if batch.deadline == NEVER:
                self._remove_in_flight(batch)
        self.earliest = min((batch.deadline for batch in (*self.gathering, *self.flying.values())), default=NEVER)
        for done, error in late:
            done(error)

    def fail_all(self, error: Unavailable) -> None:
        """Fail all proposals: with ``error`` if they were never sent to a leader, otherwise with NotKnown."""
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
