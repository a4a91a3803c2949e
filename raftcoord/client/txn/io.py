"""The database I/O of a transaction block or a snapshot: statements with a time limit, and pauses.

coordinator.py and snapshots.py are written once, as coroutines over ``BlockIO``. ``ThreadIO`` blocks in each method, so
its coroutines end in their first step (``run_now``). ``LoopIO`` suspends.

Ctrl-C or a cancellation can end any method. Whether the database has carried out the statement is then unknown.
"""

from __future__ import annotations

import abc
import asyncio
import math
from collections.abc import Callable, Coroutine, Iterable
from contextlib import AbstractContextManager, nullcontext
from time import sleep
from typing import Any, Final, TypeVar

from raftcoord import limits
from raftcoord._internal.env import monotonic
from raftcoord.client.transport.runtime import OneProcess, run_now
from raftcoord.databases.programs import BranchEnded, CannotPrepare, ConnectionLost, SqlError, SqlProgram
from raftcoord.databases.session import AsyncDriverSession, BaseSession
from raftcoord.databases.timeouts import LoopWait, StatementWatchdog

_T = TypeVar("_T")

BRANCH_ERRORS: Final = (CannotPrepare, BranchEnded, SqlError, ConnectionLost)
"""The errors with which a protocol ends if the database refuses or does not answer."""

_ANSWER_S_MIN: Final = 0.25
"""Seconds that a database has for its answer even after the time of the block is over: the answer may be
there already.
"""


class BlockIO(OneProcess, abc.ABC):
    """The I/O of one block. ``session`` is always that of an enlisted connection."""

    time: Callable[[], float]
    """A monotonic clock (s)."""
    answer_by = math.inf
    """Until when databases may answer, by ``time``."""

    def time_limit_s(self) -> float:
        """How long one database may take to answer now (s)."""
        left_s = self.answer_by - self.time()
        return left_s if left_s > _ANSWER_S_MIN else _ANSWER_S_MIN  # faster than max

    @abc.abstractmethod
    async def check_fit(self, session: Any) -> None:
        """See BaseSession.check_fit. One driver asks its server."""

    @abc.abstractmethod
    async def enter(self, session: Any) -> None:
        """Prepare the connection for its first statement."""

    @abc.abstractmethod
    async def run(self, session: Any, steps: SqlProgram[_T]) -> _T:
        """Run a protocol on the connection and return its result.

        Raises one of BRANCH_ERRORS, or what the protocol raises.
        """

    @abc.abstractmethod
    async def start(self, session: Any, steps: SqlProgram[Any]) -> None:
        """Send the first statement of a protocol without waiting for the answer. Only if the session ``overlaps``."""

    @abc.abstractmethod
    async def finish(self, session: Any) -> Any:
        """Complete the protocol that was started on the connection, and return its result."""

    @abc.abstractmethod
    async def restore(self, session: Any) -> None:
        """Return the connection to the state in which it was enlisted. Raises whatever the driver does."""

    @abc.abstractmethod
    async def close(self, session: Any) -> None:
        """Close the connection, whatever it is doing."""

    async def clean(self, session: Any) -> None:
        """Return the connection to the state in which it was enlisted, or close it if that fails.

        If this is interrupted, the caller has to close the connection.
        """
        try:
            await self.restore(session)
        except Exception:
            await self.close(session)

    async def close_all(self, sessions: Iterable[Any]) -> None:
        """Close each connection, even if that is interrupted several times.

        Raises the first interruption at the end.
        """
        left = list(sessions)
        first: BaseException | None = None
        tries = 0
        try:
            while left:
                try:
                    # Two loops, because a signal handler can run as a loop turns back, outside of the ``try``
                    # in its body.
                    while True:
                        if not left:
                            break
                        tries += 1
                        await self.close(left[0])
                        del left[0]
                        tries = 0
                except GeneratorExit:
                    raise
                except BaseException as error:
                    if not isinstance(error, Exception):
                        first = first or error
                    if tries >= limits.CLOSE_TRIES_MAX:
                        del left[0]
                        tries = 0
            if first is not None:
                raise first
        finally:
            del first  # its traceback has this frame, and the frame would keep the caller's connections alive

    @abc.abstractmethod
    async def sleep(self, seconds: float) -> None:
        """Sleep."""


