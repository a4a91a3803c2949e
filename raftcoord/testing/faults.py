"""Lets ``crash_test`` inject timeouts into a fake provider's calls, where real timeouts would occur."""

import functools
import inspect
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Final, cast

from raftcoord._internal import failure_points
from raftcoord._internal.failure_points import Point, When

_is_in_call: Final = ContextVar("raftcoord_provider_call", default=False)
"""True inside a wrapped call. Only the outermost wrapper injects faults, so that its error type is used."""


def with_faults[T](provider: T, *, error: Callable[[str], Exception] = TimeoutError) -> T:
    """Wrap a fake provider, so that ``crash_test`` makes each of its calls fail before and after its effect.

    The faults run the ``except`` clauses of your steps, undos, lookups and tasks. Outside of a crash test, the wrapper
    only forwards the calls.

    Args:
        provider: A function, or an object or module whose public functions are the provider's calls. They can be
            asynchronous. Other attributes are returned as they are, so wrap a nested object separately.
        error: The exception class that the real client raises after a timeout, or a function that creates the exception
            from a message.

    Example:
        gateway = raftcoord.testing.with_faults(MyFakeGateway(), error=requests.Timeout)
    """
    return cast("T", _TimeoutInjectingProxy(provider, getattr(provider, "__name__", "call"), error))


def can_time_out[**P, T](method: Callable[P, T]) -> Callable[P, T]:
    """Decorate a ``FakeProvider`` method, so that crash tests can inject timeouts into it."""
    proxy = with_faults(method)
    return functools.wraps(method)(lambda *args, **kwargs: proxy(*args, **kwargs))


class _TimeoutInjectingProxy:
    def __init__(self, target: Any, name: str, error: Callable[[str], Exception]) -> None:
        vars(self).update(_target=target, _name=name, _error=error)

    def __getattr__(self, name: str) -> Any:
        found = getattr(object.__getattribute__(self, "_target"), name)
        is_exception = isinstance(found, type) and issubclass(found, BaseException)
        return (
            _TimeoutInjectingProxy(found, name, self._error)
            if callable(found) and not (is_exception or name[0] == "_")
            else found
        )

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._target, name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self._target, name)

    def __repr__(self) -> str:
        return repr(self._target)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        self._maybe_time_out("before")
        with _is_in_call.set(True):
            result = self._target(*args, **kwargs)
        if inspect.iscoroutine(result):
            return self._await_call(result)
        self._maybe_time_out("after")
        return result

    async def _await_call(self, call: Awaitable[Any]) -> Any:
        with _is_in_call.set(True):
            result = await call
        self._maybe_time_out("after")
        return result

    def _maybe_time_out(self, when: When) -> None:
        point, hook = Point(when, "provider", self._name), failure_points.hook
        if hook is not None and not _is_in_call.get() and hook.should_time_out(point):
            raise self._error(f"crash_test simulates a timeout {point}")
