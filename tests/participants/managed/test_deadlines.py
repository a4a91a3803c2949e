"""An asynchronous function is cancelled at its deadline, with every kind of participant."""

import asyncio
import sqlite3
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from contextvars import ContextVar, copy_context
from pathlib import Path
from typing import Any

import pymongo
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from raftcoord._internal.concurrency.loop_thread import LoopThread
from raftcoord._internal.concurrency.user_code import await_result, start_in_thread
from raftcoord._internal.env import wall_ms
from raftcoord.errors import AbortCause
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Abort, Commit, ParticipantFailed, Prepare, Request
from raftcoord.participants.managed import deadlines
from raftcoord.participants.mongodb import MongoParticipant
from raftcoord.participants.redis import RedisParticipant
from raftcoord.participants.sql.orm import ServerLoop, server_loop
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from raftcoord.participants.steps import DatabaseStep, RemoteStep
from raftcoord.types import TxId, Vote
from tests.databases.banks import new_database
from tests.participants.mongodb import support as mongodb
from tests.participants.redis import support as redis
from tests.participants.seat_participant import rows
from tests.support.until import until

LIMIT_S = 0.5
DRIVERS = {"sqlite": ("aiosqlite",), "postgresql": ("asyncpg", "psycopg"), "mariadb": ("aiomysql", "asyncmy")}
ENDLESS_QUERY = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"

Write = Callable[[int], Awaitable[None]]
Function = Callable[[Write], Awaitable[object]]


class Scripted:
    """Calls ``function`` in the phase that the payload names. ``store`` is that phase's first argument."""

    schema = ("CREATE TABLE IF NOT EXISTS orders (id INT PRIMARY KEY)",)
    outcome_timeout = 30.0
    function: Function
    write: Callable[[Any, int], Awaitable[None]]
    stored: Callable[[], list[int]]
    run: Any

    async def reserve(self, store: Any, phase: str) -> None:
        if phase == "first":
            await self._call(store)

    async def confirm(self, store: Any, phase: str, result: object) -> None:
        if phase == "second":
            await self._call(store)

    do = reserve
    cancel = undo = confirm

    async def _call(self, store: Any) -> None:
        self.store = store
        await self.function(lambda number: self.write(store, number))

    def send(self, request: Request, function: Function) -> Any:
        self.function = function
        ((_, reply),) = start_in_thread(lambda: self.run([request])).result(30)
        return reply

    def order(self, function: Function, limit_s: float = 30) -> Any:
        return self.send(Prepare(TxId.new(), "first", wall_ms() + int(limit_s * 1000)), function)


async def write_with_driver(connection: Any, number: int) -> None:
    connection.cursor().execute(f"INSERT INTO orders VALUES ({number})")


async def write_with_session(session: Any, number: int) -> None:
    await session.execute(sa.text(f"INSERT INTO orders VALUES ({number})"))


async def write_to_redis(commands: Any, number: int) -> None:
    commands.sadd("orders", number)


async def write_to_mongodb(db: Any, number: int) -> None:
    await db.orders.insert_one({"_id": number})


def make(base: type, write: Any, stored: Any, *arguments: Any, **options: Any) -> Any:
    made = type("Shop", (Scripted, base), {})("shop", *arguments, **options)
    made.write = write
    made.stored = stored
    return closing(made)


@pytest.fixture(autouse=True)
def _short_cleanup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlines, "CANCEL_WAITS_S", (0.5, 0.05, 0.05))


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    """The application's event loop."""
    thread = LoopThread("application")
    yield thread.run(await_result(asyncio.get_running_loop))
    thread.stop()


@pytest.fixture(scope="module")
def mongodb_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[mongodb.Server]:
    with mongodb.running(tmp_path_factory.mktemp("mongodb")) as server:
        yield server


