"""``tx``, which stands for the transaction of the surrounding ``atomic`` block."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, ParamSpec, TypeVar

from raftcoord.client.txn.transaction import Transaction
from raftcoord.django.runtime import awaiting_like_django
from raftcoord.errors import LocalProtocolError
from raftcoord.integrations.common import check_awaited, must_await
from raftcoord.integrations.django import in_thread, open_transactions
from raftcoord.integrations.django_rehearsal import Rehearsal
from raftcoord.steps.functions import Step, Task
from raftcoord.types import Payload

if TYPE_CHECKING:
    from raftcoord.client.locks import Lock

_P = ParamSpec("_P")
_T = TypeVar("_T")

_unawaited: Final[ContextVar[list[str] | None]] = ContextVar("raftcoord_unawaited", default=None)


class CurrentTransaction:
    """The class of ``tx``. Its methods are those of Transaction. Asynchronous code awaits those that begin with "a"."""

    def step(self, step: Step[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """Call a step, which is undone if the transaction does not commit. Returns its result."""
        with awaiting_like_django():
            return _current("step").step(step, *args, **kwargs)

    def after_commit(self, task: Task[_P], /, *args: _P.args, **kwargs: _P.kwargs) -> None:
        """Have a worker run a task if the transaction commits."""
        _current("after_commit").after_commit(task, *args, **kwargs)

    def publish(self, topic: str, key: str, message: Payload) -> None:
        """Write a message to the outbox."""
        _current("publish").publish(topic, key, message)

    def call(self, participant: str, payload: Payload, timeout: float | None = None) -> Payload:
        """Call a participant, and return its result."""
        return _current("call").call(participant, payload, timeout)

    def fence(self, branch: str, lock: Lock) -> None:
        """Refuse the transaction if a later holder of ``lock`` has written to the resource ``branch``."""
        _current("fence").fence(branch, lock)

    def astep(self, step: Step[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> Awaitable[_T]:
        """The awaitable form of ``step``, for asynchronous code."""
        return _required("astep", lambda: self.step(step, *args, **kwargs))

    def aafter_commit(self, task: Task[_P], /, *args: _P.args, **kwargs: _P.kwargs) -> Awaitable[None]:
        """The awaitable form of ``after_commit``, for asynchronous code."""
        return _required("aafter_commit", lambda: self.after_commit(task, *args, **kwargs))

    def apublish(self, topic: str, key: str, message: Payload) -> Awaitable[None]:
        """The awaitable form of ``publish``, for asynchronous code."""
        return _required("apublish", lambda: self.publish(topic, key, message))

    async def acall(self, participant: str, payload: Payload, timeout: float | None = None) -> Payload:
        """The awaitable form of ``call``, for asynchronous code."""
        return await in_thread(self.call, participant, payload, timeout)

    async def afence(self, branch: str, lock: Lock) -> None:
        """The awaitable form of ``fence``, for asynchronous code."""
        await in_thread(self.fence, branch, lock)


tx: Final = CurrentTransaction()
"""The transaction of the surrounding ``atomic`` block, as ``django.db.connection`` is the current connection."""


def _current(method: str) -> Transaction | Rehearsal:
    if asyncio._get_running_loop() is not None:
        raise LocalProtocolError(f"tx.{method} would block the event loop; write `await tx.a{method}(...)`")
    found = open_transactions()
    if len(found) != 1:
        raise LocalProtocolError(
            f"tx.{method} works only inside one transaction of raftcoord.django.atomic, in its thread; Django's own "
            "transaction.atomic is not enough. Nothing was called"
        )
    return found[0]


def _required(method: str, work: Callable[[], _T]) -> Awaitable[_T]:
    unawaited = _unawaited.get()
    return must_await([] if unawaited is None else unawaited, f"tx.{method}", lambda: in_thread(work))


@contextmanager
def checking_awaits() -> Iterator[None]:
    """Raise LocalProtocolError at the end if a method of ``tx`` was not awaited."""
    unawaited: list[str] = []
    token = _unawaited.set(unawaited)
    try:
        yield
    finally:
        _unawaited.reset(token)
    check_awaited(unawaited)
