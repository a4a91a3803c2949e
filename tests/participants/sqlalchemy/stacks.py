"""The ways in which an application sets up SQLAlchemy's sessions. The same synchronous test code runs on each.

``adapt`` changes a participant's class so that its functions reach the session as that stack's code does.
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import wraps
from typing import Any, ClassVar

import sqlalchemy as sa
from sqlalchemy import orm

from raftcoord._internal.concurrency import user_code
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase

_FUNCTIONS = ("reserve", "confirm", "cancel", "do", "undo")


class Stack:
    """A plain ``sessionmaker``. After ``connect``, listeners can be added to ``engine`` and ``sessions``."""

    DEFAULT_DRIVERS: ClassVar = {"sqlite": "pysqlite", "postgresql": "psycopg", "mysql": "pymysql"}
    engine: sa.Engine
    sessions: Any

    def __init__(self) -> None:
        self.base: Any = orm.declarative_base()

    def connect(self, url: str, driver: str = "", **options: Any) -> None:
        """Create an engine for a raftcoord URL. Earlier adapters keep their engines."""
        scheme, _, rest = url.partition(":")
        dialect = scheme.replace("mariadb", "mysql")
        self._create_engine(f"{dialect}+{driver or self.DEFAULT_DRIVERS[dialect]}:{rest}", options)

    def _create_engine(self, url: str, options: dict[str, Any]) -> None:
        self.engine = sa.create_engine(url, **options)
        self.sessions = orm.sessionmaker(self.engine)

    def make_adapter(self) -> SqlAlchemyDatabase:
        return SqlAlchemyDatabase(self.sessions)

    def adapt(self, kind: type) -> type:
        functions = {name: self._wrap(getattr(kind, name)) for name in _FUNCTIONS if hasattr(kind, name)}
        return type(kind.__name__, (kind,), functions)

    def _wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        return function

    def run(self, work: Callable[[], Any]) -> Any:
        """Call ``work`` where the application's code can use the engine."""
        return work()

    def run_plainly(self, function: Callable[[Any], object]) -> None:
        """Call the function in the application's own transaction."""
        with self.sessions() as session:
            function(session)
            session.commit()


class ScopedStack(Stack):
    """A ``scoped_session`` for each thread. Functions ignore their argument, and use the global object."""

    def __init__(self) -> None:
        super().__init__()
        self.sessions = orm.scoped_session(orm.sessionmaker())

    def _create_engine(self, url: str, options: dict[str, Any]) -> None:
        self.engine = sa.create_engine(url, **options)
        self.sessions.configure(bind=self.engine)

    def _open_scope(self) -> AbstractContextManager[Any]:
        return nullcontext()

    def _wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def use_global_session(participant: object, session: orm.Session, *arguments: Any) -> Any:
            assert self.sessions() is session
            return function(participant, self.sessions, *arguments)

        return use_global_session

    def run_plainly(self, function: Callable[[Any], object]) -> None:
        with self._open_scope():
            try:
                function(self.sessions)
                self.sessions.commit()
            finally:
                self.sessions.remove()


class FlaskStack(ScopedStack):
    """Flask-SQLAlchemy's ``db.session``, with one application for each engine."""

    def __init__(self) -> None:
        from flask_sqlalchemy import SQLAlchemy

        self._db = SQLAlchemy()
        self.base = self._db.Model
        self.sessions = self._db.session

    def _create_engine(self, url: str, options: dict[str, Any]) -> None:
        from flask import Flask

        self._app = Flask(__name__)
        self._app.config.update(SQLALCHEMY_DATABASE_URI=url, SQLALCHEMY_ENGINE_OPTIONS=options)
        self._db.init_app(self._app)
        with self._open_scope():
            self.engine = self._db.engine

    def _open_scope(self) -> AbstractContextManager[Any]:
        return self._app.app_context()

    def make_adapter(self) -> SqlAlchemyDatabase:
        return SqlAlchemyDatabase(self.sessions, context=self._app.app_context)


class AsyncStack(Stack):
    """An ``async_sessionmaker``. The test code runs through ``run_sync``, so each query awaits the driver."""

    DEFAULT_DRIVERS: ClassVar = {"sqlite": "aiosqlite", "postgresql": "asyncpg", "mysql": "aiomysql"}

    def _create_engine(self, url: str, options: dict[str, Any]) -> None:
        from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

        engine = create_async_engine(url, **options)
        self.engine = engine.sync_engine
        self.sessions = orm.sessionmaker()
        self._async_sessions = async_sessionmaker(engine, sync_session_class=self.sessions)

    def make_adapter(self) -> SqlAlchemyDatabase:
        return SqlAlchemyDatabase(self._async_sessions)

    def _wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        loops = set()

        @wraps(function)
        async def run_in_session(participant: object, session: Any, *arguments: Any) -> Any:
            loops.add(asyncio.get_running_loop())
            assert len(loops) == 1
            assert session.get_bind().dialect.is_async
            return await session.run_sync(lambda inner: function(participant, inner, *arguments))

        return run_in_session

    def run(self, work: Callable[[], Any]) -> Any:
        return run_in_loop(_get_application_loop(), work)

    def run_plainly(self, function: Callable[[Any], object]) -> None:
        async def transact() -> None:
            async with self._async_sessions() as session:
                await session.run_sync(function)
                await session.commit()

        asyncio.run_coroutine_threadsafe(transact(), _get_application_loop()).result()


def _get_application_loop() -> asyncio.AbstractEventLoop:
    """Return the loop in which participants run too. As in a web server, they can then use the engine's pool."""
    loop: asyncio.AbstractEventLoop = user_code.run_in_loop(None, user_code.await_result(asyncio.get_running_loop))
    return loop


def run_in_loop(loop: asyncio.AbstractEventLoop, work: Callable[[], Any]) -> Any:
    """Call ``work`` in another thread's loop, where it can use the synchronous side of an asynchronous engine."""
    from sqlalchemy.ext.asyncio import AsyncSession

    return asyncio.run_coroutine_threadsafe(AsyncSession().run_sync(lambda _: work()), loop).result()


STACKS = {"sqlalchemy": Stack, "async": AsyncStack, "flask": FlaskStack, "scoped": ScopedStack}
