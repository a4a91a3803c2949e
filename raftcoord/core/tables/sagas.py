"""The steps that each unfinished saga has begun, so that their undos keep the reverse order through any crash.

A coordinator records each step before it sends the prepare request. The row therefore lists every step that may have
run. It lists no step that the saga has not reached, whose participant could be down and would delay the others.

An ABORT is extended to the recorded steps, whoever proposes it. A step may receive that ABORT only when no later step
is outstanding (``find_awaited_step``). Steps only leave that list, so a node that lags waits longer, but never too
briefly.

The row ends with a COMMIT, or with the ABORT's last acknowledgement. Until then the horizon stays before the saga,
because a forgotten transaction is aborted in any order.
"""

from collections.abc import Callable, Iterable
from typing import Any, ClassVar, Final, NamedTuple, Self

from raftcoord import limits
from raftcoord.core.tables.decisions import Decide, Decisions
from raftcoord.core.tables.locks import affected_txids
from raftcoord.core.tables.lost_range import RecordLostOutcome
from raftcoord.core.tables.table import (
    CHANGED,
    UNCHANGED,
    ApplyResult,
    Command,
    CommandKind,
    RowFormat,
    Table,
    TableContent,
    Tables,
    decode_command_txid,
    format_txid,
    make_keyed_row_format,
    out_of_bounds_message,
)
from raftcoord.core.tables.version import SAGA_ORDER_VERSION
from raftcoord.types import State, TxId, Verdict

SEVERAL_COORDINATORS: Final = 0


class BegunSteps(NamedTuple):
    """The steps of a saga that may have run, in order.

    ``coordinator`` is the number in their BeginStep commands, or SEVERAL_COORDINATORS if duplicates have run the saga.
    """

    txid: TxId
    steps: tuple[str, ...]
    coordinator: int


class BeginStep(NamedTuple):
    """Record that ``step`` is about to run. It may run only if the result is CHANGED, which a repeat returns too.

    ``coordinator`` is a random positive number that identifies one run of the saga.
    """

    txid: TxId
    step: str
    coordinator: int

    def bounds_error(self, horizon_ms_max: int) -> str:
        within = len(self.step) <= limits.NAME_LENGTH_MAX and 0 < self.coordinator < 1 << 63
        return "" if within else out_of_bounds_message(self)

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        match row:
            case (_, bytes(txid), str(step), int(coordinator)) if type(coordinator) is int:
                return cls(decode_command_txid(txid), step, coordinator)
        return None


class Sagas(Table):
    """The ledger table of the sagas that are undecided, or aborted and not yet undone."""

    name = "sagas"
    rows: ClassVar[RowFormat] = make_keyed_row_format(
        name,
        ("txid",),
        key=lambda txid: (txid,),
        write=lambda saga: ((saga.txid,), saga[1:]),
        read=lambda txid, fields: BegunSteps(TxId(txid), *fields),
        called=lambda txid, *_: f"the steps of saga {format_txid(txid)}",
        since=SAGA_ORDER_VERSION,
    )

    def __init__(self, ledger: Tables, stored: TableContent) -> None:
        super().__init__(ledger, stored)
        self.by_txid: Final[dict[TxId, BegunSteps]] = {saga.txid: saga for saga in stored.rows}
        self._decisions = ledger[Decisions]

    def list_undos(self, txid: TxId) -> list[str]:
        """Return the steps of an aborted saga that are not undone yet, the next one first."""
        saga = self.by_txid.get(txid)
        decision = None if saga is None else self._decisions.open_decision(txid)
        if saga is None or decision is None:
            return []
        return [step for step in reversed(saga.steps) if step in decision.outstanding]

    def find_awaited_step(self, txid: TxId, branch: str) -> str | None:
        """Return the later step that must be undone before ``branch`` may receive the ABORT, or None."""
        saga = self.by_txid.get(txid)
        if saga is None or branch not in saga.steps:
            return None
        later = saga.steps[saga.steps.index(branch) + 1 :]
        return next((step for step in self.list_undos(txid) if step in later), None)

    def list_unfinished(self, before_ms: int) -> list[TxId]:
        """Return the sagas that keep the horizon from moving to ``before_ms``, oldest first.

        A saga whose decision was lost in a recovery does not, because only an operator could end it.
        """
        older = (txid for txid in self.by_txid if txid.ms < before_ms)
        return sorted(txid for txid in older if self._decisions.state(txid) is not State.FORGOTTEN)

    def limit_horizon(self, before_ms: int) -> int:
        return min((txid.ms for txid in self.list_unfinished(before_ms)), default=before_ms)

    def forget_before(self, bound: bytes) -> None:
        for txid in [txid for txid in self.by_txid if txid < bound]:
            self._delete(txid)

    def is_affected(self, commands: Iterable[Command]) -> bool:
        """Return whether one of ``commands`` may decide or complete a saga."""
        return any(txid in self.by_txid for command in commands for txid in affected_txids(command))

    def apply_and_clean_up(self, rule: Callable[[Any, int, int], Any], command: Command, term: int, index: int) -> Any:
        """Apply another table's ``command`` with its rule, and delete the rows of the sagas that it has finished."""
        if isinstance(command, (Decide, RecordLostOutcome)) and command.verdict is Verdict.ABORT:
            saga = self.by_txid.get(command.txid)
            if saga is not None:
                named = dict.fromkeys((*saga.steps, *command.branches))
                command = command._replace(branches=tuple(named)[: limits.BRANCHES_MAX])
        result = rule(command, term, index)
        for txid in affected_txids(command):
            decision = self._decisions.decision(txid) if txid in self.by_txid else None
            if decision is not None and (decision.verdict is Verdict.COMMIT or not decision.outstanding):
                self._delete(txid)
        return result

    def _delete(self, txid: TxId) -> None:
        del self.by_txid[txid]
        self.pending.puts.pop(txid, None)
        self.pending.deletes[txid] = None

    def _begin_step(self, command: BeginStep, term: int, index: int) -> ApplyResult:
        txid, step, coordinator = command
        known = self.by_txid.get(txid) or BegunSteps(txid, (), coordinator)
        steps = known.steps if step in known.steps else (*known.steps, step)
        if self._decisions.state(txid) is not State.UNDECIDED or len(steps) > limits.BRANCHES_MAX:
            return UNCHANGED
        if coordinator != known.coordinator:
            coordinator = SEVERAL_COORDINATORS
        self.by_txid[txid] = self.pending.puts[txid] = BegunSteps(txid, steps, coordinator)
        return CHANGED

    commands: ClassVar[dict[int, CommandKind]] = {30: CommandKind(BeginStep, _begin_step)}
