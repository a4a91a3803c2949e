"""Participants with asynchronous sessions: their event loop, time limits, and failures on each driver."""

import asyncio
import os
import threading
import time
import uuid
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import asyncpg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from raftcoord import AsyncClient, limits, separately, testing
from raftcoord._internal.env import wall_ms
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.protocols import Statement
from raftcoord.databases.session import execute
from raftcoord.errors import LocalProtocolError
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Commit, ParticipantFailed, Prepare, Request
from raftcoord.participants.interface.outages import DatabaseBusy
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sql import connections
from raftcoord.participants.sql.orm import ServerLoop, server_loop
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from raftcoord.participants.sqlalchemy.async_drivers import _UnnamedStatementSession
from raftcoord.types import TxId, Vote, VoteKind
from tests.databases.banks import new_database
from tests.databases.pooler import Pooler
from tests.databases.proxy import Proxy
from tests.participants.seat_participant import rows
from tests.support.calls import count_calls
from tests.support.until import until

DIALECTS = {"asyncpg": "postgresql", "psycopg": "postgresql", "aiomysql": "mariadb", "asyncmy": "mariadb"}
on_servers = pytest.mark.parametrize("driver", DIALECTS)
on_postgresql = pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
on_sqlite = pytest.mark.parametrize("driver", ["aiosqlite"])
on_all = pytest.mark.parametrize("driver", [*DIALECTS, "aiosqlite"])
on_asyncpg = pytest.mark.parametrize("driver", ["asyncpg"])
on_each_path = pytest.mark.parametrize("driver", ["asyncpg", "aiosqlite"])  # a transaction in the loop, or in a thread

Function = Callable[[AsyncSession], Awaitable[object]]


class Shop(DatabaseParticipant):
    """Calls the function that a test has set. The payload names the phase in which to call it."""

    schema = ("CREATE TABLE IF NOT EXISTS orders (id INT PRIMARY KEY)",)
    function: Function
    calls = 0

    async def reserve(self, session: AsyncSession, phase: str) -> None:
        if phase == "reserve":
            self.calls += 1
            await self.function(session)

    async def confirm(self, session: AsyncSession, phase: str) -> None:
        if phase == "confirm":
            self.calls += 1
            await self.function(session)

    async def cancel(self, session: AsyncSession, phase: str) -> None: ...

    def send(self, request: Request) -> Any:
        ((_, reply),) = self.run([request]) or until(lambda: self.run([]), "the retry")
        return reply

    def order(self, function: Function, timeout_ms: int = 30_000) -> Any:
        self.function = function
        return self.send(Prepare(TxId.new(), "reserve", wall_ms() + timeout_ms))


@pytest.fixture
def url(driver: str, request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if driver == "aiosqlite":
        return f"sqlite:///{tmp_path}/shop.db"
    return str(request.getfixturevalue(DIALECTS[driver]).create_database(new_database()))


def make_sessions(url: str, driver: str, **options: Any) -> async_sessionmaker[AsyncSession]:
    scheme, _, rest = url.replace("mariadb:", "mysql:").partition(":")
    return async_sessionmaker(create_async_engine(f"{scheme}+{driver}:{rest}", **options))


@pytest.fixture
def start(url: str, driver: str) -> Iterator[Callable[..., Shop]]:
    with ExitStack() as stack:

        def create(through: str = url, **options: Any) -> Shop:
            database = SqlAlchemyDatabase(make_sessions(through, driver, **options))
            return stack.enter_context(closing(Shop("shop", database)))

        yield create


async def insert(session: AsyncSession, number: int = 1) -> None:
    await session.execute(sa.text("INSERT INTO orders VALUES (:id)"), {"id": number})


def stored(url: str) -> list[int]:
    return [number for (number,) in rows(url, "SELECT id FROM orders ORDER BY id")]


def run_sql(url: str, sql: str) -> None:
    with closing(drivers.connect(url)) as session:
        execute(session, sql)


async def time_out_in_query(session: AsyncSession) -> None:
    await insert(session)
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000000) SELECT max(i) FROM n"
    sleep = {"postgresql": "SELECT pg_sleep(1)", "mysql": "SELECT sleep(1)", "sqlite": endless}
    async with asyncio.timeout(0.02):
        await session.execute(sa.text(sleep[session.get_bind().dialect.name]))


# -- failures


