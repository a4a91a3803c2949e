"""Decodes log entries, which contain either commands or a membership.

An entry that cannot be applied would halt every node that has it in its log, at every start. So a follower decodes new
entries before it appends them. If one is invalid, the follower closes the connection and appends nothing. Decoded
entries are kept until they are applied, so each one is decoded once.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple, NoReturn

from raftcoord import limits
from raftcoord.consensus.engine import MEMBERS, NO_OP, REGULAR, CurrentMembers, Log, NewEntries
from raftcoord.consensus.proposals import Batch, Proposals
from raftcoord.core.commands import RawEntry, decode_entry_header
from raftcoord.core.tables.decisions import decode_plain_decides
from raftcoord.core.tables.members import Members, decode, is_valid_successor
from raftcoord.core.tables.table import Command
from raftcoord.errors import Halt, RemoteProtocolError, check
from raftcoord.storage.records import Entry

DECODED_CACHE_MAX: Final = 4_096
"""Maximum number of cached decoded entries.

This normally covers all entries in flight. Entries that do not fit are decoded again when they are applied.
"""

_COLUMNAR_COMMANDS_MIN: Final = 6
"""From this number of commands on, checking them column by column is faster than one by one."""


class DecodedEntry(NamedTuple):
    """A log entry with its decoded commands. ``batch`` is set if this node proposed the entry."""

    data: bytes
    commands: Sequence[Command]
    batch: Batch | None


def decode_forwarded(entry: bytes, horizon_ms_max: int = limits.TIME_MS_MAX) -> Sequence[Command]:
    """Return the commands of an entry that a peer forwarded. Raises RemoteProtocolError if it must not be appended.

    ``horizon_ms_max`` is the latest time to which the horizon may move.
    """
    return _validate_commands(_decode_entry_header(entry), horizon_ms_max)


def decode_received(data: bytes, own: Proposals, horizon_ms_max: int) -> DecodedEntry | None:
    """Decode and validate an entry from the leader.

    Returns None for a no-op or a membership entry. Raises RemoteProtocolError if the entry must not be appended.
    ``own`` holds this node's proposals.
    """
    if data == NO_OP or data[:1] == MEMBERS:  # ``DecodedEntries.decode_and_cache`` checks the members
        return None
    if data[:1] != REGULAR:
        _raise_protocol_error("an entry of an unknown kind")
    entry = data[1:]
    sealed = _decode_entry_header(entry)
    batch = own.batch_of(sealed)
    if batch is None:  # proposed by another node, or a duplicate of a completed local proposal
        return DecodedEntry(data, _validate_commands(sealed, horizon_ms_max), None)
    if batch.entry != entry:
        _raise_protocol_error("a different entry with the name of one that this node proposed")
    return DecodedEntry(data, batch.commands, batch)


def decode_logged(data: bytes, own: Proposals) -> DecodedEntry:
    """Decode an entry of the local log that is not in the cache. Raises Halt if it cannot be applied."""
    sealed = decode_entry_header(data[1:])
    batch = own.batch_of(sealed)
    if batch is None:
        return DecodedEntry(data, sealed.commands(), None)
    check(batch.entry == data[1:], "the log has a different entry with the name of one that this node proposed")
    return DecodedEntry(data, batch.commands, batch)


def decode_commands(data: bytes) -> Sequence[Command]:
    """Return the commands of an applied entry. Entries of other kinds have none."""
    return decode_entry_header(data[1:]).commands() if data[:1] == REGULAR else ()


class DecodedEntries:
    """Caches decoded log entries by index until they are applied."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._opened: dict[int, DecodedEntry] = {}

    def decode_and_cache(
        self,
        new_entries: NewEntries,
        own: Proposals,
        horizon_ms_max: int,
        members_before: Callable[[int], Members | None],
    ) -> list[tuple[int, int, Members]]:
        """Validate and cache a message's new entries. Return the memberships among them as (index, term, members).

        ``members_before(index)`` returns the members before that entry, if they are known. Raises RemoteProtocolError
        as ``decode_received`` does.
        """
        sets: list[tuple[int, int, Members]] = []
        before = members_before(new_entries.entries[0][1]) if new_entries.fits else None
        for data, index, term in new_entries.entries:
            entry = decode_received(data, own, horizon_ms_max)
            if entry is not None:
                self.put(index, entry)
            elif data[:1] == MEMBERS:
                before = _decode_next_members(data, before)
                sets.append((index, term, before))
        return sets

    def put(self, index: int, entry: DecodedEntry) -> None:
        """Cache ``entry`` under its log ``index``, unless the cache is full. The log need not contain the entry yet."""
        if len(self._opened) >= DECODED_CACHE_MAX:  # entries that were rejected or truncated are never taken
            self._opened = {at: kept for at, kept in self._opened.items() if self._is_in_log(at, kept)}
        if len(self._opened) < DECODED_CACHE_MAX:
            self._opened[index] = entry

    def _is_in_log(self, index: int, kept: DecodedEntry) -> bool:
        return self._log.term_at(index) is not None and self._log.entries_between(index - 1, index)[0][0] is kept.data

    def take(self, index: int, data: bytes) -> DecodedEntry | None:
        """Remove and return the cached entry at ``index``, provided that it still matches ``data``."""
        kept = self._opened.pop(index, None)
        return kept if kept is not None and kept.data is data else None