@contextmanager
def open_mongodb(server: mongodb.Server, loop: asyncio.AbstractEventLoop) -> Iterator[Any]:
    def stored() -> list[int]:
        return sorted(server.db.orders.distinct("_id"))

    server.db.orders.insert_one({})  # creates the collection
    server.db.orders.delete_many({})
    client = pymongo.AsyncMongoClient[Any](server.url)
    with make(MongoParticipant, write_to_mongodb, stored, client.shop, loop=loop) as made:
        yield made
    asyncio.run_coroutine_threadsafe(client.close(), loop).result()


def make_with_sessions(url: str, driver: str, loop: asyncio.AbstractEventLoop | None, stored: Any) -> Any:
    scheme, _, rest = url.replace("mariadb:", "mysql:").partition(":")
    database = SqlAlchemyDatabase(async_sessionmaker(create_async_engine(f"{scheme}+{driver}:{rest}")))
    context = copy_context()
    context.run(server_loop.set, ServerLoop(loop))
    return context.run(make, DatabaseParticipant, write_with_session, stored, database)


@pytest.fixture
def shop(request: pytest.FixtureRequest, tmp_path: Path, loop: asyncio.AbstractEventLoop) -> Iterator[Any]:
    kind, _, way = request.param.partition("/")
    with ExitStack() as stack:
        if kind == "redis":
            server = stack.enter_context(redis.running(tmp_path))
            made = make(
                RedisParticipant, write_to_redis, lambda: sorted(map(int, server.db.smembers("orders"))), server.url
            )
        elif kind == "mongodb":
            made = open_mongodb(request.getfixturevalue("mongodb_server"), loop)
        else:
            url = f"sqlite:///{tmp_path}/shop.db"
            if kind != "sqlite":
                url = request.getfixturevalue(kind).create_database(new_database())

            def stored() -> list[int]:
                return [number for (number,) in rows(url, "SELECT id FROM orders ORDER BY id")]

            if way in ("url", "step"):
                made = make(DatabaseParticipant if way == "url" else DatabaseStep, write_with_driver, stored, url)
            elif way == "background loop":
                made = make_with_sessions(url, DRIVERS[kind][0], None, stored)
            else:
                made = make_with_sessions(url, way, loop, stored)
        yield stack.enter_context(made)


def on(*kinds: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("shop", kinds, indirect=True)


on_all = on(
    *(f"{kind}/{way}" for kind, drivers in DRIVERS.items() for way in ("url", *drivers)),
    "sqlite/step",
    "sqlite/background loop",
    "redis",
    "mongodb",
)
on_each_runner = on("sqlite/url", "sqlite/aiosqlite", "postgresql/asyncpg", "redis", "mongodb")


async def hang() -> None:
    await asyncio.Event().wait()


async def write_and_hang(write: Write) -> None:
    await write(1)
    await write(2)
    await hang()


def assert_late(vote: Vote) -> None:
    assert vote.cause is AbortCause.NO_ANSWER
    assert "and was rolled back: make it faster, or raise the transaction's timeout" in vote.reason


def assert_usable(shop: Any) -> None:
    """Check that nothing was stored, and that row 1 is not locked."""
    assert shop.order(lambda write: write(1)) == Vote.yes()
    assert shop.stored() == [1]


def count_calls(loop: asyncio.AbstractEventLoop) -> int:
    return sum(each.get_name().startswith("raftcoord") for each in asyncio.all_tasks(loop))


@on_all
def test_hung_function_is_cancelled_in_both_phases(shop: Any, loop: asyncio.AbstractEventLoop) -> None:
    shop.prepared()  # connects
    assert_late(shop.order(write_and_hang, LIMIT_S))
    txid = TxId.new()
    assert shop.send(Prepare(txid, "second", wall_ms() + 30_000), write_and_hang) == Vote.yes()
    shop.outcome_timeout = LIMIT_S
    reply = shop.send(Abort(txid), write_and_hang)
    assert isinstance(reply, ParticipantFailed)
    assert "was rolled back: make it faster, or raise outcome_timeout of Shop" in str(reply)
    until(lambda: count_calls(loop) == 0, "the end of the participant's tasks")
    shop.outcome_timeout = 30
    assert shop.send(Abort(txid), lambda write: write(1)) is None
    assert shop.stored() == [1]


@on_each_runner
@pytest.mark.part("quick")
def test_function_that_returns_after_its_cancellation_stores_nothing(shop: Any) -> None:
    async def continue_anyway(write: Write) -> None:
        with suppress(asyncio.CancelledError):
            await write_and_hang(write)
        with suppress(Exception):
            await write(3)

    txid = TxId.new()
    assert shop.send(Prepare(txid, "second", wall_ms() + 30_000), continue_anyway) == Vote.yes()
    shop.outcome_timeout = LIMIT_S
    assert isinstance(shop.send(Commit(txid), continue_anyway), ParticipantFailed)
    assert txid in shop.prepared()
    assert_usable(shop)


@on_each_runner
def test_function_that_ignores_every_cancellation_is_abandoned(shop: Any, caplog: pytest.LogCaptureFixture) -> None:
    is_released = threading.Event()
    tasks = []

    async def refuse_to_end(write: Write) -> None:
        tasks.append(asyncio.current_task())
        await write(1)
        while not is_released.is_set():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)
        await write(2)

    async def write_during_the_other(write: Write) -> None:
        is_released.set()
        if not tasks[0].get_loop().is_closed():
            await asyncio.wait(tasks)
        await write(1)

    shop.prepared()
    assert_late(shop.order(refuse_to_end, LIMIT_S))
    assert "ignores its cancellation" in caplog.text
    assert shop.order(write_during_the_other) == Vote.yes()
    assert shop.stored() == [1]


