"""Repairs by operators: damaged branches, lost branches, and a horizon that wrong clocks have moved.

Damage is a branch that ended differently from the decision. It is recorded once, and stays listed until an operator has
acknowledged it and it is older than the horizon. By acknowledging it the operator confirms that the branch is dealt
with, so the ledger no longer waits for that branch. An operator can also close outstanding branches that will never
come back. No outcome changes, and no unacknowledged damage is deleted.

Every client may report damage. So only branches of recorded decisions are accepted, and their number is limited.

Why records can be deleted: to close a branch of a COMMIT, or to acknowledge its damage, also closes it in the decision,
which is then kept permanently (tables/decisions.py). If the branch is prepared after all, it still gets COMMIT. An
ABORT needs no record, because its branches may be aborted at any time. To close one of those counts as its
acknowledgement, and releases the locks that the transaction holds for it. In a saga, the earlier steps are then undone.

The functions that return a Query are run like those in outcome_queries.py.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from raftcoord import limits
from raftcoord.core.outcome_queries import (
    AppliedState,
    Propose,
    Query,
    check_has_branch,
    is_recorded_by_operator,
    read_barrier,
)
from raftcoord.core.participant import FAILING_OUTCOME_ADVICE
from raftcoord.core.tables.audit_log import AuditEntry
from raftcoord.core.tables.damages import Damage, Heuristic, Settle
from raftcoord.core.tables.decisions import Close, Complete
from raftcoord.core.tables.horizon import LowerHorizon, is_lowering
from raftcoord.core.tables.sagas import Sagas
from raftcoord.core.tables.table import ApplyResult
from raftcoord.errors import InDoubt, LocalProtocolError, NotKnown, NotYet, Overloaded, Unavailable
from raftcoord.limits import ClockBounds
from raftcoord.types import BranchesByTxid, NodeName, TxId, Verdict

RECORD_UNCONFIRMED_MESSAGE: Final = "no majority has confirmed the record in time; it is safe to repeat the request"
_CLOSE_UNCONFIRMED_MESSAGE: Final = (
    "no majority has confirmed in time that the branches are closed; it is safe to repeat the request"
)
_NOT_ACKNOWLEDGED: Final = "nothing was acknowledged: this node could not confirm the damage in time; retry"


def list_damages(applied: AppliedState, txid: TxId | None) -> list[Damage]:
    """Return the damage records of ``txid``, or of all transactions if it is None.

    Unacknowledged records come first. Each of the two groups is sorted newest first.
    """
    found = [damage for damage in applied.ledger.damages() if txid is None or damage.txid == txid]
    found.sort(key=lambda damage: (bool(damage.acknowledged_by), -damage.at_ms, damage.txid, damage.branch))
    return found


def damage_limit_message(unseen: int) -> str:
    """Return the error message for reaching the limit of unacknowledged damage records."""
    return (
        f"{unseen} damaged branches are not acknowledged, which is the limit, so no more are recorded: list them with "
        "raftcoord txn ls --heuristic, and acknowledge those that are dealt with (raftcoord txn acknowledge)"
    )


def report_damage(
    applied: AppliedState, txid: TxId, branch: str, what: str, now_ms: int, unseen_max: int
) -> Query[None]:
    """Record damage, unless the branch already has a damage record.

    Raises Overloaded if the number of unacknowledged records has reached ``unseen_max``.

    The report is checked after a read barrier. A lagging node may still hold a decision that the cluster has completed
    and forgotten. Without the barrier, the node could wrongly record a branch of that decision as damaged.
    """
    if applied.ledger.damage(txid, branch) is None:
        yield from read_barrier(
            "nothing was recorded: this node could not confirm the decision in time; report it again"
        )
    if applied.ledger.damage(txid, branch) is None:
        _check_report(applied, txid, branch, unseen_max)
        yield from _propose_damage_command(Heuristic(txid, branch, what, now_ms), txid)


def _check_report(applied: AppliedState, txid: TxId, branch: str, unseen_max: int) -> None:
    ledger = applied.ledger
    decision = ledger.decision(txid)
    if decision is None:
        raise LocalProtocolError(
            f"transaction {txid} is {ledger.state(txid)}, and only branches of known decisions can be damaged"
        )
    # A decision may omit a damaged branch. An ABORT names only the branches that may have prepared. An operator's
    # COMMIT names only the branches that the operator knew of.
    may_be_any = decision.verdict is Verdict.ABORT or is_recorded_by_operator(decision, applied)
    if not may_be_any:
        check_has_branch(decision, branch)
    of_it = sum(damage.txid == txid for damage in ledger.damages()) if may_be_any else 0
    if of_it >= limits.BRANCHES_MAX:
        raise LocalProtocolError(f"{of_it} branches of transaction {txid} are already damaged, which is the limit")
    if ledger.unacknowledged_damage_count >= unseen_max:
        raise Overloaded(damage_limit_message(ledger.unacknowledged_damage_count))


def record_audit_entry(what: str, who: str, now_ms: int, random_bytes: bytes, why: str = "") -> Query[None]:
    """Record an operator's action in the audit log, on a best-effort basis.

    An unconfirmed entry is not an error, because the action has already taken effect.
    """
    with suppress(NotKnown):
        yield Propose(AuditEntry(TxId.new(now_ms, random_bytes), who, what, why))


def require_audit_entry(what: str, who: str, now_ms: int, random_bytes: bytes, why: str) -> Query[None]:
    """Record an operator's action in the audit log. Raises Unavailable if the entry is not confirmed in time."""
    try:
        yield Propose(AuditEntry(TxId.new(now_ms, random_bytes), who, what, why))
    except NotKnown:
        raise Unavailable("no majority has confirmed the entry in the audit log; check `raftcoord status`") from None


