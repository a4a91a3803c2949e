"""A function's writes commit with its branch, or its call fails: on every driver, and with each kind of session."""

import asyncio
import contextvars
import itertools
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from opentelemetry import metrics, trace
from opentelemetry.instrumentation.sqlalchemy.engine import EngineTracer
from sqlalchemy import event, orm
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from raftcoord._internal.env import wall_ms
from raftcoord.errors import ConfigError
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Prepare
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from raftcoord.participants.steps import DatabaseStep
from raftcoord.types import TxId, Vote
from tests.databases.banks import new_database
from tests.databases.pooler import SESSIONS, Pooler
from tests.participants.seat_participant import rows
from tests.participants.sqlalchemy.sequences_sqlalchemy import run
from tests.participants.sqlalchemy.stacks import STACKS
from tests.support.until import until

SQLITE = ["sqlalchemy sqlite pysqlite", "async sqlite aiosqlite"]
QUICK = ["sqlalchemy postgresql psycopg", "async postgresql asyncpg", "sqlalchemy mariadb pymysql"]
OTHERS = [
    *(f"sqlalchemy postgresql {driver}" for driver in ("psycopg2", "pg8000")),
    *(f"sqlalchemy mariadb {driver}" for driver in ("mysqlconnector", "mysqldb", "mariadbconnector")),
    *(f"sqlalchemy mysql {driver}" for driver in ("pymysql", "mysqlconnector")),
    "async postgresql psycopg",
    *(f"async {kind} {driver}" for kind in ("mariadb", "mysql") for driver in ("aiomysql", "asyncmy")),
    "scoped mariadb pymysql",
    "flask postgresql psycopg",
]
SERVERS = [*QUICK, *(pytest.param(each, marks=pytest.mark.nightly) for each in OTHERS)]
OPTIONAL_MODULES = {"mysqldb": "MySQLdb", "mariadbconnector": "mariadb"}
SALES = sa.table("sales", sa.column("id"))
COUNT = sa.text("SELECT count(*) FROM sales")


def on(*setups: Any) -> Any:
    return pytest.mark.parametrize("shop", setups, indirect=True)


on_all = on(*SQLITE, *SERVERS)
on_each_stack = on(*SQLITE, "scoped sqlite pysqlite", "flask sqlite pysqlite")


def sell(db: Any, number: int) -> None:
    db.execute(SALES.insert().values(id=number))


class Shop:
    def __init__(self, stack: str, url: str, driver: str) -> None:
        self.url = url
        self.stack = STACKS[stack]()
        self.stack.connect(url, driver)
        self.engine = self.stack.engine
        self.calls = 0
        self.stack.run_plainly(lambda session: session.execute(sa.text("CREATE TABLE sales (id INT PRIMARY KEY)")))

    def create(self, function: Callable[[Any], object], name: str = "sales") -> Any:
        shop = self

        class Sales(DatabaseParticipant):
            def reserve(self, session: Any, payload: Any) -> None:
                shop.calls += 1
                function(session)

            confirm = cancel = reserve

        return self.stack.adapt(Sales)(name, self.stack.make_adapter())

    def order(self, function: Callable[[Any], object], name: str = "sales") -> Any:
        """Run ``function`` as a participant's ``reserve``, and return the vote."""
        with closing(self.create(function, name)) as sales:
            request = Prepare(TxId.new(), None, wall_ms() + 30_000)
            ((_, vote),) = sales.run([request]) or until(lambda: sales.run([]), "the retry")
        return vote

    def list_sales(self) -> list[int]:
        return [number for (number,) in rows(self.url, "SELECT id FROM sales ORDER BY id")]

    def check_application_can_write(self) -> None:
        self.stack.run_plainly(lambda session: sell(session, 9))
        assert 9 in self.list_sales()


