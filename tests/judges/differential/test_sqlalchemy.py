"""Each program in sqlalchemy_programs.py observes the same in raftcoord's Session as in SQLAlchemy's."""

import asyncio
import importlib.util
import inspect
import os
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import pytest
import sqlalchemy as sa
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from opentelemetry.instrumentation.sqlalchemy import SQLAlchemyInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from sqlalchemy import orm
from sqlalchemy.ext import asyncio as sa_asyncio
from sqlalchemy.util import await_only, greenlet_spawn

import raftcoord
from raftcoord import testing
from raftcoord.flask import Raftcoord, runtime
from raftcoord.integrations.shared.tasks import get_home
from raftcoord.integrations.sqlalchemy import AsyncSession, JoinTicket, Session, after_commit, attach
from raftcoord.steps.functions import context
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.judges.differential.sqlalchemy_programs import PROGRAMS, Base, Probe, User, list_classes

STREAMS = ("yield_per", "stream_results", "asynchronous_stream")
FAILED_COMMITS = (
    "deferred_constraint",
    "deferred_trigger",
    "serialization_failure_in_commit",
    "serialization_failure_before_extra",
)
LOCKS_OF_LOADED_OBJECTS = ("lock_after_filtered_load", "lock_without_autoflush", "lock_of_changed_version")
LISTED: dict[str, str] = {
    "pending_object": "A step or a service call flushes the session",
    "redirect": "A redirect commits",  # tests/flask/test_views.py, as is the next one
    "begin_in_view": "begin() in a decorated view",
    "states_after_commit": "Flask: commit() in a decorated view",
    "commit_in_endpoint": "FastAPI: commit() in a decorated view",  # tests/steps/test_fastapi_sessions.py
    "failed_commit_in_view": "Flask: a failed commit",
    "statement_events": "SQLAlchemy: a task on a plain session",
    "two_phase_events": "SQLAlchemy: two-phase events",
    "listeners_of_pending_object": "A step or a service call flushes the session",
    "driver_cursor": "The last statement",
    **dict.fromkeys((*STREAMS, "stream_open_at_rollback"), "Unfinished result"),
    **dict.fromkeys(LOCKS_OF_LOADED_OBJECTS, "A lock of loaded objects"),
    **dict.fromkeys(FAILED_COMMITS, "pg8000's class for a failed commit"),
}

DRIVERS = {
    "psycopg": ("postgresql+psycopg", "psycopg"),
    "psycopg2": ("postgresql+psycopg2", "psycopg2"),
    "pg8000": ("postgresql+pg8000", "pg8000"),
    "psycopg_async": ("postgresql+psycopg_async", "psycopg"),
    "asyncpg": ("postgresql+asyncpg", "asyncpg"),
    "pymysql": ("mysql+pymysql", "pymysql"),
    "mysqldb": ("mysql+mysqldb", "MySQLdb"),
    "mysqlconnector": ("mysql+mysqlconnector", "mysql"),
    "mariadbconnector": ("mariadb+mariadbconnector", "mariadb"),
    "aiomysql": ("mysql+aiomysql", "aiomysql"),
    "asyncmy": ("mysql+asyncmy", "asyncmy"),
    "pysqlite": ("sqlite+pysqlite", "sqlite3"),
    "aiosqlite": ("sqlite+aiosqlite", "aiosqlite"),
}
"""The URL scheme and the module of each driver."""
OUT_OF_SYNC = {"mysqldb": sa.exc.ProgrammingError, "mariadbconnector": sa.exc.InterfaceError}
"""The errors of the drivers that accept no statement, not even a rollback, before the end of a result."""
REFUSING_IN_STREAMS = ("asyncmy", *OUT_OF_SYNC)
EXTRAS = ("nothing", "key", "step", "task", "message", "savepoint", "second database", "joined service")
NEEDING_NODES = ("second database", "joined service")
DEFAULT = {
    ("psycopg", "key", True),
    ("asyncpg", "step", True),
    ("pymysql", "task", True),
    ("pysqlite", "second database", True),
}
"""The combinations that do not wait for the nightly run."""

