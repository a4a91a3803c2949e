"""Small applications with code around their transactions. Each writes to the table ``notes``."""

import asyncio
import contextlib
import threading
from collections.abc import Callable
from functools import partial, wraps
from types import SimpleNamespace
from typing import Any, Final

import django
import flask
import psycopg
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.handlers.wsgi import WSGIHandler
from django.core.management import call_command
from django.db import connection, transaction
from django.http import HttpResponse
from django.test import RequestFactory
from django.urls import path
from django.utils import timezone, translation
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import create_engine, event, make_url, orm, text
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine

from raftcoord import Client
from raftcoord.flask import Raftcoord
from raftcoord.integrations.sqlalchemy import Session, after_commit, attach

Work = Callable[[Any, Callable[[str], Any]], None]
"""The body of a transaction. It receives the owner of ``step`` and ``after_commit``, and a function that runs SQL."""

NOTE: Final = """INSERT INTO notes VALUES (concat_ws(' ', '{}', nullif(current_setting('app.tenant', true), ''),
    current_setting('lock_timeout') = '0', current_setting('statement_timeout'), current_setting('synchronous_commit'),
    current_setting('idle_in_transaction_session_timeout') = '0', current_setting('transaction_isolation')))"""
"""Stores a word with the settings of its connection. Two of them depend on the time that is left."""


class Driver:
    """A program that keeps one psycopg connection."""

    def __init__(self, url: str) -> None:
        self.url, self.connection = url, psycopg.connect(url)
        self.client = Client.from_env(resources={"shop": url}, worker=True)

    def transact(self, work: Work, key: str | None) -> None:
        options: dict[str, Any] = {"key": key, "operation": "order"} if key else {}
        self.client.run(lambda tx: work(tx, tx.enlist(self.connection, "shop").execute), timeout=60, **options)

    def write_without_raftcoord(self) -> None:
        self.connection.execute(NOTE.format("plain"))
        self.connection.commit()

    def write_in_job(self, before_commit: Callable[[], None]) -> None:
        with psycopg.connect(self.url) as own:
            own.execute(NOTE.format("job"))
            before_commit()

    async def write_in_async_job(self, before_commit: Callable[[], None]) -> None:
        self.write_in_job(before_commit)

    def thread_state(self) -> Any:
        return None

    def state(self) -> Any:
        return self.connection.autocommit, self.connection.info.transaction_status, self.connection.isolation_level


class Alchemy(Driver):
    """Scoped sessions, and a pool listener that sets each request's tenant."""

    def __init__(self, url: str) -> None:
        self.client, self.tenant = Client.from_env(resources={"shop": url}, worker=True), ""
        self.engine = attach(create_engine(url.replace("://", "+psycopg://")), "shop")
        self.db = orm.scoped_session(orm.sessionmaker(self.engine, class_=Session, client=self.client, timeout=60))
        self.plain = orm.Session(self.engine)
        sessions = async_sessionmaker(create_async_engine(self.engine.url))
        # The registry would keep a task that is its key, and with it the local variables of a failed job.
        self.async_db = async_scoped_session(sessions, lambda: (task := asyncio.current_task()) and task.get_name())

        @event.listens_for(self.engine, "checkout")
        def set_tenant(raw: Any, *_: Any) -> None:
            raw.execute(f"SET app.tenant = '{self.tenant}'")
            raw.commit()

    def transact(self, work: Work, key: str | None) -> None:
        self.tenant = "with key" if key else "without key"
        options: dict[str, Any] = {"key": key, "operation": "order"} if key else {}
        self.db().run(lambda session: work(session, lambda sql: session.execute(text(sql))), **options)

    def transact_plainly(self, work: Work) -> None:
        self.tenant = "plain"
        with self.plain.begin():
            owner = SimpleNamespace(after_commit=partial(after_commit, self.client, self.plain))
            work(owner, lambda sql: self.plain.execute(text(sql)))

    def write_without_raftcoord(self) -> None:
        self.tenant = "guest"
        with self.engine.begin() as own:
            own.execute(text(NOTE.format("plain")))

    def write_in_job(self, before_commit: Callable[[], None]) -> None:
        self.db.execute(text(NOTE.format("job")))
        before_commit()
        self.db.commit()
        if threading.current_thread() is not threading.main_thread():
            self.db.execute(text("SELECT 1"))  # as when it reads an expired attribute

    async def write_in_async_job(self, before_commit: Callable[[], None]) -> None:
        await self.async_db.execute(text(NOTE.format("job")))
        before_commit()
        await self.async_db.commit()

    def thread_state(self) -> Any:
        return self.db().in_transaction(), sorted(map(str, self.db.info))

    def state(self) -> Any:
        return self.thread_state()


