"""The AsyncSession that sqlalchemy.py exports. It is in its own file because importing it needs greenlet."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from sqlalchemy.ext import asyncio as sa_asyncio

from raftcoord.client.asynchronous import AsyncClient
from raftcoord.errors import LocalProtocolError
from raftcoord.integrations.sqlalchemy import Session
from raftcoord.types import Outcome, Payload, TxId

if TYPE_CHECKING:
    from raftcoord.client.locks import AsyncLock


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
        if not isinstance(self.sync_session._atomic.client, AsyncClient):
            raise LocalProtocolError(
                "this AsyncSession has a Client, which would block the event loop; pass an AsyncClient. "
                "Nothing was called"
            )
        return await self.run_sync(lambda _: self.sync_session.call(participant, payload, timeout))

    async def rollback(self) -> None:
        """Roll back. The exception that is being handled, if any, is recorded as the reason."""
        with self.sync_session._atomic.failing(sys.exception()):
            await super().rollback()

    async def __aexit__(self, type_: Any, value: Any, traceback: Any) -> None:
        with self.sync_session._atomic.failing(value):
            await super().__aexit__(type_, value, traceback)