@pytest.fixture
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    stack, kind, driver = request.param.split()
    if driver in OPTIONAL_MODULES:
        pytest.importorskip(OPTIONAL_MODULES[driver])
    url = f"sqlite:///{tmp_path}/shop.db"
    if kind != "sqlite":
        url = request.getfixturevalue(kind).create_database(new_database())
    made = Shop(stack, url, driver)
    yield made
    made.stack.run(made.engine.dispose)


# -- other connections of the engine


def write_in_session(engine: sa.Engine) -> None:
    with orm.Session(engine) as session, session.begin(), session.begin_nested():
        sell(session, 2)


def write_after_commit(engine: sa.Engine) -> None:
    with engine.execution_options(logging_token="copy").connect() as connection:
        connection.scalar(COUNT)
        connection.commit()
        connection.execute(SALES.insert(), [{"id": 2}, {"id": 3}])
        connection.commit()


def write_in_autocommit(engine: sa.Engine) -> None:
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        connection.exec_driver_sql("/* a comment */ INSERT INTO sales VALUES (2)")


def drop_table(engine: sa.Engine) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql("DROP TABLE sales")


def write_through_driver(engine: sa.Engine) -> None:
    with closing(engine.raw_connection()) as raw:
        raw.cursor().execute("INSERT INTO sales VALUES (2)")
        raw.commit()


@on_all
@pytest.mark.part("quick")
def test_outside_write_fails_the_call_even_if_it_is_caught(shop: Shop) -> None:
    for write in (write_in_session, write_after_commit, write_in_autocommit, drop_table):

        def reserve(session: Any, write: Any = write) -> None:
            sell(session, 1)
            with suppress(Exception):
                write(shop.engine)

        assert "use a second engine" in shop.order(reserve).reason, write
        assert shop.list_sales() == []
    shop.check_application_can_write()


@on_all
def test_write_through_raw_connection_stores_nothing(shop: Shop) -> None:
    assert shop.order(lambda _: write_through_driver(shop.engine)) != Vote.yes()
    assert shop.list_sales() == []
    shop.check_application_can_write()


@on_all
def test_outside_reads_work(shop: Shop) -> None:
    found = []

    def read(session: Any) -> None:
        sell(session, 1)
        with orm.Session(shop.engine) as other, other.begin():
            with other.begin_nested():
                found.append(other.scalar(COUNT))
            with suppress(sa.exc.DBAPIError), other.begin_nested():
                other.execute(sa.text("SELECT * FROM missing"))
            found.extend(other.scalars(sa.select(SALES).execution_options(yield_per=1)))
        with shop.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            with suppress(sa.exc.DBAPIError):
                connection.exec_driver_sql("SELECT * FROM missing")
            found.append(connection.scalar(COUNT))
        with closing(shop.engine.raw_connection()) as raw, closing(raw.cursor()) as cursor:
            cursor.execute("SELECT count(*) FROM sales")
            found.append(cursor.fetchall()[0][0])
            raw.commit()

    shop.stack.run_plainly(lambda session: session.execute(SALES.insert(), [{"id": 7}, {"id": 8}]))
    assert shop.order(read) == Vote.yes()
    assert found == [2, 7, 8, 2, 2]
    shop.check_application_can_write()


@on(*QUICK)
def test_outside_transaction_can_choose_its_isolation_level(shop: Shop) -> None:
    def read(session: Any) -> None:
        with shop.engine.begin() as connection:
            connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
            connection.scalar(COUNT)

    assert shop.order(read) == Vote.yes()


@on_all
def test_outside_connection_can_use_savepoints_in_sql(shop: Shop) -> None:
    def read(session: Any) -> None:
        with shop.engine.connect() as connection:
            connection.exec_driver_sql("SAVEPOINT a")
            with suppress(sa.exc.DBAPIError):
                connection.exec_driver_sql("SELECT * FROM missing")
            connection.exec_driver_sql("ROLLBACK TO SAVEPOINT a")
            connection.execute(sa.select(SALES)).all()
            connection.execute(sa.text("RELEASE SAVEPOINT a"))
            if writes:
                connection.exec_driver_sql("INSERT INTO sales VALUES (2)")

    writes = False
    assert shop.order(read) == Vote.yes()
    writes = True
    assert "use a second engine" in shop.order(read).reason
    shop.check_application_can_write()


