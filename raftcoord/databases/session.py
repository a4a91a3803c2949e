"""A session runs SQL protocols (programs.py) on one connection: that of a program, or one of the resolver.

A subclass knows how one driver executes a statement. The order of the statements is up to the dialect. Each session
ends with ``clean``, which returns the connection in its original state and outside of a transaction, or with ``close``.
"""

from __future__ import annotations

import abc
import contextlib
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftcoord.databases.dialect import Dialect
from raftcoord.databases.hosts import DatabaseHost
from raftcoord.databases.programs import ConnectionLost, Result, SqlError, SqlProgram, Statement, run, run_async
from raftcoord.databases.timeouts import within
from raftcoord.errors import AbortCause, LocalProtocolError, Unavailable
from raftcoord.types import Branch

if TYPE_CHECKING:
    from raftcoord.databases.database import Database

_T = TypeVar("_T")
NO_BRANCH: Final = Branch("resource")


class BaseSession(abc.ABC):
    """For synchronous and asynchronous sessions."""

    database: Database
    at_once = False
    """The driver can send several statements in one round trip."""
    overlaps = False
    """A protocol can be started, and other sessions used before its answer is read."""
    freezes = False
    """A prepared branch blocks all other writers of the database, not only those of the same rows."""
    joined = False
    """The program may have worked in the transaction before it was enlisted."""
    preamble = ""
    """SQL that is sent in front of a single statement if no transaction is open (Dialect.configure)."""
    lock_wait_s = 0.0
    """How long a branch waits to begin if another transaction has locked the whole database (s)."""

    def __init__(self, connection: Any, branch: Branch = NO_BRANCH) -> None:
        self.connection = connection
        """The connection of the driver."""
        self.given = connection
        """The object that the program works on. It may be a wrapper of the connection."""
        self.branch = branch

    @property
    def lasting(self) -> Any:
        """The object that stays the same while the connection is open.

        A pool may hand it out in a new wrapper each time.
        """
        return self.connection

    @cached_property
    def dialect(self) -> Dialect:
        return self.database.dialect

    @abc.abstractmethod
    def is_closed(self) -> bool:
        """Whether the connection is closed or known to be broken."""

    @abc.abstractmethod
    def is_autocommit(self) -> bool:
        """Whether each statement is committed by itself."""

    def is_failed(self) -> bool:
        """Whether the open transaction has failed, so that the server refuses further statements."""
        return False

    def is_in_transaction(self) -> bool:
        """Whether a transaction is open, as far as the driver knows.

        Not needed for MariaDB, where XA START then fails.
        """
        return False

    def has_ended(self) -> bool:
        """In a branch: whether its transaction has ended, so that the next statement may commit by itself.

        Not needed for MariaDB, which refuses COMMIT and ROLLBACK in a branch.
        """
        return False

    def is_idle(self) -> bool:
        """Whether ``check_fit``, ``enter`` and ``clean`` would send nothing now, and so need no time limit."""
        return False

    def is_begun(self) -> bool:
        """Whether the program has opened a transaction with its own BEGIN, in autocommit mode."""
        return self.is_in_transaction()

    def commits_each_statement(self) -> bool:
        """Whether the program's next statement would commit at once. This may take a round trip."""
        return self.is_autocommit() and not self.is_begun()

    def check_work(self) -> None:  # noqa: B027 - only SQLite needs it
        """Raise CannotPrepare if the program worked on the branch in a way that prepare would not notice."""

    def check_held(self) -> None:  # noqa: B027 - only where the program can commit the branch itself
        """Raise BranchEnded if the program closed the connection, because it may have committed before."""

    def taken_back(self) -> None:  # noqa: B027 - few drivers need it
        """The program has stopped using the connection, at least until it gets it again."""

    def was_closed_here(self) -> bool:
        """For a closed connection: whether the program closed it, and not the server or the network."""
        return False

    def check_fit(self) -> None:
        """Raise LocalProtocolError unless a branch can begin on the connection, and Unavailable if the
        connection was lost.
        """
        if self.is_closed():
            error = self.unfit("is closed", "open a new one")
            raise error if self.was_closed_here() else Unavailable(str(error))
        if self.is_failed():
            raise self.unfit("is in a failed transaction", "call rollback() before enlisting it")
        if self.is_in_transaction():
            raise self.unfit("has an open transaction", "call commit() or rollback() before enlisting it")

    def _with_literals(self, statement: Statement) -> Statement:
        literals = tuple(map(self.database.statements.literal, statement.values))
        return statement._replace(sql=statement.sql % literals, values=())

    def unfit(self, what: str, fix: str) -> LocalProtocolError:
        """The error for a connection that cannot be enlisted."""
        return LocalProtocolError(f"branch {self.branch!r}: the connection {what}; {fix}. Nothing was changed")


