"""The one way in which raftcoord calls a function, hook or adapter of the application.

Calling an ``async def`` function or a generator function runs none of its body. If raftcoord dropped the returned
object, it would record work as done that never started. So every call goes through one of these functions:

    run_to_end       in a thread of raftcoord: an awaitable result is awaited
    await_result     in an event loop: the same
    call_blocking    in the application's thread, whose event loop raftcoord must not replace: an awaitable
                     result is an error

``check_signature`` finds a function with the wrong parameters when it is registered, before a transaction
depends on it.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeVar

from raftcoord._internal import loops
from raftcoord.errors import LocalProtocolError

_T = TypeVar("_T")


def run_to_end(function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Call ``function`` and return its result. An awaitable result is awaited in a new event loop.

    A CancelledError comes from the function's own tasks. It is raised as RuntimeError, so that it does not
    end the caller.
    """
    try:
        result = function(*arguments, **keywords)
        if inspect.isawaitable(result):
            return loops.run(_awaited(function, result))
    except asyncio.CancelledError as error:
        raise RuntimeError(f"{name_of(function)} raised CancelledError") from error
    return _refuse_generator(function, result)


async def await_result(function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Call ``function`` and return its result. An awaitable result is awaited in the running event loop."""
    return await _awaited(function, function(*arguments, **keywords))


def call_blocking(function: Callable[..., _T], /, *arguments: Any, advice: str, **keywords: Any) -> _T:
    """Call ``function`` and return its result.

    An awaitable result raises LocalProtocolError, which ends with ``advice``.
    """
    result = function(*arguments, **keywords)
    if inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()  # avoids a second report of the mistake, as a RuntimeWarning
        raise LocalProtocolError(f"{name_of(function)} is asynchronous, and raftcoord cannot await it here; {advice}")
    return _refuse_generator(function, result)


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
        signature = inspect.signature(function)
    except (TypeError, ValueError):  # some functions that are written in C have no signature
        return
    try:
        signature.bind(*parameters, **dict.fromkeys(keywords))
    except TypeError as error:
        raise LocalProtocolError(
            f"raftcoord calls {name} with ({expected}), which does not fit its parameters "
            f"({', '.join(signature.parameters)}): {error}"
        ) from None


def name_of(function: object) -> str:
    """The name of ``function`` for a message."""
    return getattr(function, "__qualname__", None) or f"{function!r:.80}"


async def _awaited(function: Callable[..., Any], result: Awaitable[Any] | Any) -> Any:
    while inspect.isawaitable(result):  # `async def f(): return g()` lacks an await
        result = await result
    return _refuse_generator(function, result)


def _refuse_generator(function: Callable[..., Any], result: _T) -> _T:
    """Refuse the result of a generator function. An ordinary function may return a generator as its value."""
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        inner = inspect.unwrap(function)
        if any(inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) for each in (function, inner)):
            raise _generator_error(function)
    return result


def _generator_error(function: object) -> LocalProtocolError:
    return LocalProtocolError(f"{name_of(function)} contains `yield`, so a call runs none of its code; use `return`")