@on_all
@pytest.mark.parametrize("is_in_transaction", [False, True])
def test_earlier_checkout_is_read_only_during_the_call(shop: Shop, is_in_transaction: bool) -> None:
    connection = shop.stack.run(shop.engine.connect)
    earlier = [7] if is_in_transaction and shop.engine.name != "sqlite" else []  # SQLite has one writer
    shop.stack.run(lambda: [sell(connection, number) for number in earlier])
    counts = []
    assert shop.order(lambda _: counts.append(connection.scalar(COUNT))) == Vote.yes()
    assert counts == [len(earlier)]
    assert "use a second engine" in shop.order(lambda _: sell(connection, 2)).reason
    shop.stack.run(lambda: (sell(connection, 8), connection.commit(), connection.close()))
    assert shop.list_sales() == [*earlier, 8]


@on(*QUICK)
def test_transaction_that_a_checkout_listener_has_begun_cannot_write(shop: Shop) -> None:
    def read_and_write(session: Any) -> None:
        with shop.engine.begin() as connection:
            counts.append(connection.scalar(COUNT))
            sell(connection, 2)

    counts: list[int] = []
    shop.engine.update_execution_options(raftcoord_connect_early=True)
    event.listen(shop.engine, "checkout", lambda driver, *_: run(driver, "SELECT count(*) FROM sales"))
    assert "use a second engine" in shop.order(read_and_write).reason
    assert (counts, shop.list_sales()) == ([0], [])
    shop.check_application_can_write()


@on(*SQLITE[:1], "sqlalchemy mariadb pymysql")
def test_connection_that_was_read_only_stays_so(shop: Shop) -> None:
    sql = "PRAGMA query_only = 1" if shop.engine.name == "sqlite" else "SET SESSION TRANSACTION READ ONLY"
    with shop.engine.connect() as connection:
        connection.exec_driver_sql(sql)
        assert shop.order(lambda _: connection.scalar(COUNT)) == Vote.yes()
        with pytest.raises(sa.exc.OperationalError):
            sell(connection, 1)


@on("sqlalchemy postgresql psycopg", "sqlalchemy mariadb pymysql")
def test_other_thread_and_second_engine_can_write_during_the_call(shop: Shop) -> None:
    def reserve(session: Any) -> None:
        with shop.engine.connect() as connection:
            connection.scalar(COUNT)
        with ThreadPoolExecutor(1) as thread:
            thread.submit(contextvars.Context().run, write_in_session, shop.engine).result()
        with sa.create_engine(shop.engine.url, poolclass=sa.NullPool).begin() as connection:
            sell(connection, 3)
        raise VoteNo("sold out")

    assert shop.order(reserve) == Vote.no("sold out")
    assert shop.list_sales() == [2, 3]


@on("sqlalchemy mariadb pymysql")
def test_application_sends_no_additional_statement(shop: Shop) -> None:
    def count_questions() -> int:
        with shop.engine.connect() as connection:
            return int(connection.exec_driver_sql("SHOW SESSION STATUS LIKE 'Questions'").one()[1])

    plain = -count_questions() + count_questions()
    assert shop.order(lambda _: count_questions()) == Vote.yes()
    assert -count_questions() + count_questions() == plain


@on("sqlalchemy postgresql psycopg")
def test_function_can_call_another_participant_on_its_engine(shop: Shop) -> None:
    votes = []
    assert shop.order(lambda _: votes.append(shop.order(lambda inner: sell(inner, 2), "inner"))) == Vote.yes()
    assert votes == [Vote.yes()]
    assert shop.list_sales() == [2]


