"""Maps transaction errors to HTTP responses. integrations/http.py re-exports the public names."""

import logging
from typing import Final, NamedTuple

from raftcoord.databases.failures import is_connect_error
from raftcoord.errors import (
    Aborted,
    Declined,
    InDoubt,
    KeyReused,
    Overloaded,
    ParticipantUnavailable,
    RaftcoordError,
    Refused,
    RequestInProgress,
    Unavailable,
)
from raftcoord.steps.keys.request import KeyUsedWithoutScope

RETRY_AFTER_S: Final = 1
"""Seconds after which a client may repeat a request that changed nothing."""


class Answered(NamedTuple):
    """The HTTP status, header and user-facing message for an error, with the reason for choosing them."""

    error: type[Exception]
    status: int
    header: str
    text: str
    why: str


class Failure(NamedTuple):
    """The argument of ``render_error``: one of raftcoord's errors, and its default JSON response.

    ``body["error"]`` is a user-facing message. The message of ``error`` can name nodes and commands, so do not show it.
    """

    error: Exception
    body: dict[str, str]
    status: int
    headers: dict[str, str]


STATUSES: Final = (
    Answered(
        Aborted,
        503,
        "Retry-After",
        "nothing was changed; please try again",
        "nothing was changed, so it is safe to repeat the request",
    ),
    Answered(
        Unavailable,
        503,
        "Retry-After",
        "the service is not available at the moment; nothing was changed, please try again",
        "nothing was done, so it is safe to repeat the request",
    ),
    Answered(
        Overloaded,
        503,
        "Retry-After",
        "the service is busy; nothing was changed, please try again later",
        "nothing was done, so it is safe to repeat the request later",
    ),
    Answered(
        Declined,
        409,
        "",
        "the request was refused; nothing was changed",
        "a participant voted no, so the same request will fail until the participant's data changes",
    ),
    Answered(
        InDoubt,
        202,
        "Location",
        "the request is still being processed; please do not send it again",
        "the transaction may have committed, so the client must check the outcome before retrying",
    ),
)
"""The response for each error.

For Aborted and Declined, ``cause.retryable`` chooses between the first row and REFUSED.
"""

REFUSED: Final = Answered(
    Aborted,
    409,
    "",
    "the request was refused; nothing was changed",
    "a participant voted no, or a database constraint was violated, so the same request will fail again",
)
"""The response for a cause that is not retryable."""

NOT_COMMITTED: Final = tuple(row.error for row in STATUSES)
"""The errors to catch and pass to ``answer``. They include InDoubt, whose transaction may have committed."""

_COMMITTED_ATTRIBUTE: Final = "_raftcoord_follows_commit"
"""Marks a hook's exception, so that ``answer`` does not report that nothing was changed."""

_log: Final = logging.getLogger("raftcoord.http")


def after_commit(error: Exception) -> RuntimeError:
    """Wrap an error from a post-commit hook, so that it is not mistaken for a failed transaction."""
    return RuntimeError(f"the transaction is committed, but work after the commit has failed: {error}")


def mark_as_committed(error: Exception) -> Exception:
    """Return the exception to raise for a hook's ``error`` after a commit.

    It is ``error`` itself, unless that is one of raftcoord's, which would seem to describe the committed transaction.
    """
    if isinstance(error, RaftcoordError | Refused):
        wrapped = after_commit(error)
        wrapped.__cause__ = error
        return wrapped
    vars(error)[_COMMITTED_ATTRIBUTE] = True
    return error


def answer(error: Exception, ask: str = "") -> tuple[dict[str, str], int, dict[str, str]]:
    """Convert an error to an HTTP response.

    The error's own message can name nodes and commands, so it is only logged.

    Args:
        error: The exception to convert: Aborted, Unavailable, Overloaded, Declined, InDoubt, Refused or KeyReused. A
            database driver's connection error is also accepted and is treated as Unavailable. Any other error is raised
            again.
        ask: The path of your transaction status page, such as ``/transactions/``. The txid is appended to form the
            Location header. Without it, only the body contains the txid.

    Returns:
        The JSON body, the status and the headers. The body contains a user-facing message in ``error`` and, where
        available, ``cause``, ``branch`` and ``code``.
    """
    if isinstance(error, Refused):
        return {"error": str(error) or REFUSED.text, "code": error.code}, error.status, {}
    if isinstance(error, KeyUsedWithoutScope):
        text = "a request with this idempotency key is already done, but its response cannot be returned"
        return {"error": text, "code": "KeyReused"}, 422, {}
    if isinstance(error, KeyReused):
        return {"error": "this idempotency key was used for a different request", "code": "KeyReused"}, 422, {}
    if isinstance(error, RequestInProgress):
        text = "a request with this idempotency key is in progress; repeat it later to get its response"
        return {"error": text, "code": "RequestInProgress"}, 409, {"Retry-After": str(RETRY_AFTER_S)}
    if not isinstance(error, NOT_COMMITTED):
        if not is_connect_error(error) or hasattr(error, _COMMITTED_ATTRIBUTE):
            raise error
        error = Unavailable(f"{type(error).__name__}: {error}")
    _log.warning("%s: %s", type(error).__name__, "; ".join([str(error), *getattr(error, "__notes__", ())]))
    row = next(row for row in STATUSES if isinstance(error, row.error))
    if isinstance(error, (Aborted, Declined)):
        row = STATUSES[0] if error.cause.retryable else REFUSED
    body = {"error": row.text}
    if isinstance(error, (Aborted, Declined, ParticipantUnavailable)):
        branch = error.branch if isinstance(error, Aborted) else error.participant
        details = {"cause": error.cause, "branch": branch, "code": error.code}
        body |= {name: str(value) for name, value in details.items() if value}
    if isinstance(error, InDoubt):
        return {**body, "txid": str(error.txid)}, row.status, {row.header: f"{ask}{error.txid}"} if ask else {}
    return body, row.status, {row.header: str(RETRY_AFTER_S)} if row.header else {}
