"""Each kind of transaction block behind one interface, so that a program is written once.

A program is a coroutine function. With a blocking kind it never suspends, and runs without an event loop.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, contextmanager
from inspect import isawaitable
from typing import Any, Final
from urllib.parse import urlsplit

import psycopg
import pytest

from raftcoord import AsyncClient, Client, TxId
from tests.support.until import async_until, until

RESOURCE: Final = "orders"
TIMEOUT_S: Final = 120
AT_ONCE_S: Final = 10
"""Far below TIMEOUT_S, and below the 30 s after which a participant lists its branches again."""


class Open:
    """An open transaction. ``owner`` has ``call`` and ``txid``. The functions may be blocking or asynchronous."""

    def __init__(self, owner: Any, execute: Callable[[str], Any], savepoint: Callable[[], Any]) -> None:
        self._owner, self._execute, self._savepoint = owner, execute, savepoint
        self.txid: TxId = owner.txid

    async def insert(self, key: str) -> None:
        await _result(self._execute(f"INSERT INTO accounts VALUES ('{key}', 0)"))

    async def call(self, participant: str, payload: Any) -> Any:
        return await _result(self._owner.call(participant, payload))

    def savepoint(self) -> AbstractAsyncContextManager[Any]:
        """The framework's own savepoint. An exception rolls it back."""
        made = self._savepoint()
        return made if isinstance(made, AbstractAsyncContextManager) else _as_asynchronous(made)


async def _result(value: Awaitable[Any] | Any) -> Any:
    return await value if isawaitable(value) else value


@asynccontextmanager
async def _as_asynchronous(block: AbstractContextManager[Any]) -> AsyncIterator[None]:
    with block:
        yield


class Block:
    """``client.transaction()``. ``url``: the database of RESOURCE."""

    def __init__(self, client: Client, async_client: Callable[[], AsyncClient], url: str) -> None:
        self.client, self.async_client, self.url = client, async_client, url

    def run(self, program: Coroutine[Any, Any, None]) -> None:
        try:
            program.send(None)
        except StopIteration:
            return
        raise AssertionError("a blocking program has suspended")

    async def soon(self, condition: Callable[[], Any], what: str) -> None:
        until(condition, what, AT_ONCE_S)

    @asynccontextmanager
    async def transaction(self, **options: Any) -> AsyncIterator[Open]:
        with psycopg.connect(self.url) as connection, self.client.transaction(timeout=TIMEOUT_S, **options) as tx:
            yield Open(tx, tx.enlist(connection, RESOURCE).execute, tx.savepoint)


class Asyncio(Block):
    def run(self, program: Coroutine[Any, Any, None]) -> None:
        async def with_client() -> None:
            async with self.async_client() as self.in_loop:
                await program

        asyncio.run(with_client())

    async def soon(self, condition: Callable[[], Any], what: str) -> None:
        await async_until(condition, what, AT_ONCE_S)

    @asynccontextmanager
    async def transaction(self, **options: Any) -> AsyncIterator[Open]:
        async with (
            await psycopg.AsyncConnection.connect(self.url) as connection,
            self.in_loop.transaction(timeout=TIMEOUT_S, **options) as tx,
        ):
            yield Open(tx, (await tx.enlist(connection, RESOURCE)).execute, tx.savepoint)


class SqlAlchemy(Block):
    @asynccontextmanager
    async def transaction(self, **options: Any) -> AsyncIterator[Open]:
        from sqlalchemy import NullPool, create_engine, text

        from raftcoord.integrations.sqlalchemy import Session, attach

        engine = attach(create_engine(self.url.replace(":", "+psycopg:", 1), poolclass=NullPool), RESOURCE)
        with Session(engine, client=self.client, timeout=TIMEOUT_S, **options) as session, session.begin():
            session.connection()  # before this, the session has no txid
            yield Open(session, lambda sql: session.execute(text(sql)), session.begin_nested)


class AsyncSqlAlchemy(Asyncio):
    @asynccontextmanager
    async def transaction(self, **options: Any) -> AsyncIterator[Open]:
        from sqlalchemy import NullPool, text
        from sqlalchemy.ext.asyncio import create_async_engine

        from raftcoord.integrations.sqlalchemy import AsyncSession, attach

        engine = attach(create_async_engine(self.url.replace(":", "+psycopg:", 1), poolclass=NullPool), RESOURCE)
        async with AsyncSession(engine, client=self.in_loop, timeout=TIMEOUT_S, **options) as session, session.begin():
            await session.connection()
            yield Open(session, lambda sql: session.execute(text(sql)), session.begin_nested)


class Django(Block):
    @asynccontextmanager
    async def transaction(self, **options: Any) -> AsyncIterator[Open]:
        from django.db import connection

        from raftcoord.django import block

        try:
            with block.Block(lambda: self.client, {"default": RESOURCE}, timeout=TIMEOUT_S, **options) as tx:
                yield Open(tx, lambda sql: connection.cursor().execute(sql), tx.savepoint)
        finally:
            connection.close()


class Zope(Block):
    @asynccontextmanager
    async def transaction(self, **options: Any) -> AsyncIterator[Open]:
        from transaction import TransactionManager

        from raftcoord.integrations.zope import join

        manager = TransactionManager(explicit=True)

        @contextmanager
        def savepoint() -> Iterator[None]:
            made = manager.savepoint()
            try:
                yield
            except Exception:
                made.rollback()
                raise

        with psycopg.connect(self.url) as connection, manager:
            branches = join(self.client, manager, timeout=TIMEOUT_S, **options)
            yield Open(branches, branches.enlist(connection, RESOURCE).execute, savepoint)


BLOCKS: Final = {
    "plain": Block,
    "asyncio": Asyncio,
    "sqlalchemy": SqlAlchemy,
    "sqlalchemy-asyncio": AsyncSqlAlchemy,
    "django": Django,
    "zope": Zope,
}


@contextmanager
def django_project(url: str) -> Iterator[None]:
    """Django with one database.

    Its settings are global and can be configured only once, so they are replaced and restored.
    """
    from asgiref.local import Local
    from django.apps import apps
    from django.conf import UserSettingsHolder, global_settings, settings
    from django.db import connections

    parts, own = urlsplit(url), UserSettingsHolder(global_settings)
    login = {"NAME": parts.path[1:], "USER": parts.username, "HOST": parts.hostname, "PORT": parts.port}
    own.DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", **login}}
    before, settings._wrapped = settings._wrapped, own
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setitem(vars(connections), "settings", connections.configure_settings(own.DATABASES))
            patch.setattr(connections, "_connections", Local(connections.thread_critical))
            patch.setattr(apps, "ready", True)  # there are no apps, and a query warns until they are loaded
            yield
    finally:
        settings._wrapped = before
