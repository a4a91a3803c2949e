"""Distinguishes temporary outages of a participant's store from permanent errors."""

import errno
import sqlite3
from typing import Final

from raftcoord.core.participant import ParticipantFailed
from raftcoord.databases.protocols import LoginRefused, SqlError
from raftcoord.errors import ConfigError, LocalProtocolError, StorageError, Unavailable

_CONNECTION_ERRORS: Final = frozenset(
    ("ConnectionError", "ConnectionFailure", "ConnectionLost", "OperationalError", "TimeoutError", "gaierror")
)
"""Class names of connection errors. Drivers such as redis-py and PyMongo do not subclass the built-in ones."""

_UNREACHABLE_ERRNOS: Final = (errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH)
_PERMANENT_ERRORS: Final = (ConfigError, LocalProtocolError, LoginRefused, SqlError, sqlite3.Error)


class StoreUnavailable(ParticipantFailed):
    """A request failed because of an outage. The worker logs the outage instead of each request."""


class StoreNotReady(ConfigError):
    """The store is refused for a reason that can end by itself, so ``serve_in_thread`` keeps trying."""


class NotStarted(Unavailable):
    """The instance is stopping, and returns a request that it has not started."""


class RestartNeeded(Exception):
    """The participant must be recreated.

    Either its store was replaced, or it may be unable to reconnect after an outage.
    """


def error_chain(error: BaseException) -> list[BaseException]:
    """Return ``error`` and its causes, including the suppressed ones."""
    chain = [error]
    while (cause := chain[-1].__cause__ or chain[-1].__context__) is not None and cause not in chain:
        chain.append(cause)
    return chain


def is_outage(error: BaseException) -> bool:
    """Return whether ``error`` or one of its causes shows that the store is temporarily unavailable."""
    chain = error_chain(error)
    if any(isinstance(each, _PERMANENT_ERRORS) or type(each).__name__ == "AuthenticationError" for each in chain):
        return False
    return isinstance(error, StorageError) or any(map(_is_connection_error, chain))


def _is_connection_error(error: BaseException) -> bool:
    if isinstance(error, OSError) and error.errno in _UNREACHABLE_ERRNOS:
        return True
    return any(base.__name__ in _CONNECTION_ERRORS for base in type(error).__mro__)


class DatabaseBusy(StorageError):
    """The database is running, but every attempt failed. Usually another program has locked a row."""

    may_be_done = False
    """Whether an attempt has failed at its COMMIT, which may have taken effect."""


RETRY_DELAYS_S: Final = (0.0, 0.02, 0.1, 0.3)
"""The delay before each attempt, in seconds. Attempts fail on deadlocks, locks, and races with other instances."""


class QueryInterrupted(ParticipantFailed):
    """A function has lost its connection by cancelling a query. A retry would do the same. The cause is its error."""


class WrongDatabase(StorageError):
    """The database does not have the participant's state. ``identity`` is that of the state that it has, or ""."""

    identity = ""
