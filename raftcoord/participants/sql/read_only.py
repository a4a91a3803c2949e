"""The part of refusing a function's writes through other connections that does not depend on the ORM.

Such a write would stay after a no vote, and be repeated in a retry. The database decides what a write is: each of these
connections is read-only while the function uses it. A context variable identifies the function and its tasks, so the
application's other requests send no additional statement.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, NoReturn

from raftcoord.databases.error_descriptions import mark_quoted
from raftcoord.databases.failures import _candidate_error_codes
from raftcoord.errors import LocalProtocolError

READ_ONLY_CODES: Final = frozenset({"25006", "1792", "SQLITE_READONLY"})


@dataclass
class Call:
    """One call of a function. ``database`` identifies its ORM's connections, and ``why`` is the default refusal."""

    database: object
    why: str
    is_running: bool = True
    refusal: LocalProtocolError | None = None

    def refuse(self, why: str = "") -> NoReturn:
        self.refusal = mark_quoted(LocalProtocolError(why or self.why), "")
        raise self.refusal


_calls: Final[ContextVar[tuple[Call, ...]]] = ContextVar("raftcoord_calls", default=())
"""The functions that this context runs, or was copied from. One can call another participant."""


@contextmanager
def track_call(call: Call) -> Iterator[None]:
    """Make ``find_call`` return ``call`` in the block and its tasks. Raise its refusal, even if that was caught."""
    token = _calls.set((*_calls.get(), call))
    try:
        yield
    finally:
        call.is_running = False
        _calls.reset(token)
        if call.refusal is not None:
            raise call.refusal


def find_call(database: object) -> Call | None:
    for call in reversed(_calls.get()):
        if call.is_running and call.database == database:
            return call
    return None


def run_on_driver(driver: Any, *statements: str) -> list[Any]:
    """Return the rows of the last statement. The ORM's listeners do not run."""
    with closing(driver.cursor()) as cursor:
        for sql in statements:
            cursor.execute(sql)
        return list(cursor.fetchall()) if cursor.description else []


def find_codes(error: BaseException) -> set[str]:
    return set(_candidate_error_codes(error))