POOL = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 10}
SPEND = sa.text("UPDATE accounts SET amount = amount - 1")
INSERT_NOTE = "INSERT INTO notes VALUES (1)"
NOTES = "CREATE TABLE notes (id INT PRIMARY KEY)"
REVIEWS = "CREATE TABLE reviews (author_id INT REFERENCES authors (id) DEFERRABLE INITIALLY DEFERRED)"
SCHEMA = {
    "postgresql": (
        REVIEWS,
        NOTES,
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''no''; END'",
        "CREATE CONSTRAINT TRIGGER refuse AFTER INSERT ON reviews INITIALLY DEFERRED FOR EACH ROW "
        "WHEN (NEW.author_id = 2) EXECUTE FUNCTION refuse()",
        "CREATE SCHEMA tenant",
        "CREATE TABLE tenant.authors (LIKE authors INCLUDING DEFAULTS)",
    ),
    "mariadb": ("CREATE TABLE reviews (author_id INT)", NOTES),
    "sqlite": (REVIEWS, NOTES),
}
RESTART_IDS = {
    "postgresql": ("SELECT setval('authors_id_seq', 3), setval('books_id_seq', 1)",),
    "mariadb": ("ALTER TABLE authors AUTO_INCREMENT = 1", "ALTER TABLE books AUTO_INCREMENT = 1"),
    "sqlite": (),
}


@raftcoord.step(name="differential-sqlalchemy-step")
def charge(key: str) -> int:
    return 1


@charge.undo
def refund(key: str, result: int) -> None:
    pass


@raftcoord.task(name="differential-sqlalchemy-task")
def confirm(key: str) -> None:
    pass


def wait(result: Any) -> Any:
    return await_only(result) if inspect.isawaitable(result) else result


class World(ExitStack):
    """A cluster with the programs' database ``orders``, a second database ``stock`` and a service ``points``.

    Without nodes, the cluster has only ``orders``.
    """

    def __init__(self, orders: Bank, directory: Path, *, has_nodes: bool) -> None:
        super().__init__()
        banks = {"orders": orders, **{name: SqliteBank(directory / f"{name}.db") for name in ("stock", "points")}}
        self.banks = {name: self.enter_context(closing(each)) for name, each in banks.items()}
        scheme = {"postgresql": "postgresql+psycopg", "mariadb": "mysql+pymysql", "sqlite": "sqlite"}[orders.kind]
        Base.metadata.create_all(sa.create_engine(self.url("orders", scheme), poolclass=sa.NullPool))
        for statement in SCHEMA[orders.kind]:
            orders.sql(statement)
        urls = {name: each.url for name, each in banks.items() if has_nodes or each is orders}
        with patch.dict(os.environ, RAFTCOORD_URL="" if has_nodes else "none"):
            self.cluster = self.enter_context(testing.cluster(resources=urls))
        self.client = self.cluster.client(home="orders")
        self._points = attach(sa.create_engine(self.url("points", "sqlite")), "points")
        self.callback(self._points.dispose)

    def url(self, name: str, scheme: str) -> sa.URL:
        return sa.make_url(self.banks[name].url).set(drivername=scheme)

    def serve(self, headers: dict[str, str]) -> SimpleNamespace:
        ticket = JoinTicket(headers)
        with Session(self._points, client=self.client, timeout=60) as session:
            session.run_joined(lambda session: session.execute(SPEND).close(), ticket)
        return ticket.add_receipt(SimpleNamespace(status_code=200, headers={}))

    def reset(self) -> None:
        orders = self.banks["orders"]
        for statement in (
            *(f"DELETE FROM {table}" for table in ("reviews", "books", "authors")),
            "INSERT INTO authors (id, name) VALUES (1, 'ann'), (2, 'bob'), (3, 'cyd')",
            "INSERT INTO books VALUES (1, 1, 'first', 1)",
            *RESTART_IDS[orders.kind],
        ):
            orders.sql(statement)

    def rows(self) -> list[Any]:
        return [
            self.banks["orders"].sql(f"SELECT * FROM {name} ORDER BY 1") for name in ("authors", "books", "reviews")
        ]