@on("sqlalchemy postgresql psycopg")
def test_saga_step_cannot_write_outside_either(shop: Shop) -> None:
    class Sell(DatabaseStep):
        def do(self, session: Any, payload: Any) -> None:
            write_in_session(shop.engine)

        def undo(self, session: Any, payload: Any, result: Any) -> None: ...

    with closing(Sell("sell", shop.stack.make_adapter())) as step:
        assert "use a second engine" in step.prepare(TxId.new(), None).reason
    assert shop.list_sales() == []


@on("sqlalchemy postgresql psycopg")
@pytest.mark.parametrize("start", [asyncio.to_thread, lambda work: asyncio.create_task(asyncio.to_thread(work))])
def test_tasks_of_the_function_cannot_write_outside(shop: Shop, start: Any) -> None:
    async def write() -> None:
        await asyncio.gather(start(lambda: write_in_session(shop.engine)), return_exceptions=True)

    assert "use a second engine" in shop.order(lambda _: asyncio.run(write())).reason
    assert shop.list_sales() == []


@on("sqlalchemy postgresql psycopg")
def test_no_session_of_a_pooler_stays_read_only(shop: Shop, postgresql: Any) -> None:
    pooler = Pooler(postgresql)
    try:
        until(lambda: is_ready(pooler), "PgBouncer")
        shop.stack.connect(pooler.url(shop.engine.url.database or ""), connect_args={"prepare_threshold": None})
        shop.engine = shop.stack.engine
        for write in (write_in_session, write_in_autocommit):
            assert "use a second engine" in shop.order(lambda _, write=write: write(shop.engine)).reason  # type: ignore[misc]
        for number in range(2 * SESSIONS):
            with shop.engine.begin() as connection:
                sell(connection, number)
        assert shop.list_sales() == list(range(2 * SESSIONS))
    finally:
        pooler.close()


def is_ready(pooler: Pooler) -> bool:
    with suppress(Exception):
        return pooler.is_ready()
    return False


# -- a second session on the function's connection


@on(*SQLITE, *QUICK, "scoped sqlite pysqlite", "flask sqlite pysqlite")
@pytest.mark.parametrize(("ending", "expected"), [("commit", [1, 2]), ("rollback", [1]), ("close", [])])
def test_second_session_must_end_its_writes(shop: Shop, ending: str, expected: list[int]) -> None:
    def reserve(session: Any) -> None:
        sell(session, 1)
        with orm.Session(session.connection()) as second:
            second.begin_nested()
            second.execute(sa.text("INSERT INTO sales VALUES (2)"))
            getattr(second, ending)()

    vote = shop.order(reserve)
    assert vote == Vote.yes() if expected else "closed with uncommitted writes" in vote.reason
    assert shop.list_sales() == expected


@on_all
def test_second_session_must_end_a_write_that_returns_rows(shop: Shop) -> None:
    def order(sql: str, ending: str) -> Any:
        def reserve(session: Any) -> None:
            sell(session, next(numbers))
            with orm.Session(session.connection()) as second:
                result = second.execute(sa.text(sql))
                if ending != "ignore the rows":
                    result.all()
                    getattr(second, ending)()

        return shop.order(reserve)

    if not shop.engine.dialect.insert_returning:
        pytest.skip("MySQL has no RETURNING")
    numbers = itertools.count(1)
    insert = "INSERT INTO sales VALUES (9) RETURNING id"
    assert "closed with uncommitted writes" in order(insert, "close").reason
    assert "closed with uncommitted writes" in order(insert, "ignore the rows").reason
    assert order("SELECT * FROM sales", "close") == Vote.yes()
    assert order(insert, "rollback") == Vote.yes()
    assert order(insert, "commit") == Vote.yes()
    assert shop.list_sales() == [3, 4, 5, 9]


@on(*QUICK[:2])
def test_second_session_cannot_drop_a_write_inside_a_query(shop: Shop) -> None:
    def reserve(session: Any) -> None:
        sold = SALES.insert().values(id=1).returning(SALES.c.id).cte()
        with orm.Session(session.connection()) as second:
            second.scalar(sa.select(sold))

    assert "closed with uncommitted writes" in shop.order(reserve).reason