@on_all
def test_function_that_times_out_its_query_fails_once(start: Any, url: str, driver: str) -> None:
    shop = start()
    vote = shop.order(time_out_in_query)
    assert vote.kind is VoteKind.NO
    assert "has cancelled one of its queries" in vote.reason
    assert shop.calls == 1
    assert shop.order(lambda session: insert(session, 2)) == Vote.yes()
    assert stored(url) == [2]


@on_servers
def test_vote_after_a_caught_timeout_keeps_its_reason(start: Any) -> None:
    async def refuse_if_slow(session: AsyncSession) -> None:
        with suppress(TimeoutError):
            await time_out_in_query(session)
        raise VoteNo("too slow")

    assert start().order(refuse_if_slow) == Vote.no("too slow")


@on_servers
def test_confirm_that_continues_after_its_timeout_stores_nothing(start: Any, url: str) -> None:
    async def continue_after_timeout(session: AsyncSession) -> None:
        with suppress(TimeoutError):
            await time_out_in_query(session)
        await session.rollback()
        await insert(session, 2)

    shop = start()
    shop.function = continue_after_timeout
    txid = TxId.new()
    assert shop.send(Prepare(txid, "confirm", wall_ms() + 30_000)) == Vote.yes()
    assert isinstance(shop.send(Commit(txid)), ParticipantFailed)
    assert (shop.calls, stored(url)) == (1, [])
    shop.function = insert
    assert shop.send(Commit(txid)) is None
    assert stored(url) == [1]


@on_all
def test_function_that_returns_after_its_timeout_is_not_retried(start: Any, url: str) -> None:
    async def give_up(session: AsyncSession) -> None:
        try:
            await time_out_in_query(session)
        except TimeoutError:
            await session.rollback()

    shop = start()
    assert shop.order(give_up).kind is VoteKind.NO
    assert (shop.calls, stored(url)) == (1, [])


@on_all
@pytest.mark.parametrize("how", ["gather", "gather with pauses", "anyio"])
def test_task_that_runs_during_a_refusal_stores_nothing(start: Any, url: str, how: str) -> None:
    async def store_and_refuse(session: AsyncSession) -> None:
        connection = await session.connection()

        async def store() -> None:
            for number in range(1_000):
                await connection.exec_driver_sql(f"INSERT INTO orders VALUES ({number})")
                if how == "gather with pauses":
                    await asyncio.sleep(0.0005)

        async def refuse() -> None:
            await asyncio.sleep(shop.calls * 0.0003)
            raise VoteNo("fraud")

        if how == "anyio":
            async with anyio.create_task_group() as group:
                group.start_soon(store)
                group.start_soon(refuse)
        else:
            await asyncio.gather(store(), refuse())

    shop = start()
    assert [shop.order(store_and_refuse) for _ in range(12)] == [Vote.no("fraud")] * 12
    assert shop.calls == 12
    assert shop.order(lambda session: insert(session, -1)) == Vote.yes()
    assert stored(url) == [-1]


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg", "aiosqlite"])
def test_task_with_the_drivers_connection_stores_nothing_after_a_refusal(start: Any, url: str) -> None:
    is_refused = threading.Event()
    tasks = []

    async def store_later(driver: Any) -> None:
        await asyncio.to_thread(is_refused.wait, 30)
        with suppress(Exception):
            await driver.execute("INSERT INTO orders VALUES (1)")

    async def refuse(session: AsyncSession) -> None:
        raw = await (await session.connection()).get_raw_connection()
        tasks.append(asyncio.create_task(store_later(raw.driver_connection)))
        raise VoteNo("fraud")

    shop = start()
    assert shop.order(refuse) == Vote.no("fraud")
    is_refused.set()
    until(tasks[0].done, "the end of the task")
    assert shop.order(lambda session: insert(session, 2)) == Vote.yes()
    assert stored(url) == [2]


@on_sqlite
def test_confirm_with_the_drivers_connection_reports_its_own_error(start: Any, caplog: Any) -> None:
    async def fail(session: AsyncSession) -> None:
        await (await session.connection()).get_raw_connection()
        raise ValueError("bad price")

    shop = start()
    shop.function = fail
    txid = TxId.new()
    assert shop.send(Prepare(txid, "confirm", wall_ms() + 30_000)) == Vote.yes()
    assert "raised ValueError" in str(shop.send(Commit(txid)))
    assert "bad price" in caplog.text