class DriverSession(BaseSession):
    """A synchronous session."""

    answer_s: float | None = None
    """How long a protocol may take (s). None on the program's connections, for which the client has its own timeout."""
    host = DatabaseHost("", "")
    """The host that raftcoord has connected to."""
    warnings: tuple[str, ...] = ()
    """One for each option of the URL that has no effect."""
    is_read_only = False
    """The server has refused a write, as a former primary does."""

    @classmethod
    def takes_option(cls, name: str, value: str) -> bool:
        """Whether this option of a URL takes effect when raftcoord connects with this driver."""
        return False

    def fileno(self) -> int:
        """The connection's socket, or -1 for a file."""
        return int(self.connection.fileno())

    @abc.abstractmethod
    def execute(self, statement: Statement) -> Result:
        """Execute one statement, after those in ``ahead`` if ``at_once``. Raises SqlError or ConnectionLost."""

    def is_lost(self) -> bool:
        """``is_closed`` after an error in a statement of the program. This may take a round trip."""
        return self.is_closed()

    def is_pooled(self) -> bool:
        """Whether the connection leads to a connection pooler, which may use another server session for each
        transaction.
        """
        return False

    def reserve(self) -> None:
        """Only raftcoord uses this connection, and not for branches. So it may keep state in the server's session."""

    def takes_values(self, statement: Statement) -> bool:
        """Whether ``execute`` can send the values of ``statement`` as parameters. This may take a round trip."""
        return False

    def forget_notifications(self) -> None:
        """Drop the notifications that the driver has collected."""

    def enter(self) -> None:
        """Prepare the connection for a branch, before its first statement."""

    @abc.abstractmethod
    def clean(self) -> None:
        """Restore the state in which the connection was given, outside of a transaction.

        After any error, call ``close``.
        """

    def close(self) -> None:
        """Close the connection, whatever its state."""
        with contextlib.suppress(Exception):
            self.connection.close()

    def run(self, program: SqlProgram[_T]) -> _T:
        """Run a protocol, and return its result. If this is interrupted, close the connection."""
        if self.answer_s is None:
            return run(program, self._execute_all)
        try:
            with within(self, self.answer_s):
                return run(program, self._execute_all)
        except ConnectionLost:
            self.host.failed()
            raise

    def _execute_all(self, statement: Statement) -> Result:
        if statement.values and not self.takes_values(statement):
            statement = self._with_literals(statement)
        if self.preamble and not (statement.outside or statement.ahead or self.is_closed() or self.is_in_transaction()):
            statement = statement._replace(sql=self.preamble + statement.sql)
        try:
            if self.at_once or not statement.ahead:
                return self.execute(statement)
            for sql in statement.ahead:
                self.execute(Statement(sql))
            return self.execute(statement._replace(ahead=()))
        except SqlError as error:
            self.is_read_only |= self.dialect.cause_of(error) is AbortCause.UNAVAILABLE
            raise


class OverlappingSession(DriverSession):
    """A synchronous session whose driver can send a statement now and read the answer later."""

    overlaps = True
    _started: tuple[SqlProgram[Any], Statement]
    _send_error: SqlError | ConnectionLost | None

    @abc.abstractmethod
    def send(self, statement: Statement) -> None:
        """Send a statement that returns no rows. Raises SqlError or ConnectionLost."""

    @abc.abstractmethod
    def answer(self, statement: Statement) -> Result:
        """Wait for the answer. Raises SqlError or ConnectionLost."""

    def start(self, program: SqlProgram[Any]) -> None:
        """Send the first statement of a protocol. Afterwards call ``finish``, or close the connection."""
        first = next(program)
        self._started, self._send_error = (program, first), None
        try:
            for sql in () if self.at_once else first.ahead:
                self.execute(Statement(sql))
            self.send(first)
        except (SqlError, ConnectionLost) as error:
            self._send_error = error

    def finish(self) -> Any:
        """Run the rest of the protocol that was started, and return its result."""
        return run(self._started[0], self._execute_all, self._answer_to_first)

    def _answer_to_first(self) -> Result:
        if self._send_error is not None:
            raise self._send_error
        return self.answer(self._started[1])


class AsyncDriverSession(BaseSession):
    """An asynchronous session."""

    overlaps = True

    @abc.abstractmethod
    def hang_up(self) -> None:
        """Close the connection at once, so that a task that waits for the database gets an error."""

    @abc.abstractmethod
    async def execute(self, statement: Statement) -> Result:
        """Execute one statement, after those in ``ahead`` if ``at_once``. Raises SqlError or ConnectionLost."""

    async def enter(self) -> None:
        """Prepare the connection for a branch, before its first statement."""

    @abc.abstractmethod
    async def clean(self) -> None:
        """Restore the state in which the connection was given, outside of a transaction.

        After any error, call ``close``.
        """

    @abc.abstractmethod
    async def close(self) -> None:
        """Close the connection, whatever its state."""

    async def check_alone(self) -> None:
        """Before a protocol: raise ConnectionLost if another task reads from the connection, and would get
        our answers.
        """

    async def run(self, program: SqlProgram[_T]) -> _T:
        """Run a protocol, and return its result. If this is cancelled, close the connection."""
        await self.check_alone()
        return await run_async(program, self._execute_all)

    async def _execute_all(self, statement: Statement) -> Result:
        if statement.values:
            statement = self._with_literals(statement)
        if self.at_once or not statement.ahead:
            return await self.execute(statement)
        for sql in statement.ahead:
            await self.execute(Statement(sql))
        return await self.execute(statement._replace(ahead=()))


def execute(session: DriverSession, *statements: str, reads: bool = False) -> Result:
    """Run the statements in order, in one round trip if the driver can. Returns the result of the last one.

    Raises SqlError or ConnectionLost.
    """
    *ahead, last = statements

    def program() -> SqlProgram[Result]:
        result: Result = yield Statement(last, reads=reads, ahead=tuple(ahead))
        return result

    return session.run(program())
