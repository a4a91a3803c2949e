"""How the rules of both clients run.

They are written once, as coroutines. In the asynchronous client an ``await`` suspends. In the synchronous client it
blocks, so that a coroutine ends in its first step.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol, TypeVar, cast

from raftcoord.errors import LocalProtocolError

_T = TypeVar("_T")


class Timer(Protocol):
    """Scheduled work."""

    def cancel(self) -> None:
        """Do not start it."""


class Runtime(Protocol):
    """An event loop, or the threads of the callers."""

    def time(self) -> float:
        """Seconds, monotonic."""

    async def sleep(self, seconds: float) -> None:
        """Wait."""

    def call_later(self, seconds: float, work: Callable[[], Coroutine[Any, Any, None]]) -> Timer:
        """Run ``work`` after that time, in the background."""

    async def gather_until(self, each: Sequence[Coroutine[Any, Any, _T]], is_enough: Callable[[_T], bool]) -> list[_T]:
        """Run all concurrently.

        Returns the results in the order in which they end, up to the first that ``is_enough``.
        """


def run_now(work: Coroutine[Any, Any, _T]) -> _T:
    """The result of a coroutine that blocks wherever it awaits, and so ends in its first step."""
    try:
        work.send(None)
    except StopIteration as ended:
        return cast("_T", ended.value)
    raise AssertionError("internal error: a coroutine of the synchronous client was suspended unexpectedly")


class OneProcess:
    """An object that a forked child must leave alone, because it shares its parent's sockets.

    A child also leaves the blocks of its parent, by an exception, as it exits, or when it collects garbage. If it then
    sent anything to a database or a node, that would arrive in the parent's transaction.
    """

    def __init__(self) -> None:
        self._pid = os.getpid()

    def is_child(self) -> bool:
        """Return whether the calling process was forked from the one that created this object."""
        return os.getpid() != self._pid

    def check_process(self) -> None:
        """Raise LocalProtocolError in a forked child."""
        if self.is_child():
            raise LocalProtocolError(
                "this block was entered before a fork, so its connections belong to the parent process. Nothing was "
                "sent. Fork outside the block, or call os._exit() in the child process before the block ends"
            )
