"""The types that SQL protocols are written with, the errors that they raise, and the functions that run them.

A protocol is a generator. It yields a Statement and receives its Result. If the statement fails, SqlError or
ConnectionLost is raised at the ``yield``, and the protocol can continue with another statement. The same code serves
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

import enum
from collections.abc import Awaitable, Callable, Generator, Mapping
from typing import Any, Final, NamedTuple

from raftcoord.databases.gid import Gid
from raftcoord.errors import AbortCause, RaftcoordError

NO_TABLE_CODES: Final = frozenset({"42P01", "3F000", "1146", "1046", "SQLITE_ERROR"})
"""The error codes for a missing table or schema.

SQLite only has the generic SQLITE_ERROR. In raftcoord's statements, a missing table is its only expected cause.
While another connection changes the schema, SQLite can report SQLITE_SCHEMA whether or not the table exists.
"""
UNFINISHED_RESULT: Final = "unfinished result"
"""The code of the SqlError for a statement that was not sent, because the connection is busy."""
UNFINISHED_RESULT_MESSAGE: Final = (
    "raftcoord must send a statement, but the connection is busy with a streamed query, COPY or pipeline. Read the "
    "result to its end or close its cursor first, for example by collecting the rows in a list"
)


class Statement(NamedTuple):
    """One SQL statement, and how to execute it."""

    sql: str
    params: tuple[Any, ...] | dict[str, Any] = ()
    """The values for ``?`` placeholders (SQLite only). Other databases use ``values`` or validated literals."""
    reads: bool = False
    """Whether the caller needs the result rows, and not just the command tag and row count."""
    outside: bool = False
    """Whether the statement must run outside a transaction, like COMMIT PREPARED. The driver must not send BEGIN."""
    ahead: tuple[str, ...] = ()
    """Statements to execute first, in the same round trip if possible.

    An error in any of them fails the whole batch.
    """
    apart: bool = False
    """Whether to run on a second connection to the file, without the application's settings (SQLite only)."""
    given: bool = False
    """Whether to run through the application's Recorder, so that the change is recorded (SQLite only)."""
    replicated: bool = False
    """Whether to raise NotReplicated if the wait for synchronous standbys is cancelled.

    PostgreSQL only. Cannot be combined with ``reads``.
    """
    proof: str = ""
    """A query that returns the command tag if the statement has taken effect (PostgreSQL only).

    Sessions that cannot read the real tag send this query in the same round trip.
    """
    values: tuple[str | int | None, ...] = ()
    """The values for ``%s`` placeholders (PostgreSQL only). Sessions without parameter support inline them."""
    ends: bool = False
    """Whether the statement ends the application's work, so that its last result is not kept (MariaDB only)."""


class Result(NamedTuple):
    """The result of a Statement."""

    rows: list[tuple[Any, ...]]
    tag: str | None
    """The server's command tag, or None if the driver does not show it."""
    touched: int
    """The number of rows found or written, or -1 if not known."""


type SqlProgram[T] = Generator[Statement, Result, T]
"""A SQL protocol: a generator that yields statements, receives their results and returns ``T``."""


