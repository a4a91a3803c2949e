"""``raftcoord.fastapi.atomic(join=True)``, with each kind of database."""

import asyncio
import warnings
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext, suppress
from typing import Annotated, Any
from uuid import uuid4

import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException, Request, Response
from fastapi.responses import StreamingResponse
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from starlette.background import BackgroundTask

from raftcoord import Aborted, Declined, LocalProtocolError, Refused
from raftcoord.api.messages.tickets import RECEIPT_HEADER
from raftcoord.client.txn.joined.calls import ServiceCalls
from raftcoord.client.txn.joined.shared import get_join_state
from raftcoord.fastapi import AsyncSession, Session, atomic
from tests.client.txn.joined.orm import Recorded, Services, services, spend, started, state_of
from tests.steps.engines import Account

with warnings.catch_warnings(action="ignore"):  # it prefers httpx2
    from fastapi.testclient import TestClient

__all__ = ["services", "started"]

BOTH = {"orders": 1, "stock": 1}
SYNC_AND_ASYNC = pytest.mark.parametrize("stock", ["psycopg", "asyncpg"], indirect=True)
_DEFAULT = "postgresql-psycopg postgresql-psycopg2 postgresql-asyncpg mysql-aiomysql mariadb-pymysql sqlite-pysqlite"
_NIGHTLY = (
    "postgresql-psycopg_async mysql-pymysql mysql-asyncmy mysql-mysqlconnector mariadb-aiomysql mariadb-asyncmy "
    "mariadb-mysqlconnector sqlite-aiosqlite"
)
DRIVERS = [each.split("-") for each in _DEFAULT.split()]
MORE_DRIVERS = [pytest.param(*each.split("-"), marks=pytest.mark.nightly) for each in _NIGHTLY.split()]


class Stock:
    """A service. Tests replace its view, and the code before and after the ``yield`` of its session dependency."""

    def __init__(self, services: Services, driver: str) -> None:
        self.before: Callable[[Any], Any] = lambda _: None
        self.view: Callable[[Any], Any] = lambda session: spend(session).amount
        self.after: Callable[[Any], Any] = lambda session: session.commit()
        self.task: Callable[[Any], Any] | None = None
        self.app, self.runs = FastAPI(), 0
        self.is_async = "async" in driver or "aio" in driver
        self.client: Any = services.cluster.async_client() if self.is_async else services.client
        if self.is_async:
            self.sessions = services.async_sessions("stock", driver, self.client)
        else:
            self.sessions = services.sessions("stock", driver)
        endpoint = self._asynchronous() if self.is_async else self._plain()
        self.app.post("/take")(atomic(join=True)(endpoint))
        self.app.post("/key")(atomic(join=True, key="Key", scope=None)(endpoint))
        self.app.post("/alone")(atomic()(endpoint))
        self.app.exception_handler(KeyError)(lambda _, error: Response(status_code=error.args[0]))

        @self.app.middleware("http")
        async def passing(request: Request, call_next: Any) -> Any:
            return await call_next(request)

        self.web = TestClient(self.app, raise_server_exceptions=False)
        self.post = Recorded(self.web.post)

    def _plain(self) -> Any:
        def dependency() -> Iterator[Session]:
            with self.sessions() as session:
                self.loaded = self.before(session)
                yield session
                self.after(session)

        def take(session: Annotated[Session, Depends(dependency)], tasks: BackgroundTasks, count: int = 1) -> Any:
            self.runs += 1
            if self.task:
                tasks.add_task(self.task, session)
            return self.view(session)

        return take

    def _asynchronous(self) -> Any:
        async def dependency() -> AsyncIterator[AsyncSession]:
            async with self.sessions.begin() as session:
                self.loaded = await session.run_sync(self.before)
                yield session
                await session.run_sync(self.after)

        async def take(db: Annotated[AsyncSession, Depends(dependency)], tasks: BackgroundTasks, count: int = 1) -> Any:
            self.runs += 1
            if self.task:
                tasks.add_task(db.run_sync, self.task)
            return await db.run_sync(self.view)

        return take

    @property
    def connections(self) -> int:
        return int(self.sessions.kw["bind"].pool.checkedout())

    def wait_for_tasks(self) -> None:
        assert get_join_state(self.client._services()).hooks.wait(60)


