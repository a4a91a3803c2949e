"""Damage: branches that ended differently from the decision, and who has dealt with them.

XA calls it a heuristic outcome.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, ClassVar, Final, NamedTuple, Self

from raftcoord import limits
from raftcoord.core.tables.decisions import Decisions
from raftcoord.core.tables.table import (
    CHANGED,
    UNCHANGED,
    ApplyResult,
    CommandKind,
    RowFormat,
    Table,
    TableContent,
    Tables,
    are_pairs_within_limits,
    decode_branch_pairs,
    decode_command_txid,
    format_txid,
    make_keyed_row_format,
    out_of_bounds_message,
)
from raftcoord.types import BranchesByTxid, TxId

SETTLED_REASON: Final = "its damage was acknowledged"
"""The recorded reason when a branch is closed because its damage was acknowledged."""


class Damage(NamedTuple):
    """The record of a branch that ended outside the protocol.

    ``acknowledged_by`` names the operator who handled the damage, or is "". ``settled_ms`` is the time at which a
    ``Settle`` command acknowledged the damage. It is 0 if the damage is unacknowledged or was acknowledged by an
    ``Acknowledge`` command.

    A record that ``Acknowledge`` has acknowledged is kept permanently. Its branch was marked as complete, so its COMMIT
    can be forgotten. Without the record, the branch would then receive ABORTED.
    """

    txid: TxId
    branch: str
    what: str
    at_ms: int
    acknowledged_by: str
    settled_ms: int = 0


# -- the commands -------------------------------------------------------------------------------------------------


class Heuristic(NamedTuple):
    """Record that ``branch`` of ``txid`` was ended outside the protocol.

    Its actual outcome may or may not match the decision.
    """

    txid: TxId
    branch: str
    what: str
    at_ms: int

    def bounds_error(self, horizon_ms_max: int) -> str:
        within = (
            len(self.branch) <= limits.NAME_LENGTH_MAX
            and len(self.what) <= limits.REASON_LENGTH_MAX
            and 0 <= self.at_ms <= limits.TIME_MS_MAX
        )
        return "" if within else out_of_bounds_message(self)

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        match row:
            case (_, bytes(txid), str(branch), str(what), int(at_ms)) if type(at_ms) is int:
                return cls(decode_command_txid(txid), branch, what, at_ms)
        return None


class Acknowledge(NamedTuple):
    """Acknowledge one branch's damage. Stored logs contain this command, but nodes propose Settle."""

    txid: TxId
    branch: str
    who: str
    at_ms: int

    def bounds_error(self, horizon_ms_max: int) -> str:
        within = (
            len(self.branch) <= limits.NAME_LENGTH_MAX
            and len(self.who) <= limits.WHO_LENGTH_MAX
            and 0 <= self.at_ms <= limits.TIME_MS_MAX
        )
        return "" if within else out_of_bounds_message(self)

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        match row:
            case (_, bytes(txid), str(branch), str(who), int(at_ms)) if type(at_ms) is int:
                return cls(decode_command_txid(txid), branch, who, at_ms)
        return None


class Settle(NamedTuple):
    """Record that operator ``who`` has handled the damage of the given (txid, branches) pairs.

    Unknown pairs are ignored. Outstanding branches of a COMMIT are closed. The records are deleted once the horizon
    passes them.
    """

    damages: BranchesByTxid
    who: str
    at_ms: int

    def bounds_error(self, horizon_ms_max: int) -> str:
        within = (
            are_pairs_within_limits(self.damages)
            and len(self.who) <= limits.WHO_LENGTH_MAX
            and 0 <= self.at_ms <= limits.TIME_MS_MAX
        )
        return "" if within else out_of_bounds_message(self)

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        match row:
            case (_, tuple(damages), str(who), int(at_ms)) if type(at_ms) is int:
                return cls(decode_branch_pairs(damages), who, at_ms)
        return None


# -- the table ----------------------------------------------------------------------------------------------------


def _encode_damage(damage: Damage) -> tuple[tuple[bytes, bytes], tuple[Any, ...]]:
    fields = (damage.what, damage.at_ms, damage.acknowledged_by)
    return (damage.txid, damage.branch.encode()), (*fields, damage.settled_ms) if damage.settled_ms else fields


class Damages(Table):
    """The ledger table of damage records, both acknowledged and unacknowledged, keyed by (txid, branch)."""

    name = "damages"
    rows: ClassVar[RowFormat] = make_keyed_row_format(
        name,
        ("txid", "branch"),
        key=lambda key: (key[0], key[1].encode()),
        write=_encode_damage,
        read=lambda txid, branch, fields: Damage(TxId(txid), branch.decode(), *fields),
        called=lambda txid, *_: f"the damage recorded for transaction {format_txid(txid)}",
        since=1,
    )

    def __init__(self, ledger: Tables, stored: TableContent) -> None:
        super().__init__(ledger, stored)
        self._damages: dict[tuple[TxId, str], Damage] = {(d.txid, d.branch): d for d in stored.rows}
        self.unseen = sum(not damage.acknowledged_by for damage in self._damages.values())
        """How many damaged branches are not acknowledged."""

    def all(self) -> Iterator[Damage]:
        return iter(tuple(self._damages.values()))

    def damage(self, txid: TxId, branch: str) -> Damage | None:
        return self._damages.get((txid, branch))

    def put(self, damage: Damage) -> None:
        """Record the damage, replacing an earlier record for the same branch."""
        key = (damage.txid, damage.branch)
        before = self._damages.get(key)
        self.unseen += (not damage.acknowledged_by) - (before is not None and not before.acknowledged_by)
        self._damages[key] = self.pending.puts[key] = damage

    def forget_before(self, bound: bytes) -> None:
        for key in [key for key, damage in self._damages.items() if damage.settled_ms and damage.txid < bound]:
            del self._damages[key]
            self.pending.puts.pop(key, None)
            self.pending.deletes[key] = None

    def _record_damage(self, command: Heuristic, term: int, index: int) -> ApplyResult:
        if (command.txid, command.branch) in self._damages:
            return UNCHANGED
        self.put(Damage(command.txid, command.branch, command.what, command.at_ms, ""))
        return CHANGED

    def _acknowledge(self, command: Acknowledge, term: int, index: int) -> ApplyResult:
        known = self._damages.get((command.txid, command.branch))
        if known is None or known.acknowledged_by:
            return UNCHANGED
        self.put(known._replace(acknowledged_by=command.who))
        return CHANGED

    def _acknowledge_and_close(self, command: Settle, term: int, index: int) -> ApplyResult:
        changed = False
        decisions = self.ledger[Decisions]
        for txid, branches in command.damages:
            for branch in branches:
                known = self._damages.get((txid, branch))
                if known is None:
                    continue
                if not known.acknowledged_by:
                    self.put(known._replace(acknowledged_by=command.who, settled_ms=max(1, command.at_ms)))
                    changed = True
                changed |= decisions.close(txid, (branch,), command.who, SETTLED_REASON, command.at_ms)
                changed |= decisions.complete(txid, branch)  # ``close`` ignores an ABORT's branches
        return CHANGED if changed else UNCHANGED

    commands: ClassVar[dict[int, CommandKind]] = {
        5: CommandKind(Heuristic, _record_damage),
        6: CommandKind(Acknowledge, _acknowledge),
        12: CommandKind(Settle, _acknowledge_and_close),
    }
