"""Builds a participant's no votes, each with the appropriate abort cause.

The ledger stores the reason, so raftcoord puts no value of the payload into it.

Below cluster version 6, the ledger stores only the reason; see _internal/abort_reasons.py before you reword one.
"""

import json
import logging
from typing import Final

from raftcoord._internal.abort_reasons import LATE_PREPARE_REASON, retryable_reason
from raftcoord._internal.logs.sanitize import sanitize
from raftcoord.api.payloads import ResultTooLarge
from raftcoord.core import participant as table
from raftcoord.core.participant import BranchState
from raftcoord.databases.error_descriptions import describe_error, describe_violation, quote_error
from raftcoord.errors import AbortCause, RaftcoordError, validate_code
from raftcoord.participants.interface import ParticipantFailed
from raftcoord.types import TxId, Vote, VoteKind

_log: Final = logging.getLogger("raftcoord.participants")
_REFUSAL_PREFIX: Final = "no:"


class VoteNo(Exception):
    """Raised by a participant to vote no.

    Args:
        reason: The explanation that is returned to the client.
        code: A machine-readable reason, such as ``sold-out``, of up to 40 letters, digits, ``.``, ``_`` and ``-``.
        cause: Pass ``AbortCause.UNAVAILABLE`` if the request may succeed later, so that ``Client.run`` retries it.
    """

    # For subclasses that do not call __init__.
    code: str | None = None
    cause: AbortCause = AbortCause.VOTED_NO

    def __init__(self, reason: str = "", code: str | None = None, *, cause: AbortCause = AbortCause.VOTED_NO) -> None:
        super().__init__(reason)
        self.cause = AbortCause(cause)
        if validate_code(code):
            self.code = code


def refusal_vote(refusal: VoteNo, participant: str) -> Vote:
    """Return the no vote for a VoteNo that one of ``participant``'s functions raised."""
    if refusal.__cause__ is not None:  # such as a validator's exception, whose text the reason omits
        _log.info("participant %s votes no because of %s", participant, sanitize(quote_error(refusal.__cause__)))
    reason = str(refusal) or f"participant {participant} gave no reason"
    vote = Vote.no(reason, cause=refusal.cause)
    return vote._replace(code=refusal.code) if isinstance(refusal.code, str) else vote


def late_vote(detail: str = "") -> Vote:
    """Return the no vote for a prepare whose deadline has passed."""
    return Vote.no(f"{LATE_PREPARE_REASON}; {detail}" if detail else LATE_PREPARE_REASON, cause=AbortCause.NO_ANSWER)


def busy_vote(why: Exception | str) -> Vote:
    """Return a retryable no vote for a request that had no effect."""
    return Vote.no(retryable_reason(describe_error(why)), cause=AbortCause.UNAVAILABLE)


def payload_mismatch_vote(txid: TxId) -> Vote:
    """Return the no vote for a txid that is prepared with another payload. It is retryable, so it spends no key."""
    return Vote.no(table.payload_mismatch_reason(txid), cause=AbortCause.OTHER)


def encode_refusal(vote: Vote) -> str:
    """Return the text to store for a branch that has ended with the no vote ``vote``."""
    return _REFUSAL_PREFIX + json.dumps([vote.reason, vote.code, vote.cause.value]).encode().hex()


def already_finished_vote(state: BranchState, txid: TxId, text: str = "") -> Vote:
    """Return the no vote for a finished branch, whose stored text is ``text``.

    A recorded refusal is repeated. After any other abort, the same work may succeed under a new txid.
    """
    if text.startswith(_REFUSAL_PREFIX):
        reason, code, recorded = json.loads(bytes.fromhex(text.removeprefix(_REFUSAL_PREFIX)))
        return Vote(VoteKind.NO, reason, None, AbortCause(recorded), code)
    cause = AbortCause.DECIDED_ELSEWHERE if state is BranchState.ABORTED else AbortCause.VOTED_NO
    return Vote.no(table.refusal(state, txid), cause=cause)


def describe_returned(value: object) -> str:
    """Describe a function's unexpected return value, which may contain a part of the payload."""
    return repr(value) if value is None or isinstance(value, bool) else f"a value of type {type(value).__name__}"


def violation_vote(error: Exception) -> Vote:
    """Return the no vote for a violated constraint."""
    return Vote.no(describe_violation(error))


def failure_vote(function: str, participant: str, error: Exception) -> Vote:
    """Return the no vote for a user function that raised ``error`` and was rolled back. Log unexpected errors."""
    if isinstance(error, ResultTooLarge):
        return error.vote
    if any(base.__name__ == "IntegrityError" for base in type(error).__mro__):  # DB-API 2.0: a violated constraint
        return violation_vote(error)
    _log.error("%s of participant %s failed, and its changes were undone", function, participant, exc_info=error)
    text = describe_error(error).partition("\n")[0]
    if not isinstance(error, ParticipantFailed):  # its message already names the function
        kind = f"{type(error).__name__}: " if isinstance(error, RaftcoordError) else ""
        text = f"{function} failed with {kind}{text}"
    return Vote.no(f"{text}; see the log of participant {participant}", cause=AbortCause.PARTICIPANT_FAILED)
