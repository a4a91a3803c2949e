"""The entry points. Each runs the program of a request, and returns its result or raises its exception."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from typing import Any

import fastapi
import flask
import httpx
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.db import connections, transaction
from django.http import HttpResponse
from django.test import RequestFactory
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import NullPool, insert, make_url, orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import raftcoord
import raftcoord.django
import raftcoord.fastapi
from raftcoord.client.transport.runtime import run_now
from raftcoord.flask import Raftcoord, runtime
from raftcoord.integrations.sqlalchemy import adopt, after_commit
from raftcoord.testing import OneNodeCluster
from tests.databases.banks import Bank
from tests.databases.connections import ASYNC, connected, execute_sql, maybe_await
from tests.judges.steps.application import Operations, Run
from tests.judges.steps.process import Crash
from tests.steps.engines import Account, engine_of

_STYLES = {
    "client": ("run", "block", "decorator"),
    "sqlalchemy": ("run", "block", "fastapi"),
    "django": ("decorator", "block", "view", "decorator-testcase", "block-testcase"),
}
ENTRIES = [f"{kind}-{style}{mode}" for kind in _STYLES for style in _STYLES[kind] for mode in ("", "-async")]
ENTRIES.append("django-native")  # a transaction that Django starts, which can have tasks only
ENTRIES += [
    "sqlalchemy-native",
    "sqlalchemy-native-async",
    "sqlalchemy-adopted-run-async",
    "flask-view",
    "flask-native",
]

_ASYNC = {"postgresql": "postgresql+asyncpg", "mariadb": "mysql+aiomysql", "sqlite": "sqlite+aiosqlite"}
_HEADER = "Idempotency-Key"


class ErrorStatus(Exception):
    """The status and the body of an HTTP response."""


class Entries(ExitStack):
    """``model``: Django's model for the table of the banks."""

    def __init__(self, cluster: OneNodeCluster, banks: dict[str, Bank], model: Any) -> None:
        super().__init__()
        self.banks, self.model = banks, model
        self.sync_client = cluster.client(home="default")
        self.async_client = cluster.async_client(home="default")
        self.engines = {name: engine_of(bank, name) for name, bank in banks.items()}
        self.async_engines = {name: _async_engine(bank, name) for name, bank in banks.items()}
        self.app = flask.Flask(__name__)
        self.app.config.update(
            TESTING=True,
            SQLALCHEMY_BINDS={_bind_key(name): each.url for name, each in self.engines.items()},
        )
        self.db = SQLAlchemy(self.app, engine_options={"poolclass": NullPool})
        self.raft = Raftcoord(self.db, self.app)
        runtime.get_state(self.app).test_client = self.sync_client
        self.app.post("/<name>")(lambda name: flask.request.environ["test.view"](None))
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        self.callback(lambda: self.in_loop(self.async_client.close()))

    def in_loop(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result()

    def call(self, entry: str, run: Run) -> None:
        """Set ``run.outcome``. It returns when the tasks of the request have ended and its connections are closed."""
        kind, style, *modes = entry.split("-")
        is_async = "async" in modes

        async def request(stack: AsyncExitStack) -> None:
            try:
                run.outcome = await getattr(self, kind)(run, style, stack, is_async)
            except (Exception, Crash, asyncio.CancelledError, BaseExceptionGroup) as error:
                run.outcome = error

        async def serve() -> None:
            async with AsyncExitStack() as stack:
                if not is_async:
                    return await request(stack)
                if kind == "django" and "testcase" not in modes:  # as Django's ASGI handler does
                    await stack.enter_async_context(ThreadSensitiveContext())
                    stack.push_async_callback(sync_to_async(connections.close_all))
                task = asyncio.create_task(request(stack))
                run.cancel = partial(self.loop.call_soon_threadsafe, task.cancel)
                await asyncio.wait([task])
                await run.wait_for_tasks()

        if not is_async:
            run_now(serve())
        elif "testcase" in modes:
            async_to_sync(serve)()
        else:
            self.in_loop(serve())

    async def client(self, run: Run, style: str, stack: AsyncExitStack, is_async: bool) -> int:
        def operations(tx: Any) -> Operations:
            enlisted: dict[str, Any] = {}

            async def write(name: str, row: str) -> None:
                if name not in enlisted:
                    bank = self.banks[name]
                    driver = ASYNC[_ASYNC[bank.kind].partition("+")[2]] if is_async else ("", type(bank).connect)
                    connection = await stack.enter_async_context(connected(driver, bank))
                    enlisting = tx.enlist(connection, name)
                    enlisted[name] = await enlisting if is_async else enlisting
                await execute_sql(enlisted[name], f"INSERT INTO accounts VALUES ('{row}', 0)")

            return Operations(tx.step, tx.after_commit, tx.call, tx.publish, tx.savepoint, write)

        client: Any = self.async_client if is_async else self.sync_client
        if style == "block":
            return await _in_block(run, client.transaction(timeout=run.timeout), operations, is_async)
        work, options = _function(run, operations, is_async), {"attempts": run.request.attempts, "timeout": run.timeout}
        if style == "run":
            return await maybe_await(client.run(work, key=run.request.key, **options))
        return await maybe_await(raftcoord.transactional(key=lambda: run.request.key, **options)(work)(client))

    async def sqlalchemy(self, run: Run, style: str, stack: AsyncExitStack, is_async: bool) -> int:
        engines, request = self.async_engines if is_async else self.engines, run.request
        client: Any = self.async_client if is_async else self.sync_client

        def new_session() -> Any:
            kind = raftcoord.fastapi.AsyncSession if is_async else raftcoord.fastapi.Session
            session = kind(engines["default"], client=client, timeout=run.timeout)
            stack.push_async_callback(_close, session)
            return session

        def operations(session: Any) -> Operations:
            def write(name: str, row: str) -> Any:
                bind = engines[name].sync_engine if is_async else engines[name]
                return session.execute(insert(Account).values(name=row), bind_arguments={"bind": bind})

            if style == "native":
                return _with_tasks_only(partial(after_commit, client, session), session.begin_nested, write)
            return Operations(
                session.step, session.after_commit, session.call, session.publish, session.begin_nested, write
            )

        work = _function(run, operations, is_async)
        if style in ("native", "adopted"):
            plain: Any = (AsyncSession if is_async else orm.Session)(engines["default"])
            stack.push_async_callback(_close, plain)
            if style == "native":
                return await _in_block(run, plain.begin(), lambda _: operations(plain), is_async)
            await maybe_await(adopt(plain, client, timeout=run.timeout))
            return await maybe_await(plain.run(work, key=request.key, attempts=request.attempts))
        if style == "run":
            return await maybe_await(new_session().run(work, key=request.key, attempts=request.attempts))
        if style == "block":
            session = new_session()
            return await _in_block(run, session.begin(), lambda _: operations(session), is_async)
        app, path = fastapi.FastAPI(openapi_url=None), f"/{request.function}"
        atomic = raftcoord.fastapi.atomic
        app.post(path)(atomic(new_session, key=request.key and _HEADER, scope=None, attempts=request.attempts)(work))
        browser = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost")
        posting = browser.post(path, headers={_HEADER: request.key or ""})
        return _result(await posting if is_async else self.in_loop(posting))

    async def flask(self, run: Run, style: str, stack: AsyncExitStack, is_async: bool) -> int:
        db, raft, request = self.db, self.raft, run.request

        def write(name: str, row: str) -> None:
            db.session.execute(insert(Account).values(name=row), bind_arguments={"bind": db.engines[_bind_key(name)]})

        def operations(_: object) -> Operations:
            if style == "native":
                return _with_tasks_only(raft.after_commit, db.session.begin_nested, write)
            session = raft.session
            return Operations(
                session.step, raft.after_commit, session.call, session.publish, session.begin_nested, write
            )

        if style == "native":
            with self.app.app_context():
                return await _in_block(run, db.session.begin(), operations, is_async)
        atomic = raft.atomic(key=request.key and _HEADER, scope=None, attempts=request.attempts, timeout=run.timeout)
        environ = {"test.view": atomic(_function(run, operations, is_async, str))}
        response = self.app.test_client().post(
            f"/{request.function}", headers={_HEADER: request.key or ""}, environ_base=environ
        )
        return _result(httpx.Response(response.status_code, content=response.data))

    async def django(self, run: Run, style: str, stack: AsyncExitStack, is_async: bool) -> int:
        request, tx = run.request, raftcoord.django.tx
        atomic = partial(raftcoord.django.atomic, *run.databases, timeout=run.timeout)

        def write(name: str, row: str) -> None:
            self.model.objects.using(name).create(name=row, amount=0)

        def operations(_: object) -> Operations:
            if is_async:
                return Operations(
                    tx.astep,
                    tx.aafter_commit,
                    tx.acall,
                    tx.apublish,
                    atomic,
                    *map(sync_to_async, (write, transaction.on_commit)),
                )
            savepoint = transaction.atomic if len(run.databases) == 1 else atomic
            return Operations(tx.step, tx.after_commit, tx.call, tx.publish, savepoint, write, transaction.on_commit)

        if style == "native":
            return await _in_block(run, transaction.atomic(), operations, is_async)
        if style == "block":
            return await _in_block(run, atomic(), operations, is_async)
        if style == "decorator":
            decorator = atomic(key=lambda _: request.key, attempts=request.attempts)
            return await maybe_await(decorator(_function(run, operations, is_async))(None))
        keyed: Any = {"key": _HEADER, "scope": lambda _: None} if request.key else {}
        decorator = atomic(**keyed, attempts=request.attempts)
        view = decorator(_function(run, operations, is_async, HttpResponse))
        posted = RequestFactory().post(f"/{request.function}", headers={_HEADER: request.key or ""})
        return _result(await maybe_await(view(posted)))


def _bind_key(name: str) -> str | None:
    return None if name == "default" else name


def _with_tasks_only(task: Any, savepoint: Any, write: Any) -> Operations:
    missing: Any = None
    return Operations(missing, task, missing, missing, savepoint, write)


def _function(run: Run, operations: Callable[[Any], Operations], is_async: bool, result: Any = int) -> Any:
    def plain(tx: Any) -> Any:
        return result(run_now(run.attempt(operations(tx))))

    async def asynchronous(tx: Any) -> Any:
        return result(await run.attempt(operations(tx)))

    function = asynchronous if is_async else plain
    function.__name__ = function.__qualname__ = run.request.function
    return function


async def _in_block(run: Run, block: Any, operations: Callable[[Any], Operations], is_async: bool) -> int:
    if is_async:
        async with block as tx:
            return await run.attempt(operations(tx))
    with block as tx:
        return await run.attempt(operations(tx))


def _result(response: Any) -> int:
    if response.status_code != 200:
        raise ErrorStatus(response.status_code, response.content.decode())
    return int(response.content)


def _async_engine(bank: Bank, name: str) -> Any:
    url = make_url(bank.url).set(drivername=_ASYNC[bank.kind])
    return raftcoord.fastapi.attach(create_async_engine(url, poolclass=NullPool), name)


async def _close(session: Any) -> None:
    with suppress(Exception, Crash):
        await maybe_await(session.close())