class Side(ExitStack):
    """Runs programs in raftcoord's session, or in SQLAlchemy's if ``client`` is None."""

    uses_own_session = True

    def __init__(self, world: World, scheme: str, client: Any) -> None:
        super().__init__()
        self._world, self._client = world, client if self.uses_own_session else None
        self.is_async = world.url("orders", scheme).get_dialect().is_async
        self._orders = self._create_engine("orders", scheme)
        self._stock = self._create_engine("stock", "sqlite+aiosqlite" if self.is_async else "sqlite")

    def _create_engine(self, name: str, scheme: str) -> Any:
        create: Any = sa_asyncio.create_async_engine if self.is_async else sa.create_engine
        pool = sa.AsyncAdaptedQueuePool if self.is_async else sa.QueuePool  # older releases have no pool for aiosqlite
        url = self._world.url(name, scheme)
        engine = create(url, poolclass=pool, logging_name=name, **POOL)
        self._prepare_engine(engine)
        return engine if self._client is None else attach(engine, name)

    def _prepare_engine(self, engine: Any) -> Any:
        self.callback((inner := _sync_engine(engine)).dispose)
        with inner.connect() as connection:
            if inner.name == "sqlite":
                connection.exec_driver_sql("PRAGMA foreign_keys = ON")
        return engine

    def _create_session(self, options: dict[str, Any]) -> Any:
        if self._client is None:
            return (sa_asyncio.AsyncSession if self.is_async else orm.Session)(self._orders, **options)
        return (AsyncSession if self.is_async else Session)(self._orders, client=self._client, timeout=60, **options)

    def _run_extra(self, p: Probe, extra: str) -> None:
        if extra == "second database":
            p.session.connection(bind_arguments={"bind": _sync_engine(self._stock)}).execute(SPEND)
        elif extra == "savepoint":
            with suppress(ZeroDivisionError), p.session.begin_nested():
                self._run_extra(p, "task")
                raise ZeroDivisionError
        elif self._client is None:
            return
        elif extra == "step":
            wait(p.outer.step(charge))
        elif extra == "task":
            wait(p.outer.after_commit(confirm))
        elif extra == "message":
            wait(p.outer.publish("orders", "key", {}))
        elif extra == "joined service":
            wait(p.outer.http("points", lambda headers: self._world.serve(headers)))

    def _run_transaction(self, p: Probe, work: Callable[[object], None], extra: str) -> None:
        if extra == "key" and self._client is not None:
            function = (lambda session: session.run_sync(work)) if self.is_async else work
            wait(p.outer.run(function, key=str(uuid4()), operation="order", attempts=1))
        else:
            with p.session.begin():
                work(p.outer)

    def observe(self, name: str, extra: str) -> list[Any]:
        """Run a program, and return its observations and warnings, the pool's state and the final rows."""
        self._world.reset()
        session, engine = self._create_session(PROGRAMS[name].session_options), _sync_engine(self._orders)
        p: Probe = Probe(session, engine, self._world.banks["orders"], lambda: self._run_extra(p, extra))
        running = PROGRAMS[name].function(p)

        def work(_: object) -> None:
            if (error := next(running)) is not None:
                raise error

        with closing(p.session), p, warnings.catch_warnings(record=True) as warned:
            warnings.simplefilter("always")
            warnings.simplefilter("ignore", ResourceWarning)  # of earlier tests
            if self._client is None:  # if the commit fails, one database may have committed
                warnings.filterwarnings("ignore", "transaction already deassociated")
            next(running)
            with p.catch():
                self._run_transaction(p, work, extra)
            next(running, None)
        return [*p.seen, [each.category for each in warned], engine.pool.checkedout(), self._world.rows()]


def _sync_engine(engine: Any) -> Any:
    return getattr(engine, "sync_engine", engine)


