"""The ledger, a replicated state machine: tables that the same commands change in the same way on every node.

``apply`` never raises for a decoded command, because every node would fail at the same log entry (hazard H9).
``take_changes`` returns what has changed; the caller stores that in one commit with the applied index. Each table
defines its commands, its stored form, and its part of a snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from types import MethodType
from typing import Final, TypeVar, cast

from raftcoord.core.tables.audit_log import AuditLog
from raftcoord.core.tables.cluster_id import ClusterIdTable
from raftcoord.core.tables.damages import Damage, Damages
from raftcoord.core.tables.decision import Decision
from raftcoord.core.tables.decisions import Complete, Decide, Decisions, Result
from raftcoord.core.tables.horizon import Horizon
from raftcoord.core.tables.locks import LockTable
from raftcoord.core.tables.lost_range import LostRangeTable
from raftcoord.core.tables.members import ClusterMembers, Members
from raftcoord.core.tables.participants import Binding, Participants
from raftcoord.core.tables.table import EMPTY, Changes, Command, Part, Table
from raftcoord.core.tables.version import ClusterVersion
from raftcoord.errors import broken
from raftcoord.types import State, TxId

T = TypeVar("T", bound=Table)

TABLES: Final[tuple[type[Table], ...]] = (
    Decisions,
    Damages,
    Horizon,
    ClusterIdTable,
    Participants,
    ClusterMembers,
    LostRangeTable,
    LockTable,
    AuditLog,
    ClusterVersion,
)
"""In the order of creation: a table may use those before it."""

_ONLY_DECISIONS: Final = frozenset({Decide, Complete})
_NOTHING: Final[Mapping[str, Part]] = {}


class Ledger:
    """The tables of one node after some prefix of the log. ``stored``: the initial content, by table name."""

    def __init__(self, stored: Mapping[str, Part] = _NOTHING) -> None:
        self._tables: dict[type[Table], Table] = {}
        for kind in TABLES:
            self._tables[kind] = kind(self, stored.get(kind.name, EMPTY))
        self._rules: dict[type, Callable[[Command, int, int], Result]] = {
            command.type: MethodType(command.rule, table) for table in self for command in table.commands.values()
        }
        self._locked = self[LockTable].transactions
        decisions, damages = self[Decisions], self[Damages]
        self.decision: Callable[[TxId], Decision | None] = decisions.decision
        self.state: Callable[[TxId], State] = decisions.state
        self.is_old: Callable[[TxId], bool] = decisions.is_old
        self.in_gap: Callable[[TxId], bool] = decisions.in_gap
        self.open_decisions: Callable[[], Iterator[Decision]] = decisions.open_decisions
        self.open_since: Callable[[int], list[Decision]] = decisions.open_since
        self.open_decision: Callable[[TxId], Decision | None] = decisions.open_decision
        self.damages: Callable[[], Iterator[Damage]] = damages.all
        self.damage: Callable[[TxId, str], Damage | None] = damages.damage

    def __getitem__(self, table: type[T]) -> T:
        """The table of this class."""
        return cast("T", self._tables[table])

    def __iter__(self) -> Iterator[Table]:
        """All tables, in the order of TABLES."""
        return iter(self._tables.values())

    # -- changing -------------------------------------------------------------------------------------------------

    def apply(self, command: Command, term: int, index: int) -> Result:
        """Apply the committed command of the log entry at (term, index). Never raises for bad content."""
        rule = self._rules.get(type(command))
        if rule is None:
            broken(f"a command of type {type(command).__name__} has no rule")
        if self._locked:
            return cast("Result", self[LockTable].apply_and_release(rule, command, term, index))
        return rule(command, term, index)

    def apply_all(self, commands: Sequence[Command], term: int, index: int) -> list[Result]:
        """Apply the commands of the entry at (term, index), in order. Entries with decisions only, which are the most,
        take a shorter way.
        """
        if not self._locked and set(map(type, commands)) == {Decide}:
            return cast("list[Result]", self[Decisions].decide_all(cast("Sequence[Decide]", commands), term, index))
        return [self.apply(command, term, index) for command in commands]

    def changes_only_decisions(self, commands: Sequence[Command]) -> bool:
        """Whether applying these commands now would leave all other tables unchanged."""
        return not self._locked and _ONLY_DECISIONS.issuperset(map(type, commands))

    def change_members(self, members: Members) -> None:
        """Apply a committed entry that holds a set of members."""
        self[ClusterMembers].change(members)

    @property
    def changed_count(self) -> int:
        """How many changes ``take_changes`` would return; 0: there is nothing to store."""
        return sum([table.pending.count for table in self._tables.values()])

    def take_changes(self) -> Changes:
        """The changes since the last call. The caller stores them in one commit with the applied index."""
        return {table.name: table.take_change() for table in self if table.pending.count}

    def stored(self, changes: Changes) -> None:
        """Report that ``changes`` are on disk."""
        for table in self:
            if table.name in changes:
                table.stored(changes[table.name])

    def shed(self, stored_index: int, rows_max: int) -> None:
        """Free memory if a table has more than ``rows_max`` rows.

        Every change up to log index ``stored_index`` is on disk.
        """
        for table in self:
            table.shed(stored_index, rows_max)

    # -- reading (the look-ups by key are bound in __init__, which saves a call each) --------------------------------

    @property
    def cluster(self) -> str:
        """The cluster's id; "" before the cluster is founded."""
        return self[ClusterIdTable].cluster

    @property
    def version(self) -> int:
        """The cluster's version, which all members can read."""
        return self[ClusterVersion].number

    @property
    def enrolled(self) -> Mapping[str, str]:
        """Node name -> identity, for nodes that were replaced before members were part of the ledger."""
        return self[ClusterIdTable].enrolled

    @property
    def horizon_ms(self) -> int:
        """The horizon (Unix time, ms). Finished transactions before it are forgotten."""
        return self[Horizon].ms

    @property
    def lost_until_ms(self) -> int:
        """The end of the gap (Unix time, ms), before which decisions may be lost; 0 if there is no gap."""
        extent = self[LostRangeTable].extent
        return 0 if extent is None else extent.until_ms

    @property
    def recovery(self) -> int:
        """The number of the recovery that created this cluster; 0: none. A later recovery has a higher number."""
        extent = self[LostRangeTable].extent
        return 0 if extent is None else extent.number

    @property
    def participants(self) -> Mapping[str, Binding]:
        """Participant name -> the identity bound to it. A change creates a new mapping."""
        return self[Participants].by_name

    @property
    def members(self) -> Members | None:
        """The members of the cluster as applied here; None: unknown."""
        return self[ClusterMembers].members

    @property
    def open_count(self) -> int:
        """How many decisions have an outstanding branch."""
        return self[Decisions].open_count

    @property
    def oldest_open(self) -> Decision | None:
        """The open decision that was recorded first."""
        return self[Decisions].oldest_open

    @property
    def recorded(self) -> tuple[int, int]:
        """How many aborts and how many commits were recorded since this object was created."""
        aborts, commits = self[Decisions].recorded
        return aborts, commits

    @property
    def memory_count(self) -> int:
        """How many decisions are in memory."""
        return self[Decisions].memory_count

    @property
    def damages_unseen(self) -> int:
        """How many damaged branches are not acknowledged."""
        return self[Damages].unseen
