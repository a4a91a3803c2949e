"""Runs a coroutine in another thread's event loop, so that the waiting thread receives every kind of ending."""

import asyncio
import math
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future, wait
from contextlib import suppress
from contextvars import Context, copy_context
from typing import Any, Final

from raftcoord._internal.env import monotonic

LOOP_CHECK_S: Final = 0.2
"""How often a waiting thread checks that the loop is still running (s)."""


class LoopCall[T]:
    """Starts ``work()`` in a new task, in ``context`` or else in a copy of the caller's context.

    ``future`` receives the result, or the error of the work or of creating its task. If the task is cancelled or the
    loop is already closed, it raises concurrent.futures.CancelledError.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        work: Callable[[], Coroutine[Any, Any, T]],
        context: Context | None = None,
    ) -> None:
        self.future: Future[T] = Future()
        self._loop = loop
        self._task: asyncio.Task[None] | None = None  # the loop keeps only weak references
        try:
            loop.call_soon_threadsafe(self._start, work, copy_context() if context is None else context)
        except RuntimeError:
            self.future.set_exception(CancelledError())

    def wait(self, seconds: float = math.inf) -> bool:
        """Wait until the call ends or the loop stops. Return False if neither happens within ``seconds``."""
        until = monotonic() + seconds
        while self._loop.is_running() and not self.future.done():
            if (left_s := until - monotonic()) <= 0:
                return False
            wait([self.future], min(left_s, LOOP_CHECK_S))
        return True

    def cancel(self) -> None:
        """Ask the loop to cancel the task."""
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(lambda: self._task and self._task.cancel())

    def _start(self, work: Callable[[], Coroutine[Any, Any, T]], context: Context) -> None:
        running = self._run(work)
        try:
            try:
                self._task = self._loop.create_task(running, name="raftcoord call", context=context)
            except TypeError:  # the loop's task factory has no parameter for the context
                self._task = asyncio.Task(running, loop=self._loop, name="raftcoord call", context=context)
            self._task.add_done_callback(self._on_done)
        except Exception as error:
            running.close()
            self.future.set_exception(error)

    async def _run(self, work: Callable[[], Coroutine[Any, Any, T]]) -> None:
        try:
            self.future.set_result(await work())
        except asyncio.CancelledError, GeneratorExit:
            raise
        except BaseException as error:  # SystemExit would stop the loop
            self.future.set_exception(error)

    def _on_done(self, task: object) -> None:
        self._task = None
        if not self.future.done():
            self.future.set_exception(CancelledError())
