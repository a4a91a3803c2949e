"""Errors that a program gets from its driver: which of them are temporary, and which mean that the database
cannot be reached.

This depends on the type and code of an error and on the function that raised it, never on the text of the message.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from traceback import walk_tb
from typing import Any, Final

from raftcoord.databases import registry
from raftcoord.errors import AbortCause, Unavailable

_CODE_ATTRIBUTES: Final = ("errno", "sqlstate", "pgcode", "sqlite_errorname")
"""For mariadb, psycopg and asyncpg, psycopg2, and sqlite3. The other drivers have the code in the first argument."""
_CONNECTING: Final = frozenset({"connect", "getconn"})
"""Functions of drivers, and of psycopg's pool, that open a connection. Some are spelled ``_connect`` or ``Connect``."""


def transient_cause(error: BaseException) -> AbortCause | None:
    """Why a database refused a statement, if the same work may succeed later. None for any other error."""
    for database in registry.DATABASES:
        if any(driver.raises(type(error)) for driver in database.drivers):
            return next((database.transient[code] for code in _codes(error) if code in database.transient), None)
    return None


def _codes(error: BaseException) -> Iterator[str]:
    """Everything that may be the code. Drivers of MariaDB have its error number, and some also the SQLSTATE."""
    for name in _CODE_ATTRIBUTES:
        yield str(getattr(error, name, None))
    for first in error.args[:1]:
        yield str(first.get("C") if isinstance(first, dict) else first)  # pg8000 has a dict of the message's fields


def cannot_connect(error: BaseException | None) -> bool:
    """Whether ``error``, or one of its causes, was raised while a driver opened a connection. Then nothing
    was executed.

    The error itself does not show that: psycopg2 raises the same one if a connection is lost later, possibly
    during a COMMIT.
    """
    while error is not None:
        for frame, _ in walk_tb(error.__traceback__):
            top = str(frame.f_globals.get("__name__")).partition(".")[0]
            if frame.f_code.co_name.strip("_").lower() in _CONNECTING and top in _modules():
                return True
        error = error.__cause__
    return False


def unavailable(error: Exception) -> Exception:
    """``error`` as an Unavailable that still has the class of the driver, so that ``except`` finds it by either one."""
    own: Any = type(error)
    kind: type[Exception] = _both(own)
    made = kind.__new__(kind, *error.args)
    made.args = error.args
    made.__dict__.update(vars(error))
    return made


@cache
def _both(kind: Any) -> Any:
    return type(kind.__name__, (Unavailable, kind), {"__module__": kind.__module__, "__doc__": kind.__doc__})


@cache
def _modules() -> frozenset[str]:
    """The top-level modules of all drivers."""
    drivers = [driver for database in registry.DATABASES for driver in database.drivers]
    return frozenset({"psycopg_pool"}.union(*(driver.top_modules for driver in drivers)))
