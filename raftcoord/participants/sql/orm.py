"""Runs a participant on the connections of an ORM. The folders django/ and sqlalchemy/ have the two adapters.

Each of the participant's threads keeps one connection that the ORM has opened. For each request, the ORM enters its own
transaction block, so that nested blocks become savepoints. Inside that block, raftcoord writes the branch's row and
commits through the driver, as it does with a URL.

A ``driver_session`` runs raftcoord's own statements on such a connection. In the adapters, a plain ``session`` is
always SQLAlchemy's.
"""

import abc
import asyncio
import inspect
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from raftcoord._internal.concurrency.user_code import start_in_thread
from raftcoord._internal.env import monotonic
from raftcoord.databases import drivers
from raftcoord.databases.protocols import ConnectionLost
from raftcoord.databases.session import NO_BRANCH, DriverSession, execute
from raftcoord.databases.sqlite.drivers import SqliteSession, read_file_identity
from raftcoord.databases.urls import quote_path
from raftcoord.errors import ConfigError, LocalProtocolError, RaftcoordError
from raftcoord.participants.interface import Reply, forks
from raftcoord.participants.interface.outages import RETRY_DELAYS_S
from raftcoord.participants.managed.dispatch import Replies
from raftcoord.participants.sql.connections import ThreadSessions
from raftcoord.types import Vote, VoteKind

ASYNC_ADVICE: Final = (
    "write a plain function, because asynchronous queries would use another connection, or pass an async_sessionmaker "
    "to SqlAlchemyDatabase"
)

_STALE_POOL_S: Final = 0.5
"""How long to keep discarding the dead connections that a pool still has after the database's restart (s)."""


@dataclass
class ServerLoop:
    """The event loop that has called ``serve_in_thread``, if any, and whether the participant runs its calls there."""

    loop: asyncio.AbstractEventLoop | None
    is_used: bool = False


server_loop: Final[ContextVar[ServerLoop | None]] = ContextVar("raftcoord_server_loop", default=None)
"""Passes the loop to a participant that the thread of ``serve_in_thread`` creates."""


class OrmDatabase(abc.ABC):
    """The base class of ``DjangoDatabase`` and ``SqlAlchemyDatabase``."""

    _is_async = False
    """Whether the user's functions must be asynchronous."""

    def _check_function(self, function: Callable[..., Any], name: str) -> None:
        """Raise LocalProtocolError if only one of the function and the database is asynchronous."""
        if not self._is_async and inspect.iscoroutinefunction(function):
            raise LocalProtocolError(f"{name} is asynchronous; with this {type(self).__name__}, {ASYNC_ADVICE}")
        if self._is_async and not any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function)))):
            raise LocalProtocolError(
                f"{name} receives an AsyncSession, so define it with async def. It can call synchronous code through "
                "`await session.run_sync(...)`"
            )

    @abc.abstractmethod
    def _get_sqlite_name(self) -> str | None:
        """Return the name that the ORM passes to sqlite3, or None if the database is a server."""

    @abc.abstractmethod
    def _connect(self, loop: asyncio.AbstractEventLoop | None) -> OrmConnection:
        """Make the ORM open a connection for the calling thread. Only an asynchronous one uses ``loop``."""