@on_sqlite
def test_session_can_commit_in_another_task(url: str, driver: str) -> None:
    class ShieldedSession(AsyncSession):
        async def commit(self) -> None:
            await asyncio.shield(super().commit())

    sessions = async_sessionmaker(make_sessions(url, driver).kw["bind"], class_=ShieldedSession)
    with closing(Shop("shop", SqlAlchemyDatabase(sessions))) as shop:
        assert shop.order(insert) == Vote.yes()
    assert stored(url) == [1]


@on_servers
def test_function_that_blocks_the_loop_loses_its_locks_at_the_deadline(start: Any, url: str) -> None:
    async def block_until_unlocked(session: AsyncSession) -> None:
        await insert(session)
        run_sql(url, "INSERT INTO orders VALUES (1)")
        await insert(session, 2)

    shop = start()
    shop.prepared()  # connects
    assert "ran longer than" in shop.order(block_until_unlocked, timeout_ms=700).reason
    assert stored(url) == [1]


@on_servers
def test_lost_connection_is_retried(start: Any, url: str, driver: str) -> None:
    async def lose_first_connection(session: AsyncSession) -> None:
        await insert(session, shop.calls)
        if shop.calls == 1 and DIALECTS[driver] == "postgresql":
            run_sql(
                url, f"SELECT pg_terminate_backend({await session.scalar(sa.text('SELECT pg_backend_pid()'))}, 9000)"
            )
        elif shop.calls == 1:
            run_sql(url, f"KILL {await session.scalar(sa.text('SELECT CONNECTION_ID()'))}")

    shop = start()
    assert shop.order(lose_first_connection) == Vote.yes()
    assert stored(url) == [2]


@on_servers
def test_lock_timeout_is_retried(start: Any, url: str) -> None:
    async def insert_after_release(session: AsyncSession) -> None:
        if shop.calls == 2:
            execute(holder, "ROLLBACK")
        async with session.begin_nested():
            await insert(session)

    shop = start()
    with closing(drivers.connect(url)) as holder:
        execute(holder, "BEGIN", "INSERT INTO orders VALUES (1)")
        assert shop.order(insert_after_release) == Vote.yes()
    assert (shop.calls, stored(url)) == (2, [1])


@on_servers
def test_silent_connection_is_replaced(start: Any, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "STATEMENT_TIMEOUT_S", 1.0)
    port = sa.make_url(url).port
    with closing(Proxy(port)) as proxy:
        shop = start(url.replace(f":{port}/", f":{proxy.port}/"))
        shop.prepared()
        proxy.silence_open_connections()
        assert shop.order(insert) == Vote.yes()
    assert stored(url) == [1]


@on_postgresql
def test_migration_under_prepared_statements_fails_no_order(start: Any, url: str) -> None:
    async def read_all(session: AsyncSession) -> None:
        for _ in range(7):  # psycopg prepares a statement after five uses
            await session.execute(sa.text("SELECT * FROM orders"))

    shop = start()
    assert shop.order(read_all) == Vote.yes()
    run_sql(url, "ALTER TABLE orders ADD COLUMN note TEXT")
    assert shop.order(read_all) == Vote.yes()


@on_postgresql
def test_warning_at_commit_is_not_a_confirmation(start: Any, url: str) -> None:
    shop = start()
    run_sql(
        url,
        "CREATE FUNCTION warn() RETURNS trigger AS $$ BEGIN RAISE WARNING 'w'; RETURN NULL; END $$ LANGUAGE plpgsql; "
        "CREATE CONSTRAINT TRIGGER w AFTER INSERT ON orders INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION warn()",
    )
    shop.function = insert
    assert shop.run([Prepare(TxId.new(), "reserve", wall_ms() + 30_000)]) == []
    assert [reply for _, reply in until(lambda: shop.run([]), "the retry")] == [Vote.yes()]
    assert (shop.calls, stored(url)) == (1, [1])


@on_postgresql
def test_orders_after_a_failed_commit_have_their_own_transactions(start: Any, url: str) -> None:
    async def insert_and_refuse(session: AsyncSession) -> None:
        await insert(session, 2)
        raise VoteNo("sold out")

    shop = start()
    run_sql(url, "ALTER TABLE orders ADD shelf INT DEFAULT 0 UNIQUE INITIALLY DEFERRED")
    assert [shop.order(partial(insert, number=number)).kind for number in (1, 2)] == [VoteKind.YES, VoteKind.NO]
    assert shop.order(insert_and_refuse) == Vote.no("sold out")
    assert (shop.calls, stored(url)) == (3, [1])


