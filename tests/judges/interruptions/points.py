"""Finds the points at which a program can be interrupted, and interrupts it at one of them.

CPython runs a signal handler when a function starts, when a C function returns, and when a loop repeats. The first two
are points if they are in raftcoord, or in a context manager or lock of the standard library that it uses. So is the
start of any function that raftcoord calls. No handler runs between ``__enter__`` and the body of a ``with`` statement.
A cancellation can arrive wherever the task is suspended.

A point is named by its place and its callers, so the name does not depend on timing. If a run takes another path, it
is not interrupted.
"""

import asyncio
import concurrent.futures
import contextlib
import dis
import functools
import itertools
import sys
import threading
import types
from collections.abc import Callable, Coroutine, Generator
from pathlib import Path
from typing import Any, Final

import anyio

import raftcoord

_PRODUCT: Final = f"{Path(raftcoord.__file__).parent}/"
_HELPERS: Final = {contextlib.__file__, threading.__file__, concurrent.futures._base.__file__}

Point = tuple[tuple[types.CodeType, int], ...]


class TimeLimitError(Exception):
    """Like the exception that Celery's soft time limit raises from a signal handler."""


EXCEPTIONS: Final = (TimeLimitError, KeyboardInterrupt, SystemExit)
CANCELLATIONS: Final = ("once", "twice", "always")


def describe(point: Point) -> str:
    def find_line(code: types.CodeType, offset: int) -> int | None:
        return next(line for start, end, line in code.co_lines() if start <= offset < end)

    return " < ".join(f"{code.co_qualname}:{find_line(code, offset)}" for code, offset in point)


@functools.cache
def _find_start(code: types.CodeType) -> int:
    return next(each.offset for each in dis.get_instructions(code) if each.opname == "RESUME")


@functools.cache
def _find_enter_calls(code: types.CodeType) -> set[int]:
    """Return the offsets at which ``with`` statements call ``__enter__``."""
    pairs = itertools.pairwise(dis.get_instructions(code))
    return {call.offset for load, call in pairs if (load.opname, load.argrepr) == ("LOAD_SPECIAL", "__enter__")}


def _find_point(frame: Any, event: str) -> Point | None:
    if event == "c_return" and frame.f_lasti in _find_enter_calls(frame.f_code):
        return None
    if event != "c_return" and (event != "call" or frame.f_lasti != _find_start(frame.f_code)):
        return None
    frames = [frame]
    if event == "call" and not frame.f_code.co_filename.startswith(_PRODUCT):
        frames.append(frame.f_back)
    while frames[-1] and frames[-1].f_code.co_filename in _HELPERS:
        frames.append(frames[-1].f_back)
    if not frames[-1] or not frames[-1].f_code.co_filename.startswith(_PRODUCT):
        return None
    if caller := frames[-1].f_back:
        frames.append(caller)
    if event == "call" and frame.f_code.co_name == "__exit__" and frames[1].f_globals["__package__"] == __package__:
        return None  # the application's own `with` statement: no library can protect the start of __exit__
    return tuple((each.f_code, each.f_lasti) for each in frames)


class Interrupter:
    """Records the points that one run passes. At ``goal``, it raises or cancels as ``kind`` specifies."""

    def __init__(self, goal: Point | int | None = None, kind: Any = None) -> None:
        self.passed: dict[Any, None] = {}
        self.has_fired = False
        self._goal, self._kind = goal, kind

    def call(self, work: Callable[[], object]) -> None:
        first = self._goal[0][0] if isinstance(self._goal, tuple) else None

        def profile(frame: types.FrameType, event: str, _: object) -> None:
            if (first is None or frame.f_code is first) and (point := _find_point(frame, event)):
                self.passed[point] = None
                if point == self._goal:
                    self.has_fired = True
                    raise self._kind  # this also removes the profiler

        try:
            sys.setprofile(profile)
            work()
        finally:
            sys.setprofile(None)

    async def wait(self, work: Coroutine[Any, Any, None]) -> None:
        """Await ``work``. Its points are numbered, because a greenlet hides its frames."""
        with anyio.CancelScope() as scope:
            self._cancel = scope.cancel if self._kind == "always" else asyncio.current_task().cancel
            await self.follow(work)
        if scope.cancelled_caught:
            raise asyncio.CancelledError

    @types.coroutine
    def follow(self, work: Coroutine[Any, Any, None]) -> Generator[Any, Any]:
        """Add the points of ``work``, which may run in another task than the one that is cancelled."""
        resume = functools.partial(work.send, None)
        while True:
            try:
                awaited = resume()
            except StopIteration:
                return
            self.passed[number := len(self.passed)] = None
            if number == self._goal or (self._kind == "twice" and number - 1 == self._goal):
                self.has_fired = True
                asyncio.get_running_loop().call_soon(self._cancel)
            try:
                resume = functools.partial(work.send, (yield awaited))
            except BaseException as error:
                resume = functools.partial(work.throw, error)