class TracedSide(Side):
    """Runs programs on engines that OpenTelemetry traces."""

    def observe(self, name: str, extra: str) -> list[Any]:
        tracing, engines = SQLAlchemyInstrumentor(), list(map(_sync_engine, (self._orders, self._stock)))
        tracing.instrument(engines=engines, tracer_provider=TracerProvider(shutdown_on_exit=False), skip_dep_check=True)
        try:
            return super().observe(name, extra)
        finally:
            tracing.uninstrument()


class PlainSide(Side):
    """Runs programs in SQLAlchemy's session. The extra is a task, or an ordinary INSERT if ``client`` is None."""

    uses_own_session = False

    def __init__(self, world: World, scheme: str, client: Any) -> None:
        super().__init__(world, scheme, client)
        self._task_client = client

    def _run_extra(self, p: Probe, extra: str) -> None:
        if extra != "task":
            super()._run_extra(p, extra)
        elif self._task_client is None:
            p.session.connection().exec_driver_sql(INSERT_NOTE)
        else:
            self._schedule(p)

    def _schedule(self, p: Probe) -> None:
        wait(after_commit(self._task_client, p.outer, confirm))

    def observe(self, name: str, extra: str) -> list[Any]:
        """Also return the number of committed extras, and omit the SQL of the extra."""
        orders, prefix = self._world.banks["orders"], get_home(self._world.client).open().prefix
        table = "notes" if self._task_client is None else f"{prefix}rc_tasks"
        orders.sql(f"DELETE FROM {table}")
        seen = super().observe(name, extra)
        if name == "statement_events" and extra in ("task", "savepoint"):
            seen = [each for each in seen if not isinstance(each, str) or "authors" in each]
        return [*seen, orders.sql(f"SELECT count(*) FROM {table}")]


class FlaskSide(Side):
    """Runs programs in a decorated view, or in an application without the extension if ``client`` is None."""

    def __init__(self, world: World, scheme: str, client: Any) -> None:
        self._app, self._db = Flask(__name__), SQLAlchemy()
        self._app.config.update(
            TESTING=True,
            SQLALCHEMY_DATABASE_URI=world.url("orders", scheme),
            SQLALCHEMY_ENGINE_OPTIONS={"logging_name": "orders", **POOL},
            SQLALCHEMY_BINDS={"stock": world.url("stock", "sqlite")},
            RAFTCOORD_BINDS={None: "orders", "stock": "stock"},
        )
        self._db.init_app(self._app)
        self._app.add_url_rule("/", "view", methods=["POST"])
        super().__init__(world, scheme, client)
        if client is not None:
            self.enter_context(patch.dict(context.HOOKS))
            self._raft = Raftcoord(self._db, self._app)
            runtime.get_state(self._app).test_client = client

    def _create_engine(self, name: str, scheme: str) -> Any:
        with self._app.app_context():
            return self._prepare_engine(self._db.engines[None if name == "orders" else name])

    def _create_session(self, options: dict[str, Any]) -> Any:
        return self._db.session(**options)

    def _run_transaction(self, p: Probe, work: Callable[[object], None], extra: str) -> None:
        def view() -> str:
            try:
                work(p.session)
                self._db.session.commit()
            except Exception:
                self._db.session.rollback()
                raise
            return "done"

        self._app.view_functions["view"] = view
        if self._client is not None:
            options: Any = {"key": "Idempotency-Key", "scope": None} if extra == "key" else {}
            self._app.view_functions["view"] = self._raft.atomic(timeout=60, **options)(view)
        if (status := self._app.full_dispatch_request().status_code) != 200:
            p.see(status)

    def observe(self, name: str, extra: str) -> list[Any]:
        with self._app.test_request_context(method="POST", headers={"Idempotency-Key": str(uuid4())}):
            return super().observe(name, extra)


class LoginSide(FlaskSide):
    """Runs programs behind a login, which has committed so that they observe the start of their transaction."""

    def _create_session(self, options: dict[str, Any]) -> Any:
        session = super()._create_session(options)
        self._user = session.get_one(User, 3)
        with patch.object(session, "expire_on_commit", False):
            session.commit()
        return session


class UndecoratedSide(PlainSide, FlaskSide):
    """Runs programs in an undecorated view."""

    def _schedule(self, p: Probe) -> None:
        self._raft.after_commit(confirm)