def acknowledge(applied: AppliedState, txid: TxId, branch: str, who: str, now_ms: int) -> Query[Damage]:
    """Record that ``who`` has dealt with the damage, and stop waiting for that branch. Returns the recorded damage."""
    yield from read_barrier(_NOT_ACKNOWLEDGED)
    if applied.ledger.damage(txid, branch) is not None:
        yield from _propose_damage_command(Settle(((txid, (branch,)),), who, now_ms), txid)
    damage = applied.ledger.damage(txid, branch)
    if damage is None:  # never recorded, or acknowledged earlier and since forgotten
        raise LocalProtocolError(
            f"no damage is recorded for branch {branch!r} of transaction {txid}; list it with raftcoord txn "
            "ls --heuristic"
        )
    return damage


def acknowledge_all(
    applied: AppliedState, branch: str | None, upto_ms: int, who: str, now_ms: int
) -> Query[tuple[int, int]]:
    """Acknowledge up to BRANCHES_SETTLED_MAX damage records.

    If ``branch`` is given, only the records with that branch name are acknowledged. Damage reported after ``upto_ms``
    is skipped, because the operator has not seen it.

    Returns the number of records acknowledged and the number of matching records that remain.
    """

    def matching_damage() -> list[Damage]:
        return [
            damage
            for damage in applied.ledger.damages()
            if not damage.acknowledged_by and damage.at_ms <= upto_ms and branch in (None, damage.branch)
        ]

    yield from read_barrier(_NOT_ACKNOWLEDGED)
    portion = matching_damage()[: limits.BRANCHES_SETTLED_MAX]
    if portion:
        pairs = tuple((damage.txid, (damage.branch,)) for damage in portion)
        yield from _propose_damage_command(Settle(pairs, who, now_ms), portion[0].txid)
    return len(portion), len(matching_damage())


def _propose_damage_command(command: Heuristic | Settle, txid: TxId) -> Query[None]:
    try:
        yield Propose(command)
    except NotKnown:
        raise InDoubt(txid, RECORD_UNCONFIRMED_MESSAGE) from None


# -- closing ------------------------------------------------------------------------------------------------------


def close_branches(
    applied: AppliedState,
    branches: BranchesByTxid,
    who: str,
    why: str,
    now_ms: int,
    is_connected: Callable[[str], bool],
) -> Query[int]:
    """Stop waiting for permanently lost branches, and return how many of them are closed.

    If any branch must not be closed, LocalProtocolError is raised and nothing changes. Branches that acknowledge in the
    meantime stay as they are.
    """
    yield from read_barrier("nothing was closed: this node could not confirm the decisions in time; retry")
    committed, aborted = _select_branches_to_close(applied, branches, is_connected)
    try:
        if committed:
            yield Propose(Close(committed, who, why, now_ms))
        if aborted:
            yield Propose(Complete(aborted))
    except NotKnown:
        raise Unavailable(_CLOSE_UNCONFIRMED_MESSAGE) from None
    return sum(_count_closed(applied, txid, names) for txid, names in branches) + sum(
        len(names) for _, names in aborted
    )


def _select_branches_to_close(
    applied: AppliedState, branches: BranchesByTxid, is_connected: Callable[[str], bool]
) -> tuple[BranchesByTxid, BranchesByTxid]:
    """Return the outstanding branches, split into committed and aborted ones.

    Raises LocalProtocolError if a branch must not be closed.
    """
    left: dict[Verdict, list[tuple[TxId, tuple[str, ...]]]] = {Verdict.COMMIT: [], Verdict.ABORT: []}
    for txid, names in branches:
        decision = applied.ledger.decision(txid)
        if decision is None:
            raise LocalProtocolError(
                f"transaction {txid} is {applied.ledger.state(txid)}: it is not decided, so there is nothing to close"
            )
        for name in names:
            check_has_branch(decision, name)
            is_undo = name in applied.ledger[Sagas].list_undos(txid)  # it delays the earlier steps
            if name in decision.outstanding and is_connected(name) and not is_undo:
                raise LocalProtocolError(
                    f"participant {name!r} is connected, so its branches are not lost: it gets the outcome. If it "
                    f"keeps failing, `raftcoord txn why {txid}` shows the cause. {FAILING_OUTCOME_ADVICE}"
                )
        outstanding = tuple(name for name in names if name in decision.outstanding)
        if outstanding:
            left[decision.verdict].append((txid, outstanding))
    return tuple(left[Verdict.COMMIT]), tuple(left[Verdict.ABORT])


