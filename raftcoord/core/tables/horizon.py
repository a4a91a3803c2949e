"""The horizon: finished transactions before it are forgotten.

It moves forwards. Only an operator can lower it (LowerHorizon), after wrong clocks have moved it into the future. The
new horizon is still above every txid that was made, so everything that was forgotten or answered with FORGOTTEN stays
forgotten.
"""

from collections.abc import Mapping
from typing import Any, ClassVar, Final, NamedTuple, Self

from raftcoord import limits
from raftcoord.core.tables.damages import Damage, Damages
from raftcoord.core.tables.decisions import Decisions
from raftcoord.core.tables.table import (
    CHANGED,
    UNCHANGED,
    ApplyResult,
    CommandKind,
    Table,
    TableChange,
    TableContent,
    TableField,
    Tables,
    out_of_bounds_message,
)
from raftcoord.core.tables.version import ClusterVersion
from raftcoord.errors import check
from raftcoord.types import TxId, txid_lower_bound

HORIZON_PSEUDO_BRANCH: Final = "horizon"
"""The branch name under which a lowered horizon is logged in the damage table.

The record is created as already acknowledged.
"""


class AdvanceHorizon(NamedTuple):
    """Move the horizon to ``before_ms`` (Unix time, ms), and forget the finished transactions before it.

    The horizon stops at an unfinished saga (sagas.py).
    """

    before_ms: int

    def bounds_error(self, horizon_ms_max: int) -> str:
        late = self.before_ms > horizon_ms_max
        return f"a horizon at {self.before_ms} ms, years ahead of this node's clock" if late else ""

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        match row:
            case (_, int(before_ms)) if type(before_ms) is int and 0 <= before_ms < 1 << 48:
                return cls(before_ms)
        return None


class LowerHorizon(NamedTuple):
    """Move the horizon back from ``was_ms`` to ``horizon_ms``, after wrong clocks advanced it too far.

    Does nothing if the horizon is no longer at ``was_ms``, or if a decision between the two times is open.
    ``horizon_ms`` must be later than every existing txid; ``repairs.lower_horizon`` chooses it. ``at_ms`` is the time
    of the proposal.
    """

    was_ms: int
    horizon_ms: int
    who: str
    at_ms: int

    def bounds_error(self, horizon_ms_max: int) -> str:
        within = self.horizon_ms < self.was_ms and 0 < len(self.who) <= limits.WHO_LENGTH_MAX
        return "" if within else out_of_bounds_message(self)

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        match row:
            case (_, int(was_ms), int(horizon_ms), str(who), int(at_ms)) if all(
                type(ms) is int and 0 <= ms <= limits.TIME_MS_MAX for ms in (was_ms, horizon_ms, at_ms)
            ):
                return cls(was_ms, horizon_ms, who, at_ms)
        return None


def _damage_record_key(command: LowerHorizon) -> TxId:
    """Return the key under which the damage table records this command."""
    return TxId.new(command.at_ms, command.was_ms.to_bytes(10, "big"))


def is_lowering(damage: Damage) -> bool:
    """Return whether ``damage`` is the record that a LowerHorizon command leaves in the damage table.

    Such a record uses the branch name "horizon". A real branch can have the same name, so other fields are checked too.
    """
    is_acknowledged_at_once = bool(damage.acknowledged_by) and not damage.settled_ms
    return damage.branch == HORIZON_PSEUDO_BRANCH and is_acknowledged_at_once and damage.txid.ms == damage.at_ms


def horizon_bound(horizon_ms: int) -> bytes:
    """Return the smallest txid that is not older than the horizon."""
    return txid_lower_bound(horizon_ms) if horizon_ms < 1 << 48 else b"\xff" * 17


class Horizon(Table):
    """Stores the horizon as Unix time in ``ms``, and notifies every table when it advances."""

    name = "horizon"
    fields: ClassVar[dict[str, TableField]] = {"horizon_ms": TableField(0)}

    def __init__(self, ledger: Tables, stored: TableContent) -> None:
        super().__init__(ledger, stored)
        self.ms: int = stored.fields.get("horizon_ms", 0)
        ledger[Decisions].bound = horizon_bound(self.ms)

    def _advance(self, command: AdvanceHorizon, term: int, index: int) -> ApplyResult:
        before_ms = min(table.limit_horizon(command.before_ms) for table in self.ledger)
        if before_ms <= self.ms:
            return UNCHANGED
        self.ms = self.pending.fields["horizon_ms"] = before_ms
        for table in self.ledger:
            table.forget_before(horizon_bound(before_ms))
        return CHANGED

    def _lower(self, command: LowerHorizon, term: int, index: int) -> ApplyResult:
        is_lower = horizon_bound(command.horizon_ms) < horizon_bound(self.ms)
        if command.was_ms != self.ms or not is_lower:
            return UNCHANGED
        if not self.ledger[Decisions].lower_horizon(horizon_bound(command.horizon_ms)):
            return UNCHANGED
        self.ms = command.horizon_ms
        self.pending = TableChange(fields={"horizon_ms": self.ms}, before=self.pending)
        what = f"the horizon was lowered from {command.was_ms} to {command.horizon_ms} ms"
        self.ledger[Damages].put(
            Damage(_damage_record_key(command), HORIZON_PSEUDO_BRANCH, what, command.at_ms, command.who)
        )
        for table in self.ledger:
            table.on_horizon_lowered(self.ledger[ClusterVersion].number, index)
        return CHANGED

    @classmethod
    def check_change(cls, before: Mapping[str, Any], change: TableChange) -> None:
        """Raise Halt if the horizon would move back without a LowerHorizon command."""
        old = before["horizon_ms"]
        new = change.fields.get("horizon_ms", old)
        check(new >= old or change.before is not None, f"the horizon would move back from {old} to {new} ms")

    commands: ClassVar[dict[int, CommandKind]] = {
        3: CommandKind(AdvanceHorizon, _advance),
        11: CommandKind(LowerHorizon, _lower),
    }
