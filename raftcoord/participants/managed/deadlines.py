"""Cancels a participant's asynchronous function at its deadline. Blocking code cannot be interrupted.

A cancelled call has failed, whatever the function returns or raises afterwards. If it ignores several cancellations,
its thread continues without it. The caller must then close the function's connection or session.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from raftcoord._internal.concurrency import greenlets, loops
from raftcoord._internal.concurrency.loop_call import LoopCall
from raftcoord._internal.concurrency.user_code import call_with_runner
from raftcoord._internal.env import monotonic
from raftcoord.participants.interface import ParticipantFailed

CANCEL_WAITS_S: Final = (1.0, *[0.1] * 10)
"""How long to wait after each cancellation (s). The first wait lets the function close its clients."""

_log: Final = logging.getLogger("raftcoord.participants")
_abandoned: Final[list[asyncio.Task[Any]]] = []
"""Unfinished tasks of closed loops. Freeing one would resume it with GeneratorExit, which it may ignore too."""


class FunctionCancelled(ParticipantFailed):
    """An asynchronous function has reached its deadline, and was cancelled."""


@dataclass
class Deadline:
    """The time limit of one call. ``function`` names it in the log.

    As a context manager, it applies to the block's ``call_in_own_loop`` or ``wait_or_cancel``.
    """

    function: str
    until: float
    has_cancelled: bool = False

    @property
    def left_s(self) -> float:
        return max(self.until - monotonic(), 0)

    def __enter__(self) -> None:
        self._token = _deadline.set(self)

    def __exit__(self, *_: object) -> None:
        _deadline.reset(self._token)


_deadline: Final[ContextVar[Deadline]] = ContextVar("raftcoord_deadline")


def wait_or_cancel(call: LoopCall[Any], before_cancel: Callable[[], None] = lambda: None) -> None:
    """Wait for a function in another thread's loop. At the deadline, cancel it and raise FunctionCancelled."""
    deadline = _deadline.get()
    if call.wait(deadline.left_s):
        return
    deadline.has_cancelled = True
    before_cancel()
    for wait_s in CANCEL_WAITS_S:
        call.cancel()
        if call.wait(wait_s):
            break
    else:
        _warn_of_abandoning(deadline)
    raise FunctionCancelled(f"{deadline.function} was cancelled")


def call_in_own_loop(function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Call ``function``, and await an awaitable result in a new loop until the deadline.

    None of the loop's tasks and threads runs afterwards, so they cannot use the connection after the vote.
    """
    return call_with_runner(_run_in_new_loop, function, *arguments, **keywords)


def _run_in_new_loop(work: Coroutine[Any, Any, Any]) -> Any:
    """Like ``loops.run``, which would wait permanently for a task that ignores its cancellation."""
    deadline = _deadline.get()
    greenlets.isolate_event_loops()
    loop = (loops.get_uvloop_factory() or asyncio.new_event_loop)()
    task = loop.create_task(work)
    try:
        loop.run_until_complete(_supervise(task, deadline))
    finally:
        _close_loop(loop, deadline)
    if deadline.has_cancelled:
        if task.done() and not task.cancelled():
            task.exception()  # or asyncio logs it
        raise FunctionCancelled(f"{deadline.function} was cancelled")
    return task.result()


async def _supervise(task: asyncio.Task[Any], deadline: Deadline) -> None:
    """Wait for the function, and then end the tasks that it has left, as ``asyncio.run`` does."""
    await asyncio.wait([task], timeout=deadline.left_s)
    if task.done() and await _cancel_other_tasks(max(deadline.left_s, CANCEL_WAITS_S[0])):
        return
    deadline.has_cancelled = True
    task.cancel()
    await asyncio.wait([task], timeout=CANCEL_WAITS_S[0])
    for wait_s in CANCEL_WAITS_S[1:]:
        if await _cancel_other_tasks(wait_s):
            return
    _warn_of_abandoning(deadline)


async def _cancel_other_tasks(seconds: float) -> bool:
    """Return whether they have ended within ``seconds``, along with the tasks that they start while they end."""
    until = monotonic() + seconds
    while others := asyncio.all_tasks() - {asyncio.current_task()}:
        if monotonic() >= until:
            return False
        for each in others:
            each.cancel()
        if (await asyncio.wait(others, timeout=until - monotonic()))[1]:
            return False
    return True


def _close_loop(loop: asyncio.AbstractEventLoop, deadline: Deadline) -> None:
    try:
        if not deadline.has_cancelled and asyncio.all_tasks(loop):  # Ctrl-C or SystemExit has stopped the loop
            loop.run_until_complete(_cancel_other_tasks(CANCEL_WAITS_S[0]))
        closing = loop.create_task(loop.shutdown_asyncgens())
        loop.run_until_complete(asyncio.wait([closing], timeout=max(deadline.left_s, CANCEL_WAITS_S[0])))
        # A thread of asyncio.to_thread may still use the connection, or call a service before the step's undo.
        loop.run_until_complete(loop.shutdown_default_executor())
    finally:
        _abandoned.extend(asyncio.all_tasks(loop))
        loop.close()


def _warn_of_abandoning(deadline: Deadline) -> None:
    _log.warning(
        "%s or one of its tasks ignores its cancellation, or blocks its event loop, so the participant continues "
        "without it. Let asyncio.CancelledError propagate",
        deadline.function,
    )