@on("sqlite/aiosqlite", "postgresql/asyncpg", "mariadb/aiomysql")
def test_abandoned_function_cannot_reconnect_and_commit(shop: Any) -> None:
    is_released = threading.Event()
    tasks = []

    async def start_again(write: Write) -> None:
        tasks.append(asyncio.current_task())
        session = shop.store
        while not is_released.is_set():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)
        for owner in (session, session.bind):
            with suppress(sa.exc.SQLAlchemyError):
                await owner.rollback()
                await write_with_session(owner, 2)
                await owner.commit()

    shop.prepared()
    assert_late(shop.order(start_again, LIMIT_S))
    is_released.set()
    until(tasks[0].done, "the end of the function")
    assert shop.store.bind.sync_engine.pool.checkedout() == 0
    assert_usable(shop)


@on_each_runner
def test_cancelled_function_can_clean_up(shop: Any) -> None:
    events = []

    async def clean_up(write: Write) -> None:
        try:
            await hang()
        finally:
            await asyncio.sleep(0.01)
            events.append("closed")
            await hang()

    shop.prepared()
    assert_late(shop.order(clean_up, LIMIT_S))
    assert events == ["closed"]


@on_each_runner
def test_reserve_is_not_limited_by_outcome_timeout(shop: Any) -> None:
    async def wait_and_write(write: Write) -> None:
        await asyncio.sleep(0.05)
        await write(1)

    shop.outcome_timeout = 0.01
    assert shop.order(wait_and_write) == Vote.yes()
    assert shop.stored() == [1]


@on("sqlite/aiosqlite")
def test_endless_sqlite_query_is_interrupted(shop: Any) -> None:
    async def query(write: Write) -> None:
        await write(2)
        await shop.store.execute(sa.text(ENDLESS_QUERY))

    shop.prepared()
    assert_late(shop.order(query, LIMIT_S))
    assert_usable(shop)


@on("postgresql/asyncpg", "postgresql/psycopg", "mariadb/aiomysql", "mariadb/asyncmy")
def test_cancelled_query_releases_its_locks(shop: Any) -> None:
    async def query(write: Write) -> None:
        await write(1)
        function = "pg_sleep" if shop.store.bind.dialect.name == "postgresql" else "sleep"
        await shop.store.execute(sa.text(f"SELECT {function}(100)"))

    shop.prepared()
    assert_late(shop.order(query, LIMIT_S))
    assert_usable(shop)


# -- tasks that outlive a function with a URL


