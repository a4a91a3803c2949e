"""Decides what a participant's function raises after its connection has reported errors, which it may have caught.

A function is retried after two kinds of conflict, whatever it has returned or raised since:

- raftcoord's lock timeout, because the same code would have waited without raftcoord.
- An error that has rolled back the whole transaction, such as a deadlock in MariaDB or MySQL.

Other errors are left to the function, as they are in a plain transaction. That includes NOWAIT, a shorter lock timeout
that the function has set, and a deadlock in PostgreSQL, which ends only a savepoint.

A function whose COMMIT or ROLLBACK was refused fails, even if it has caught the refusal.
"""

from typing import Final

from raftcoord.databases.failures import transient_cause, unwrap_error
from raftcoord.databases.protocols import SqlError
from raftcoord.databases.session import DriverSession
from raftcoord.errors import LocalProtocolError

_CLOCK_MARGIN: Final = 1.1
"""A factor for measured times, because the server's clock can be faster than ours."""


def choose_error(session: DriverSession, errors: list[tuple[Exception, float]]) -> Exception | None:
    """Return a conflict before a refusal, because a function often calls ``rollback`` only after a conflict."""
    refusals = (error for error, _ in errors if isinstance(error, LocalProtocolError))
    return _find_conflict(session, errors) or next(refusals, None)


def _find_conflict(session: DriverSession, errors: list[tuple[Exception, float]]) -> Exception | None:
    """Return an error that makes the participant retry, or None. Each error comes with its statement's duration."""
    suspect = None
    for reported, elapsed_s in errors:
        error = unwrap_error(reported)
        if session.is_own_lock_timeout(error, elapsed_s * _CLOCK_MARGIN):
            return error
        if session.can_roll_back(error):
            suspect = error
    if suspect is None or not session.was_rolled_back():
        return None
    if transient_cause(suspect) is not None:
        return suspect
    rolled_back = SqlError("", f"the server has rolled the transaction back: {suspect}")
    rolled_back.__context__ = suspect
    return rolled_back
