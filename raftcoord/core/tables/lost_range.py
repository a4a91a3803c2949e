"""The lost range: the txids whose decisions may have been lost in a recovery. Its stored name is "gap".

A cluster that has lost a majority of its nodes, or was restored from a backup, lacks the latest decisions. A
transaction without a decision may have been committed, and an abort could contradict a database. So the ledger decides
nothing for a txid in this range. Its branches stay prepared until an operator has determined the outcome and recorded
it (RecordLostOutcome).

The range begins at the horizon of the lost cluster and ends at the time of the recovery. It is written into the
snapshot from which the new cluster starts (admin/backup/recovery.py). No command changes it, and further recoveries
only extend it.
"""

from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple, Self

from raftcoord import limits
from raftcoord.core.tables.decisions import Decide, DecideResult, Decisions
from raftcoord.core.tables.table import (
    CommandKind,
    Table,
    TableChange,
    TableContent,
    TableField,
    Tables,
    are_strings,
    decode_command_txid,
    out_of_bounds_message,
)
from raftcoord.errors import check
from raftcoord.types import VERDICTS, TxId, Verdict, txid_lower_bound


class RecordLostOutcome(NamedTuple):
    """Record the outcome of a transaction in the lost range, as determined by operator ``who``.

    ``why`` gives the evidence, and ``branches`` lists the branches that must still receive a COMMIT. The first outcome
    for a txid wins. Outside the lost range the command has no effect.
    """

    txid: TxId
    verdict: Verdict
    branches: tuple[str, ...]
    who: str
    why: str
    at_ms: int

    def bounds_error(self, horizon_ms_max: int) -> str:
        if not 0 < len(self.who) <= limits.WHO_LENGTH_MAX:
            return f"an outcome of {self.txid} without the name of its operator"
        if len(self.why) > limits.REASON_LENGTH_MAX:
            return out_of_bounds_message(self)
        return self.decision.bounds_error(horizon_ms_max)

    @property
    def decision(self) -> Decide:
        """The equivalent Decide command, with the operator and the evidence as its reason."""
        reason = f"recorded by {self.who}: {self.why}"[: limits.REASON_LENGTH_MAX]
        return Decide(self.txid, self.verdict, self.branches, reason, "", self.at_ms)

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        match row:
            case (_, bytes(txid), int(verdict), branches, str(who), str(why), int(at_ms)) if (
                type(verdict) is int and verdict in VERDICTS and are_strings(branches) and type(at_ms) is int
            ):
                return cls(decode_command_txid(txid), VERDICTS[verdict], branches, who, why, at_ms)
        return None


class LostRange(NamedTuple):
    """The txids created in [``since_ms``, ``until_ms``), in Unix time. ``number`` increases with each recovery."""

    number: int
    since_ms: int
    until_ms: int


def extend_range(gap: LostRange | None, since_ms: int, until_ms: int, now_ms: int = 0) -> LostRange:
    """Return the lost range, extended to cover a recovery at ``now_ms``.

    The range gets a higher recovery number, which nodes compare to detect a peer from before the recovery
    (consensus/peers.py). The number is a timestamp, because a counter would repeat if the same backup were restored
    twice.

    Every recovery also moves the end of the range forward.
    """
    if gap is None:
        return LostRange(max(1, now_ms), since_ms, until_ms)
    return LostRange(max(gap.number + 1, now_ms), min(gap.since_ms, since_ms), max(gap.until_ms + 1, until_ms))


def _parse_range(value: Any) -> LostRange | None:
    match value:
        case None:
            return None
        case [int(number), int(since_ms), int(until_ms)] if number > 0 and 0 <= since_ms <= until_ms < 1 << 48:
            return LostRange(number, since_ms, until_ms)
    raise ValueError("not a gap")


class LostRangeTable(Table):
    """Stores the lost range in ``extent``, which is None if the cluster was never recovered."""

    name = "gap"
    fields: ClassVar[dict[str, TableField]] = {
        "gap": TableField(None, epoch=lambda gap: gap.number, write=lambda gap: gap and list(gap), read=_parse_range)
    }

    def __init__(self, ledger: Tables, stored: TableContent) -> None:
        super().__init__(ledger, stored)
        self.extent: LostRange | None = stored.fields.get("gap")
        if self.extent is not None:
            ledger[Decisions].gap = (txid_lower_bound(self.extent.since_ms), txid_lower_bound(self.extent.until_ms))

    def _record_outcome(self, command: RecordLostOutcome, term: int, index: int) -> DecideResult:
        return self.ledger[Decisions].record_lost_outcome(command.decision, term, index)

    @classmethod
    def check_change(cls, before: Mapping[str, Any], change: TableChange) -> None:
        """Raise Halt on any change, because only a recovery may modify the lost range."""
        check(not change.fields, "the lost range would be changed while the cluster runs")

    commands: ClassVar[dict[int, CommandKind]] = {13: CommandKind(RecordLostOutcome, _record_outcome, since=4)}