@pytest.fixture(scope="module")
def worlds() -> Iterator[dict[tuple[str, bool], World]]:
    yield (found := dict[tuple[str, bool], World]())
    for each in found.values():
        each.close()


@pytest.fixture
def world(
    driver: str,
    has_nodes: bool,
    worlds: dict[tuple[str, bool], World],
    request: pytest.FixtureRequest,
    tmp_path_factory: Any,
) -> World:
    scheme, module = DRIVERS[driver]
    if importlib.util.find_spec(module) is None:
        pytest.skip(f"{module} is not installed")
    kind = scheme.partition("+")[0].replace("mysql", "mariadb")
    if (kind, has_nodes) not in worlds:
        path, on_server = tmp_path_factory.mktemp(kind), PostgreSqlBank if kind == "postgresql" else MariaDbBank
        orders = SqliteBank(path / "orders.db") if kind == "sqlite" else on_server(request.getfixturevalue(kind))
        worlds[kind, has_nodes] = World(orders, path, has_nodes=has_nodes)
    return worlds[kind, has_nodes]


def observe_all(
    world: World, driver: str, extra: str, side: type[Side] = Side
) -> dict[str, tuple[list[Any], list[Any]]]:
    """Return each program's observations without raftcoord and with it."""
    scheme = DRIVERS[driver][0]

    def observe(client: Any) -> dict[str, tuple[list[Any], list[Any]]]:
        with side(world, scheme, None) as plain, side(world, scheme, client) as ours:
            return {
                name: (plain.observe(name, extra), ours.observe(name, extra))
                for name, each in PROGRAMS.items()
                if world.banks["orders"].kind in each.databases and (plain.is_async or not each.needs_asyncio)
            }

    async def observe_in_loop() -> dict[str, tuple[list[Any], list[Any]]]:
        async with world.cluster.async_client(home="orders") as client:
            return await greenlet_spawn(observe, client)

    is_async = world.url("orders", scheme).get_dialect().is_async
    return asyncio.run(observe_in_loop()) if is_async else observe(world.client)


def expect(name: str, driver: str, extra: str, plain: list[Any]) -> list[Any]:
    """Return the observations expected in raftcoord's session, given those in SQLAlchemy's."""
    match name, extra:
        case "listeners_of_pending_object", "step" | "joined service":
            expected = [0, "after_update", *plain[1:]]
        case "pending_object", "step" | "joined service":
            expected = [4, *plain[1:]]
        case "two_phase_events", _ if extra != "nothing" or not DRIVERS[driver][0].startswith("postgresql"):
            expected = ["begin_twophase", "prepare_twophase", "commit_twophase", *plain]
        case _, "step" | "task" | "message" | "savepoint" if name in STREAMS and driver in REFUSING_IN_STREAMS:
            authors, *others = plain[-1]
            error = OUT_OF_SYNC.get(driver)
            refusal = [list_classes(error), error.__name__] if error else ["refused"]
            expected = [plain[0], *refusal, *plain[2:-1], [authors[:-1], *others]]
        case "stream_open_at_rollback", _ if driver in OUT_OF_SYNC:  # the failed rollback does not hide the cause
            expected = [plain[0], list_classes(ZeroDivisionError), "NoneType", *plain[3:]]
        case "driver_cursor", "step" | "task" | "message" | "savepoint" | "joined service" if (
            driver == "mariadbconnector"
        ):
            expected = [-1, *plain[1:]]
        case _ if name in FAILED_COMMITS and driver == "pg8000" and extra != "nothing":
            at = plain.index("DatabaseError") - 1
            expected = [*plain[:at], sorted([*plain[at], "ProgrammingError"]), "ProgrammingError", *plain[at + 2 :]]
        case _:
            return plain
    assert name in LISTED
    assert expected != plain
    return expected


