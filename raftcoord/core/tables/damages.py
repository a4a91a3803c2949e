"""Damage: branches that ended differently from the decision, and who has dealt with them.

XA calls it a heuristic outcome.
"""

from collections.abc import Iterator, Mapping
from typing import Any, ClassVar, Final, NamedTuple, Self

from raftcoord import limits
from raftcoord.core.tables.commits import Commits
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
from raftcoord.core.tables.version import LOSSES_VERSION, ClusterVersion
from raftcoord.types import VERDICTS, BranchesByTxid, TxId, Verdict

SETTLED_REASON: Final = "its damage was acknowledged"
"""The recorded reason when a branch is closed because its damage was acknowledged."""

LOSS_CODE: Final = "lost: "
"""The start of the description of damage that shows a store to have lost commits; see core/losses.py.

It is a part of the stored format. Every cluster version can store it, unlike a new field.
"""

_CHOSEN_TEXT: Final = "its outcome was forgotten, and an operator has chosen one"


class Damage(NamedTuple):
    """The record of a branch that ended outside the protocol.

    ``acknowledged_by`` names the operator who handled the damage, or is "". ``settled_ms`` is the time at which a
    ``Settle`` command acknowledged the damage. It is 0 if the damage is unacknowledged or was acknowledged by an
    ``Acknowledge`` command.

    A record that ``Acknowledge`` has acknowledged is kept permanently. Its branch was marked as complete, so its COMMIT
    can be forgotten. Without the record, the branch would then receive ABORTED. From LOSSES_VERSION, a loss is
    kept permanently too, and so is a record with ``chosen``, the outcome that an operator has chosen for the branch.
    """

    txid: TxId
    branch: str
    what: str
    at_ms: int
    acknowledged_by: str
    settled_ms: int = 0
    chosen: Verdict | None = None

    @property
    def is_loss(self) -> bool:
        """Whether the branch's store has lost commits."""
        return self.what.startswith(LOSS_CODE)


class Losses(NamedTuple):
    """A summary of one branch's damage records that are losses.

    Attributes:
        total: The number of records.
        open: The transactions whose loss is not acknowledged, oldest first.
        latest_ms: When the latest loss was recorded, or 0.
    """

    total: int = 0
    open: tuple[TxId, ...] = ()
    latest_ms: int = 0


_NO_LOSSES: Final = Losses()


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


class ChooseOutcome(NamedTuple):
    """Record the outcome that operator ``who`` has chosen for one branch of a forgotten transaction.

    The first choice wins. The transaction stays forgotten for its other branches, and for clients.
    """

    txid: TxId
    branch: str
    verdict: Verdict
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
            case (_, bytes(txid), str(branch), int(verdict), str(who), int(at_ms)) if (
                type(verdict) is int and verdict in VERDICTS and type(at_ms) is int
            ):
                return cls(decode_command_txid(txid), branch, VERDICTS[verdict], who, at_ms)
        return None


# -- the table ----------------------------------------------------------------------------------------------------


def _encode_damage(damage: Damage) -> tuple[tuple[bytes, bytes], tuple[Any, ...]]:
    fields: tuple[Any, ...] = (damage.what, damage.at_ms, damage.acknowledged_by)
    if damage.chosen is not None:
        fields += (damage.settled_ms, int(damage.chosen))
    elif damage.settled_ms:
        fields += (damage.settled_ms,)
    return (damage.txid, damage.branch.encode()), fields


def _decode_damage(txid: bytes, branch: bytes, fields: tuple[Any, ...]) -> Damage:
    damage = Damage(TxId(txid), branch.decode(), *fields)
    return damage if damage.chosen is None else damage._replace(chosen=Verdict(damage.chosen))


def _summarize(losses: list[Damage]) -> Losses:
    still_open = sorted(damage.txid for damage in losses if not damage.acknowledged_by)
    return Losses(len(losses), tuple(still_open), max(damage.at_ms for damage in losses))


