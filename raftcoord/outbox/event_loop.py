"""The event loop of an adapter. It lives as long as the adapter, which can therefore keep its asynchronous clients."""

from __future__ import annotations

import asyncio
import functools
import inspect
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import FIRST_COMPLETED, CancelledError, Future, wait
from typing import Any, Final

from raftcoord._internal.user_code import await_result, run_to_end

CANCEL_S: Final = 1.0
"""How long cancelled tasks have to end (s).

Some clients ignore a cancellation, or wait for a server that reads nothing.
"""


class AdapterLoop:
    """An event loop in its own thread, which starts at the first use. Any other thread can call the methods."""

    def __init__(self) -> None:
        self._starting = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._calls: set[asyncio.Task[Any]] = set()
        self._is_stopping = False
        self._ended: Future[None] = Future()
        """Done when the event loop has stopped. A call that began at that moment has no other way to end."""

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call ``function`` in this thread and return its result. An awaitable result is awaited in the loop."""

        @functools.wraps(function)
        def called() -> Any:
            result = function(*arguments)
            return self.run(await_result(lambda: result)) if inspect.isawaitable(result) else result

        return run_to_end(called)

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Return the result of ``work``.

        Raises concurrent.futures.CancelledError if it is cancelled or the loop stops.
        """
        result: Future[Any] = Future()
        with self._starting:
            if self._is_stopping:
                work.close()
                raise CancelledError
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                threading.Thread(target=self._serve, args=(self._loop,), name="raftcoord outbox", daemon=True).start()
            self._loop.call_soon_threadsafe(self._begin, work, result)
        wait({result, self._ended}, return_when=FIRST_COMPLETED)
        if not result.done():
            raise CancelledError
        return result.result()

    def cancel_calls(self) -> None:
        """Cancel the running calls of ``run``. Other tasks keep running."""
        if self._loop is not None:
            self.run(self._cancel(lambda: self._calls))

    def stop(self) -> None:
        """Cancel all tasks and end the thread."""
        if self._loop is not None:
            self.run(self._cancel(asyncio.all_tasks))
        with self._starting:
            self._is_stopping = True
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._ended.result()

    def _serve(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            loop.run_forever()
            loop.set_exception_handler(lambda *_: None)  # it would log each task that has ignored its cancellation
            loop.close()
        finally:
            self._ended.set_result(None)

    def _begin(self, work: Coroutine[Any, Any, Any], result: Future[Any]) -> None:
        async def finish() -> None:
            try:
                result.set_result(await work)
            except (asyncio.CancelledError, GeneratorExit):
                raise
            except BaseException as error:  # SystemExit would stop the loop
                result.set_exception(error)

        def forget(task: asyncio.Task[None]) -> None:
            self._calls.discard(task)
            work.close()  # a task that is cancelled before its first step has not started it
            if not result.done():
                result.set_exception(CancelledError())

        task = asyncio.create_task(finish())
        self._calls.add(task)
        task.add_done_callback(forget)

    async def _cancel(self, tasks: Callable[[], set[asyncio.Task[Any]]]) -> None:
        if others := tasks() - {asyncio.current_task()}:
            for task in others:
                task.cancel()
            await asyncio.wait(others, timeout=CANCEL_S)
