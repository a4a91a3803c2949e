"""The types that SQL protocols are written with, the errors that they raise, and the functions that run them.

A protocol is a generator. It yields a Statement and receives its Result. If the statement fails, SqlError or
ConnectionLost is raised at the ``yield``, and the protocol can continue with another statement. So one text serves
synchronous and asynchronous drivers, the client and the resolver.

- SqlError means that the database refused the statement. It has the SQLSTATE or error number; protocols never decide
  by the text.
- ConnectionLost means that it is not known whether the statement was executed.
- The ``__cause__`` of both, and of a CannotPrepare that they lead to, is the driver's exception. Errors of connecting
  have none, because a driver may quote the URL with its password.
- Any other exception, such as Ctrl-C or a cancellation, closes the generator and is raised to the caller, who then
  closes the connection. So a protocol cleans up only after a RaftcoordError: no statement that it yields later would
  be executed.
"""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Generator, Mapping
from typing import Any, Final, NamedTuple, TypeVar

from raftcoord.databases.gid import Gid
from raftcoord.errors import AbortCause, RaftcoordError

NO_TABLE: Final = frozenset({"42P01", "3F000", "1146", "1046", "SQLITE_ERROR"})
"""The error codes for a missing table or schema.

SQLite has only a general code, which has no other cause in raftcoord's statements.
"""


class Statement(NamedTuple):
    """One SQL statement, and how to execute it."""

    sql: str
    params: tuple[Any, ...] | dict[str, Any] = ()
    """Values for ``?``, in SQLite only. The other databases have ``values``, or checked constants in ``sql``."""
    reads: bool = False
    """The caller needs the rows. Otherwise ``tag`` and ``touched`` are enough."""
    outside: bool = False
    """It must not run inside a transaction, as COMMIT PREPARED. A driver must not begin one for it."""
    ahead: tuple[str, ...] = ()
    """Statements to execute before it, in the same round trip if the driver can do that. An error in one of them is
    raised for all.
    """
    apart: bool = False
    """SQLite only: execute it on a second connection to the same file, without any settings of the
    program's connection.
    """
    given: bool = False
    """SQLite only: execute it on the object that the program uses, which must record the change."""
    replicated: bool = False
    """PostgreSQL only, and not with ``reads``: it waits for synchronous standbys.

    Raise NotReplicated if that is cancelled.
    """
    proof: str = ""
    """PostgreSQL only: a query that returns the command tag if the statement has taken effect.

    A driver that cannot read the tag sends it in the same round trip.
    """
    values: tuple[str | int | None, ...] = ()
    """PostgreSQL only: one for each ``%s``. A session that cannot send parameters writes them into the SQL."""


class Result(NamedTuple):
    """The result of a Statement."""

    rows: list[tuple[Any, ...]]
    tag: str | None
    """The server's command tag, or None if the driver does not show it."""
    touched: int
    """The number of rows found or written, or -1 if not known."""


_T = TypeVar("_T")
SqlProgram = Generator[Statement, Result, _T]
"""A protocol that returns _T."""


def run(
    program: SqlProgram[_T], execute: Callable[[Statement], Result], answer_to_first: Callable[[], Result] | None = None
) -> _T:
    """Run a protocol, and return its result.

    ``answer_to_first``: returns the result of a statement that it has already yielded.
    """
    result: Any = None
    failed: SqlError | ConnectionLost | None = None
    try:
        if answer_to_first is not None:
            try:
                result = answer_to_first()
            except (SqlError, ConnectionLost) as error:
                failed = error
        while True:
            try:
                statement = program.send(result) if failed is None else program.throw(failed)
            except StopIteration as ended:  # only here, because a driver may raise StopIteration as well
                returned: _T = ended.value
                return returned
            result = failed = None
            try:
                result = execute(statement)
            except (SqlError, ConnectionLost) as error:
                failed = error
    finally:
        del failed  # its traceback has this frame, and the frame would keep the caller's connections alive
        program.close()


async def run_async(program: SqlProgram[_T], execute: Callable[[Statement], Awaitable[Result]]) -> _T:
    """The same, awaited."""
    result: Any = None
    failed: SqlError | ConnectionLost | None = None
    try:
        while True:
            try:
                statement = program.send(result) if failed is None else program.throw(failed)
            except StopIteration as ended:
                returned: _T = ended.value
                return returned
            result = failed = None
            try:
                result = await execute(statement)
            except (SqlError, ConnectionLost) as error:
                failed = error
    finally:
        del failed
        program.close()


