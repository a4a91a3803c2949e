"""A write to the data directory, and the Raft invariants that it must preserve.

A Write that would lose an applied entry, a vote or a term is refused before anything is written, because the code that
made it has a bug. This module touches no file.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from raftcoord.core.ledger import TABLES
from raftcoord.core.tables.members import Members
from raftcoord.core.tables.table import NO_CHANGES, Changes, TableChange
from raftcoord.errors import check
from raftcoord.storage.journal import HardState
from raftcoord.storage.records import INDEX_MAX, JOINED, OWN_ROWS, Entry, NodeState, get_epoch


class Write(NamedTuple):
    """A set of changes to store. Fields that are None are left unchanged.

    The log, term and vote are written to the journal first. Everything else is then written to node.db.

    Attributes:
        truncate_from: Delete the log from this index on. Must be above the applied index.
        append: Entries to append.
        hard_state: The term and vote.
        changes: Ledger changes up to ``applied``.
        applied: The index and term of the last applied entry.
        drop_log_before: Delete the log below this index. Must not exceed the applied index.
        synced: Whether node.db must be synced. Ledger changes need no sync, because the log can reproduce them.
        peers: Peer identities, keyed by name.
        joined: The membership reported by another node.
    """

    truncate_from: int | None = None
    append: Sequence[Entry] = ()
    hard_state: tuple[int, int | None] | None = None
    changes: Changes = NO_CHANGES
    applied: tuple[int, int] | None = None
    drop_log_before: int | None = None
    synced: bool = True
    peers: Mapping[str, str] | None = None
    joined: Members | None = None

    @property
    def changes_log(self) -> bool:
        """Whether this write changes the journal."""
        return bool(self.append) or self.truncate_from is not None or self.hard_state is not None

    @property
    def changes_tables(self) -> bool:
        """Whether this write changes node.db."""
        return bool(self.changes) or (self.applied, self.drop_log_before, self.peers, self.joined) != (None,) * 4


class Extent(NamedTuple):
    """The first and the last index of the stored log."""

    first: int
    last: int


def extent_after(w: Write, extent: Extent, applied_index: int) -> Extent:
    """Return the log's extent after ``w``. Raises Halt if ``w`` leaves a gap or deletes entries that must stay."""
    first, last = extent
    if w.truncate_from is not None:
        check(w.truncate_from > max(applied_index, first), "an applied log entry would be truncated")
        last = min(last, w.truncate_from - 1)
    for _, index, term in w.append:
        check(index == last + 1 <= INDEX_MAX, f"log entry {index} would follow {last}")
        check(0 <= term <= INDEX_MAX, f"log entry {index} would have term {term}")
        last = index
    if w.drop_log_before is not None:
        kept = w.applied[0] if w.applied else applied_index
        check(w.drop_log_before <= kept, f"the log would be dropped before {w.drop_log_before}, applied is {kept}")
        first = max(first, w.drop_log_before)
    return Extent(first, last)


def check_hard_state(hard_state: HardState | None, old: HardState) -> None:
    """Raise Halt if the term would decrease, or a second vote would be given in the same term."""
    (term, vote), (old_term, old_vote) = hard_state or old, old
    check(old_term <= term <= INDEX_MAX, f"the term would go from {old_term} to {term}")
    check(term > old_term or old_vote in (None, vote), f"a second vote would be given in term {term}")


def state_after(w: Write, old: NodeState, extent: Extent) -> NodeState:
    """Return the state that the node will have after the write ``w``.

    ``extent`` is the log's index range after the write. Raises Halt if the write is invalid, for example if the applied
    index would decrease.
    """
    check(w.synced or not (w.peers or w.joined), "an identity would be stored without a sync")
    applied_index, applied_term = w.applied or (old.applied_index, old.applied_term)
    check(
        old.applied_index <= applied_index <= extent.last,
        f"entry {applied_index} would be applied after {old.applied_index}, and the log ends at {extent.last}",
    )
    for table in TABLES:
        if table.name in w.changes:
            table.check_change(old.fields, w.changes[table.name])
    peers = old.peers if w.peers is None else {**old.peers, **w.peers}
    rows = collect_own_rows(w)
    epochs = {**old.epochs, **{name: get_epoch(name, value) for name, value in rows.items()}} if rows else old.epochs
    fields = fields_after(w.changes, old.fields)
    return old._replace(
        first=extent.first,
        applied_index=applied_index,
        applied_term=applied_term,
        peers=peers,
        epochs=epochs,
        fields=fields,
    )


def collect_own_rows(w: Write) -> dict[str, Any]:
    """Return the values that ``w`` stores in their own meta rows, keyed by row name."""
    rows = {JOINED: w.joined} if w.joined is not None else {}
    for change in w.changes.values():
        rows.update({name: value for name, value in _collect_fields(change).items() if name in OWN_ROWS})
    return rows


def fields_after(changes: Changes, old: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the fields ``old`` with ``changes`` applied."""
    new = {name: value for change in changes.values() for name, value in _collect_fields(change).items() if name in old}
    return {**old, **new} if new else old


def _collect_fields(change: TableChange) -> dict[str, Any]:
    return change.fields if change.before is None else {**_collect_fields(change.before), **change.fields}
