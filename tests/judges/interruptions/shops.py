"""One order in each spelling: a step, a task, and a row in every database. The last row is in a savepoint.

The shops keep their connections, as a server does, so that the next order gets what an interruption has left.
"""

import contextvars
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Final

import asyncmy
import django
import psycopg
import pymysql
import sqlalchemy as sa
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import close_old_connections, connections
from sqlalchemy.ext.asyncio import create_async_engine

import raftcoord
from raftcoord.databases import drivers
from raftcoord.django import atomic, tx
from raftcoord.integrations.sqlalchemy import AsyncSession, JoinTicket, Session, attach
from tests.judges.interruptions.points import Interrupter

TIMEOUT_S: Final = 4.0
"""Short, because the undo of an interrupted order waits for it. An order that times out is a loud failure."""

CHARGES: Final[dict[str, int]] = {}
REFUNDS: Final[set[str]] = set()
MAILS: Final[set[int]] = set()


@raftcoord.step
def charge(key: str, number: int) -> str:
    CHARGES[key] = number
    return key


@charge.undo
def refund(key: str, charged: str) -> None:
    REFUNDS.add(charged)


@raftcoord.task
def mail(key: str, number: int) -> None:
    MAILS.add(number)


@dataclass
class Order:
    number: int
    in_savepoint: Callable[[], object]
    interrupter: Interrupter | None = None

    @property
    def sql(self) -> str:
        return f"INSERT INTO orders VALUES ({self.number})"


def make_engine(url: str, name: str) -> sa.Engine:
    url = url.replace("postgresql:", "postgresql+psycopg:").replace("mariadb:", "mariadb+pymysql:")
    return attach(sa.create_engine(url), name)


class Shop:
    """``is_block`` selects the ``with`` statement. Otherwise the order is a function with a key."""

    def __init__(self, client: Any, urls: dict[str, str], *, is_block: bool) -> None:
        self.client, self.urls, self.is_block = client, urls, is_block
        self.names = list(urls)
        self.opened: dict[str, Any] = {}

    def buy(self, order: Order) -> Any:
        raise NotImplementedError

    def write_outside(self, sql: str) -> Any:
        """Commit a statement in every database, without raftcoord."""
        raise NotImplementedError

    def recover(self) -> Any:
        """Do what an application does after a later request has failed."""


class ClientShop(Shop):
    def connect(self, name: str) -> Any:
        if name not in self.opened:
            pooled = make_engine(self.urls[name], name).raw_connection()
            self.opened[name] = pooled, pooled.driver_connection
        return self.opened[name][1]

    def buy(self, order: Order, **options: Any) -> None:
        def work(tx: Any) -> None:
            *others, last = [tx.enlist(self.connect(name), name) for name in self.names]
            for connection in others:
                connection.cursor().execute(order.sql)
            tx.step(charge, order.number)
            tx.after_commit(mail, order.number)
            self.call_service(tx, order)
            with tx.savepoint():
                last.cursor().execute(order.sql)
                order.in_savepoint()

        if self.is_block:
            with self.client.transaction(timeout=TIMEOUT_S, **options) as block:
                work(block)
        else:
            self.client.run(work, key=str(order.number), timeout=TIMEOUT_S, attempts=1)

    def call_service(self, tx: Any, order: Order) -> None:
        pass

    def write_outside(self, sql: str) -> None:
        for connection in map(self.connect, self.urls):
            connection.cursor().execute(sql)
            connection.commit()

    def recover(self) -> None:
        while self.opened:
            self.opened.popitem()[1][0].invalidate()


class LockingShop(ClientShop):
    def buy(self, order: Order, **options: Any) -> None:
        if self.is_block:
            super().buy(order, locks=[f"order-{order.number}"])
        else:
            with self.client.lock(f"order-{order.number}"):
                super().buy(order)


class JoiningShop(ClientShop):
    """The last database belongs to a service with a lock. It runs in the caller's thread, so it is interrupted too."""

    def __init__(self, client: Any, urls: dict[str, str], *, is_block: bool) -> None:
        super().__init__(client, urls, is_block=is_block)
        self._service = self.names.pop()
        self._engine = make_engine(urls[self._service], self._service)

    def call_service(self, tx: Any, order: Order) -> None:
        def view(session: Session) -> None:
            with self.client.lock(f"order-{order.number}"):
                session.execute(sa.text(order.sql))
            refuse_early()

        def refuse_early() -> None:
            if self.is_block:  # so that the service's rollback is interrupted too
                order.in_savepoint()

        def serve(headers: dict[str, str]) -> Any:
            ticket, status = JoinTicket(headers), 500
            with suppress(Exception), Session(self._engine, client=self.client) as session:
                session.run_joined(view, ticket)
                status = 200
            return SimpleNamespace(status_code=status, headers=ticket.receipt(status))

        try:
            tx.http(self._service, lambda headers: contextvars.Context().run(serve, headers))
        except raftcoord.Aborted:
            refuse_early()
            raise