def _decode_entry_header(entry: bytes) -> RawEntry:
    if len(entry) > limits.ENTRY_BYTES_MAX + limits.PAYLOAD_BYTES_MAX:
        _raise_protocol_error(f"an entry of {len(entry)} bytes")
    try:
        sealed = decode_entry_header(entry, limits.ENTRY_ITEMS_MAX)
    except Halt as error:
        _raise_protocol_error(f"an entry that cannot be applied: {error}")
    if len(sealed.rows) > limits.ENTRY_COMMANDS_MAX:
        _raise_protocol_error(
            f"an entry of {len(sealed.rows)} commands; at most {limits.ENTRY_COMMANDS_MAX} are allowed"
        )
    return sealed


def _decode_next_members(data: bytes, before: Members | None) -> Members:
    """Decode a membership entry, and check that it directly follows ``before``, if that is known."""
    members = decode(data[1:])
    if members is None:
        _raise_protocol_error("a set of members that this version cannot read")
    if before is not None and not is_valid_successor(before, members):
        _raise_protocol_error(
            f"the members of epoch {members.epoch}, which are not one step after those of epoch {before.epoch}"
        )
    return members


def _validate_commands(sealed: RawEntry, horizon_ms_max: int) -> Sequence[Command]:
    decides = decode_plain_decides(sealed.rows) if len(sealed.rows) >= _COLUMNAR_COMMANDS_MIN else None
    if decides is not None:
        return decides
    try:
        commands = sealed.commands()
    except Halt as error:
        _raise_protocol_error(f"an entry that cannot be applied: {error}")
    for command in commands:
        if wrong := command.bounds_error(horizon_ms_max):
            _raise_protocol_error(f"an entry with {wrong}")
    return commands


def _raise_protocol_error(what: str) -> NoReturn:
    raise RemoteProtocolError(
        f"a peer sent {what}; the message was ignored: run the same raftcoord release on every node"
    ) from None


class MembershipHistory:
    """The current and earlier memberships in the log.

    ``members`` is the membership at ``applied_index``, and ``entries`` is the log after that index. For ``from_peer``,
    see CurrentMembers.

    A membership takes effect when its entry is appended, and is reverted if the entry is truncated (Ongaro's
    dissertation, chapter 4). The engine does not read entries, so the group passes it the latest one after each change.
    """

    def __init__(
        self, members: Members | None, applied_index: int, entries: Iterable[Entry], *, from_peer: bool
    ) -> None:
        self._sets: list[tuple[int, CurrentMembers]] = []  # (term, set)
        self._reset_to(CurrentMembers(members, applied_index, from_peer and members is not None))
        for data, index, term in entries:
            if data[:1] == MEMBERS:
                self.add(index, term, decode_members(data))

    def _reset_to(self, in_force: CurrentMembers) -> None:
        self._sets = [(0, in_force)]
        self.newest = in_force
        """The membership that the engine must use."""

    @property
    def all_memberships(self) -> list[CurrentMembers]:
        """All memberships, oldest first."""
        return [each for _, each in self._sets]

    def before(self, index: int) -> Members | None:
        """Return the members before the entry ``index``, or None if the log does not show them."""
        for _, each in reversed(self._sets):
            if each.at < index:
                return None if each.from_peer else each.members
        return None

    def add(self, index: int, term: int, members: Members) -> None:
        """Add the membership from the entry at (index, term)."""
        self.newest = CurrentMembers(members, index)
        self._sets.append((term, self.newest))

    def drop_truncated(self, log: Log) -> None:
        """Drop the memberships that were truncated from ``log``. The oldest one is applied and always stays."""
        while len(self._sets) > 1 and log.term_at(self.newest.at) != self._sets[-1][0]:
            self._sets.pop()
            self.newest = self._sets[-1][1]

    def drop_superseded(self, applied_index: int) -> None:
        """Drop the memberships that were superseded at or before ``applied_index``."""
        while len(self._sets) > 1 and self._sets[1][1].at <= applied_index:
            del self._sets[0]

    def reset(self, members: Members | None, index: int) -> None:
        """Restart from the membership of a snapshot installed at ``index``."""
        self._reset_to(CurrentMembers(members, index))


def decode_members(data: bytes) -> Members:
    """Return the membership in an entry. Raises Halt if this release cannot read it."""
    members = decode(data[1:])
    if members is None:
        raise Halt(
            "the log holds a set of members that this version cannot read. It was written by a newer version of "
            "raftcoord; start this node with that version"
        )
    return members