@pytest.fixture
def stock(request: pytest.FixtureRequest, services: Services) -> Iterator[Stock]:
    made = Stock(services, getattr(request, "param", ""))
    with made.web:
        yield made
        assert made.web.portal is not None
        if made.is_async:
            made.web.portal.call(made.client.close)
            made.web.portal.call(made.sessions.kw["bind"].dispose)


def ending_with(result: Any, method: str = "commit") -> Callable[[Any], Any]:
    def view(session: Any) -> Any:
        spend(session)
        getattr(session, method)()
        if isinstance(result, Exception):
            raise result
        return result

    return view


@pytest.mark.parametrize(("services", "stock"), [*DRIVERS, *MORE_DRIVERS], indirect=True)
def test_redirect_is_success_only_after_a_write(services: Services, stock: Stock) -> None:
    def buy(path: str) -> int:
        with services.order() as order:
            return int(order.http("stock", stock.web.post, path, headers={"Key": key}).status_code)

    def read(session: Any) -> Response:
        if services.banks["stock"].kind != "mariadb":  # there, a write counts even after its rollback
            with suppress(KeyError), session.begin_nested():
                spend(session)
                raise KeyError
        session.get(Account, "alice", with_for_update=True)
        return Response(status_code=302)

    key = str(uuid4())
    for stock.view in [ending_with(Response(status_code=307)), read]:
        for path in ("/key", "/take"):
            with pytest.raises(Aborted, match="redirected"):
                buy(path)
    assert services.spent() == {}
    stock.view = ending_with(Response(status_code=303))
    assert [buy("/key"), buy("/key"), buy("/take")] == [303] * 3
    assert services.spent() == {"orders": 3, "stock": 2}


@pytest.mark.parametrize(("services", "stock"), [*DRIVERS, *MORE_DRIVERS], indirect=True)
def test_work_commits_once_and_only_with_the_caller(services: Services, stock: Stock, caplog: Any) -> None:
    stock.before = lambda session: session.get(Account, "alice")  # except on PostgreSQL, this begins a branch
    stock.view = ending_with("taken")
    with suppress(KeyError), services.order() as order:
        order.http("stock", stock.post, "/take")
        raise KeyError
    assert services.spent() == {}

    with services.order() as order:
        stock.view = ending_with(HTTPException(409))
        with pytest.raises(Declined):
            order.http("stock", stock.post, "/take")
        stock.view = ending_with("taken")
        assert order.http("stock", stock.post, "/take").json() == "taken"
        assert (services.banks["stock"].balance(), stock.connections) == (100, 0)
        stock.before = lambda _: None  # SQLite would make it wait for the file
        stock.post("/take", stock.post.headers)
        assert stock.post.result == (503, "failed")
        assert "already joined" in caplog.text
    assert services.banks["stock"].balance() == 99
    stock.post("/take", stock.post.headers)
    assert (stock.post.result, stock.runs, stock.connections) == ((503, "failed"), 3, 0)
    assert services.spent() == BOTH
    assert stock.web.post("/alone").status_code == 200, "the pool's connections are still usable"


@pytest.mark.parametrize("services", ["postgresql", "mysql", "sqlite"], indirect=True)
def test_replayed_ticket_does_not_rerun_view_without_statements(services: Services, stock: Stock) -> None:
    stock.view = lambda _: None
    with services.order() as order:
        order.http("stock", stock.post, "/take")
        assert state_of(stock.post("/take", stock.post.headers)) == "failed"
    assert (state_of(stock.post("/take", stock.post.headers)), stock.runs) == ("failed", 1)