class ThreadIO(BlockIO):
    """For synchronous connections: each method blocks the caller's thread."""

    time = staticmethod(monotonic)

    def __init__(self) -> None:
        super().__init__()
        self._watchdog = StatementWatchdog()
        self._driven: list[Any] = []
        """Several coroutines can be running, in the greenlets of SQLAlchemy."""

    def drive(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Run a coroutine over this I/O, and return its result."""
        try:
            self.check_process()
            self._driven.append(work)
            return run_now(work)
        finally:
            work.close()
            self._driven = [each for each in self._driven if each.cr_running]
            if not self._driven:
                self._watchdog.let_go()

    async def check_fit(self, session: Any) -> None:
        self._call(session, session.check_fit)

    async def enter(self, session: Any) -> None:
        self._call(session, session.enter)

    def _call(self, session: Any, method: Callable[[], None]) -> None:
        if session.is_idle() and not self._watchdog.has_hung_up(session):
            method()
            return
        with self._watchdog.within(session, self.time_limit_s()):
            method()

    async def run(self, session: Any, steps: SqlProgram[_T]) -> _T:
        with self._watchdog.within(session, self.time_limit_s()):
            result: _T = session.run(steps)
            return result

    async def start(self, session: Any, steps: SqlProgram[Any]) -> None:
        # The driver first reads what the block has left unread.
        with self._watchdog.within(session, self.time_limit_s()):
            session.start(steps)

    async def finish(self, session: Any) -> Any:
        with self._watchdog.within(session, self.time_limit_s()):
            return session.finish()

    async def restore(self, session: Any) -> None:
        self._call(session, session.clean)

    async def close(self, session: Any) -> None:
        self._watchdog.forget(session)  # another connection may get the number of its socket
        session.close()

    async def sleep(self, seconds: float) -> None:
        sleep(seconds)  # noqa: ASYNC251  no loop runs it


class LoopIO(BlockIO):
    """For asynchronous connections, and those of sqlite3, which block the event loop."""

    def __init__(self) -> None:
        super().__init__()
        loop = asyncio.get_running_loop()
        self.time = loop.time
        self._call_later = loop.call_later
        self._started: dict[BaseSession, asyncio.Task[Any]] = {}
        self._hung_up: set[BaseSession] = set()
        """Sessions whose connection was closed because the answer took too long, even if it has arrived since."""

    async def drive(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Await a coroutine over this I/O."""
        try:
            self.check_process()
            return await work
        finally:
            work.close()

    async def check_fit(self, session: Any) -> None:
        session.check_fit()

    async def enter(self, session: Any) -> None:
        with nullcontext() if session.is_idle() else self._time_limit(session):
            await _awaited(session, session.enter())

    async def run(self, session: Any, steps: SqlProgram[_T]) -> _T:
        with self._time_limit(session):
            result: _T = await _awaited(session, session.run(steps))
            return result

    async def start(self, session: Any, steps: SqlProgram[Any]) -> None:
        self._started[session] = asyncio.create_task(self.run(session, steps))
        await asyncio.sleep(0)  # the task sends its first statement now, before other work holds the loop up

    async def finish(self, session: Any) -> Any:
        return await self._started.pop(session)

    async def restore(self, session: Any) -> None:
        if session in self._hung_up:
            raise ConnectionLost("the connection was closed because the database did not respond in time")
        with nullcontext() if session.is_idle() else self._time_limit(session):
            await _awaited(session, session.clean())

    async def close(self, session: Any) -> None:
        task = self._started.get(session)
        if task is not None:
            task.cancel()
            await asyncio.wait((task,))
            del self._started[session]
            _ = task.cancelled() or task.exception()  # otherwise asyncio logs an exception that was never retrieved
        await _awaited(session, session.close())

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def _time_limit(self, session: BaseSession) -> AbstractContextManager[None]:
        if not isinstance(session, AsyncDriverSession):
            return nullcontext()

        def hang_up() -> None:
            self._hung_up.add(session)
            session.hang_up()

        return LoopWait(self._call_later, hang_up, self.time_limit_s())


async def _awaited(session: Any, result: Any) -> Any:
    """The result of a session's method, which is a coroutine if the session is asynchronous."""
    return await result if isinstance(session, AsyncDriverSession) else result
