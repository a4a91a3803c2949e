"""The I/O of a transaction block or a snapshot: statements to its databases, requests to the nodes, and pauses.

``coordinator.py`` and ``snapshots.py`` are written once, as coroutines over ``BlockIO``. ``ThreadIO`` blocks in each method, so
its coroutines end in their first step (``runtime.run_now``). ``LoopIO`` suspends.

Ctrl-C or a cancellation can end any method. Whether the database or the node has carried out the request is then not known.
"""

from __future__ import annotations

import abc
import asyncio
import math
from collections.abc import Callable, Coroutine, Iterable
from contextlib import AbstractContextManager, nullcontext
from time import sleep
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

from raftcoord import limits
from raftcoord._internal.env import monotonic
from raftcoord.api import fields
from raftcoord.api.operations import A, Operation, R
from raftcoord.client.transport.runtime import OneProcess, run_now
from raftcoord.client.transport.side_channel import SideChannel
from raftcoord.databases.session import AsyncDriverSession, BaseSession, DriverSession
from raftcoord.databases.steps import BranchEnded, CannotPrepare, ConnectionLost, SqlError, Steps
from raftcoord.databases.timeouts import StatementWatchdog, within_loop
from raftcoord.errors import AbortCause
from raftcoord.telemetry.events import Observers
from raftcoord.types import Outcome, TxId, Verdict

if TYPE_CHECKING:
    from raftcoord.client.asynchronous import AsyncClient

_T = TypeVar("_T")

BRANCH_ERRORS: Final = (CannotPrepare, BranchEnded, SqlError, ConnectionLost)
"""The errors with which a protocol ends if the database refuses or does not answer."""

_ANSWER_S_MIN: Final = 0.25
"""Seconds that a database has for its answer even after the time of the block is over: the answer may be there already."""


class BlockIO(OneProcess, abc.ABC):
    """The I/O of one block. ``session`` is always that of an enlisted connection."""

    time: Callable[[], float]
    """A monotonic clock (s)."""
    side_channel: SideChannel
    """For requests in the background."""
    answer_by = math.inf
    """Until when databases may answer, by ``time``."""

    def patience_s(self) -> float:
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
    async def run(self, session: Any, steps: Steps[_T]) -> _T:
        """Run a protocol on the connection and return its result. Raises one of BRANCH_ERRORS, or what the protocol raises."""

    @abc.abstractmethod
    async def start(self, session: Any, steps: Steps[Any]) -> None:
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
        """Close each connection, even if that is interrupted several times. Raises the first interruption at the end."""
        left = list(sessions)
        first: BaseException | None = None
        tries = 0
        try:
            while left:
                try:
                    # Two loops, because a signal handler can run as a loop turns back, outside of the ``try`` in its body.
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
    async def rest(self, seconds: float) -> None:
        """Sleep."""

    @abc.abstractmethod
    async def admit(self, txid: TxId, seconds: float) -> str:
        """The id of the cluster. Raises if it would refuse the txid. See AsyncClient.admit."""

    @abc.abstractmethod
    async def decide(
        self, txid: TxId, verdict: Verdict, branches: tuple[str, ...], reason: str, seconds: float, **why: Any
    ) -> Outcome:
        """Propose an outcome; returns the recorded one. ``why``: ``cause``, ``branch`` and ``code``. See AsyncClient.decide."""

    @abc.abstractmethod
    async def ask(self, operation: Operation[R, A], *given: Any, seconds: float) -> A:
        """Send any other request to the nodes. See AsyncClient.ask."""

    @abc.abstractmethod
    async def pause_commits(self, reader: str, branches: tuple[str, ...]) -> None:
        """See AsyncClient.pause_commits."""

    @abc.abstractmethod
    def complete_later(self, txid: TxId, branches: tuple[str, ...]) -> None:
        """Report in the background that ``branches`` have committed."""


class BlockClient(Protocol):
    """The methods of a synchronous client that a block uses. The integration with SQLAlchemy has them too."""

    _side_channel: SideChannel

    @property
    def resources(self) -> frozenset[str]:
        """The names that branches may have; none: any."""

    @property
    def grace(self) -> float:
        """Seconds after the timeout in which a decided transaction is still finished."""

    @property
    def events(self) -> Observers:
        """The observers of its transactions."""

    def admit(self, txid: TxId, timeout: float) -> str:
        """See AsyncClient.admit."""

    def decide(
        self,
        txid: TxId,
        verdict: Verdict,
        branches: tuple[str, ...],
        reason: str,
        *,
        timeout: float,
        cause: AbortCause | None = None,
        branch: str | None = None,
        code: str | None = None,
    ) -> Outcome:
        """See AsyncClient.decide."""

    def ask(self, operation: Operation[R, A], *given: Any, timeout: float) -> A:
        """See AsyncClient.ask."""

    def pause_commits(self, reader: str, branches: tuple[str, ...]) -> None:
        """See AsyncClient.pause_commits."""