@SYNC_AND_ASYNC
def test_receipt_matches_the_final_status(services: Services, stock: Stock) -> None:
    def continuing(session: Any) -> None:
        session.rollback()
        ending_with(None)(session)

    for view, status, state in [
        (ending_with(Response(status_code=404)), 404, "declined"),
        (ending_with(Refused("sold out")), 409, "declined"),
        (ending_with(HTTPException(409), "rollback"), 409, "declined"),
        (ending_with(HTTPException(429)), 429, "failed"),
        (ending_with(KeyError(410)), 410, "declined"),
        (ending_with(KeyError(503)), 503, "failed"),
        (ending_with(KeyError(200)), 200, "invalid"),
        (ending_with(ValueError()), 500, "failed"),
        (ending_with(StreamingResponse(iter(()))), 500, "invalid"),
        (ending_with("taken", "rollback"), 500, "invalid"),
        (ending_with("taken", "close"), 500, "invalid"),
        (continuing, 500, "failed"),
        (lambda session: (spend(session), session.connection().commit()), 500, "invalid"),
    ]:
        stock.view = view
        with pytest.raises(Declined if state == "declined" else Aborted), services.order() as order:
            order.http("stock", stock.post, "/take")
        assert (stock.post.result, services.spent()) == ((status, state), {})


@SYNC_AND_ASYNC
def test_request_rejected_before_endpoint_runs_aborts_caller(services: Services, stock: Stock) -> None:
    for name, path, error, result in [
        ("stock", "/take?count=many", None, (422, "invalid")),
        ("stock", "/take", HTTPException(401), (401, "invalid")),
        ("stock", "/take", HTTPException(429), (429, "failed")),
        ("stock", "/take", ValueError(), (500, "failed")),
        ("stock", "/alone", None, (403, "invalid")),
        ("stock", "/key", None, (400, "invalid")),
        ("points", "/take", None, (403, "invalid")),
    ]:
        stock.before = ending_with(error, "flush")
        with pytest.raises(Aborted), services.order() as order:
            order.http(name, stock.post, path)
        assert stock.post.result == result
    assert (stock.web.post("/take").status_code, stock.runs, services.spent()) == (403, 0, {})


def test_mounted_app_sends_receipts_only_if_decorated(services: Services, stock: Stock) -> None:
    outer, stock.view = FastAPI(), ending_with(HTTPException(404))
    outer.mount("/v1", stock.app)
    post = Recorded(TestClient(outer).post)
    with pytest.raises(Declined), services.order() as order:
        order.http("stock", post, "/v1/take")
    assert RECEIPT_HEADER not in post("/v1/missing", post.headers).headers


@pytest.mark.parametrize(("services", "joins"), [("postgresql", True), ("mysql", False)], indirect=["services"])
def test_dependency_writes_join_caller_or_abort(services: Services, stock: Stock, joins: bool) -> None:
    stock.before = spend
    with nullcontext() if joins else pytest.raises(Aborted, match="cannot take part"), services.order() as order:
        order.http("stock", stock.post, "/take")
        assert services.banks["stock"].balance() == 100
    assert services.spent() == ({"orders": 1, "stock": 2} if joins else {})


def test_changes_in_a_second_session_abort(services: Services, stock: Stock) -> None:
    def points() -> Iterator[Session]:
        with services.sessions("points")() as session:
            yield session
            session.commit()

    @stock.app.post("/two")
    @atomic(stock.sessions, join=True)
    def two(session: Session, other: Annotated[Session, Depends(points)], status: int) -> Response:
        spend(other)
        return Response(status_code=status)

    for status, error in (200, Aborted), (409, Declined):
        with pytest.raises(error), services.order() as order:
            order.http("stock", stock.post, f"/two?status={status}")
    assert services.spent() == {}


@SYNC_AND_ASYNC
def test_session_refuses_statements_after_the_prepare(services: Services, stock: Stock) -> None:
    errors = []

    def after(session: Any) -> None:
        for use in (lambda _: stock.loaded.amount), spend:
            with pytest.raises(LocalProtocolError, match="caller has not committed") as raised:
                use(session)
            errors.append(raised.type)

    stock.before, stock.view, stock.after = lambda session: session.get(Account, "alice"), ending_with(None), after
    with services.order() as order:
        order.http("stock", stock.post, "/take")
    assert (len(errors), services.spent()) == (2, BOTH)


