"""Keeps a participant's function from ending its SQLite transaction.

SQLite's authorizer sees every COMMIT and ROLLBACK before it runs, including those that sqlite3 sends for ``commit``,
``executescript`` and a new ``isolation_level``. It is only asked when a statement is compiled, so raftcoord's own
COMMIT and ROLLBACK must stay out of the statement cache. Installing it discards the compiled statements, so it is
installed once for each connection.
"""

import inspect
import sqlite3
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import Final, Literal, Self, cast

Authorizer = Callable[..., int]

_SAVEPOINT: Final = "SAVEPOINT raftcoord_with"


class TransactionGuard:
    """An authorizer that denies COMMIT and ROLLBACK while ``on_refusal`` is set."""

    def __init__(self, inner: Authorizer | None) -> None:
        self.inner = inner
        """The user's own authorizer."""
        self.on_refusal: Callable[[str], Exception] | None = None

    def __call__(self, action: int, operation: str | None, *details: str | None) -> int:
        if action == sqlite3.SQLITE_TRANSACTION and self.on_refusal is not None and operation != "BEGIN":
            self.on_refusal(str(operation))
            return sqlite3.SQLITE_DENY
        return sqlite3.SQLITE_OK if self.inner is None else self.inner(action, operation, *details)


def install_guard(connection: sqlite3.Connection) -> TransactionGuard:
    """Install and return a guard. sqlite3 cannot read an authorizer, so it replaces one on an ORM's connection."""
    connection = cast("sqlite3.Connection", inspect.unwrap(connection))  # OpenTelemetry's ``connect`` returns a proxy
    if isinstance(connection, Connection):
        guard = connection.raftcoord_guard = TransactionGuard(connection.raftcoord_authorizer)
    else:
        guard = TransactionGuard(None)
    sqlite3.Connection.set_authorizer(connection, guard)
    return guard


class Connection(sqlite3.Connection):
    """A connection that raftcoord has opened. In a participant's function, ``with connection:`` is a savepoint."""

    __module__ = "sqlite3"  # programs find a connection's driver, and so its placeholders, by this name

    raftcoord_guard: TransactionGuard | None = None
    raftcoord_authorizer: Authorizer | None = None

    def _get_on_refusal(self) -> Callable[[str], Exception] | None:
        """Return the guard's callback if a function is running, and otherwise None."""
        return None if self.raftcoord_guard is None else self.raftcoord_guard.on_refusal

    def set_authorizer(self, authorizer_callback: Authorizer | None) -> None:
        self.raftcoord_authorizer = authorizer_callback
        if self.raftcoord_guard is not None:
            self.raftcoord_guard.inner = authorizer_callback
        super().set_authorizer(self.raftcoord_guard or authorizer_callback)

    def executescript(self, sql_script: str, /) -> sqlite3.Cursor:
        if (on_refusal := self._get_on_refusal()) is not None:  # after an error's rollback, it would send no COMMIT
            raise on_refusal("COMMIT")
        return super().executescript(sql_script)

    def __enter__(self) -> Self:
        if self._get_on_refusal() is not None:
            if not self.in_transaction:  # an error has rolled it back, and RELEASE would commit
                self.execute("BEGIN IMMEDIATE")
            self.execute(_SAVEPOINT)
        return super().__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, /
    ) -> Literal[False]:
        if self._get_on_refusal() is None:
            return super().__exit__(kind, error, trace)
        if error is None:
            self.execute(f"RELEASE {_SAVEPOINT}")
            return False
        with suppress(sqlite3.OperationalError):  # the error may have ended the transaction, which fails the call
            self.execute(f"ROLLBACK TO {_SAVEPOINT}")
            self.execute(f"RELEASE {_SAVEPOINT}")
        return False