@pytest.mark.parametrize(
    ("driver", "extra", "has_nodes"),
    [
        pytest.param(
            driver,
            extra,
            has_nodes,
            id=f"{driver}-{extra}{'' if has_nodes else '-no-nodes'}",
            marks=() if (driver, extra, has_nodes) in DEFAULT else pytest.mark.nightly,
        )
        for first, (driver, (scheme, _)) in enumerate(DRIVERS.items())
        for turn, extra in enumerate(EXTRAS, first)
        for has_nodes in (True, False)
        if has_nodes or (scheme.startswith(("postgresql", "sqlite")) and extra not in NEEDING_NODES and turn % 2)
    ],
)
def test_programs_observe_the_same(world: World, driver: str, extra: str) -> None:
    """Without nodes, the drivers of a database take turns with the extras."""
    observed = observe_all(world, driver, extra)
    compare({name: (expect(name, driver, extra, plain), ours) for name, (plain, ours) in observed.items()})


@pytest.mark.parametrize("has_nodes", [True])
@pytest.mark.parametrize("extra", ["task", pytest.param("savepoint", marks=pytest.mark.nightly)])
@pytest.mark.parametrize(
    "driver", [pytest.param(each, marks=() if each == "asyncpg" else pytest.mark.nightly) for each in DRIVERS]
)
def test_task_on_plain_session_acts_like_an_insert(world: World, driver: str, extra: str) -> None:
    compare(observe_all(world, driver, extra, PlainSide))


@pytest.mark.parametrize("has_nodes", [True])
@pytest.mark.parametrize(
    "driver",
    ["psycopg", *(pytest.param(each, marks=pytest.mark.nightly) for each in ("asyncpg", "pymysql", "pysqlite"))],
)
def test_traced_programs_observe_the_same(world: World, driver: str) -> None:
    observed = observe_all(world, driver, "key", TracedSide)
    compare({name: (expect(name, driver, "key", plain), ours) for name, (plain, ours) in observed.items()})


def expect_in_view(name: str, driver: str, extra: str, plain: list[Any]) -> list[Any]:
    """Return the observations expected in a decorated view, given those in an application without the extension."""
    if name in FAILED_COMMITS:
        at = next(at for at, each in enumerate(plain) if isinstance(each, list) and "DBAPIError" in each)
        return [*plain[:at], 503 if "SerializationFailure" in plain else 409, *plain[at + 2 :]]
    if name == "states_after_commit":
        return [["deleted"] if each == ["detached"] else each for each in plain if each != "deleted_to_detached"]
    return expect(name, driver, "key" if extra == "nothing" else extra, plain)  # a view always has a branch


def flask_cases(extras: tuple[str, ...], *default: str) -> list[Any]:
    return [
        pytest.param(driver, extra, True, marks=() if driver == "psycopg" and extra in default else pytest.mark.nightly)
        for driver in ("psycopg", "pymysql", "pysqlite")
        for extra in extras
    ]


@pytest.mark.parametrize(
    ("driver", "extra", "has_nodes"), flask_cases(("nothing", "task", "savepoint", "second database"), "nothing")
)
def test_undecorated_flask_view_observes_the_same(world: World, driver: str, extra: str) -> None:
    compare(observe_all(world, driver, extra, UndecoratedSide))


@pytest.mark.parametrize(("driver", "extra", "has_nodes"), flask_cases(EXTRAS, "key"))
def test_decorated_flask_view_observes_the_same(world: World, driver: str, extra: str) -> None:
    """Every second extra, including the key, runs behind a login."""
    has_login = extra in EXTRAS[1::2]
    observed = observe_all(world, driver, extra, LoginSide if has_login else FlaskSide)
    for name in observed.keys() & LOCKS_OF_LOADED_OBJECTS if has_login else ():
        _, ours = observed.pop(name)
        assert ours[0] == "refused", name
    compare({name: (expect_in_view(name, driver, extra, plain), ours) for name, (plain, ours) in observed.items()})


def compare(observed: dict[str, tuple[list[Any], list[Any]]]) -> None:
    wrong = [
        f"{name}\n  expected {expected}\n  observed {ours}"
        for name, (expected, ours) in observed.items()
        if ours != expected
    ]
    if wrong:
        pytest.fail("\n".join(wrong), pytrace=False)