@SYNC_AND_ASYNC
def test_service_stores_request_key_only_if_caller_commits(services: Services, stock: Stock) -> None:
    for commits in False, True, True:
        with services.orders() as order:
            assert order.http("stock", stock.post, "/key", headers={"Key": f"{stock.is_async}"}).json() == 99
            order.commit() if commits else order.rollback()
        assert services.spent() == ({"stock": 1} if commits else {})
    assert stock.runs == 2


@SYNC_AND_ASYNC
def test_background_tasks_run_only_after_the_commit(services: Services, stock: Stock) -> None:
    seen = []

    def task(session: Any) -> None:
        seen.append((services.banks["orders"].balance(), services.banks["stock"].balance(), stock.loaded.amount))
        stock.loaded.amount -= 10  # the dependency commits

    stock.before, stock.view, stock.task = lambda session: session.get(Account, "alice"), ending_with("taken"), task
    if stock.is_async:
        stock.after = lambda _: None  # `with sessions.begin()` commits
    for commits in False, True:
        with suppress(KeyError), services.order() as order:
            order.http("stock", stock.post, "/take")
            assert (seen, stock.connections) == ([], 0)
            if not commits:
                raise KeyError
        stock.wait_for_tasks()
    assert (seen, stock.connections, services.spent()) == ([(99, 99, 99)], 0, {"orders": 1, "stock": 11})


def test_caller_background_task_waits_for_slow_service(
    services: Services, stock: Stock, monkeypatch: pytest.MonkeyPatch
) -> None:
    app, seen = FastAPI(), []

    @app.post("/order")
    @atomic(services.sessions("orders", close_resets_only=False))
    def order(session: Session, tasks: BackgroundTasks) -> None:
        session.http("stock", stock.post, "/take")
        tasks.add_task(lambda _: seen.append(services.banks["stock"].balance()), spend(session))
        paused.enter_context(next(each.sweeping for each in services.cluster._resolving if each.name == "stock"))

    async def timing_out(*_: object) -> None:
        pass

    monkeypatch.setattr(ServiceCalls, "finish", timing_out)
    with ExitStack() as paused:
        assert (TestClient(app).post("/order").status_code, seen) == (200, [])
    stock.wait_for_tasks()
    assert seen == [99]


@pytest.mark.parametrize("services", ["mysql", "mariadb"], indirect=True)
def test_view_ignoring_deadlock_does_not_prepare(services: Services, stock: Stock) -> None:
    def view(session: Any) -> None:
        spend(session)
        with closing(services.banks["stock"].connect()) as larger, ThreadPoolExecutor() as pool:
            larger.cursor().executemany("INSERT INTO accounts VALUES (%s, 1)", [[f"n{each}"] for each in range(50)])
            pool.submit(services.banks["stock"].add, larger, 1)
            with suppress(DBAPIError):
                session.execute(text("DELETE FROM accounts WHERE name = 'n0'"))

    stock.view = view
    with pytest.raises(Aborted), services.order() as order:
        order.http("stock", stock.post, "/take")
    assert (stock.post.result, services.spent()) == ((503, "failed"), {})


def test_background_task_runs_after_test_client_loop_ends(services: Services, stock: Stock) -> None:
    seen = []

    async def task() -> None:
        seen.append(await asyncio.to_thread(services.banks["stock"].balance))

    stock.view = ending_with(shared := Response(background=BackgroundTask(task)))
    with services.order() as order:
        order.http("stock", Recorded(TestClient(stock.app).post), "/take")
    stock.wait_for_tasks()
    assert seen == [99]
    assert RECEIPT_HEADER not in shared.headers


@pytest.mark.parametrize("options", [{"attempts": 2}, {"rollback_statuses": [500]}, {"join": "optional"}])
def test_join_rejects_incompatible_options(options: dict[str, Any]) -> None:
    with pytest.raises(LocalProtocolError, match="join"):
        atomic(**{"join": True, **options})
