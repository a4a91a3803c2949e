"""Converts the exception that aborted a transaction into the reason that the ledger records."""

from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord.databases.error_descriptions import describe_error, quote_error
from raftcoord.databases.failures import transient_cause
from raftcoord.errors import (
    AbortCause,
    Aborted,
    Deadlock,
    Declined,
    LockLost,
    NotLocked,
    Overloaded,
    ParticipantUnavailable,
    Refused,
    Unavailable,
    is_code,
)

_DEFAULT_REASON: Final = "rolled back by the application"


class AbortReason(NamedTuple):
    """The fields of an abort, as in Outcome."""

    reason: str
    cause: AbortCause
    branch: str | None = None
    code: str | None = None


def make_abort_reason(error: BaseException | None) -> AbortReason:
    """Return the abort reason to record for ``error``.

    Pass None if the application rolled back explicitly.
    """
    found = _classify_error(error)
    text = found.reason[: limits.REASON_LENGTH_MAX].encode(errors="replace").decode()
    return found._replace(reason=text or _DEFAULT_REASON)


def _classify_error(error: BaseException | None) -> AbortReason:
    match error:
        case None:
            return AbortReason(_DEFAULT_REASON, AbortCause.OTHER)
        case Aborted():
            return AbortReason(quote_error(error, error.reason).description, error.cause, error.branch, error.code)
        case Declined() | ParticipantUnavailable():
            return AbortReason(describe_error(error), error.cause, error.participant, error.code)
        case Refused():
            code = error.code if is_code(error.code) else Refused.code
            return AbortReason(str(error) or "refused", AbortCause.REFUSED, None, code)
        case Deadlock():
            return AbortReason(describe_error(error), AbortCause.DEADLOCK)
        case NotLocked() | LockLost():
            return AbortReason(describe_error(error), AbortCause.LOCKED)
        case Unavailable() | Overloaded():
            return AbortReason(describe_error(error), AbortCause.UNAVAILABLE)
    # Record only the class name. The message may contain customer data, and any observer can read the ledger.
    return AbortReason(f"{_DEFAULT_REASON}: {type(error).__name__}", transient_cause(error) or AbortCause.OTHER)