class SqlError(RaftcoordError):
    """The database refused a statement.

    ``code``: SQLSTATE (PostgreSQL), error number as text (MariaDB), or name (SQLite).
    """

    def __init__(self, code: str, text: str) -> None:
        super().__init__(f"{text} ({code})" if code else text)
        self.code = code
        self.text = text


class NotReplicated(SqlError):
    """The statement took effect on the primary, but its wait for a synchronous standby was cancelled.

    A failover may undo it.
    """


class ConnectionLost(RaftcoordError):
    """The connection to the database was lost, so it is not known whether the last statement was executed."""


class LoginRefused(ConnectionLost):
    """The server answered, and refused this user, password or database."""


class NeverSent(ConnectionLost):
    """The connection was already closed, so the last statement was not executed."""


class CannotPrepare(RaftcoordError):
    """A branch cannot be prepared, for the given reason. Its changes are gone once it is rolled back.

    REFUSED is final. A fault that can pass needs another ``cause``.
    """

    def __init__(self, why: str, cause: AbortCause = AbortCause.REFUSED) -> None:
        super().__init__(why)
        self.cause = cause


class Unpreparable(CannotPrepare):
    """The branch contains something that cannot be prepared. A branch that has only read need not be prepared."""


class BranchExists(CannotPrepare):
    """Another session has a branch with the same gid."""


class Outdated(CannotPrepare):
    """A fact that was stored for the connection, such as the result of ``Dialect.fastest``, is no longer true."""


class NotSetUp(CannotPrepare):
    """The database is not set up for branches. An operator can fix that."""


class PrepareDisabled(NotSetUp):
    """The server allows no prepared transactions. Its branches can only read, or commit alone."""


class Occupied(CannotPrepare):
    """Another transaction is in the way. The same work may succeed later."""

    def __init__(self, why: str, cause: AbortCause = AbortCause.LOCKED) -> None:
        super().__init__(why, cause)


class BranchEnded(RaftcoordError):
    """The branch's transaction was ended by something else: commit() or rollback() inside the block, or the
    connection's pool.
    """


POOLED: Final = "its connection was returned to the pool inside the block; return it after the block"
CLOSED: Final = (
    "its connection was closed inside the block, and may have committed first, as psycopg's `with connection:` does; "
    "open it before the block, and close it afterwards"
)
"""Messages for BranchEnded."""


class BranchStatus(enum.Enum):
    """The state of a branch, as the database shows it."""

    COMMITTED = "committed"
    """It has a marker, or the session that prepared it got success for its COMMIT."""
    PREPARED = "prepared"
    """It is listed as prepared."""
    ABSENT = "absent"
    """Neither prepared nor marked: it was rolled back, or never prepared."""
    UNKNOWN = "unknown"
    """Not prepared, and the database has no table of markers that could tell more."""


class PreparedHere(NamedTuple):
    """A prepared branch, as a database lists it."""

    gid: Gid
    age_s: float | None
    """None if the database does not tell."""
    database: str
    here: bool
    """Whether this session can end it. PostgreSQL also lists the branches of the server's other databases."""


class Holders(NamedTuple):
    """The sessions of a server in which a prepared branch stays bound to its session.

    Sessions are named by their ids.
    """

    locking: Mapping[Gid, int]
    """The session that has the lock of each branch, which it took with the prepare.

    Branches of older releases have no lock.
    """
    sessions: frozenset[int]
    """All other sessions that this user may see."""
    busy: frozenset[int]
    """Those of them that are executing a statement."""


class PrimaryTimeline(NamedTuple):
    """A primary's place in the history of its servers. ``system``: the same for a primary and its standbys."""

    system: str
    number: int
    """It grows with each promotion."""

    def is_after(self, other: PrimaryTimeline) -> bool:
        """Whether this primary was promoted after ``other``."""
        return self.system == other.system and self.number > other.number


INIT: Final = "raftcoord resource init"
"""The command that creates the table of markers."""


class Finding(NamedTuple):
    """A problem of a database, and how to fix it. ``fatal``: no branch can be prepared."""

    what: str
    fix: str
    fatal: bool


def text_of(value: object) -> str:
    """A text from a database. Some drivers return bytes, for example if the database has no encoding."""
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)