@on_postgresql
@pytest.mark.parametrize("way", ["raw connection", "bind", "pooled connection"])
def test_error_that_is_caught_below_the_session_fails_once(start: Any, url: str, way: str) -> None:
    async def ignore_error(session: AsyncSession) -> None:
        await insert(session)
        connection: Any = await session.connection()
        if way == "raw connection":
            execute = (await connection.get_raw_connection()).driver_connection.execute
        elif way == "pooled connection":
            execute = connection.sync_connection.connection.driver_connection.execute
        else:
            await session.commit()
            execute = connection.exec_driver_sql
        with suppress(Exception):
            await execute("SELECT 1 / 0")

    shop = start()
    reply = shop.order(ignore_error)
    assert isinstance(reply, ParticipantFailed) or reply.kind is VoteKind.NO
    assert (shop.calls, stored(url)) == (1, [])
    assert shop.order(insert) == Vote.yes()


@on_each_path
def test_system_exit_does_not_stop_the_loop(start: Any) -> None:
    async def leave(session: AsyncSession) -> None:
        raise SystemExit

    shop = start()
    with pytest.raises(SystemExit):
        shop.order(leave)
    assert start().order(insert) == Vote.yes()


# -- engines


@on_all
def test_refusal_is_undone_with_an_autocommit_engine(start: Any, url: str) -> None:
    async def commit_and_refuse(session: AsyncSession) -> None:
        await insert(session)
        await session.commit()
        raise VoteNo("sold out")

    shop = start(isolation_level="AUTOCOMMIT")
    assert shop.order(commit_and_refuse) == Vote.no("sold out")
    assert shop.order(lambda session: insert(session, 2)) == Vote.yes()
    assert stored(url) == [2]


def open_pooled_sessions(through: str) -> None:
    """Give the pooler several sessions to choose from."""
    with ExitStack() as busy:
        for _ in range(3):
            execute(busy.enter_context(closing(drivers.connect(through))), "BEGIN", "SELECT 1")


UNIQUE_NAMES = {"prepared_statement_name_func": lambda: f"__asyncpg_{uuid.uuid4()}__"}


@pytest.mark.parametrize(
    ("driver", "options"),
    [
        ("asyncpg", {"connect_args": UNIQUE_NAMES, "poolclass": sa.NullPool}),
        ("asyncpg", {"connect_args": {**UNIQUE_NAMES, "prepared_statement_cache_size": 0}}),
        ("psycopg", {"poolclass": sa.NullPool}),
    ],
)
def test_setups_for_pgbouncer_work(start: Any, url: str, postgresql: Any, options: dict[str, Any]) -> None:
    with closing(Pooler(postgresql)) as pooler, ExitStack() as stack:
        until(pooler.is_ready, "a connection through PgBouncer")
        through = pooler.url(url.rpartition("/")[2])
        open_pooled_sessions(through)
        shop = stack.enter_context(closing(start(through, **options)))
        for number in range(12):
            assert shop.order(lambda session, number=number: insert(session, number)) == Vote.yes()
            assert len(shop.prepared()) == number + 1
        assert shop.calls == 12


def test_read_through_a_pooler_survives_a_discarded_statement(postgresql: Any) -> None:
    """asyncpg closes it while it prepares the next one, and the pooler then switches to another session."""

    async def read(through: str) -> object:
        connection = await asyncpg.connect(through)
        try:
            await (await connection.prepare("SELECT 1", name=f"discarded_{uuid.uuid4().hex}")).fetch()
            return (await _UnnamedStatementSession(connection).execute(Statement("SELECT 2", reads=True))).rows
        finally:
            await connection.close()

    with closing(Pooler(postgresql)) as pooler:
        until(pooler.is_ready, "a connection through PgBouncer")
        open_pooled_sessions(pooler.url("postgres"))
        assert asyncio.run(read(pooler.url("postgres"))) == [(2,)]


