"""The ledger, a replicated state machine: tables that the same commands change in the same way on every node.

``apply`` never raises for a decoded command, because every node would fail at the same log entry (hazard H9).
``take_changes`` returns what has changed; the caller stores that in one commit with the applied index. Each table
defines its commands, its stored form, and its part of a snapshot.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from types import MethodType
from typing import Any, Final

from raftcoord.core.tables.audit_log import AuditLog
from raftcoord.core.tables.cluster_id import ClusterIdTable
from raftcoord.core.tables.commits import Commits, RecordCommit
from raftcoord.core.tables.damages import Damage, Damages
from raftcoord.core.tables.decision import Decision
from raftcoord.core.tables.decisions import Complete, Decide, Decisions, Result
from raftcoord.core.tables.horizon import Horizon
from raftcoord.core.tables.key_times import BindKey, KeyTimes
from raftcoord.core.tables.locks import LockTable
from raftcoord.core.tables.lost_range import LostRangeTable
from raftcoord.core.tables.members import ClusterMembers, Members
from raftcoord.core.tables.participants import Binding, Participants
from raftcoord.core.tables.results import Results
from raftcoord.core.tables.sagas import BeginStep, Sagas
from raftcoord.core.tables.table import EMPTY, Changes, Command, Table, TableContent
from raftcoord.core.tables.ticket_keys import SetTicketKeys
from raftcoord.core.tables.version import ClusterVersion
from raftcoord.errors import broken
from raftcoord.types import State, TxId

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
    Commits,
    KeyTimes,
    Results,
    Sagas,
)
"""All tables in construction order. A table's constructor may use the tables before it."""

_DECISION_COMMANDS: Final = frozenset({Decide, Complete, RecordCommit, BindKey, BeginStep})
_NO_STORED_TABLES: Final[Mapping[str, TableContent]] = {}


