"""Calls the application's functions, hooks and adapters, whether they are synchronous or asynchronous.

Calling an ``async def`` function or a generator function runs none of its body. If raftcoord dropped the returned
object, it would record work as done that never started. So every call goes through one of these functions:

    call             in a thread that can block: an awaitable result is awaited in the caller's event loop (see
                     ``use_runner``), or else in a loop that the process keeps
    call_from_loop   in an event loop: a plain function goes to ``call`` in another thread
    start_in_thread  ``call`` in a new thread, without the caller's context variables
    call_in_new_loop in a thread of raftcoord: an awaitable result is awaited in a new loop in that thread
    await_result     in an event loop: both kinds of function run in that loop
    call_blocking    in the application's thread, whose event loop raftcoord must not replace: an awaitable
                     result is an error

``check_signature`` finds a function with the wrong parameters when it is registered, before a transaction
depends on it.
"""

import asyncio
import contextvars
import inspect
import threading
from annotationlib import Format
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from raftcoord._internal import portable
from raftcoord._internal.concurrency import loops
from raftcoord._internal.concurrency.loop_call import LOOP_CHECK_S, LoopCall
from raftcoord._internal.concurrency.loop_thread import LoopThread
from raftcoord.errors import LocalProtocolError

STEP_THREADS_MAX: Final = 1_024
"""Maximum threads for the blocking calls of asynchronous transactions: plain functions and home database queries."""

_PLAIN_TYPES: Final = frozenset({type(None), bool, int, str, list, dict})
"""The usual types of results. They are neither awaitable nor generators, and the checks for that are slow."""

Runner = Callable[[Coroutine[Any, Any, Any]], Any]
"""Runs a coroutine in an event loop, blocks until it ends, and returns its result."""

_background_loop: Final = LoopThread("raftcoord steps loop")
_runner: Final[contextvars.ContextVar[Runner]] = contextvars.ContextVar(
    "raftcoord_runner", default=_background_loop.run
)

_threads: ThreadPoolExecutor
"""The thread pool for ``call_from_loop``.

asyncio's default executor is too small. Duplicate requests that wait for a key could fill it, and block the request
that holds the key.
"""


def _create_thread_pool() -> None:
    global _threads
    _threads = ThreadPoolExecutor(STEP_THREADS_MAX, "raftcoord steps")


_create_thread_pool()
portable.at_fork(after_in_child=_create_thread_pool)


@contextmanager
def use_runner(runner: Runner) -> Iterator[None]:
    """Make ``call`` pass coroutines to ``runner`` inside the block."""
    with _runner.set(runner):
        yield


def run_in_loop(loop: asyncio.AbstractEventLoop | None, work: Coroutine[Any, Any, Any]) -> Any:
    """Run ``work`` in ``loop`` if another thread is running that loop, and otherwise in the shared background loop.

    Raises concurrent.futures.CancelledError if the work is cancelled, or if the loop is closed before it ends.
    """
    if loop is None or not loop.is_running() or loop is asyncio._get_running_loop():
        return _background_loop.run(work)
    running = LoopCall(loop, lambda: work)  # it keeps the task alive
    future = running.future
    future.add_done_callback(lambda _: work.close())  # it has not started if its task could not
    while not (future.done() or loop.is_closed()):  # a loop that has only stopped may continue the work
        wait([future], LOOP_CHECK_S)
    if not future.done():
        raise CancelledError
    return future.result()


