"""Queries for a store that has lost commits: record the loss, and finish the branches that wait because of it.

A loss is damage with the code LOSS_CODE, one record for each transaction that is known to be lost. It has two effects:

- Until an operator acknowledges it, the participant refuses new votes.
- A branch that is older than the loss is not cancelled when its outcome is forgotten, because the store may have lost
  its commit. An operator chooses its outcome.

The functions that return a Query are run like those in outcome_queries.py.
"""

from collections.abc import Sequence
from typing import Final

from raftcoord.core.outcome_queries import AppliedState, Propose, Query, abort_command, final_status, read_barrier
from raftcoord.core.participant import LOSS_ADVICE
from raftcoord.core.repairs import RECORD_UNCONFIRMED_MESSAGE, damage_limit_message
from raftcoord.core.tables.damages import LOSS_CODE, ChooseOutcome, Damages, Heuristic
from raftcoord.errors import AbortCause, LocalProtocolError, NotKnown, Overloaded, Unavailable
from raftcoord.types import State, TxId, Verdict

_LOST_TEXT: Final = f"{LOSS_CODE}its store has lost this vote or commit. {LOSS_ADVICE}"
_PREPARED_TEXT: Final = (
    f"{LOSS_CODE}its store has lost this commit, but still has the vote. Do not repair it by hand, because the "
    f"participant finishes the branch again. {LOSS_ADVICE}"
)


def is_from_replaced_store(applied: AppliedState, txid: TxId, branch: str) -> bool:
    """Return whether ``txid`` was decided before an operator gave participant ``branch`` its current store.

    The operator has then accepted that the store lacks the transaction.
    """
    binding = applied.ledger.participants.get(branch)
    decision = applied.ledger.decision(txid)
    return binding is not None and decision is not None and decision.at_ms < binding.at_ms


def report_loss(
    applied: AppliedState, branch: str, txids: Sequence[TxId], prepared: Sequence[TxId], now_ms: int, unseen_max: int
) -> Query[dict[str, int | bool]]:
    """Record the loss of each transaction that has no damage record for ``branch``. See LossReport for the result.

    An undecided transaction is aborted first. Otherwise it could commit after the operator has repaired the others.

    Raises Overloaded if the loss cannot be recorded, because ``unseen_max`` records are not acknowledged.
    """
    yield from read_barrier("nothing was recorded: this node could not confirm the damage in time; report it again")
    for txid in txids:
        if applied.ledger.damage(txid, branch) is not None or is_from_replaced_store(applied, txid, branch):
            continue
        if applied.ledger.unacknowledged_damage_count >= unseen_max:
            raise Overloaded(damage_limit_message(applied.ledger.unacknowledged_damage_count))
        try:
            if final_status(txid, applied) is None:
                reason = f"the store of {branch} has lost its vote"
                yield Propose(abort_command(applied, txid, reason, AbortCause.DECIDED_ELSEWHERE, now_ms))
            yield Propose(Heuristic(txid, branch, _PREPARED_TEXT if txid in prepared else _LOST_TEXT, now_ms))
        except NotKnown:
            raise Unavailable(RECORD_UNCONFIRMED_MESSAGE) from None
    if applied.ledger[Damages].get_losses(branch).open:
        return {"has_loss": True, "index": applied.applied_index}
    return {"has_loss": any(_has_open_damage(applied, txid, branch) for txid in txids)}


def _has_open_damage(applied: AppliedState, txid: TxId, branch: str) -> bool:
    damage = applied.ledger.damage(txid, branch)
    return damage is not None and not damage.acknowledged_by and not is_from_replaced_store(applied, txid, branch)


def choose_outcome(
    applied: AppliedState, txid: TxId, branch: str, verdict: Verdict, who: str, now_ms: int
) -> Query[None]:
    """Record the outcome that operator ``who`` has chosen for a branch of a forgotten transaction.

    No loss needs to be recorded, because a repair of the other branches can remove its evidence before the participant
    starts. Raises LocalProtocolError if the transaction is not forgotten, or if the other outcome was chosen first.
    """
    yield from read_barrier("nothing was recorded: this node could not confirm the latest decisions in time; retry")
    damage = applied.ledger.damage(txid, branch)
    if damage is None or damage.chosen is None:
        _check_forgotten(applied, txid)
        try:
            yield Propose(ChooseOutcome(txid, branch, verdict, who, now_ms))
        except NotKnown:
            raise Unavailable(RECORD_UNCONFIRMED_MESSAGE) from None
        damage = applied.ledger.damage(txid, branch)
    if damage is not None and damage.chosen is not verdict:
        raise LocalProtocolError(
            f"nothing was changed: the other outcome was already chosen for branch {branch} of transaction {txid}; "
            "correct its data by hand"
        )


def _check_forgotten(applied: AppliedState, txid: TxId) -> None:
    known = final_status(txid, applied)
    if known is None or known.state is not State.FORGOTTEN:
        raise LocalProtocolError(
            f"nothing was changed: transaction {txid} is not forgotten, so its branches get their outcome from the "
            f"ledger; see `raftcoord txn why {txid}`"
        )
    if not applied.ledger.is_old(txid):
        raise LocalProtocolError(
            f"nothing was changed: the decision of transaction {txid} was lost; record it with `raftcoord txn record`"
        )