@on_each_path
def test_context_variables_end_with_the_request(url: str, driver: str) -> None:
    tenant = ContextVar("tenant", default="")
    seen = []
    sessions = make_sessions(url, driver)
    engine = sessions.kw["bind"].sync_engine
    engine.update_execution_options(raftcoord_connect_early=True)
    sa.event.listen(engine, "checkout", lambda _, record, __: record.info.update(token=tenant.set("default")))
    sa.event.listen(engine, "checkin", lambda driver, record: driver and tenant.reset(record.info["token"]))

    async def select_tenant(session: AsyncSession) -> None:
        seen.append(tenant.get())
        tenant.set("acme")

    with closing(Shop("shop", SqlAlchemyDatabase(sessions))) as shop:
        assert [shop.order(select_tenant), shop.order(select_tenant)] == [Vote.yes()] * 2
    assert seen == ["default", "default"]


@on_all
def test_function_can_read_its_participant(start: Any) -> None:
    async def read_identity(session: AsyncSession) -> None:
        assert len(shop.identity()) == 32

    shop = start()
    assert shop.order(read_identity) == Vote.yes()


@on_all
def test_second_start_warns_of_nothing(start: Any, caplog: pytest.LogCaptureFixture) -> None:
    start().close()
    caplog.clear()
    assert start().order(insert) == Vote.yes()  # a Python warning would be an error here
    assert caplog.text == ""


@on_all
def test_close_leaves_no_descriptor(start: Any) -> None:
    def use_and_count() -> int:
        with closing(start()) as shop:
            assert shop.order(lambda session: asyncio.sleep(0)) == Vote.yes()
        return len(os.listdir("/dev/fd"))  # noqa: PTH208

    before = use_and_count()
    until(lambda: use_and_count() <= before, "the sockets to close", 5)


# -- a transaction in the loop


@on_all
def test_request_has_three_hand_overs(start: Any) -> None:
    def count_for_branch(number: int) -> int:
        txid = TxId.new()
        shop.function = partial(insert, number=number)
        with count_calls() as calls:
            assert shop.send(Prepare(txid, "reserve", wall_ms() + 30_000)) == Vote.yes()
            assert shop.send(Commit(txid)) is None
        return calls["raftcoord/_internal/concurrency/loop_call.py:LoopCall.wait"]

    shop = start()
    assert min(map(count_for_branch, range(4))) == 6  # some branches also connect, or check the server's settings


@on_asyncpg
def test_payload_is_validated_outside_the_loop(url: str, driver: str) -> None:
    loops = []

    @dataclass
    class Order:
        item: str

        def __post_init__(self) -> None:
            loops.append(asyncio._get_running_loop())

    class Validating(Shop):
        payload = Order

    txid = TxId.new()
    with closing(Validating("shop", SqlAlchemyDatabase(make_sessions(url, driver)))) as shop:
        assert shop.send(Prepare(txid, {"item": "tea"}, wall_ms() + 30_000)) == Vote.yes()
        assert shop.send(Commit(txid)) is None
    assert set(loops) == {None}


@on_asyncpg
def test_listeners_of_the_transaction_share_its_context(url: str, driver: str) -> None:
    tenant = ContextVar("tenant", default="")
    tokens = []
    seen = []
    sessions = make_sessions(url, driver)
    engine = sessions.kw["bind"].sync_engine
    engine.update_execution_options(raftcoord_connect_early=True)

    def end(connection: sa.Connection) -> None:
        seen.append(tenant.get())
        tenant.reset(tokens.pop())

    async def refuse(session: AsyncSession) -> None:
        seen.append(tenant.get())
        raise VoteNo("sold out")

    with closing(Shop("shop", SqlAlchemyDatabase(sessions))) as shop:
        sa.event.listen(engine, "begin", lambda _: tokens.append(tenant.set("acme")))
        sa.event.listen(engine, "commit", end)
        sa.event.listen(engine, "rollback", end)
        assert [shop.order(insert), shop.order(refuse)] == [Vote.yes(), Vote.no("sold out")]
    assert (seen, tokens) == (["acme"] * 3, [])