@on("sqlite/url", "postgresql/url", "mariadb/url")
@pytest.mark.parametrize("is_refused", [False, True], ids=["yes", "no"])
def test_task_ends_before_the_vote(shop: Any, *, is_refused: bool) -> None:
    tasks = []

    async def write_when_cancelled(write: Write, number: int) -> None:
        try:
            await hang()
        finally:
            await write(number)
            if number == 2:
                tasks.append(asyncio.create_task(write_when_cancelled(write, 3)))
                await asyncio.sleep(0)

    async def start_task(write: Write) -> None:
        tasks.append(asyncio.create_task(write_when_cancelled(write, 2)))
        await asyncio.sleep(0)
        if is_refused:
            raise VoteNo("sold out")

    assert bool(shop.order(start_task)) is not is_refused
    assert [each.done() for each in tasks] == [True, True]
    assert shop.stored() == ([] if is_refused else [2, 3])


@on("sqlite/url")
def test_thread_of_a_task_ends_before_the_vote(shop: Any) -> None:
    is_cancelled = threading.Event()
    tasks = []

    def write_later() -> None:
        is_cancelled.wait(30)
        shop.store.execute("INSERT INTO orders VALUES (2)")

    async def start_and_refuse(write: Write) -> None:
        tasks.append(asyncio.create_task(asyncio.to_thread(write_later)))
        tasks[0].add_done_callback(lambda _: is_cancelled.set())
        await asyncio.sleep(0)
        raise VoteNo("sold out")

    assert shop.order(start_and_refuse) == Vote.no("sold out")
    assert_usable(shop)


@on("sqlite/url")
def test_task_that_never_ends_fails_its_function(shop: Any) -> None:
    tasks = []

    async def refuse_to_end() -> None:
        while True:
            with suppress(asyncio.CancelledError):
                await hang()

    async def start_task(write: Write) -> None:
        tasks.append(asyncio.create_task(refuse_to_end()))
        await asyncio.sleep(0)
        await write(2)

    assert_late(shop.order(start_task, LIMIT_S))
    with pytest.raises(sqlite3.ProgrammingError):
        shop.store.execute("INSERT INTO orders VALUES (3)")
    assert_usable(shop)


# -- remote steps


@pytest.mark.parametrize("ending", ["propagate", "return", "refuse"])
def test_cancelled_remote_step_is_undone(tmp_path: Path, ending: str) -> None:
    undone = []

    class Flight(RemoteStep):
        outcome_timeout = LIMIT_S

        async def do(self, txid: TxId, payload: Any) -> None:
            try:
                await hang()
            except asyncio.CancelledError:
                if ending == "refuse":
                    raise VoteNo("no answer") from None
                if ending == "propagate":
                    raise

        async def undo(self, txid: TxId, payload: Any, result: Any) -> None:
            undone.append(result)
            if len(undone) == 1:
                await hang()

    def send(request: Request) -> object:
        return start_in_thread(lambda: flight.run([request])).result(30)[0][1]

    txid = TxId.new()
    with closing(Flight("flight", f"sqlite:///{tmp_path}/flight.db")) as flight:
        reply = send(Prepare(txid, None, wall_ms() + 1000))
        assert isinstance(reply, ParticipantFailed)
        assert "and was cancelled: make it faster" in str(reply)
        assert isinstance(send(Abort(txid)), ParticipantFailed)
        assert send(Abort(txid)) is None
    assert undone == [None, None]


# -- the loop's task factory


@on("sqlite/aiosqlite", "postgresql/asyncpg", "mongodb")
def test_task_factory_needs_no_context_parameter(shop: Any, loop: asyncio.AbstractEventLoop) -> None:
    tenant = ContextVar("tenant", default="")

    async def select_tenant(write: Write) -> None:
        assert tenant.get() == ""
        tenant.set("acme")

    loop.set_task_factory(lambda loop, work: asyncio.Task(work, loop=loop))
    assert shop.order(select_tenant) == shop.order(select_tenant) == Vote.yes()
    assert_usable(shop)