class ThreadIO(BlockIO):
    """For synchronous connections: each method blocks the caller's thread."""

    time = staticmethod(monotonic)

    def __init__(self, client: BlockClient, complete_later: Callable[[TxId, tuple[str, ...]], None]) -> None:
        super().__init__()
        self._client = client
        self.side_channel = client._side_channel
        self._patience = StatementWatchdog()
        self._complete_later = complete_later

    def drive(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Run a coroutine over this I/O, and return its result."""
        try:
            self.check_process()
            return run_now(work)
        finally:
            work.close()
            self._patience.let_go()

    def _within_patience(self, session: DriverSession) -> AbstractContextManager[None]:
        """Close the connection if the statements inside take too long."""
        return self._patience.within(session, self.patience_s())

    async def check_fit(self, session: Any) -> None:
        with self._within_patience(session):
            session.check_fit()

    async def enter(self, session: Any) -> None:
        session.enter()  # sends nothing to a server, so it cannot block

    async def run(self, session: Any, steps: Steps[_T]) -> _T:
        with self._within_patience(session):
            result: _T = session.run(steps)
            return result

    async def start(self, session: Any, steps: Steps[Any]) -> None:
        with self._within_patience(session):  # the driver first reads what the block has left unread
            session.start(steps)

    async def finish(self, session: Any) -> Any:
        with self._within_patience(session):
            return session.finish()

    async def restore(self, session: Any) -> None:
        with self._within_patience(session):
            session.clean()

    async def close(self, session: Any) -> None:
        self._patience.forget(session)  # another connection may get the number of its socket
        session.close()

    async def rest(self, seconds: float) -> None:
        sleep(seconds)  # noqa: ASYNC251  no loop runs it

    async def admit(self, txid: TxId, seconds: float) -> str:
        return self._client.admit(txid, seconds)

    async def decide(
        self, txid: TxId, verdict: Verdict, branches: tuple[str, ...], reason: str, seconds: float, **why: Any
    ) -> Outcome:
        return self._client.decide(txid, verdict, branches, reason, timeout=bounded(seconds), **why)

    async def ask(self, operation: Operation[R, A], *given: Any, seconds: float) -> A:
        return self._client.ask(operation, *given, timeout=bounded(seconds))

    async def pause_commits(self, reader: str, branches: tuple[str, ...]) -> None:
        self._client.pause_commits(reader, branches)

    def complete_later(self, txid: TxId, branches: tuple[str, ...]) -> None:
        self._complete_later(txid, branches)


class LoopIO(BlockIO):
    """For asynchronous connections, and those of sqlite3, which block the event loop."""

    def __init__(self, client: AsyncClient) -> None:
        super().__init__()
        loop = asyncio.get_running_loop()
        self.time = loop.time
        self._call_later = loop.call_later
        self._client = client
        self.side_channel = client._side_channel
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
        with self._within_patience(session):
            await _awaited(session, session.enter())

    async def run(self, session: Any, steps: Steps[_T]) -> _T:
        with self._within_patience(session):
            result: _T = await _awaited(session, session.run(steps))
            return result

    async def start(self, session: Any, steps: Steps[Any]) -> None:
        self._started[session] = asyncio.create_task(self.run(session, steps))
        await asyncio.sleep(0)  # the task sends its first statement now, before other work holds the loop up

    async def finish(self, session: Any) -> Any:
        return await self._started.pop(session)

    async def restore(self, session: Any) -> None:
        if session in self._hung_up:
            raise ConnectionLost("the connection was closed, because an answer took too long")
        with self._within_patience(session):
            await _awaited(session, session.clean())

    async def close(self, session: Any) -> None:
        task = self._started.get(session)
        if task is not None:
            task.cancel()
            await asyncio.wait((task,))
            del self._started[session]
            _ = task.cancelled() or task.exception()  # otherwise asyncio logs an exception that was never retrieved
        await _awaited(session, session.close())

    async def rest(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def admit(self, txid: TxId, seconds: float) -> str:
        return await self._client.admit(txid, seconds)

    async def decide(
        self, txid: TxId, verdict: Verdict, branches: tuple[str, ...], reason: str, seconds: float, **why: Any
    ) -> Outcome:
        return await self._client.decide(txid, verdict, branches, reason, timeout=bounded(seconds), **why)

    async def ask(self, operation: Operation[R, A], *given: Any, seconds: float) -> A:
        return await self._client.ask(operation, *given, timeout=bounded(seconds))

    async def pause_commits(self, reader: str, branches: tuple[str, ...]) -> None:
        await self._client.pause_commits(reader, branches)

    def complete_later(self, txid: TxId, branches: tuple[str, ...]) -> None:
        self._client._complete_later(txid, branches)

    def _within_patience(self, session: BaseSession) -> AbstractContextManager[None]:
        if not isinstance(session, AsyncDriverSession):
            return nullcontext()

        def hang_up() -> None:
            self._hung_up.add(session)
            session.hang_up()

        return within_loop(self._call_later, hang_up, self.patience_s())


async def _awaited(session: Any, result: Any) -> Any:
    """The result of a session's method, which is a coroutine if the session is asynchronous."""
    return await result if isinstance(session, AsyncDriverSession) else result


def bounded(seconds: float) -> float:
    """``seconds``, moved into the range that a client accepts as a timeout."""
    return fields.seconds(min(max(seconds, 0.001), 600.0))
