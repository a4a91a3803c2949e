"""Classifies driver exceptions as transient errors or connection failures.

The classification uses the exception's type, its error code and the function that raised it, but not its message.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from traceback import walk_tb
from typing import Any, Final

from raftcoord.databases import registry
from raftcoord.errors import AbortCause, Unavailable

_CODE_ATTRIBUTES: Final = ("errno", "sqlstate", "pgcode", "sqlite_errorname")
"""Where mariadb, psycopg, asyncpg, psycopg2 and sqlite3 store the error code. Other drivers use ``args[0]``."""
_CONNECT_FUNCTIONS: Final = frozenset({"connect", "getconn"})
"""The driver and pool functions that open a connection. Case and surrounding underscores are ignored."""


def transient_cause(error: BaseException) -> AbortCause | None:
    """Return the abort cause for a transient database error, or None for any other error."""
    for database in registry.DATABASES:
        if any(driver.is_error_type(type(error)) for driver in database.drivers):
            return next(
                (database.transient[code] for code in _candidate_error_codes(error) if code in database.transient), None
            )
    return None


def _candidate_error_codes(error: BaseException) -> Iterator[str]:
    """Yield each value in ``error`` that may be the database's error code.

    There can be several, because some MariaDB drivers report both an error number and a SQLSTATE.
    """
    for name in _CODE_ATTRIBUTES:
        yield str(getattr(error, name, None))
    for first in error.args[:1]:
        yield str(first.get("C") if isinstance(first, dict) else first)  # pg8000 has a dict of the message's fields


def is_connect_error(error: BaseException | None) -> bool:
    """Return whether ``error`` or one of its causes was raised while connecting, before any statement ran.

    The function inspects the traceback, because the exception type is not enough. psycopg2 raises the same type if the
    connection is lost later, even during COMMIT.
    """
    while error is not None:
        for frame, _ in walk_tb(error.__traceback__):
            top = str(frame.f_globals.get("__name__")).partition(".")[0]
            if frame.f_code.co_name.strip("_").lower() in _CONNECT_FUNCTIONS and top in _driver_modules():
                return True
        error = error.__cause__
    return False


def as_unavailable(error: Exception) -> Exception:
    """Return a copy of ``error`` that can be caught both as Unavailable and as the driver's exception class."""
    own: Any = type(error)
    kind: type[Exception] = _make_unavailable_subclass(own)
    made = kind.__new__(kind, *error.args)
    made.args = error.args
    made.__dict__.update(vars(error))
    return made


@cache
def _make_unavailable_subclass(kind: Any) -> Any:
    return type(kind.__name__, (Unavailable, kind), {"__module__": kind.__module__, "__doc__": kind.__doc__})


@cache
def _driver_modules() -> frozenset[str]:
    """Return the top-level modules of all drivers."""
    drivers = [driver for database in registry.DATABASES for driver in database.drivers]
    return frozenset({"psycopg_pool"}.union(*(driver.top_modules for driver in drivers)))