class AsyncClientShop(Shop):
    async def connect(self, name: str) -> Any:
        if name not in self.opened:
            url = sa.make_url(self.urls[name])
            self.opened[name] = await (
                psycopg.AsyncConnection.connect(self.urls[name])
                if url.drivername == "postgresql"
                else asyncmy.connect(**url.translate_connect_args(username="user"))
            )
        return self.opened[name]

    async def buy(self, order: Order) -> None:
        async def work(tx: Any) -> None:
            *others, last = [await tx.enlist(await self.connect(name), name) for name in self.names]
            for connection in others:
                await connection.cursor().execute(order.sql)
            await tx.step(charge, order.number)
            await tx.after_commit(mail, order.number)
            async with tx.savepoint():
                await last.cursor().execute(order.sql)
                order.in_savepoint()

        if self.is_block:
            async with self.client.transaction(timeout=TIMEOUT_S, locks=[f"order-{order.number}"]) as block:
                await work(block)
        else:
            async with self.client.lock(f"order-{order.number}"):
                await self.client.run(work, key=str(order.number), timeout=TIMEOUT_S, attempts=1)

    async def write_outside(self, sql: str) -> None:
        for name in self.names:
            connection = await self.connect(name)
            await connection.cursor().execute(sql)
            await connection.commit()

    async def recover(self) -> None:
        while self.opened:
            name, connection = self.opened.popitem()
            await drivers.async_session(connection, name).close()


class SessionShop(Shop):
    def __init__(self, client: Any, urls: dict[str, str], *, is_block: bool) -> None:
        super().__init__(client, urls, is_block=is_block)
        self.binds = {
            sa.Table("orders", sa.MetaData(), sa.Column("n", sa.Integer)): self.make_engine(url, name)
            for name, url in urls.items()
        }

    make_engine = staticmethod(make_engine)

    def buy(self, order: Order) -> Any:
        def work(session: Session) -> None:
            *others, last = self.binds
            for table in others:
                session.execute(table.insert().values(n=order.number))
            session.step(charge, order.number)
            session.after_commit(mail, order.number)
            with session.begin_nested():
                session.execute(last.insert().values(n=order.number))
                order.in_savepoint()

        with Session(binds=self.binds, client=self.client, timeout=TIMEOUT_S) as session:
            if self.is_block:
                with session.begin():
                    work(session)
            else:
                session.run(work, key=str(order.number), attempts=1)

    def write_outside(self, sql: str) -> Any:
        for engine in self.binds.values():
            with engine.begin() as connection:
                connection.exec_driver_sql(sql)


class AsyncSessionShop(SessionShop):
    @staticmethod
    def make_engine(url: str, name: str) -> Any:
        url = url.replace("postgresql:", "postgresql+asyncpg:").replace("mariadb:", "mariadb+asyncmy:")
        return attach(create_async_engine(url), name)

    async def buy(self, order: Order) -> None:
        async def work(session: AsyncSession) -> None:
            *others, last = self.binds
            for table in others:
                await session.execute(table.insert().values(n=order.number))
            await session.step(charge, order.number)
            await session.after_commit(mail, order.number)
            async with session.begin_nested():
                await session.execute(last.insert().values(n=order.number))
                order.in_savepoint()

        async with AsyncSession(binds=self.binds, client=self.client, timeout=TIMEOUT_S) as session:
            if self.is_block:
                async with session.begin():
                    await work(session)
            else:
                await session.run(work, key=str(order.number), attempts=1)

    async def write_outside(self, sql: str) -> None:
        for engine in self.binds.values():
            async with engine.begin() as connection:
                await connection.exec_driver_sql(sql)


def set_up_django(urls: dict[str, str], **options: Any) -> None:
    def make_alias(url: sa.URL) -> dict[str, Any]:
        backend = {"mariadb": "mysql", "sqlite": "sqlite3"}.get(url.drivername, url.drivername)
        address = {"NAME": url.database, "USER": url.username, "HOST": url.host, "PORT": url.port}
        return {"ENGINE": f"django.db.backends.{backend}", "CONN_MAX_AGE": None, **address}

    pymysql.install_as_MySQLdb()
    aliases = {name: make_alias(sa.make_url(url)) for name, url in urls.items()}
    settings.configure(DATABASES=aliases, INSTALLED_APPS=["raftcoord.django"], RAFTCOORD=options)
    django.setup()


def execute(aliases: list[str], sql: str) -> None:
    for alias in aliases:
        connections[alias].cursor().execute(sql)


class DjangoShop(Shop):
    def buy(self, order: Order) -> None:
        def work() -> None:
            execute(self.names[:-1], order.sql)
            tx.step(charge, order.number)
            tx.after_commit(mail, order.number)
            with atomic():
                execute(self.names[-1:], order.sql)
                order.in_savepoint()

        if self.is_block:
            with atomic(timeout=TIMEOUT_S):
                work()
        else:
            atomic(key=lambda: order.number, timeout=TIMEOUT_S)(work)()

    def write_outside(self, sql: str) -> None:
        execute(self.names, sql)

    def recover(self) -> None:
        close_old_connections()


class AsyncDjangoShop(Shop):
    async def buy(self, order: Order) -> None:
        async def work() -> None:
            await sync_to_async(execute)(self.names[:-1], order.sql)
            await tx.astep(charge, order.number)
            await tx.aafter_commit(mail, order.number)
            async with atomic():
                await sync_to_async(execute)(self.names[-1:], order.sql)
                order.in_savepoint()

        async def view() -> None:  # the decorator runs it in a new task
            await (order.interrupter or Interrupter()).follow(work())

        if self.is_block:
            async with atomic(timeout=TIMEOUT_S):
                await work()
        else:
            await atomic(key=lambda: order.number, timeout=TIMEOUT_S)(view)()

    async def write_outside(self, sql: str) -> None:
        await sync_to_async(execute)(self.names, sql)


SHOPS: Final = {
    "client": ClientShop,
    "locks": LockingShop,
    "joined": JoiningShop,
    "session": SessionShop,
    "django": DjangoShop,
    "async-client": AsyncClientShop,
    "async-session": AsyncSessionShop,
    "async-django": AsyncDjangoShop,
}