class Flask(Driver):
    """The extension, with hooks. As in many test suites, all requests share an application context and its session."""

    def __init__(self, url: str) -> None:
        self.app = app = flask.Flask(__name__)
        app.config["SQLALCHEMY_DATABASE_URI"] = url.replace("://", "+psycopg://")
        self.db = db = SQLAlchemy(app)
        self.raft = raft = Raftcoord(db, app)

        @app.before_request
        def before() -> None:
            self._execute(f"SET LOCAL app.tenant = '{flask.request.path}'")
            self._execute(NOTE.format(f"before {isinstance(db.session(), Session)}"))

        @app.after_request
        def after(response: flask.Response) -> flask.Response:
            db.session.rollback()
            self._execute(NOTE.format(f"after {response.status_code}"))
            db.session.commit()
            return response

        def view() -> str:
            flask.request.environ["test.work"](raft if flask.request.path == "/plain" else raft.session, self._execute)
            db.session.commit()
            return ""

        app.teardown_request(lambda _: db.session.rollback())
        app.post("/key", endpoint="key")(raft.atomic(key="Idempotency-Key", scope=None, timeout=60)(view))
        app.post("/bare", endpoint="bare")(raft.atomic(timeout=60)(view))
        app.post("/plain")(view)
        app.app_context().push()

    def _execute(self, sql: str) -> None:
        self.db.session.execute(text(sql))

    def _post(self, route: str, work: Work, key: str = "") -> None:
        response = self.app.test_client().post(
            route, headers={"Idempotency-Key": key}, environ_base={"test.work": work}
        )
        if response.status_code != 200:
            raise ValueError(response.status)

    def transact(self, work: Work, key: str | None) -> None:
        self._post("/key" if key else "/bare", work, key or "")

    def transact_plainly(self, work: Work) -> None:
        self._post("/plain", work)

    def write_without_raftcoord(self) -> None:
        self._post("/plain", lambda _, execute: execute(NOTE.format("plain")))

    def write_in_job(self, before_commit: Callable[[], None]) -> None:
        flask.g.user = "the user of a job"
        self._execute(NOTE.format("job"))
        before_commit()
        self.db.session.commit()

    def thread_state(self) -> Any:
        session = self.db.session()
        listeners = len(session.dispatch.before_commit) > 1  # a plain task adds one
        return (
            isinstance(session, Session),
            session.in_transaction(),
            session.expire_on_commit,
            listeners,
            list(flask.g),
        )

    def state(self) -> Any:
        return self.thread_state()


urlpatterns: list[Any] = []


def middleware(get_response: Callable[[Any], Any]) -> Callable[[Any], Any]:
    def respond(request: Any) -> Any:
        _execute(NOTE.format("before"))
        response = get_response(request)
        _execute(NOTE.format(f"after {response.status_code}"))
        return response

    return respond


def _with_tenant(view: Callable[[Any], Any]) -> Callable[[Any], Any]:
    @wraps(view)
    def decorated(request: Any) -> Any:
        _execute(f"SET LOCAL app.tenant = '{request.path}'")
        response = view(request)
        _execute(NOTE.format("decorator"))
        return response

    return decorated


def _execute(sql: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql)


class Django(Driver):
    """Views under ATOMIC_REQUESTS, a middleware and a decorator, on persistent connections."""

    def __init__(self, url: str) -> None:
        parts = make_url(url).translate_connect_args(database="name", username="user")
        database = {name.upper(): value for name, value in parts.items()}
        database |= {"ENGINE": "django.db.backends.postgresql", "ATOMIC_REQUESTS": True, "CONN_MAX_AGE": None}
        settings.configure(
            BASE_DIR=".",
            SECRET_KEY="test",
            ALLOWED_HOSTS=["*"],
            INSTALLED_APPS=["raftcoord.django"],
            MIDDLEWARE=[f"{__name__}.middleware"],
            ROOT_URLCONF=__name__,
            DATABASES={"default": database},
            RAFTCOORD={"URL": "none"},
        )
        django.setup()
        from raftcoord.django import atomic, client, tx

        def view(request: Any) -> Any:
            request.work(tx, _execute)
            return HttpResponse()

        urlpatterns.append(path("key", atomic(key="Idempotency-Key", timeout=60)(_with_tenant(view))))
        urlpatterns.append(path("bare", _with_tenant(atomic(timeout=60)(view))))
        self.handler, self.client = WSGIHandler(), client()

    def transact(self, work: Work, key: str | None) -> None:
        request = RequestFactory().post("/key" if key else "/bare", HTTP_IDEMPOTENCY_KEY=key or "")
        request.work = work
        self.handler.get_response(request)

    def write_without_raftcoord(self) -> None:
        _execute(NOTE.format("plain"))
        with contextlib.suppress(ValueError), transaction.atomic():
            _execute(NOTE.format("rolled back"))
            raise ValueError

    def write_in_job(self, before_commit: Callable[[], None]) -> None:
        translation.activate("ja")
        timezone.activate("Asia/Tokyo")
        with transaction.atomic():
            _execute(NOTE.format("job"))
            before_commit()

    async def write_in_async_job(self, before_commit: Callable[[], None]) -> None:
        await sync_to_async(self.write_in_job)(before_commit)

    def run_command(self, *arguments: str) -> None:
        call_command(*arguments, verbosity=0)

    def thread_state(self) -> Any:
        return translation.get_language(), timezone.get_current_timezone_name()

    def state(self) -> Any:
        flags = connection.get_autocommit(), connection.in_atomic_block, connection.needs_rollback
        patches = sorted(name for name in vars(connection) if callable(getattr(type(connection), name, None)))
        return self.thread_state(), flags, patches, len(connection.run_on_commit), len(connection.execute_wrappers)