def run[T](
    program: SqlProgram[T], execute: Callable[[Statement], Result], answer_to_first: Callable[[], Result] | None = None
) -> T:
    """Run ``program``, passing each statement that it yields to ``execute``, and return its result.

    If the protocol has already yielded its first statement, ``answer_to_first`` must return that statement's result.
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
            except StopIteration as ended:  # keep the try block narrow: a driver may also raise StopIteration
                returned: T = ended.value
                return returned
            result = failed = None
            try:
                result = execute(statement)
            except (SqlError, ConnectionLost) as error:
                failed = error
    finally:
        del failed  # break the traceback's reference cycle, which would keep the caller's connections alive
        program.close()


async def run_async[T](program: SqlProgram[T], execute: Callable[[Statement], Awaitable[Result]]) -> T:
    """Run ``program``, awaiting ``execute`` for each statement that it yields, and return its result."""
    result: Any = None
    failed: SqlError | ConnectionLost | None = None
    try:
        while True:
            try:
                statement = program.send(result) if failed is None else program.throw(failed)
            except StopIteration as ended:
                returned: T = ended.value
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
    """The database rejected a statement.

    ``code`` is PostgreSQL's SQLSTATE, MariaDB's error number as a string, or SQLite's error name.
    ``advice`` is raftcoord's suggested fix, if it has one. It ends the message, so that its SQL can be pasted.
    """

    def __init__(self, code: str, text: str, *, advice: str = "") -> None:
        message = f"{text} ({code})" if code else text
        super().__init__(f"{message}. {advice}" if advice else message)
        self.code = code
        self.text = text
        self.advice = advice


class NotReplicated(SqlError):
    """The statement took effect on the primary, but its wait for a synchronous standby was cancelled.

    A failover may undo it.
    """


class ConnectionLost(RaftcoordError):
    """The connection to the database was lost, so it is not known whether the last statement was executed.

    A transaction raises it if its commit in a single database is interrupted, so the work may have committed. Retry
    with the same idempotency key, or check that database first.
    """


class LoginRefused(ConnectionLost):
    """The server is reachable, but rejected the user, password or database."""


class NeverSent(ConnectionLost):
    """The connection was already closed, so the last statement was not executed."""


class CannotPrepare(RaftcoordError):
    """A branch cannot be prepared, and must be rolled back.

    The default cause, REFUSED, is permanent. Pass a different ``cause`` for a transient failure.
    """

    def __init__(self, why: str, cause: AbortCause = AbortCause.REFUSED) -> None:
        super().__init__(why)
        self.cause = cause


class Unpreparable(CannotPrepare):
    """The branch cannot be prepared because it is READ ONLY or used an unsupported feature.

    For example, PREPARE TRANSACTION rejects a transaction that used a temporary table. If the branch wrote nothing, a
    retry can succeed by skipping the prepare for this branch.
    """


class BranchExists(CannotPrepare):
    """Another session has a branch with the same gid."""


class Outdated(CannotPrepare):
    """Cached information about the connection, such as the result of ``Dialect.choose_fastest``, is stale."""


class NotSetUp(CannotPrepare):
    """The database lacks something that branches need, such as the marker table, an owner row or a privilege."""


class PrepareDisabled(NotSetUp):
    """Prepared transactions are disabled on the server. Branches can only read or commit in one phase."""


class Occupied(CannotPrepare):
    """The branch conflicts with another transaction. A retry may succeed."""

    def __init__(self, why: str, cause: AbortCause = AbortCause.LOCKED) -> None:
        super().__init__(why, cause)


class BranchEnded(RaftcoordError):
    """The branch's transaction was ended by commit() or rollback() inside the block, or by the connection pool."""


RETURNED_TO_POOL_MESSAGE: Final = "its connection was returned to the pool inside the block; return it after the block"
CLOSED_IN_BLOCK_MESSAGE: Final = (
    "its connection was closed inside the block, and may have committed first, as psycopg's `with connection:` does; "
    "open it before the block, and close it afterwards"
)
"""Messages for BranchEnded."""


class BranchStatus(enum.Enum):
    """The state of a branch, as the database shows it."""

    COMMITTED = "committed"
    """The branch has a marker, or the server has reliably confirmed its commit."""
    PREPARED = "prepared"
    """The database lists the branch as prepared."""
    ABSENT = "absent"
    """The branch is not prepared and has no marker, so it was rolled back or never prepared."""
    UNKNOWN = "unknown"
    """The branch is not prepared, and there is no marker table to show whether it committed."""


class PreparedBranchInfo(NamedTuple):
    """A prepared branch, as a database lists it."""

    gid: Gid
    age_s: float | None
    """Seconds since the branch was prepared, or None if the database does not report it."""
    database: str
    here: bool
    """Whether this session can finish the branch. PostgreSQL also lists branches in the server's other databases."""


class HoldingSessions(NamedTuple):
    """The ids of the server sessions that may be holding prepared branches.

    This applies only to servers on which a prepared branch stays attached to the session that prepared it.
    """

    locking: Mapping[Gid, int]
    """The session that holds each branch's named lock. A branch may have been prepared without one."""
    sessions: frozenset[int]
    """All other sessions that this user may see."""
    busy: frozenset[int]
    """The sessions that are currently executing a statement."""


class PrimaryTimeline(NamedTuple):
    """A primary's replication timeline. ``system`` is the system identifier, which its standbys share."""

    system: str
    number: int
    """The timeline number, which increases with each promotion."""

    def is_after(self, other: PrimaryTimeline) -> bool:
        """Return whether this primary was promoted after ``other``."""
        return self.system == other.system and self.number > other.number


INIT_COMMAND: Final = "raftcoord resource init"
"""The command that creates the marker table."""


class Finding(NamedTuple):
    """A database problem and its fix. ``fatal`` means that no branch can be prepared."""

    what: str
    fix: str
    fatal: bool


class PrepareFinding(Finding):
    """A Finding that concerns only prepared transactions, and therefore no application without nodes."""


def to_text(value: object) -> str:
    """Convert a column value to a string. Some drivers return bytes, for example if the database has no encoding."""
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)
