"""What the entries of the log contain: commands and sets of members.

An entry that cannot be applied would halt every node that has it in its log, at every start. So a follower decodes new
entries before it appends them. If one is invalid, the follower closes the connection and appends nothing. Decoded
entries are kept until they are applied, so each one is decoded once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple, NoReturn

from raftcoord import limits
from raftcoord.consensus.engine import MEMBERS, NO_OP, REGULAR, CurrentMembers, Log, NewEntries
from raftcoord.consensus.proposals import Batch, Proposals
from raftcoord.core.commands import Sealed, open_entry
from raftcoord.core.tables.decisions import plain_decides
from raftcoord.core.tables.members import Members, decode, follows
from raftcoord.core.tables.table import Command
from raftcoord.errors import Halt, RemoteProtocolError, check
from raftcoord.storage.records import Entry

KEPT_MAX: Final = 4_096
"""The number of decoded entries to keep: more than are ever in flight. A node that is further behind decodes the others
again.
"""

_COLUMNS_FROM: Final = 6
"""From this number of commands on, checking them column by column is faster than one by one."""


class DecodedEntry(NamedTuple):
    """An entry of the log and its commands. ``batch``: the proposals in it, if they are this node's."""

    data: bytes
    commands: Sequence[Command]
    batch: Batch | None


def acceptable(entry: bytes, horizon_ms_max: int = limits.TIME_MS_MAX) -> Sequence[Command]:
    """The commands of an entry that a peer forwarded. Raises RemoteProtocolError if it must not be appended.

    ``horizon_ms_max``: the latest time to which the horizon may move.
    """
    return _commands(_open(entry), horizon_ms_max)


def decode_received(data: bytes, own: Proposals, horizon_ms_max: int) -> DecodedEntry | None:
    """Decode an entry from the leader. Returns None if it has no commands. Raises RemoteProtocolError if it must not be
    appended.

    ``own``: this node's proposals.
    """
    if data == NO_OP or data[:1] == MEMBERS:  # ``DecodedEntries.open`` checks the members
        return None
    if data[:1] != REGULAR:
        _refuse("an entry of an unknown kind")
    entry = data[1:]
    sealed = _open(entry)
    batch = own.batch_of(sealed)
    if batch is None:  # from another node, or a repeated one of ours that is already answered
        return DecodedEntry(data, _commands(sealed, horizon_ms_max), None)
    if batch.entry != entry:
        _refuse("a different entry with the name of one that this node proposed")
    return DecodedEntry(data, batch.commands, batch)


def decode_logged(data: bytes, own: Proposals) -> DecodedEntry:
    """Decode an entry that was in the log when this node started, or that was not kept. Raises Halt if it cannot be
    applied.
    """
    sealed = open_entry(data[1:])
    batch = own.batch_of(sealed)
    if batch is None:
        return DecodedEntry(data, sealed.commands(), None)
    check(batch.entry == data[1:], "the log has a different entry with the name of one that this node proposed")
    return DecodedEntry(data, batch.commands, batch)


def commands_in(data: bytes) -> Sequence[Command]:
    """The commands of an applied entry. Entries of other kinds have none."""
    return open_entry(data[1:]).commands() if data[:1] == REGULAR else ()