@pytest.mark.parametrize("driver", ["asyncpg", "aiomysql"])
def test_transactions_of_two_clusters_interleave(url: str, driver: str) -> None:
    barrier = asyncio.Barrier(2)

    class Meeting(Shop):
        concurrency = 2

        async def function(self, session: AsyncSession) -> None:
            await barrier.wait()

    def order(cluster: str) -> None:
        txid = TxId.new()
        with shop.using(cluster):
            assert shop.send(Prepare(txid, "reserve", wall_ms() + 10_000)) == Vote.yes()
            assert list(shop.prepared()) == [txid]

    database = SqlAlchemyDatabase(make_sessions(url, driver))
    with closing(Meeting("shop", database)) as shop, ThreadPoolExecutor(2) as threads:
        shop.name_cluster("second", uuid.uuid4().hex[:16])
        list(threads.map(order, ["second", ""]))


WAITING_TRIGGER = (
    "CREATE TABLE may_continue (id INT); CREATE FUNCTION wait() RETURNS trigger AS $$ BEGIN "
    "WHILE NOT EXISTS (SELECT FROM may_continue) LOOP PERFORM pg_sleep(0.02); END LOOP; RETURN NULL; END $$ "
    "LANGUAGE plpgsql; CREATE CONSTRAINT TRIGGER w AFTER INSERT ON orders DEFERRABLE INITIALLY {when} "
    "FOR EACH ROW EXECUTE FUNCTION wait()"
)
FIND_SLEEPERS = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()"


