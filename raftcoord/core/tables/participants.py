"""The identity that is bound to each participant's name."""

from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple, Self

from raftcoord import limits
from raftcoord.core.tables.table import (
    CHANGED,
    UNCHANGED,
    ApplyResult,
    CommandKind,
    RowFormat,
    Table,
    TableContent,
    Tables,
    make_keyed_row_format,
    out_of_bounds_message,
)
from raftcoord.types import is_identity


class Binding(NamedTuple):
    """Binds the participant ``name`` to the ``identity`` (32 hex digits) in the participant's durable state.

    If an operator has replaced the identity, ``who`` names the operator and ``before`` is the previous identity. Both
    are "" for the participant's first binding.
    """

    name: str
    identity: str
    who: str
    at_ms: int
    before: str


class Bind(NamedTuple):
    """Bind ``name`` to ``identity`` if it is currently bound to ``before`` (compare-and-set).

    Identities have 32 hex digits. On first admission, ``before`` and ``who`` are "". An empty ``identity`` deletes the
    binding. ``who`` is the operator who replaces or deletes it.
    """

    name: str
    identity: str
    before: str
    who: str
    at_ms: int

    def bounds_error(self, horizon_ms_max: int) -> str:
        return "" if 0 <= self.at_ms <= limits.TIME_MS_MAX else out_of_bounds_message(self)

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        match row:
            case (_, str(name), str(identity), str(before), str(who), int(at_ms)) if (
                len(name) <= limits.NAME_LENGTH_MAX
                and len(who) <= limits.WHO_LENGTH_MAX
                and type(at_ms) is int
                and all(not one or is_identity(one) for one in (identity, before))
            ):
                return cls(name, identity, before, who, at_ms)
        return None


class Participants(Table):
    """The ledger table that binds each participant name to one identity."""

    name = "participants"
    rows: ClassVar[RowFormat] = make_keyed_row_format(
        name,
        ("name",),
        key=lambda name: (name.encode(),),
        write=lambda binding: ((binding.name.encode(),), binding[1:]),
        read=lambda name, fields: Binding(name.decode(), *fields),
        called=lambda name, *_: f"the identity of participant {name!r}",
        since=2,
    )

    def __init__(self, ledger: Tables, stored: TableContent) -> None:
        super().__init__(ledger, stored)
        self.by_name: Mapping[str, Binding] = {binding.name: binding for binding in stored.rows}
        """The bindings, keyed by name. Each change replaces the mapping."""

    def _bind(self, command: Bind, term: int, index: int) -> ApplyResult:
        name, identity, before, who, at_ms = command
        known = self.by_name.get(name)
        now = known.identity if known else ""
        full = known is None and len(self.by_name) >= limits.PARTICIPANTS_MAX
        if now == identity or now != before or full:
            return UNCHANGED
        self.by_name = {other: binding for other, binding in self.by_name.items() if other != name}
        if identity:
            made = self.pending.puts[name] = Binding(name, identity, who, at_ms, before)
            self.by_name = {**self.by_name, name: made}
        else:
            self.pending.puts.pop(name, None)
            self.pending.deletes[name] = None
        return CHANGED

    commands: ClassVar[dict[int, CommandKind]] = {9: CommandKind(Bind, _bind)}