class DecodedEntries:
    """The decoded entries of ``log``, by index, from their arrival until they are applied."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._opened: dict[int, DecodedEntry] = {}

    def open(
        self,
        new_entries: NewEntries,
        own: Proposals,
        horizon_ms_max: int,
        members_before: Callable[[int], Members | None],
    ) -> list[tuple[int, int, Members]]:
        """Decode the new entries of a message. Returns the sets of members among them as (index, term, set).

        ``members_before(index)``: the members before that entry, if they are known. Raises RemoteProtocolError as
        ``decode_received`` does.
        """
        sets: list[tuple[int, int, Members]] = []
        before = members_before(new_entries.entries[0][1]) if new_entries.fits else None
        for data, index, term in new_entries.entries:
            entry = decode_received(data, own, horizon_ms_max)
            if entry is not None:
                self.put(index, entry)
            elif data[:1] == MEMBERS:
                before = _next_members(data, before)
                sets.append((index, term, before))
        return sets

    def put(self, index: int, entry: DecodedEntry) -> None:
        """Keep ``entry`` for ``index``. The log has it there, or will have it unless the engine rejects the message."""
        if len(self._opened) >= KEPT_MAX:  # entries that were rejected or truncated are never taken
            self._opened = {at: kept for at, kept in self._opened.items() if self._is_in_log(at, kept)}
        if len(self._opened) < KEPT_MAX:
            self._opened[index] = entry

    def _is_in_log(self, index: int, kept: DecodedEntry) -> bool:
        return self._log.term_at(index) is not None and self._log.between(index - 1, index)[0][0] is kept.data

    def take(self, index: int, data: bytes) -> DecodedEntry | None:
        """Remove and return the entry at ``index``, if it was kept and ``data`` is still what the log has there."""
        kept = self._opened.pop(index, None)
        return kept if kept is not None and kept.data is data else None


def _open(entry: bytes) -> Sealed:
    if len(entry) > limits.ENTRY_BYTES_MAX + limits.PAYLOAD_BYTES_MAX:
        _refuse(f"an entry of {len(entry)} bytes")
    try:
        sealed = open_entry(entry, limits.ENTRY_ITEMS_MAX)
    except Halt as error:
        _refuse(f"an entry that cannot be applied: {error}")
    if len(sealed.rows) > limits.ENTRY_COMMANDS_MAX:
        _refuse(f"an entry of {len(sealed.rows)} commands; at most {limits.ENTRY_COMMANDS_MAX} are allowed")
    return sealed


def _next_members(data: bytes, before: Members | None) -> Members:
    """The set of members in an entry.

    ``before``: the set that precedes it by one step, or None if that is not known.
    """
    members = decode(data[1:])
    if members is None:
        _refuse("a set of members that this version cannot read")
    if before is not None and not follows(before, members):
        _refuse(f"the members of epoch {members.epoch}, which are not one step after those of epoch {before.epoch}")
    return members


def _commands(sealed: Sealed, horizon_ms_max: int) -> Sequence[Command]:
    decides = plain_decides(sealed.rows) if len(sealed.rows) >= _COLUMNS_FROM else None
    if decides is not None:
        return decides
    try:
        commands = sealed.commands()
    except Halt as error:
        _refuse(f"an entry that cannot be applied: {error}")
    for command in commands:
        if wrong := command.bounds_error(horizon_ms_max):
            _refuse(f"an entry with {wrong}")
    return commands


def _refuse(what: str) -> NoReturn:
    raise RemoteProtocolError(
        f"a peer sent {what}; the message was ignored: run the same raftcoord release on every node"
    ) from None


class MembersInLog:
    """The sets of members in the log of a group: the current one, and those before it.

    ``members``: the set before ``entries``, which follow ``applied_index``. ``from_peer``: see CurrentMembers.

    A set applies as soon as its entry is appended, and no longer when the entry is truncated (Ongaro's dissertation,
    chapter 4). The engine does not read entries: the group passes it the latest set after each change.
    """

    def __init__(
        self, members: Members | None, applied_index: int, entries: Iterable[Entry], *, from_peer: bool
    ) -> None:
        self._sets: list[tuple[int, CurrentMembers]] = []  # (term, set)
        self._oldest(CurrentMembers(members, applied_index, from_peer and members is not None))
        for data, index, term in entries:
            if data[:1] == MEMBERS:
                self.add(index, term, members_in(data))

    def _oldest(self, in_force: CurrentMembers) -> None:
        self._sets = [(0, in_force)]
        self.newest = in_force
        """The set for the engine to use."""

    @property
    def in_order(self) -> list[CurrentMembers]:
        """All sets, the latest one last."""
        return [each for _, each in self._sets]

    def before(self, index: int) -> Members | None:
        """The members before the entry ``index``, or None if the log does not show them."""
        found = next((each for _, each in reversed(self._sets) if each.at < index), None)
        return None if found is None or found.from_peer else found.members

    def add(self, index: int, term: int, members: Members) -> None:
        """Add the set in the entry at (index, term)."""
        self.newest = CurrentMembers(members, index)
        self._sets.append((term, self.newest))

    def truncated(self, log: Log) -> None:
        """Drop the sets whose entries ``log`` no longer has. The oldest set is applied and always stays."""
        while len(self._sets) > 1 and log.term_at(self.newest.at) != self._sets[-1][0]:
            self._sets.pop()
            self.newest = self._sets[-1][1]

    def compacted(self, applied_index: int) -> None:
        """Drop the sets that were replaced at or before ``applied_index``."""
        while len(self._sets) > 1 and self._sets[1][1].at <= applied_index:
            del self._sets[0]

    def reset(self, members: Members | None, index: int) -> None:
        """A copy of the ledger up to ``index``, with these members, has replaced the log."""
        self._oldest(CurrentMembers(members, index))


def members_in(data: bytes) -> Members:
    """The set of members in an entry. Raises Halt if this release cannot read it."""
    members = decode(data[1:])
    if members is None:
        raise Halt(
            "the log holds a set of members that this version cannot read. It was written by a newer version of "
            "raftcoord; start this node with that version"
        )
    return members
