"""Performs a program's actions on a real database. Every error comes from the database itself."""

import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import pymysql
import pytest

from raftcoord.databases import drivers
from raftcoord.participants.database import VoteNo
from tests.judges.participants.generated.programs import FAULTS, Action, Function, Savepoint
from tests.support.until import until

_LOCK_ROWS = 300
"""InnoDB rolls back the smaller of two deadlocked transactions, so the rival changes this many rows."""
_OWN_DEPTH = 9
"""Gives an action's own savepoint a name that differs from those of the program."""


def run(connection: Any, sql: str) -> list[Any]:
    cursor = connection.cursor()
    cursor.execute(sql)
    return list(cursor.fetchall()) if cursor.description else []


class RollBack(Exception):
    """Leaves a block, and so rolls its savepoint back."""


@dataclass
class Call:
    """One call of a function. ``seen`` has the number of other calls' rows that each of its reads has found."""

    request: int
    function: str
    has_faults: bool
    seen: list[tuple[Action, int]] = field(default_factory=list)
    has_committed: bool = False
    """Whether it has released a savepoint outside a transaction, which SQLite treats as a commit."""


class Database:
    """The tables of all programs, and two more connections: an observer, and a rival that takes locks."""

    def __init__(self, kind: str, url: str) -> None:
        self.kind = kind
        self.url = url
        self.target: Any = url
        """The participant's second argument."""
        self._stack = ExitStack()
        self.observer = self._stack.enter_context(closing(drivers.connect(url))).connection
        self._rival = self._stack.enter_context(closing(drivers.connect(url))).connection
        self._rival_thread = self._stack.enter_context(ThreadPoolExecutor(1))
        self._unread_cursors: list[Any] = []
        run(self.observer, "CREATE TABLE effects (request INT, name VARCHAR(8))")
        run(self.observer, "CREATE TABLE locks (id INT PRIMARY KEY, changes INT)")
        run(self.observer, f"INSERT INTO locks VALUES {', '.join(f'({each}, 0)' for each in range(_LOCK_ROWS))}")
        if kind == "sqlite":
            run(self._rival, "PRAGMA busy_timeout = 0")
        elif kind == "postgresql":
            run(self._rival, "SET deadlock_timeout = '1min'")  # the session that finds a deadlock is its victim

    def close(self) -> None:
        self._stack.close()

    def close_cursors(self) -> None:
        while self._unread_cursors:
            with suppress(Exception):  # its connection may be closed
                self._unread_cursors.pop().close()

    def is_fatal(self, action: Action) -> bool:
        """Return whether a request may be refused because of this action."""
        if action in (Action.VIOLATION, Action.LOCK_TIMEOUT):
            return self.kind == "postgresql"
        if action is Action.DEADLOCK:  # it is retried where it ends the transaction
            return self.kind in ("postgresql", "sqlite")
        return action in FAULTS and action is not Action.NESTED_DEADLOCK

    def perform(self, connection: Any, function: Function, call: Call, depth: int = 0) -> None:
        for each in function:
            if isinstance(each, Savepoint) and each.is_block and isinstance(connection, sqlite3.Connection):
                with suppress(RollBack), connection:
                    self.perform(connection, each.actions, call, depth + 1)
                    if not each.is_kept:
                        raise RollBack
            elif isinstance(each, Savepoint):
                with self._savepoint(connection, depth, is_kept=each.is_kept):
                    self.perform(connection, each.actions, call, depth + 1)
                call.has_committed |= self.kind == "sqlite" and not self.get_driver(connection).in_transaction
            elif call.has_faults or each not in FAULTS:
                self._perform_action(connection, each, call)

    # -- the operations that an ORM replaces

    def adapt(self, kind: type) -> type:
        """Return the participant's class in the form that ``target`` requires."""
        return kind

    def _run(self, connection: Any, sql: str) -> list[Any]:
        return run(connection, sql)

    def get_driver(self, connection: Any) -> Any:
        return connection

    @contextmanager
    def _savepoint(self, connection: Any, depth: int, *, is_kept: bool) -> Iterator[None]:
        run(connection, f"SAVEPOINT own{depth}")
        try:
            yield
        except Exception:
            run(connection, f"ROLLBACK TO SAVEPOINT own{depth}")
            raise
        if not is_kept:
            run(connection, f"ROLLBACK TO SAVEPOINT own{depth}")
        run(connection, f"RELEASE SAVEPOINT own{depth}")

    def _reconnect(self, connection: Any) -> None:
        if isinstance(connection, pymysql.Connection):
            connection.connect()  # as ping(reconnect=True) does
        elif hasattr(connection, "reconnect"):  # mysqlclient has only the automatic reconnect, which is not supported
            connection.reconnect()

    # -- the actions

    def _perform_action(self, connection: Any, action: Action, call: Call) -> None:
        match action:
            case Action.WRITE:
                self._run(connection, f"INSERT INTO effects VALUES ({call.request}, '{call.function}')")
            case Action.BLOCKED_WRITE:
                if call.has_faults and self.kind != "sqlite":  # there, the function has the only lock
                    self._catch_own_lock_timeout(connection)
                else:
                    self._perform_action(connection, Action.WRITE, call)
            case Action.NESTED_DEADLOCK if self.kind != "sqlite":
                with _expect_error(), self._savepoint(connection, _OWN_DEPTH, is_kept=True):
                    self.cause_deadlock(connection)
            case Action.COMMIT | Action.ROLLBACK:
                with suppress(Exception):
                    self._try_to_end(connection, action)
            case Action.READ | Action.READ_ELSEWHERE:
                sql = f"SELECT count(*) FROM effects WHERE request <> {call.request} OR name <> '{call.function}'"
                ((count,),) = self._run(connection, sql) if action is Action.READ else run(self.observer, sql)
                call.seen.append((action, count))
            case Action.LEAVE_CURSOR:
                self._leave_cursor(connection)
            case Action.VIOLATION:
                self._catch(connection, "INSERT INTO locks VALUES (0, 0)")
            case Action.LOCK_TIMEOUT:
                self._catch_lock_timeout(connection)
            case Action.DEADLOCK if self.kind != "sqlite":  # SQLite has one writer, and therefore no deadlocks
                with _expect_error():
                    self.cause_deadlock(connection)
            case Action.DEADLOCK | Action.ENDING_ERROR:
                self._catch_ending_error(connection)
            case Action.VOTE_NO:
                raise VoteNo("refused")
            case Action.RAISE:
                raise ValueError("failed")

    def _leave_cursor(self, connection: Any) -> None:
        """Only PyMySQL streams the rows, because MariaDB's other drivers would refuse the next statement."""
        connection = self.get_driver(connection)
        if isinstance(connection, pymysql.Connection):
            cursor = connection.cursor(pymysql.cursors.SSCursor)
        elif hasattr(connection, "unread_result"):  # mysql-connector
            cursor = connection.cursor(buffered=True)
        else:
            cursor = connection.cursor()
        self._unread_cursors.append(cursor)
        cursor.execute("SELECT id FROM locks")
        cursor.fetchone()

    @contextmanager
    def rival_transaction(self) -> Iterator[None]:
        """Lock all rows of the table ``locks`` but the first."""
        run(self._rival, "BEGIN")
        try:
            run(self._rival, "UPDATE locks SET changes = changes + 1 WHERE id > 1")
            yield
        finally:
            run(self._rival, "ROLLBACK")

    def _catch_lock_timeout(self, connection: Any) -> None:
        if self.kind == "sqlite":  # the function has the file's lock, so only its second connection can time out
            with suppress(sqlite3.OperationalError):
                run(self._rival, "UPDATE locks SET changes = 0 WHERE id = 2")
            return
        with self.rival_transaction():
            self._catch(connection, "SELECT id FROM locks WHERE id = 2 FOR UPDATE NOWAIT")

    def _catch_own_lock_timeout(self, connection: Any) -> None:
        """Without raftcoord, the function would wait for the rival, and then write."""
        with self.rival_transaction(), _expect_error(), self._savepoint(connection, _OWN_DEPTH, is_kept=True):
            self._run(connection, "SELECT id FROM locks WHERE id = 2 FOR UPDATE")

    def _try_to_end(self, connection: Any, action: Action) -> None:
        """Use the ways to end a transaction that raftcoord can refuse. In psycopg2, that needs its own connection."""
        if isinstance(connection, sqlite3.Connection) or (self.target == self.url and hasattr(connection, "__dict__")):
            getattr(connection, action.name.lower())()
        elif self.kind == "sqlite":
            self._run(connection, action.name)

    def cause_deadlock(self, connection: Any) -> None:
        """Raise the error of a deadlock, of which ``connection`` is the victim."""
        if self.kind == "postgresql":
            self._run(connection, "SET LOCAL deadlock_timeout = '10ms'")
        with self.rival_transaction():
            self._run(connection, "SELECT id FROM locks WHERE id = 1 FOR UPDATE")
            waiting = self._rival_thread.submit(run, self._rival, "SELECT id FROM locks WHERE id = 1 FOR UPDATE")
            try:
                self._run(connection, "SELECT id FROM locks WHERE id = 2 FOR UPDATE")
            finally:
                waiting.result(30)

    @contextmanager
    def expect_deadlock_in_one_statement(self) -> Iterator[None]:
        """Make the block's UPDATE of the locks 1 and 2 deadlock in MariaDB or MySQL, even in autocommit mode."""

        def close_cycle() -> None:
            # The statement has locked its first row once it has changed it.
            until(lambda: run(self._rival, "SELECT changes FROM locks WHERE id = 1")[0][0], "the first change")
            run(self._rival, "SELECT id FROM locks WHERE id = 1 FOR UPDATE")

        run(self._rival, "SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED")
        with self.rival_transaction():
            waiting = self._rival_thread.submit(close_cycle)
            with pytest.raises(Exception, match="Deadlock"):
                yield
            waiting.result(30)

    def _catch_ending_error(self, connection: Any) -> None:
        if self.kind == "sqlite":
            self._catch(connection, "INSERT OR ROLLBACK INTO locks VALUES (0, 0)")
        elif self.kind == "postgresql":
            self._catch(connection, "SELECT pg_terminate_backend(pg_backend_pid())")
        else:
            with suppress(Exception):
                self._run(connection, "KILL CONNECTION_ID()")
            with suppress(Exception):  # MySQL closes the connection after its response
                self._run(connection, "SELECT 1")
            self._reconnect(connection)

    def _catch(self, connection: Any, sql: str) -> None:
        with _expect_error():
            self._run(connection, sql)


@contextmanager
def _expect_error() -> Iterator[None]:
    """Catch the block's error, and continue."""
    try:
        yield
    except Exception:
        return
    raise SystemExit("a statement did not fail")  # the participant would turn an exception into a vote
