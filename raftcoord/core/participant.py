"""The participant state machine, which defines how a branch handles each request in each state.

This module performs no I/O. A branch is in one of five states:

    UNKNOWN     there is no record, and the txid is too recent for its record to have been deleted
    PREPARED    the yes vote is stored durably. This state survives timeouts and restarts
    COMMITTED   the changes are permanent. The record is kept for the retention period to detect duplicates
    ABORTED     the branch was rolled back, or has a tombstone. The record is kept for the retention period
    EXPIRED     there is no record, and the txid is so old that its record may have been deleted

                       prepare             commit               abort
        UNKNOWN        decide a vote       raise NotPrepared    leave a tombstone
        PREPARED       vote as before      commit it            undo it
        COMMITTED      refuse              done already         raise AlreadyCommitted
        ABORTED        refuse              raise NotPrepared    done already
        EXPIRED        refuse              raise NotPrepared    leave a tombstone

A tombstone records an abort that arrived before its prepare request, so that the late request is refused.

Theory of operation. The less obvious rules have these reasons:

- UNKNOWN, prepare: only a yes vote is recorded. A no or a read-only vote leaves nothing behind, so the state
  stays UNKNOWN.
- PREPARED, prepare: the first answer may have been lost, so the same payload gets the same yes. Another payload under
  the same txid is a mistake of the caller; a yes would promise something that was never prepared.
- COMMITTED or ABORTED, prepare: a finished txid never runs again. A repeat would move the money twice.
- UNKNOWN, commit: this is never reported as success. If one side has lost its branch and says "done" while the other
  side pays, money is created.
- ABORTED, commit: the outcome contradicts the one that this branch got before. Nothing changes, and an
  operator must look.
- COMMITTED, abort: the same contradiction. It also happens without a fault: a branch that asks for its outcome while
  COMMIT is being delivered may get ABORTED, if the transaction has been forgotten since.
- UNKNOWN, abort: the prepare request may still arrive. The tombstone refuses it.
- EXPIRED, prepare: records are deleted by the age of their txid, so this txid may have run.

For the retention a tombstone refuses prepare and commit, and acknowledges abort. After that EXPIRED does the same.
"""

import enum
from typing import Final, NamedTuple

from raftcoord.errors import RaftcoordError
from raftcoord.types import TxId, Vote

__all__ = ["TABLE", "Action", "Ask", "BranchState", "Rule"]

STOPPING: Final = "stopping"
"""The detail key of the ``unavailable`` error with which a stopping instance returns a request."""

REFUSAL: Final = "refusal"
"""The detail key of a failed prepare's error that holds the vote of a RefusedButPrepared."""

AWAITS_LATER_STEP: Final = "awaits_later_step"
"""The detail key of the ``unavailable`` error with which a node withholds the abort of a saga's step."""

IS_DELIVERED: Final = "is_delivered"
"""The detail key of the ``unavailable`` error with which a node withholds an outcome that the nodes deliver."""

TOOK_MS: Final = "took_ms"
"""The detail key of a failed outcome's error with the time for which it has occupied the instance, if that is known."""

FAILING_OUTCOME_SECTION: Final = "'A confirm that always fails' in the troubleshooting guide"
LOSS_ADVICE: Final = (
    "More may be lost than is listed, so compare the whole store before you acknowledge this; see 'A store has lost "
    "commits' in the manual"
)
COPY_ADVICE: Final = (
    "If its data is a copy, never connect it to that cluster, which would send it real requests; see 'Copy a database "
    "to staging' in the manual"
)
"""Precedes the remedy for a state that belongs to another cluster. The nodes cannot tell a copy from its original."""

FAILING_OUTCOME_ADVICE: Final = (
    "Unless the error asks for a repair, do not make its change by hand, or the retry makes it again; see "
    f"{FAILING_OUTCOME_SECTION}"
)
"""The advice for a failing commit or abort, whose next retry could repeat a manual repair."""


class ParticipantFailed(RaftcoordError):
    """A participant raised an unexpected error. The branch may or may not be prepared."""


class RefusedButPrepared(ParticipantFailed):
    """A step has voted no, but its branch stays prepared. It accepts another prepare, and needs an abort."""

    def __init__(self, vote: Vote) -> None:
        super().__init__(f"the step was refused, and is undone unless a retry succeeds: {vote.reason}")
        self.vote = vote


class BranchState(enum.Enum):
    """The state of a transaction at one participant."""

    UNKNOWN = "unknown"
    """There is no record, and the txid is too recent for its record to have been deleted."""
    PREPARED = "prepared"
    """The yes vote is stored durably. Only a commit or an abort ends this state."""
    COMMITTED = "committed"
    """The branch's changes are permanent."""
    ABORTED = "aborted"
    """The branch was rolled back, or was aborted before its prepare request arrived."""
    EXPIRED = "expired"
    """There is no record, and the txid is so old that its record may have been deleted."""


class Ask(enum.Enum):
    """A request to a participant."""

    PREPARE = "prepare"
    """Vote on a payload."""
    COMMIT = "commit"
    """The transaction is committed."""
    ABORT = "abort"
    """The transaction is aborted."""