@on_each_stack
def test_sessions_can_close_if_no_write_is_lost_unexpectedly(shop: Shop) -> None:
    def reserve(session: Any) -> None:
        sell(session, 1)
        session.begin_nested()
        sell(session, 2)
        session.close()
        sell(session, 3)
        with orm.Session(session.connection()) as second:
            result = second.execute(COUNT)
        assert result.scalar() == 1
        with suppress(sa.exc.IntegrityError), orm.Session(session.connection()) as second:
            sell(second, 3)
            second.commit()
        with orm.Session(session.connection()) as second:
            second.execute(COUNT).all()
            savepoint = second.begin_nested()
            sell(second, 4)
            savepoint.rollback()

    assert shop.order(reserve) == Vote.yes()
    assert shop.list_sales() == [3]


@on_each_stack
def test_no_vote_keeps_its_reason_after_a_second_session_is_closed(shop: Shop) -> None:
    def reserve(session: Any) -> None:
        with orm.Session(session.connection()) as second:
            sell(second, 1)
            raise VoteNo("sold out")

    assert shop.order(reserve) == Vote.no("sold out")


# -- listeners of the engine and pool


@on_each_stack
@pytest.mark.parametrize("name", ["checkout", "engine_connect", "begin"])
def test_function_is_refused_if_a_listener_misses_its_tenant(shop: Shop, name: str) -> None:
    sent = []
    with closing(shop.create(lambda session: sell(session, 1))) as sales:
        event.listen(shop.engine, name, lambda **_: sent.append(name), named=True)
        assert f"the engine's {name} listener" in sales.prepare(TxId.new(), None).reason
    assert (shop.calls, shop.list_sales()) == (0, [])
    sent.clear()
    with pytest.raises(ConfigError, match="raftcoord_connect_early"):
        shop.create(print)
    assert sent == []
    shop.engine.update_execution_options(raftcoord_connect_early=True)
    assert shop.order(lambda session: sell(session, 1)) == Vote.yes()
    assert name in sent


@on(*SQLITE)
@pytest.mark.parametrize("name", ["do_connect", "connect"])
def test_listener_of_new_connections_is_refused_only_without_a_pool(shop: Shop, name: str) -> None:
    event.listen(shop.engine, name, lambda *_: None)
    assert shop.order(lambda session: sell(session, 1)) == Vote.yes()
    shop.stack.connect(shop.url, shop.engine.driver, poolclass=sa.NullPool)
    event.listen(shop.stack.engine, name, lambda *_: None)
    with pytest.raises(ConfigError, match=f"the engine's {name} listener"):
        shop.create(print)
    shop.stack.engine.update_execution_options(raftcoord_connect_early=True)
    assert shop.order(lambda session: sell(session, 2)) == Vote.yes()


@on(SQLITE[0])
def test_listeners_of_sqlalchemy_and_opentelemetry_are_accepted(shop: Shop) -> None:
    shop.engine.update_execution_options(isolation_level="SERIALIZABLE", logging_token="shop")
    EngineTracer(trace.NoOpTracer(), shop.engine, metrics.NoOpMeter("").create_up_down_counter("connections"))
    assert shop.engine.dispatch.engine_connect
    assert shop.engine.pool.dispatch.checkout
    assert shop.order(lambda session: sell(session, 1)) == Vote.yes()


# -- conflicts