def _count_closed(applied: AppliedState, txid: TxId, names: tuple[str, ...]) -> int:
    decision = applied.ledger.decision(txid)
    closed = {closing.branch for closing in decision.closed} if decision else set()
    return len(closed.intersection(names))


# -- the horizon --------------------------------------------------------------------------------------------------

_HORIZON_UNCONFIRMED_MESSAGE: Final = (
    "no majority has confirmed the lowered horizon in time; check it with raftcoord doctor"
)


def lower_horizon(
    applied: AppliedState,
    offsets: Mapping[NodeName, int | None],
    who: str,
    after_ms: int,
    now_ms: int,
    clocks: ClockBounds,
) -> Query[LowerHorizon]:
    """Lower a horizon that wrong clocks have moved into the future. Runs at the leader; returns the recorded command.

    While the horizon is in the future, every new txid is refused, and finished transactions are forgotten at once.
    Without an operator that ends only when the clocks reach the horizon. Why it is safe to lower it:

    - A forgotten transaction may have been reported as FORGOTTEN, and a branch may have rolled back because of that. So
      no txid that was ever used may become undecided again: it could then be committed.
    - Nodes begin no txid that is more than ``future_ms_max`` ahead of their clocks. The new horizon is therefore the
      latest clock of all nodes plus ``future_ms_max`` and ``spread_ms_max``. All used txids are below it and stay
      forgotten, and txids made a few minutes later are accepted.
    - Every node must have reported its clock, and the clocks must agree. A clock that is still wrong would move the
      horizon too little or too much.
    - A client whose clock was further ahead may have made later txids. The nodes cannot know that, so the operator
      gives the latest such time as ``after_ms``. An open decision beyond the new horizon reveals such a client; then
      this raises an error.
    - A lowering without ``after_ms`` could go below the time that was given for an earlier one. So each lowering after
      the first needs ``after_ms``.

    ``offsets``: how far the clock of each other node is ahead (ms). Raises NotYet if one is unknown or wrong,
    LocalProtocolError if the horizon must not be lowered.
    """
    was_ms = applied.ledger.horizon_ms
    ahead_ms = _max_clock_offset_ms(offsets, clocks.spread_ms_max)
    lowest_ms = now_ms + ahead_ms + clocks.used_ahead_ms_max
    horizon_ms = max(lowest_ms, after_ms + 1)
    if was_ms <= horizon_ms:
        if was_ms <= now_ms:
            why = "is not in the future"
        elif was_ms <= lowest_ms:
            why = f"cannot be closer to the clocks, which reach it within {(was_ms - now_ms) // 1000 + 1} s"
        else:
            why = "is not later than the time given with --after"
        raise LocalProtocolError(f"the horizon {why}, so there is nothing to lower; nothing was changed")
    if not after_ms and any(is_lowering(damage) for damage in applied.ledger.damages()):
        raise LocalProtocolError(
            "the horizon was lowered before (raftcoord audit-log), and without --after a forgotten txid could become "
            "undecided; nothing was changed. Wait until the clocks reach the horizon, or give --after with the latest "
            "time that any clock of a machine with programs has shown"
        )
    late_ms = max((each.txid.ms for each in applied.ledger.open_decisions() if each.txid.ms < was_ms), default=0)
    if late_ms >= horizon_ms:
        raise LocalProtocolError(
            f"an open decision was made by a clock that showed {late_ms} ms (Unix time), ahead of all nodes, and "
            "others may have been, too; give a time after it, or let that decision complete. Nothing was changed"
        )
    command = LowerHorizon(was_ms, horizon_ms, who, now_ms)
    try:
        done: ApplyResult = yield Propose(command)
    except NotKnown:
        raise Unavailable(_HORIZON_UNCONFIRMED_MESSAGE) from None
    # After a change of leader, the result may be that of a second copy of the command.
    if not done.changed and applied.ledger.horizon_ms != horizon_ms:
        raise LocalProtocolError("the horizon has moved, or a decision was made beyond it; nothing was changed")
    return command


def _max_clock_offset_ms(offsets: Mapping[NodeName, int | None], spread_ms_max: int) -> int:
    """Return how far the fastest clock is ahead of the leader's (ms), or 0 if none is ahead.

    Raises NotYet if an offset is unknown, or exceeds ``spread_ms_max`` in either direction.
    """
    known = {name: offset for name, offset in offsets.items() if offset is not None}
    for name in sorted(offsets.keys() - known):
        raise NotYet(
            f"the clock of node {name} is not known, and nothing was changed; all nodes must be running, so start it "
            f"first (start its service, or without one: raftcoord node start {name})"
        )
    for name, offset in known.items():
        if abs(offset) > spread_ms_max:
            raise NotYet(
                f"the clock of node {name} is more than {spread_ms_max // 1000} s from the leader's; set the clocks "
                "right first (raftcoord doctor shows which one is wrong)"
            )
    return max([0, *known.values()])