class Action(enum.Enum):
    """The participant's action. Every change of state must be durable before the participant answers."""

    VOTE = "decide a vote"
    """Vote on the payload. A yes vote is recorded and prepares the branch; other votes leave the state unchanged."""
    VOTE_AGAIN = "vote as before"
    """Vote yes if the payload matches the prepared payload, and no otherwise. The state does not change."""
    REFUSE = "refuse"
    """Vote no, because the transaction has already finished or is too old."""
    COMMIT = "commit it"
    """Make the prepared changes permanent."""
    UNDO = "undo it"
    """Roll back the prepared changes."""
    TOMBSTONE = "leave a tombstone"
    """Record the abort, so that a late prepare request is refused."""
    DONE = "done already"
    """Acknowledge the request without changing the state."""
    NOT_PREPARED = "raise NotPrepared"
    """Raise NotPrepared without changing the state."""
    ALREADY_COMMITTED = "raise AlreadyCommitted"
    """Raise AlreadyCommitted without changing the state."""


class Rule(NamedTuple):
    """The action to take for a request, and the resulting state."""

    action: Action
    next: BranchState


TABLE: Final[dict[tuple[BranchState, Ask], Rule]] = {
    (BranchState.UNKNOWN, Ask.PREPARE): Rule(Action.VOTE, BranchState.PREPARED),
    (BranchState.UNKNOWN, Ask.COMMIT): Rule(Action.NOT_PREPARED, BranchState.UNKNOWN),
    (BranchState.UNKNOWN, Ask.ABORT): Rule(Action.TOMBSTONE, BranchState.ABORTED),
    (BranchState.PREPARED, Ask.PREPARE): Rule(Action.VOTE_AGAIN, BranchState.PREPARED),
    (BranchState.PREPARED, Ask.COMMIT): Rule(Action.COMMIT, BranchState.COMMITTED),
    (BranchState.PREPARED, Ask.ABORT): Rule(Action.UNDO, BranchState.ABORTED),
    (BranchState.COMMITTED, Ask.PREPARE): Rule(Action.REFUSE, BranchState.COMMITTED),
    (BranchState.COMMITTED, Ask.COMMIT): Rule(Action.DONE, BranchState.COMMITTED),
    (BranchState.COMMITTED, Ask.ABORT): Rule(Action.ALREADY_COMMITTED, BranchState.COMMITTED),
    (BranchState.ABORTED, Ask.PREPARE): Rule(Action.REFUSE, BranchState.ABORTED),
    (BranchState.ABORTED, Ask.COMMIT): Rule(Action.NOT_PREPARED, BranchState.ABORTED),
    (BranchState.ABORTED, Ask.ABORT): Rule(Action.DONE, BranchState.ABORTED),
    (BranchState.EXPIRED, Ask.PREPARE): Rule(Action.REFUSE, BranchState.EXPIRED),
    (BranchState.EXPIRED, Ask.COMMIT): Rule(Action.NOT_PREPARED, BranchState.EXPIRED),
    (BranchState.EXPIRED, Ask.ABORT): Rule(Action.TOMBSTONE, BranchState.ABORTED),
}
"""The rule for each request in each state."""

_REFUSALS: Final = {
    BranchState.COMMITTED: "is already committed here and never runs twice: use a new txid",
    BranchState.ABORTED: "is already aborted here and never runs again: use a new txid",
    BranchState.EXPIRED: (
        "is older than what this participant remembers, so it may have run already: use a new txid only if you know "
        "that it has not"
    ),
}

_NOT_PREPARED: Final = {
    BranchState.UNKNOWN: "it was never prepared here, or its record is lost",
    BranchState.ABORTED: "it was aborted here",
    BranchState.EXPIRED: "it is not prepared here, and too old for a record of how it ended",
}


def state_without_record(txid: TxId, forgotten: bytes, now_ms: int, retention_ms: int) -> BranchState:
    """Return EXPIRED if the record of ``txid`` may have been deleted, else UNKNOWN.

    ``forgotten`` is the greatest txid whose record was deleted, or b"". It is checked in addition to ``now_ms`` (Unix
    time), so that setting a clock back cannot make an old txid acceptable again.
    """
    if txid <= forgotten or txid.ms < now_ms - retention_ms:
        return BranchState.EXPIRED
    return BranchState.UNKNOWN


def refusal(state: BranchState, txid: TxId) -> str:
    """Return the reason for voting no on a prepare request for a branch in ``state``.

    Call this only when the participant's action is REFUSE.
    """
    return f"transaction {txid} {_REFUSALS[state]}"


def payload_mismatch_reason(txid: TxId) -> str:
    """Return the reason for voting no when ``txid`` is already prepared with another payload.

    This case arises only when the participant's action is VOTE_AGAIN.
    """
    return f"transaction {txid} is already prepared here with another payload: use a new txid for another payload"


def accept_loss_command(name: str) -> str:
    """Return the command that lets participant ``name`` vote again after its store has lost commits."""
    return f"raftcoord txn acknowledge --all --of {name} --as YOUR-NAME"


def finish_command(txid: TxId, branch: str) -> str:
    """Return the command that chooses the outcome of a forgotten branch."""
    return f"raftcoord txn finish {txid} {branch} committed|aborted --as YOUR-NAME --why REASON"


def release_command(name: str, txid: TxId) -> str:
    """Return the command that lets a held branch of participant ``name`` finish."""
    return f"raftcoord participant finish {name} {txid} --repaired|--call-again --as YOUR-NAME --why REASON"


def not_prepared_message(state: BranchState, txid: TxId) -> str:
    """Return the NotPrepared message for a branch that cannot commit and needs an operator's attention."""
    return (
        f"told to commit transaction {txid}, but {_NOT_PREPARED[state]}; nothing was changed. "
        f"Compare the branches: raftcoord txn show {txid}"
    )


def already_committed_message(txid: TxId) -> str:
    """Return the AlreadyCommitted message for an abort of a committed branch."""
    return (
        f"told to abort transaction {txid}, but it is committed here; nothing was changed. "
        f"Compare with the ledger: raftcoord txn show {txid}"
    )