@on(*SERVERS)
@pytest.mark.parametrize("place", ["execute", "flush", "begin_nested", "caught"])
def test_deadlock_is_retried(shop: Shop, place: str) -> None:
    class Stock(orm.declarative_base()):  # type: ignore[misc]
        __tablename__ = "stock"
        id = sa.Column(sa.Integer, primary_key=True)
        held = sa.Column(sa.Integer)

    def hold(db: Any, number: int) -> None:
        db.execute(sa.text(f"UPDATE stock SET held = held + 1 WHERE id = {number}"))

    def finish_rival() -> None:
        hold(rival, 1)
        rival.commit()

    def reserve(session: Any) -> None:
        if is_postgresql:  # the session that checks first is rolled back
            session.execute(sa.text("SELECT set_config('lock_timeout', '0', true)"))
        hold(session, 1)
        if shop.calls == 1:
            rivals.append(thread.submit(finish_rival))
            until(lambda: rows(shop.url, waiting), "the rival's wait")
        if place == "execute":
            hold(session, 2)
        elif place == "flush":
            session.get_one(Stock, 2).held = Stock.held + 1
        else:
            with suppress(*[sa.exc.DBAPIError] * (place == "caught")), session.begin_nested():
                hold(session, 2)

    is_postgresql = shop.engine.name == "postgresql"
    if is_postgresql and place == "caught":
        pytest.skip("PostgreSQL rolls back only the savepoint, as it does without raftcoord")
    waiting = "SELECT 1 FROM information_schema.processlist WHERE db = database() AND info LIKE 'UPDATE%'"
    if is_postgresql:
        waiting = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    rivals: list[Any] = []
    other = STACKS["sqlalchemy"]()
    other.connect(shop.url, poolclass=sa.NullPool)
    Stock.metadata.create_all(other.engine)
    with ThreadPoolExecutor(1) as thread, other.engine.connect() as rival:
        rival.execute(sa.insert(Stock), [{"id": number, "held": 0} for number in (1, 2)])
        rival.commit()
        if is_postgresql:
            rival.exec_driver_sql("SET deadlock_timeout = '1min'")
        rival.execute(SALES.insert(), [{"id": number} for number in range(50)])  # InnoDB keeps the larger transaction
        hold(rival, 2)
        assert shop.order(reserve) == Vote.yes()
        rivals[0].result()
    assert shop.calls == 2
    assert rows(shop.url, "SELECT held FROM stock") == [(2,), (2,)]


@on(*SERVERS)
def test_caught_lock_timeout_is_retried(shop: Shop) -> None:
    def reserve(session: Any) -> None:
        try:
            with session.begin_nested():
                session.execute(sa.text("UPDATE sales SET id = 2 WHERE id = 1"))
        except sa.exc.DBAPIError:
            holder.rollback()

    shop.stack.run_plainly(lambda session: sell(session, 1))
    other = STACKS["sqlalchemy"]()
    other.connect(shop.url, poolclass=sa.NullPool)
    with other.engine.connect() as holder:
        holder.exec_driver_sql("SELECT * FROM sales FOR UPDATE")
        assert shop.order(reserve) == Vote.yes()
    assert shop.list_sales() == [2]


# -- the isolation level


@pytest.mark.skipif(sa.__version__.startswith("2.0."), reason="its sessions have no execution_options")
def test_isolation_level_of_the_sessionmaker_is_refused(tmp_path: Path) -> None:
    options = {"isolation_level": "SERIALIZABLE"}
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    plain = orm.sessionmaker(engine, execution_options=options)
    awaited = async_sessionmaker(create_async_engine("sqlite+aiosqlite:///shop.db"), execution_options=options)
    for sessions in (plain, orm.scoped_session(plain), awaited):
        with pytest.raises(ConfigError, match="create_engine"):
            SqlAlchemyDatabase(sessions)


@on("sqlalchemy postgresql psycopg")
def test_isolation_level_of_an_engines_copy_applies(shop: Shop) -> None:
    shop.stack.sessions = orm.sessionmaker(shop.engine.execution_options(isolation_level="SERIALIZABLE"))
    levels = []
    assert shop.order(lambda db: levels.append(db.scalar(sa.text("SHOW transaction_isolation")))) == Vote.yes()
    assert levels == ["serializable"]
    assert "use a second engine" in shop.order(lambda _: write_in_session(shop.engine)).reason