class Damages(Table):
    """The ledger table of damage records, both acknowledged and unacknowledged, keyed by (txid, branch)."""

    name = "damages"
    rows: ClassVar[RowFormat] = make_keyed_row_format(
        name,
        ("txid", "branch"),
        key=lambda key: (key[0], key[1].encode()),
        write=_encode_damage,
        read=_decode_damage,
        called=lambda txid, *_: f"the damage recorded for transaction {format_txid(txid)}",
        since=1,
    )

    def __init__(self, ledger: Tables, stored: TableContent) -> None:
        super().__init__(ledger, stored)
        self._damages: dict[tuple[TxId, str], Damage] = {(d.txid, d.branch): d for d in stored.rows}
        self.unseen = sum(not damage.acknowledged_by for damage in self._damages.values())
        """How many damaged branches are not acknowledged."""
        self._losses: dict[str, Losses] | None = None
        """The summaries by branch, or None after a change."""

    def all(self) -> Iterator[Damage]:
        return iter(tuple(self._damages.values()))

    def damage(self, txid: TxId, branch: str) -> Damage | None:
        return self._damages.get((txid, branch))

    def get_losses(self, branch: str) -> Losses:
        """Return the summary of the losses of ``branch``."""
        return self.get_all_losses().get(branch, _NO_LOSSES)

    def get_all_losses(self) -> Mapping[str, Losses]:
        """Return the summary of each branch that has a loss."""
        if self._losses is None:
            by_branch: dict[str, list[Damage]] = {}
            for damage in self._damages.values():
                if damage.is_loss:
                    by_branch.setdefault(damage.branch, []).append(damage)
            self._losses = {branch: _summarize(losses) for branch, losses in by_branch.items()}
        return self._losses

    def put(self, damage: Damage) -> None:
        """Record the damage, replacing an earlier record for the same branch."""
        key = (damage.txid, damage.branch)
        before = self._damages.get(key)
        self.unseen += (not damage.acknowledged_by) - (before is not None and not before.acknowledged_by)
        self._damages[key] = self.pending.puts[key] = damage
        if damage.is_loss:
            self._losses = None

    def forget_before(self, bound: bytes) -> None:
        for key in [key for key, damage in self._damages.items() if damage.settled_ms and damage.txid < bound]:
            if self._damages.pop(key).is_loss:
                self._losses = None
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
                    self._settle(known, command)
                    changed = True
                changed |= decisions.close(txid, (branch,), command.who, SETTLED_REASON, command.at_ms)
                changed |= decisions.complete(txid, branch)  # ``close`` ignores an ABORT's branches
        return CHANGED if changed else UNCHANGED

    def _settle(self, damage: Damage, command: Settle) -> None:
        is_kept_loss = damage.is_loss and self.ledger[ClusterVersion].number >= LOSSES_VERSION
        is_kept = is_kept_loss or damage.chosen is not None
        self.put(damage._replace(acknowledged_by=command.who, settled_ms=0 if is_kept else max(1, command.at_ms)))
        if is_kept_loss:
            self.ledger[Commits].discard(damage.branch, damage.txid)

    def _choose_outcome(self, command: ChooseOutcome, term: int, index: int) -> ApplyResult:
        txid, branch, verdict, who, at_ms = command
        known = self._damages.get((txid, branch)) or Damage(txid, branch, _CHOSEN_TEXT, at_ms, who)
        if known.chosen is not None:
            return UNCHANGED
        self.put(known._replace(settled_ms=0, chosen=verdict))
        return CHANGED

    commands: ClassVar[dict[int, CommandKind]] = {
        5: CommandKind(Heuristic, _record_damage),
        6: CommandKind(Acknowledge, _acknowledge),
        12: CommandKind(Settle, _acknowledge_and_close),
        28: CommandKind(ChooseOutcome, _choose_outcome, since=LOSSES_VERSION),
    }