class Ledger:
    """The replicated tables of one node.

    ``stored`` is their initial content, keyed by table name.
    """

    def __init__(self, stored: Mapping[str, TableContent] = _NO_STORED_TABLES) -> None:
        self._tables: dict[type[Table], Any] = {}
        for kind in TABLES:
            self._tables[kind] = kind(self, stored.get(kind.name, EMPTY))
        self._rules: dict[type, Callable[[Command, int, int], Result]] = {
            command.type: MethodType(command.rule, table) for table in self for command in table.commands.values()
        }
        self._locked = self[LockTable].transactions
        self._sagas = self[Sagas]
        self._cluster_id = self[ClusterIdTable]
        self._version = self[ClusterVersion]
        self._horizon = self[Horizon]
        self._participants = self[Participants]
        self._members = self[ClusterMembers]
        decisions, damages = self[Decisions], self[Damages]
        self.decision: Callable[[TxId], Decision | None] = decisions.decision
        self.state: Callable[[TxId], State] = decisions.state
        self.is_old: Callable[[TxId], bool] = decisions.is_before_horizon
        self.in_gap: Callable[[TxId], bool] = decisions.is_in_lost_range
        self.open_decisions: Callable[[], Iterator[Decision]] = decisions.open_decisions
        self.open_since: Callable[[int], list[Decision]] = decisions.open_since
        self.open_decision: Callable[[TxId], Decision | None] = decisions.open_decision
        self.damages: Callable[[], Iterator[Damage]] = damages.all
        self.damage: Callable[[TxId, str], Damage | None] = damages.damage

    def __getitem__[T: Table](self, table: type[T]) -> T:
        """Return the instance of the given table class."""
        found: T = self._tables[table]
        return found

    def __iter__(self) -> Iterator[Table]:
        """Iterate over the tables in the order of TABLES."""
        return iter(self._tables.values())

    # -- changing -------------------------------------------------------------------------------------------------

    def apply(self, command: Command, term: int, index: int) -> Result:
        """Apply the committed command of the log entry at (term, index). Never raises for bad content."""
        rule = self._rules.get(type(command))
        if rule is None:
            broken(f"a command of type {type(command).__name__} has no rule")
        if self._sagas.by_txid:
            rule = partial(self._sagas.apply_and_clean_up, rule)
        if self._locked:
            rule = partial(self[LockTable].apply_and_release, rule)
        return rule(command, term, index)

    def apply_all(self, commands: Sequence[Command], term: int, index: int) -> list[Result]:
        """Apply the commands of the entry at (term, index) in order. Consecutive decisions are applied together."""
        results: list[Result] = []
        for kind, group in groupby(commands, type):
            run: list[Any] = list(group)
            if kind is Decide and not (self._locked or (self._sagas.by_txid and self._sagas.is_affected(run))):
                results += self[Decisions].decide_all(run, term, index)
            else:
                results += [self.apply(command, term, index) for command in run]
        return results

    def changes_only_decisions(self, commands: Sequence[Command]) -> bool:
        """Return whether applying these commands now would change only decisions, and what is recorded for each."""
        return not self._locked and _DECISION_COMMANDS.issuperset(map(type, commands))

    def change_members(self, members: Members) -> None:
        """Apply a committed membership change."""
        self._members.change(members)

    @property
    def changed_count(self) -> int:
        """The number of changes that ``take_changes`` would return."""
        return sum([table.pending.count for table in self._tables.values()])

    def take_changes(self) -> Changes:
        """Return the changes since the last call. The caller stores them in one commit with the applied index."""
        return {table.name: table.take_change() for table in self if table.pending.count}

    def on_stored(self, changes: Changes) -> None:
        """Notify the tables that ``changes`` are on disk."""
        for table in self:
            if table.name in changes:
                table.on_stored(changes[table.name])

    def evict_cached_rows(self, stored_index: int, rows_max: int) -> None:
        """Evict cached rows from tables that hold more than ``rows_max``.

        All changes up to log index ``stored_index`` must be on disk.
        """
        for table in self:
            table.evict_cached_rows(stored_index, rows_max)

    # -- reading (the look-ups by key are bound in __init__, which saves a call each) --------------------------------

    @property
    def cluster(self) -> str:
        """The cluster id, or "" before the cluster is bootstrapped."""
        return self._cluster_id.cluster

    @property
    def version(self) -> int:
        """The cluster's version, which all members can read."""
        return self._version.number

    @property
    def enrolled(self) -> Mapping[str, str]:
        """The identities that ``ReplaceIdentity`` commands have recorded, keyed by node name.

        Only a ledger from before its membership table has any.
        """
        return self._cluster_id.enrolled

    @property
    def ticket_keys(self) -> SetTicketKeys:
        """The keys that sign tickets."""
        return self._cluster_id.ticket_keys

    @property
    def horizon_ms(self) -> int:
        """The horizon (Unix time, ms). Finished transactions before it are forgotten."""
        return self._horizon.ms

    @property
    def lost_until_ms(self) -> int:
        """The end of the lost range (Unix time, ms), or 0 if the cluster was never recovered.

        Decisions from before this time may be missing.
        """
        extent = self[LostRangeTable].extent
        return 0 if extent is None else extent.until_ms

    @property
    def recovery_number(self) -> int:
        """The number of the latest recovery, or 0 if there was none. Recovery numbers only increase."""
        extent = self[LostRangeTable].extent
        return 0 if extent is None else extent.number

    @property
    def participants(self) -> Mapping[str, Binding]:
        """Identity bindings, keyed by participant name. Each change replaces the mapping."""
        return self._participants.by_name

    @property
    def members(self) -> Members | None:
        """The latest applied membership, or None if it is unknown."""
        return self._members.members

    @property
    def open_count(self) -> int:
        """How many decisions have an outstanding branch."""
        return self[Decisions].open_count

    @property
    def oldest_open(self) -> Decision | None:
        """The earliest recorded decision that has an outstanding branch, or None."""
        return self[Decisions].oldest_open

    @property
    def recorded_counts(self) -> tuple[int, int]:
        """How many aborts and how many commits were recorded since this object was created."""
        aborts, commits = self[Decisions].recorded
        return aborts, commits

    @property
    def memory_count(self) -> int:
        """How many decisions are in memory."""
        return self[Decisions].memory_count

    @property
    def unacknowledged_damage_count(self) -> int:
        """How many damaged branches are not acknowledged."""
        return self[Damages].unseen
