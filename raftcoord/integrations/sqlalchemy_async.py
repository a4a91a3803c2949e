"""The AsyncSession that sqlalchemy.py exports. It is in its own file because importing it needs greenlet."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, ParamSpec, Self, TypeVar

from sqlalchemy.ext import asyncio as sa_asyncio
from sqlalchemy.util import await_only

from raftcoord._internal.user_code import await_result, check_signature
from raftcoord.client.asynchronous import AsyncClient
from raftcoord.client.transport.deadlines import ATTEMPTS
from raftcoord.client.txn.retry import started
from raftcoord.errors import LocalProtocolError
from raftcoord.integrations.common import must_await
from raftcoord.integrations.idempotency import KeyOptions
from raftcoord.integrations.sqlalchemy import Session
from raftcoord.steps.functions import Step, Task
from raftcoord.types import Outcome, Payload, TxId

if TYPE_CHECKING:
    from raftcoord.client.locks import AsyncLock

_P = ParamSpec("_P")
_T = TypeVar("_T")


class AsyncSession(sa_asyncio.AsyncSession):
    """Session for ``async_sessionmaker(class_=AsyncSession, client=..., timeout=...)`` with an AsyncClient."""

    sync_session_class = Session
    sync_session: Session

    @property
    def txid(self) -> TxId | None:
        """See Session.txid."""
        return self.sync_session.txid

    @property
    def outcome(self) -> Outcome | None:
        """See Session.outcome."""
        return self.sync_session.outcome

    async def fence(self, name: str, lock: AsyncLock) -> None:
        """See Session.fence."""
        await self.run_sync(lambda _: self.sync_session.fence(name, lock))

    async def call(self, participant: str, payload: Payload, timeout: float | None = None) -> Payload:
        """See Session.call."""
        return await self._in_greenlet(self.sync_session.call, participant, payload, timeout)

    def step(self, step: Step[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> Awaitable[_T]:
        """See Session.step. A plain function runs in a thread."""
        return self._required("step", lambda: self.sync_session.step(step, *args, **kwargs))

    def after_commit(self, task: Task[_P], /, *args: _P.args, **kwargs: _P.kwargs) -> Awaitable[None]:
        """See Session.after_commit. Await the result, or the commit is refused."""
        return self._required("after_commit", lambda: self.sync_session.after_commit(task, *args, **kwargs))

    def publish(self, topic: str, key: str, message: Payload) -> Awaitable[None]:
        """See Session.publish. Await the result, or the commit is refused."""
        return self._required("publish", lambda: self.sync_session.publish(topic, key, message))

    def _required(self, method: str, work: Callable[[], _T]) -> Awaitable[_T]:
        return must_await(self.sync_session._atomic.unawaited, f"session.{method}", lambda: self._in_greenlet(work))

    async def run(
        self,
        work: Callable[[Self], Awaitable[_T]],
        *,
        attempts: int = ATTEMPTS,
        key: str | None = None,
        scope: str = "",
        fingerprint: object = None,
    ) -> _T:
        """See Session.run."""
        check_signature(work, ["session"])
        return await self._run(lambda: started(work, self), attempts, KeyOptions(key, scope, fingerprint))

    async def _run(
        self, work: Callable[[], Awaitable[_T]], attempts: int, options: KeyOptions, *, is_http: bool = False
    ) -> _T:
        def waiting() -> _T:
            result: _T = await_only(await_result(work))
            return result

        return await self._in_greenlet(self.sync_session._run, waiting, attempts, options, is_http=is_http)

    async def _in_greenlet(self, method: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        if not isinstance(self.sync_session._atomic.client, AsyncClient):
            raise LocalProtocolError(
                "this AsyncSession has a Client, which would block the event loop; pass an AsyncClient. "
                "Nothing was called"
            )
        return await self.run_sync(lambda _: method(*args, **kwargs))

    async def rollback(self) -> None:
        """Roll back. The exception that is being handled, if any, is recorded as the reason."""
        with self.sync_session._atomic.failing(sys.exception()):
            await super().rollback()

    async def __aexit__(self, type_: Any, value: Any, traceback: Any) -> None:
        with self.sync_session._atomic.failing(value):
            await super().__aexit__(type_, value, traceback)