@on_asyncpg
@pytest.mark.parametrize("ending", ["stop", "cancel"])
@pytest.mark.parametrize("moment", ["function", "commit"])
def test_request_is_stored_once_if_its_loop_ends(
    start: Any, url: str, moment: str, ending: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.new_event_loop()

    def run_loop() -> threading.Thread:
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        until(loop.is_running, "the loop")
        return thread

    def cancel_tasks() -> None:
        for task in asyncio.all_tasks():
            task.cancel()

    thread = run_loop()
    context = copy_context()
    context.run(server_loop.set, ServerLoop(loop))
    shop = context.run(start)
    shop.function = insert
    run_sql(url, WAITING_TRIGGER.format(when="DEFERRED" if moment == "commit" else "IMMEDIATE"))
    request = Prepare(TxId.new(), "reserve", wall_ms() + 30_000)
    with ThreadPoolExecutor(1) as worker:
        first = worker.submit(shop.run, [request])
        until(lambda: rows(url, FIND_SLEEPERS), "the trigger")
        loop.call_soon_threadsafe(loop.stop if ending == "stop" else cancel_tasks)
        assert first.result(10) == []
        if ending == "stop":
            thread.join()
            thread = run_loop()
        with monkeypatch.context() as patch:
            patch.setattr(limits, "LOCK_REFUSAL_MS", 30_000)  # no time is left for a retry
            ((_, reply),) = until(lambda: worker.submit(shop.run, []).result(), "the reply")
        if moment == "commit":  # the server may still commit, and no abort follows a no vote
            assert isinstance(reply, DatabaseBusy)
        run_sql(url, "INSERT INTO may_continue VALUES (1)")
        assert worker.submit(shop.send, request).result().kind is VoteKind.YES
    assert (stored(url), list(shop.prepared())) == ([1], [request.txid])
    shop.close()
    until(lambda: not asyncio.all_tasks(loop), "the end of the participant's tasks")
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


# -- the server's loop


@pytest.fixture
def cluster_config() -> Iterator[Config]:
    with testing.cluster() as cluster:
        yield cluster.config


async def submit_when_connected(client: AsyncClient) -> None:
    async with asyncio.timeout(30):
        while not await client.submit({"shop": "reserve"}, wait="completed"):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@on_sqlite
@pytest.mark.parametrize("is_object", [False, True], ids=["factory", "object"])
def test_functions_run_concurrently_in_the_servers_loop(
    url: str, driver: str, cluster_config: Config, *, is_object: bool
) -> None:
    loops = set()

    class Recording(Shop):
        concurrency = 4

        async def function(self, session: AsyncSession) -> None:
            loops.add(asyncio.get_running_loop())

    async def lifespan() -> None:
        database = SqlAlchemyDatabase(make_sessions(url, driver))
        given = Recording("shop", database) if is_object else lambda: Recording("shop", database)
        stop = serve_in_thread(given, "shop", cluster_config)
        async with AsyncClient.from_config(cluster_config) as client:
            await asyncio.gather(*(submit_when_connected(client) for _ in range(8)))
        await asyncio.to_thread(stop)
        assert loops == {asyncio.get_running_loop()}

    asyncio.run(lifespan())


@on_sqlite
@pytest.mark.parametrize("has_request", [False, True], ids=["while it starts", "during a request"])
def test_stop_does_not_block_the_servers_loop(
    url: str, driver: str, cluster_config: Config, *, has_request: bool
) -> None:
    """If ``stop`` waited, it would give up after 10 s, and the request's timeout is shorter."""

    async def lifespan() -> None:
        is_running = asyncio.Event()
        is_stopped = asyncio.Event()

        class Waiting(Shop):
            async def function(self, session: AsyncSession) -> None:
                is_running.set()
                await is_stopped.wait()
                await insert(session)

        database = SqlAlchemyDatabase(make_sessions(url, driver))
        stop = serve_in_thread(lambda: Waiting("shop", database), "shop", cluster_config)
        if not has_request:
            began = time.monotonic()
            stop()
            assert time.monotonic() - began < 9
            return
        async with AsyncClient.from_config(cluster_config) as client:
            submit = asyncio.create_task(client.submit({"shop": "reserve"}, timeout=8))
            await is_running.wait()
            stop()
            is_stopped.set()
            assert await submit
        await asyncio.to_thread(stop)  # aiosqlite can hang if asyncio.run cancels the closing of a connection

    asyncio.run(lifespan())
    assert "raftcoord participant shop" not in [each.name for each in threading.enumerate()]


@pytest.mark.parametrize("driver", ["asyncpg", "aiomysql"])
def test_first_query_waits_while_the_participant_initializes_the_engine(
    url: str, driver: str, cluster_config: Config
) -> None:
    async def lifespan() -> None:
        sessions = make_sessions(url, driver)
        engine = sessions.kw["bind"]
        is_connecting = asyncio.Event()
        sa.event.listen(engine.sync_engine, "connect", lambda *_: is_connecting.set(), insert=True)
        initialize = engine.dialect.initialize

        def initialize_slowly(connection: sa.Connection) -> None:
            connection.connection.dbapi_connection.run_async(lambda _: asyncio.sleep(0.3))
            initialize(connection)

        engine.dialect.initialize = initialize_slowly
        stop = serve_in_thread(lambda: Shop("shop", SqlAlchemyDatabase(sessions)), "shop", cluster_config)
        await is_connecting.wait()
        await asyncio.sleep(0.1)
        async with engine.connect():
            schema = engine.dialect.default_schema_name
        await asyncio.to_thread(stop)
        await engine.dispose()
        assert schema

    asyncio.run(lifespan())


@on_each_path
def test_submit_inside_a_function_is_refused(start: Any, cluster_config: Config) -> None:
    async def submit(session: AsyncSession) -> None:
        async with AsyncClient.from_config(cluster_config) as client:
            with pytest.raises(LocalProtocolError, match=r"cannot start inside reserve\(\) of participant shop"):
                await client.submit({"other": None})
            with separately():
                assert not await client.submit({"other": None}, timeout=0.2)

    assert start().order(submit) == Vote.yes()


@on_sqlite
def test_closed_loop_is_reported(url: str, driver: str, cluster_config: Config, caplog: Any) -> None:
    async def start_and_return() -> Any:
        database = SqlAlchemyDatabase(make_sessions(url, driver))
        return serve_in_thread(lambda: is_closed.wait() and Shop("shop", database), "shop", cluster_config)

    is_closed = threading.Event()
    stop = asyncio.run(start_and_return())
    is_closed.set()
    until(lambda: "the event loop that called serve_in_thread is not running" in caplog.text, "the log line")
    stop()


@on_sqlite
def test_second_synchronous_engine_stays_in_its_thread(url: str, cluster_config: Config) -> None:
    loops = []

    class Plain(DatabaseParticipant):
        def reserve(self, session: Session, payload: object) -> None:
            loops.append(asyncio._get_running_loop())

        def confirm(self, session: Session, payload: object) -> None: ...

        def cancel(self, session: Session, payload: object) -> None: ...

    async def lifespan() -> None:
        database = SqlAlchemyDatabase(sessionmaker(sa.create_engine(url)))
        stop = serve_in_thread(lambda: Plain("shop", database), "shop", cluster_config)
        async with AsyncClient.from_config(cluster_config) as client:
            await submit_when_connected(client)
        stop()
        assert "raftcoord participant shop" not in [each.name for each in threading.enumerate()]

    asyncio.run(lifespan())
    assert loops == [None]
