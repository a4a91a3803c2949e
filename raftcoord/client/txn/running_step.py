"""Detects a step function that writes through its own transaction.

A retry that reuses the step's result would skip that write. The function is not interrupted, because it may have called
its provider, and the undo needs its result. Instead, the transaction cannot commit.

A step that leaves the transaction's connections alone costs no statement. raftcoord reads how much the transaction has
written before a step's first statement on a connection, and again when the step ends or another task uses it.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from dataclasses import dataclass
from typing import Any, Protocol

from raftcoord._internal.concurrency.user_code import current_task
from raftcoord.client.transport.runtime import run_now
from raftcoord.databases.protocols import BranchEnded, ConnectionLost, SqlError
from raftcoord.databases.session import AsyncDriverSession, BaseSession, DriverSession


@dataclass(eq=False)
class RunningStep:
    """One call of a step function. ``owner`` identifies its transaction, as in Operations."""

    owner: object
    name: str
    has_used_transaction: bool = False
    has_written: bool = False
    is_over: bool = False
    """Whether the function has ended. A task that it started keeps its context."""

    def describe_write(self) -> str:
        return (
            f"the step {self.name} has written through its own transaction, or has added a task, message, step or call "
            "to it. A retry that reuses the step's result would skip that work, so nothing is committed, and the step "
            "is undone. Return the values from the step, and write after it has returned"
        )

    def describe_read(self) -> str:
        return (
            f"the step {self.name} reads through its own transaction. If the provider's response is lost, raftcoord "
            "repeats the step after the rollback, when the transaction's rows no longer exist; the step then fails and "
            "cannot be undone. Pass values to the step instead of ids. Arguments are stored, so load credentials "
            "before the step instead, and use raftcoord.job_context to load them again for its lookup and undo"
        )


class ReentrantLock(AbstractAsyncContextManager[None], Protocol):
    """See ConnectionLock."""

    is_in_loop: bool

    @property
    def is_own(self) -> bool: ...


class ConnectionWatch:
    """Attributes a connection's writes to the step whose statements have made them."""

    def __init__(self, session: BaseSession, lock: ReentrantLock) -> None:
        self._session = session
        self._lock = lock
        self._loop: asyncio.AbstractEventLoop | None = None
        self._step: RunningStep | None = None
        """The step that has sent the latest statement, or None if other code has."""
        self._count = 0
        """The connection's count of writes before that step's statements."""

    def install(self, find_step: Callable[[], RunningStep | None]) -> AbstractContextManager[None]:
        """Return a context manager in which the driver reports its statements."""
        if isinstance(self._session, AsyncDriverSession):
            return self._session.watch_use(lambda: self.switch_to(find_step()))
        assert isinstance(self._session, DriverSession)
        return self._session.watch_use(lambda: run_now(self.switch_to(find_step())))

    async def switch_to(self, step: RunningStep | None) -> None:
        """Record that ``step``, or other code, sends the next statement."""
        if self._lock.is_own:  # counting uses the connection too
            return
        async with self._lock:
            if step is not None:
                step.has_used_transaction = True
                self._loop = asyncio.get_running_loop() if self._lock.is_in_loop else None
            if step is not self._step:
                await self._hand_over(step)

    async def leave(self, step: RunningStep, wait: Callable[[Coroutine[Any, Any, Any]], Any] | None = None) -> None:
        """Count the writes of a step that is ending. ``wait`` is given in a greenlet; see ClientServices."""
        if step is not self._step:
            return
        if self._loop is not None and current_task() is None:  # a blocking step runs in a thread
            asyncio.run_coroutine_threadsafe(self._leave(step), self._loop).result()
        elif self._loop is not None and wait is not None:
            wait(self._leave(step))
        else:
            await self._leave(step)

    async def _leave(self, step: RunningStep) -> None:
        async with self._lock:
            if step is self._step:
                await self._hand_over(None)

    async def _hand_over(self, step: RunningStep | None) -> None:
        with suppress(SqlError, ConnectionLost, BranchEnded):  # the connection cannot run a statement now
            count = await self._count_writes()
            if self._step is not None and count != self._count:
                self._step.has_written = True
            self._step, self._count = step, count

    async def _count_writes(self) -> int:
        if isinstance(self._session, AsyncDriverSession):
            return await self._session.count_writes()
        assert isinstance(self._session, DriverSession)
        return self._session.count_writes()
