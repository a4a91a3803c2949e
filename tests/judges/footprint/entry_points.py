"""One request through each entry point. They run in a child process, because Django's settings and steps are global."""

import asyncio
import inspect
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch
from urllib.parse import urlsplit
from uuid import uuid4

import raftcoord
from raftcoord.databases import registry
from raftcoord.steps.functions.decorators import STEPS
from tests.databases.connections import execute_sql, maybe_await

NAMES = ("default", "second")
READ = "SELECT amount FROM accounts"
WRITE = "UPDATE accounts SET amount = amount + 1"

Request = Callable[[], Any]


class Case(NamedTuple):
    """A measured request. ``entry`` names a method of Program.

    ``work`` has a letter for each database: r reads, w writes, and - sends nothing. ``options`` can have these words:

        new     each request opens its connections
        step    the program defines a step, but does not use it
        order   the request has a key, a step and a task
        txid    the request reads its txid, so even a single branch is prepared
    """

    entry: str
    work: str
    options: str = ""
    driver: str = "psycopg"
    kind: str = "postgresql"


def charge(key: str) -> str:
    return key


def refund(key: str, charged: str) -> None:
    pass


def confirm(key: str) -> None:
    pass


class Program:
    """The clients and connections of one case. ``urls``: by resource; the first is the home."""

    def __init__(self, case: Case, config: Path, urls: dict[str, str]) -> None:
        self.stack, self.outside_loop = AsyncExitStack(), ExitStack()
        self._case, self._config, self._urls = case, config, urls
        self._driver = next(each for each in registry.get_database(case.kind).drivers if each.name == case.driver)
        self._work = {name: {"r": READ, "w": WRITE}.get(each) for name, each in zip(NAMES, case.work, strict=False)}
        self._is_order, self._is_new = "order" in case.options, "new" in case.options
        self._open: dict[str, Any] = {}
        self.stack.push_async_callback(self._disconnect)
        self.stack.enter_context(patch.dict(STEPS, clear=True))
        if self._is_order or "step" in case.options:
            self._charge, self._confirm = raftcoord.step(name="charge")(charge), raftcoord.task(name="confirm")(confirm)
            self._charge.undo(refund)
        if case.driver == "mysql-connector":  # its C extension cannot be loaded everywhere
            connect = partial(import_module(self._driver.module).connect, use_pure=True)
            self.stack.enter_context(patch("mysql.connector.connect", connect))

    async def _client(self) -> Any:
        options: dict[str, Any] = {"resources": self._urls, "home": NAMES[0]}
        if self._driver.asynchronous:
            return await self.stack.enter_async_context(raftcoord.AsyncClient.from_config(self._config, **options))
        return self.stack.enter_context(raftcoord.Client.from_config(self._config, **options))

    async def _connect(self) -> None:
        await self._disconnect()
        self._open = {name: await maybe_await(self._driver.connect(self._urls[name])) for name in self._work}

    async def _disconnect(self) -> None:
        for connection in self._open.values():
            await maybe_await(connection.close())

    def _do(self, tx: Any, execute: Callable[[str, str], object]) -> None:
        for name, sql in self._work.items():
            if sql:
                execute(name, sql)
        if self._is_order:
            tx.step(self._charge)
            tx.after_commit(self._confirm)

    def _enlist_and_do(self, tx: Any) -> None:
        self._do(tx, lambda name, sql: tx.enlist(self._open[name], name).execute(sql))

    def _key(self) -> dict[str, Any]:
        return {"key": str(uuid4()), "operation": "order"} if self._is_order else {}

    async def transaction(self) -> Request:
        client = await self._client()

        async def work(tx: Any) -> None:
            assert "txid" not in self._case.options or tx.txid
            for name, sql in self._work.items():
                if sql:
                    await execute_sql(await maybe_await(tx.enlist(self._open[name], name)), sql)

        async def request() -> None:
            if self._is_new or not self._open:
                await self._connect()
            if self._driver.asynchronous:
                async with client.transaction(timeout=60) as tx:
                    await work(tx)
            else:
                with client.transaction(timeout=60) as tx:
                    await work(tx)

        return request

    async def run(self) -> Request:
        client = await self._client()
        await self._connect()
        return lambda: client.run(self._enlist_and_do, timeout=60, **self._key())

    async def zope(self) -> Request:
        import transaction

        from raftcoord.integrations.zope import join

        client = await self._client()
        await self._connect()

        def request() -> None:
            with transaction.manager:
                self._enlist_and_do(join(client, timeout=60))

        return request

    async def _sessions(self) -> tuple[Any, Callable[[Any], None]]:
        """Return a session factory, and the work for a session."""
        from sqlalchemy import create_engine, orm, text
        from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

        from raftcoord.integrations.sqlalchemy import AsyncSession, Session, attach

        is_async, engines = self._driver.asynchronous, {}
        for name in self._work:
            url = self._urls[name].replace(":", f"+{self._case.driver}:", 1)
            engine = attach((create_async_engine if is_async else create_engine)(url), name)
            (self.stack.push_async_callback if is_async else self.stack.callback)(engine.dispose)
            engines[name] = getattr(engine, "sync_engine", engine)

        def work(session: Any) -> None:
            self._do(session, lambda name, sql: session.execute(text(sql), bind_arguments={"bind": engines[name]}))

        maker, kind = (async_sessionmaker, AsyncSession) if is_async else (orm.sessionmaker, Session)
        bind = None if is_async else engines[NAMES[0]]
        return maker(bind, class_=kind, client=await self._client(), timeout=60), work

    async def sqlalchemy(self) -> Request:
        sessions, work = await self._sessions()

        def request() -> None:
            with sessions() as session:
                if self._is_order:
                    session.run(work, **self._key())
                else:
                    work(session)
                    session.commit()

        async def request_async() -> None:
            async with sessions() as session:
                if self._is_order:
                    await session.run(lambda each: each.run_sync(work), **self._key())
                else:
                    await session.run_sync(work)
                    await session.commit()

        return request_async if self._driver.asynchronous else request

    async def fastapi(self) -> Request:
        from fastapi import FastAPI
        from fastapi.testclient import TestClient

        from raftcoord.fastapi import Session, atomic

        app, (sessions, work) = FastAPI(), await self._sessions()

        @app.post("/")
        @atomic(sessions, **({"key": "Idempotency-Key", "scope": None} if self._is_order else {}))
        def endpoint(session: Session) -> None:
            work(session)

        browser = self.stack.enter_context(TestClient(app))
        return lambda: browser.post("/", headers={"Idempotency-Key": str(uuid4())}).raise_for_status()

    async def flask(self) -> Request:
        from flask import Flask
        from flask_sqlalchemy import SQLAlchemy
        from sqlalchemy import text

        from raftcoord.flask import Raftcoord, runtime

        app, url = Flask(__name__), self._urls[NAMES[0]].replace(":", f"+{self._case.driver}:", 1)
        app.config.update(SQLALCHEMY_DATABASE_URI=url, RAFTCOORD_BINDS={None: NAMES[0]}, TESTING=True)
        raft, state = Raftcoord(SQLAlchemy(app), app), runtime.get_state(app)
        state.test_client = await self._client()
        self.stack.callback(state.engines[NAMES[0]].dispose)

        @app.post("/")
        @raft.atomic(**({"key": "Idempotency-Key", "scope": None} if self._is_order else {}))
        def view() -> str:
            self._do(raft.session, lambda _, sql: raft.session.execute(text(sql)))
            return ""

        def request() -> None:
            assert app.test_client().post("/", headers={"Idempotency-Key": str(uuid4())}).status_code == 200

        return request

    async def django(self) -> Request:
        import django
        from django.conf import settings
        from django.db import connections

        if not settings.configured:
            common = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "USER": "postgres"}
            places = {name: urlsplit(url) for name, url in self._urls.items()}
            settings.configure(
                INSTALLED_APPS=["raftcoord.django"],
                RAFTCOORD={"CONFIG": self._config, "WORKER": False},
                DATABASES={name: {**common, "PORT": url.port, "NAME": url.path[1:]} for name, url in places.items()},
            )
            django.setup()
        from raftcoord.django import atomic, tx

        @atomic(*self._work, timeout=60, **({"key": lambda: str(uuid4())} if self._is_order else {}))
        def work() -> None:
            self._do(tx, lambda alias, sql: connections[alias].cursor().execute(sql))

        def request() -> None:
            work()
            if self._is_new:
                connections.close_all()

        self.outside_loop.callback(connections.close_all)
        return request


_runner = asyncio.Runner()
_current: list[tuple[Program, Request]] = []


def start(case: Case, config: Path, urls: dict[str, str]) -> None:
    program = Program(case, config, urls)
    _current.append((program, _runner.run(getattr(program, case.entry)())))


def send_requests(count: int) -> None:
    for _ in range(count):
        if inspect.iscoroutine(result := _current[-1][1]()):
            _runner.run(result)


def stop() -> None:
    program, _ = _current.pop()
    with program.outside_loop:
        _runner.run(program.stack.aclose())