def call(function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Call ``function`` in this thread, and return its result. An awaitable result is awaited in an event loop."""
    return _await_if_needed(partial(run_coroutine, function), function, function(*arguments, **keywords))


def run_coroutine(function: Callable[..., Any], work: Coroutine[Any, Any, Any]) -> Any:
    """Block until ``work``, which awaits the result of ``function``, has run in the event loop that ``call`` uses."""
    try:
        return _runner.get()(work)
    except CancelledError as error:
        raise RuntimeError(f"{name_of(function)} was cancelled") from error


async def call_from_loop(function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Call ``function`` without blocking the event loop. A synchronous function runs in a thread."""
    if inspect.iscoroutinefunction(function):
        return await await_result(function, *arguments, **keywords)
    loop, context = asyncio.get_running_loop(), contextvars.copy_context()
    context.run(_runner.set, partial(run_in_loop, loop))
    calling = partial(_call_wrapping_stop_iteration, function, *arguments, **keywords)
    return await loop.run_in_executor(_threads, context.run, calling)


def start_in_thread(function: Callable[[], Any]) -> Future[Any]:
    """Start ``call(function)`` in a new daemon thread. The returned future cannot be cancelled.

    The thread inherits no context variable except the runner of ``use_runner``.
    """
    future: Future[Any] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(_call_wrapping_stop_iteration(function))
        except BaseException as error:
            future.set_exception(error)

    context = contextvars.Context()
    context.run(_runner.set, _runner.get())
    threading.Thread(target=context.run, args=(run,), name="raftcoord call", daemon=True).start()
    return future


def call_in_new_loop(function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Call ``function`` and return its result. An awaitable result is awaited in a new event loop in this thread."""
    return call_with_runner(loops.run, function, *arguments, **keywords)


def call_with_runner(runner: Runner, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Call ``function`` and return its result. An awaitable result is awaited by ``runner``.

    An asyncio.CancelledError is converted to RuntimeError. It means that one of the function's own tasks was cancelled,
    so it must not cancel the caller too.
    """
    try:
        return _await_if_needed(runner, function, function(*arguments, **keywords))
    except asyncio.CancelledError as error:
        raise RuntimeError(f"{name_of(function)} raised CancelledError") from error


async def await_result(function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Call ``function`` and return its result. An awaitable result is awaited in the running event loop."""
    return await _await_nested(function, function(*arguments, **keywords))


def call_blocking[T](function: Callable[..., T], /, *arguments: Any, advice: str, **keywords: Any) -> T:
    """Call the synchronous ``function`` and return its result.

    Raises LocalProtocolError if the function returns an awaitable. ``advice`` is appended to the error message.
    """
    result = function(*arguments, **keywords)
    if type(result) not in _PLAIN_TYPES:
        check_finished(function, result, advice)
    return result


def check_finished(function: Callable[..., Any], result: object, advice: str) -> None:
    """Raise LocalProtocolError if ``result`` shows that ``function`` has not run its body."""
    if inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()  # avoids a second report of the mistake, as a RuntimeWarning
        raise LocalProtocolError(f"{name_of(function)} is asynchronous, and raftcoord cannot await it here; {advice}")
    _refuse_generator(function, result)


def check_signature(function: object, parameters: Sequence[str], keywords: Sequence[str] = ()) -> None:
    """Raise LocalProtocolError unless ``function`` accepts ``parameters`` by position and ``keywords`` by name.

    Generator functions are refused too.
    """
    name, expected = name_of(function), ", ".join([*parameters, *(f"{each}=..." for each in keywords)])
    if not callable(function):
        raise LocalProtocolError(f"{name} is not a function; pass a function that takes ({expected})")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise _generator_error(function)
    try:
        signature = get_signature(function)
    except TypeError, ValueError:  # some functions that are written in C have no signature
        return
    try:
        signature.bind(*parameters, **dict.fromkeys(keywords))
    except TypeError as error:
        raise LocalProtocolError(
            f"raftcoord calls {name} with ({expected}), which does not match its parameters "
            f"({', '.join(signature.parameters)}): {error}"
        ) from None


def get_signature(function: Callable[..., Any], **options: Any) -> inspect.Signature:
    """Return a function's signature, even if its annotations name a class that is not defined yet."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF, **options)


def current_task() -> asyncio.Task[Any] | None:
    """Return the running task, or None outside of an event loop."""
    return None if asyncio._get_running_loop() is None else asyncio.current_task()


def name_of(function: object) -> str:
    """Return the name of ``function`` for a message."""
    return getattr(function, "__qualname__", None) or f"{function!r:.80}"


def is_own_function(function: object) -> bool:
    """Return whether ``function`` belongs to raftcoord, and not to the application."""
    return str(getattr(function, "__module__", "")).startswith("raftcoord.")


def _call_wrapping_stop_iteration(function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    try:
        return call(function, *arguments, **keywords)
    except StopIteration as error:  # an asyncio future refuses this exception, and stays pending
        raise RuntimeError(f"{name_of(function)} raised StopIteration") from error


def _await_if_needed(runner: Runner, function: Callable[..., Any], result: Any) -> Any:
    if type(result) in _PLAIN_TYPES:
        return result
    return (
        runner(_await_nested(function, result)) if inspect.isawaitable(result) else _refuse_generator(function, result)
    )


async def _await_nested(function: Callable[..., Any], result: Awaitable[Any] | Any) -> Any:
    while inspect.isawaitable(result):  # `async def f(): return g()` lacks an await
        result = await result
    return _refuse_generator(function, result)


def _refuse_generator[T](function: Callable[..., Any], result: T) -> T:
    """Return ``result``, or raise LocalProtocolError if it came from a generator function.

    Calling a generator function does not run its body, so its work would be silently skipped.
    """
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        inner = inspect.unwrap(function)
        if any(inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) for each in (function, inner)):
            raise _generator_error(function)
    return result


def _generator_error(function: object) -> LocalProtocolError:
    return LocalProtocolError(
        f"{name_of(function)} contains `yield`, so calling it does not run its body; use `return`"
    )