class OrmConnection(abc.ABC):
    """One thread's connection. ``driver`` is the driver's object below the ORM's."""

    driver: Any

    def make_driver_session(self) -> DriverSession:
        """Return a session for raftcoord's own statements."""
        return drivers.session(self.driver, NO_BRANCH)

    def is_current(self) -> bool:
        """Return whether the ORM still uses ``driver``. Otherwise another thread may have taken it from a pool."""
        return True

    def resume(self, driver_session: DriverSession) -> bool:
        """Prepare for the thread's next work, and return whether the ORM still uses ``driver``."""
        return self.is_current()

    def leave_transactions(self, driver_session: DriverSession) -> None:  # noqa: B027 - Django needs nothing
        """Turn autocommit on for raftcoord's statements between requests."""

    @abc.abstractmethod
    def serve(self, driver_session: DriverSession, work: Callable[[], Replies]) -> Replies:
        """Call ``work`` in the ORM's transaction block. It serves one request, and commits."""

    def run_transactions(self, work: Callable[[], None]) -> None:
        """See ``ThreadSessions.run_transactions``."""
        work()

    @abc.abstractmethod
    def call(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Call the user's function, with the ORM's connection or session before ``arguments``."""

    @abc.abstractmethod
    def close(self) -> None:
        """Close the connection, so that no pool passes raftcoord's settings on. Any thread can call this."""


class OrmSessions(ThreadSessions):
    """A participant's connections, which ``database`` opens. These are not SQLAlchemy's sessions."""

    def __init__(
        self, name: str, database: OrmDatabase, is_transient: Callable[[DriverSession, Exception], bool]
    ) -> None:
        super().__init__(name, _make_url(database), is_transient)
        self._database = database
        self.is_async = database._is_async
        self._connections: dict[DriverSession, OrmConnection] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self.use_loop(server_loop.get())

    def use_loop(self, server: ServerLoop | None) -> None:
        """Open later connections in the server's loop, if the sessions are asynchronous."""
        if server is not None and self.is_async:
            self._loop = server.loop
            server.is_used = True

    def start(self, work: Callable[[DriverSession], None]) -> None:
        """Use a temporary thread, because the caller's may have an event loop or a connection of the application."""
        try:
            start_in_thread(lambda: self.retry(work)).result()
        finally:
            self.close()

    def get_session(self) -> DriverSession:
        driver_session = getattr(self._local, "session", None)
        if driver_session is not None and not self._resume(driver_session):
            self._discard_session(driver_session)
        return super().get_session()

    def _resume(self, driver_session: DriverSession) -> bool:
        connection = self._connections.get(driver_session)
        return connection is not None and not driver_session.is_closed() and connection.resume(driver_session)

    def _connect(self) -> DriverSession:
        until = monotonic() + _STALE_POOL_S
        path = str(forks.get_absolute_path(self)) if self.is_file else ""
        while True:
            identity = read_file_identity(path)  # before opening, so that a replacement in between is detected
            connection = self._open_connection()
            try:
                driver_session = connection.make_driver_session()
                if isinstance(driver_session, SqliteSession):
                    driver_session.watch_file(path, identity)
                drivers.borrow(driver_session)
                driver_session.combine_statements()
            except BaseException as error:
                connection.close()
                if not isinstance(error, ConnectionLost) or monotonic() >= until:
                    raise
            else:
                self._connections[driver_session] = connection
                return driver_session

    def _open_connection(self) -> OrmConnection:
        try:
            return self._database._connect(self._loop)
        except RaftcoordError:
            raise
        except Exception as error:
            raise ConnectionLost(str(error).partition("\n")[0]) from None

    def _close_session(self, driver_session: DriverSession) -> None:
        if (connection := self._connections.pop(driver_session, None)) is not None:
            with suppress(Exception):
                connection.close()

    def _leave_transactions(self, driver_session: DriverSession) -> None:
        self._connections[driver_session].leave_transactions(driver_session)

    def retry[T](self, work: Callable[[DriverSession], T], delays_s: Sequence[float] = RETRY_DELAYS_S) -> T:
        def work_in_autocommit_mode(driver_session: DriverSession) -> T:
            self._leave_transactions(driver_session)
            return work(driver_session)

        return super().retry(work_in_autocommit_mode, delays_s)

    def serve(self, work: Callable[[DriverSession], Replies], delays_s: Sequence[float]) -> Replies:
        def begin_and_work(driver_session: DriverSession) -> Replies:
            if self.is_file and driver_session.is_in_transaction():
                execute(driver_session, "COMMIT")  # the ORM's own BEGIN may not have taken the write lock
            return work(driver_session)

        def serve_in_block(driver_session: DriverSession) -> Replies:
            return self._connections[driver_session].serve(driver_session, lambda: begin_and_work(driver_session))

        return super().retry(serve_in_block, delays_s)

    def run_transactions(self, session: DriverSession, work: Callable[[], None]) -> None:
        self._connections[session].run_transactions(work)

    def _install_hooks(self, session: DriverSession, hooks: ExitStack) -> None:
        """Do nothing, because the ORM can return the connection to a pool at any time."""

    def call(self, session: DriverSession, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        with session.watch_functions():
            return self._connections[session].call(function, *arguments[1:], **keywords)


def is_accepted(reply: Reply) -> bool:
    """Return whether the reply is a yes vote or a finished outcome, so that the function's work is kept."""
    return reply is None or (isinstance(reply, Vote) and reply.kind is VoteKind.YES)


def _make_url(database: OrmDatabase) -> str:
    """Return the URL of a SQLite file, whose connections need care at a fork, or a placeholder for a server."""
    if (name := database._get_sqlite_name()) is None:
        return "orm://"
    path, _, options = name.removeprefix("file:").partition("?") if name.startswith("file:") else (name, "", "")
    if path in ("", ":memory:") or "mode=memory" in options:
        raise ConfigError(
            f"{type(database).__name__} cannot use an in-memory SQLite database, because the participant's threads "
            "have their own connections. Use a file (for Django's tests, in DATABASES[alias]['TEST']['NAME'])"
        )
    return f"sqlite:///{quote_path(Path(path))}"
