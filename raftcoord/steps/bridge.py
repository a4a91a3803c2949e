"""Calls between threads and event loops, so that steps, undos and tasks can be plain or asynchronous functions.

An asynchronous function runs in the event loop of its caller, where its HTTP clients were probably created. If there
is none, it runs in a loop that the process keeps for that purpose.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from raftcoord import limits
from raftcoord._internal import portable
from raftcoord._internal.user_code import await_result, name_of
from raftcoord.outbox.event_loop import AdapterLoop

Runner = Callable[[Coroutine[Any, Any, Any]], Any]
_runner: Final[contextvars.ContextVar[Runner | None]] = contextvars.ContextVar("raftcoord_runner", default=None)

_own_loop: AdapterLoop
_threads: ThreadPoolExecutor
"""Not the loop's default executor: duplicates that wait for a key would use all its threads, and block the original."""


def _start_anew() -> None:
    global _own_loop, _threads
    _own_loop = AdapterLoop()
    _threads = ThreadPoolExecutor(limits.STEP_THREADS_MAX, "raftcoord steps")


_start_anew()
portable.at_fork(after_in_child=_start_anew)


@contextmanager
def awaiting_with(runner: Runner) -> Iterator[None]:
    """Inside, ``call`` passes coroutines to ``runner``, which blocks until they end."""
    token = _runner.set(runner)
    try:
        yield
    finally:
        _runner.reset(token)


def run_in(loop: asyncio.AbstractEventLoop | None, work: Coroutine[Any, Any, Any]) -> Any:
    """Await ``work`` in ``loop`` if that runs. The caller must not be in the thread of that loop."""
    if loop is None or not loop.is_running():
        return _own_loop.run(work)
    return asyncio.run_coroutine_threadsafe(work, loop).result()


def call(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call ``function`` in this thread, and return its result. An awaitable result is awaited in an event loop."""
    result = function(*args, **kwargs)
    if not inspect.isawaitable(result):
        return result
    try:
        return (_runner.get() or _own_loop.run)(await_result(lambda: result))
    except CancelledError as error:
        raise RuntimeError(f"{name_of(function)} was cancelled") from error


async def call_from_loop(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Return the result of ``function`` without blocking the running event loop: a plain one runs in a thread."""
    if inspect.iscoroutinefunction(function):
        return await await_result(function, *args, **kwargs)
    loop, context = asyncio.get_running_loop(), contextvars.copy_context()
    context.run(_runner.set, partial(run_in, loop))
    return await loop.run_in_executor(_threads, partial(context.run, call, function, *args, **kwargs))
