"""Each request of a SQLAlchemy participant begins as a new checkout does."""

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from psycopg_pool import ConnectionPool
from sqlalchemy import event
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session, sessionmaker

from raftcoord._internal.env import wall_ms
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Commit, Prepare
from raftcoord.participants.interface.outages import WrongDatabase
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from raftcoord.types import TxId, Vote
from tests.databases.banks import new_database
from tests.participants.sqlalchemy.sequences import find_differences
from tests.participants.sqlalchemy.sequences_sqlalchemy import APPLICATIONS, POOLS, Application, create_engine, run

NIGHTLY = pytest.mark.nightly
KINDS = ["sqlite", "postgresql", "mariadb"]
Start = Callable[[sa.Engine, Callable[[Session], object]], DatabaseParticipant]


@pytest.fixture
def url(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if kind == "sqlite":
        return f"sqlite:///{tmp_path}/shop.db"
    return str(request.getfixturevalue(kind).create_database(new_database()))


@pytest.fixture
def start() -> Iterator[Start]:
    """Creates a participant whose ``reserve`` calls a function."""
    with ExitStack() as stack:

        def create(engine: sa.Engine, function: Callable[[Session], object]) -> DatabaseParticipant:
            class Shop(DatabaseParticipant):
                schema = ("CREATE TABLE IF NOT EXISTS orders (id INT)",)

                def reserve(self, session: Any, payload: Any) -> None:
                    function(session)

                def confirm(self, session: Any, payload: Any) -> None: ...

                def cancel(self, session: Any, payload: Any) -> None: ...

            engine.update_execution_options(raftcoord_connect_early=True)
            stack.callback(engine.dispose)
            return stack.enter_context(closing(Shop("shop", SqlAlchemyDatabase(sessionmaker(engine)))))

        yield create


def prepare(shop: DatabaseParticipant, txid: TxId | None = None) -> object:
    ((_, reply),) = shop.run([Prepare(txid or TxId.new(), None, wall_ms() + 30_000)])
    return reply


def order(shop: DatabaseParticipant) -> None:
    txid = TxId.new()
    assert prepare(shop, txid) == Vote.yes()
    assert [reply for _, reply in shop.run([Commit(txid)])] == [None]


@pytest.mark.parametrize(
    ("kind", "count"),
    [*((each, 10) for each in KINDS), *(pytest.param(each, 200, marks=NIGHTLY) for each in (*KINDS, "mysql"))],
)
def test_sequences_behave_as_plain_transactions(url: str, count: int, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)  # the functions fail on purpose
    assert list(find_differences(Application, url, range(count))) == []


@pytest.mark.parametrize(
    ("stack", "kind", "count"),
    [
        *(("async", each, 6) for each in KINDS),
        ("flask", "postgresql", 6),
        ("scoped", "sqlite", 6),
        *(
            pytest.param(stack, kind, 100, marks=NIGHTLY)
            for stack in ("async", "flask", "scoped")
            for kind in (*KINDS, "mysql")
        ),
        pytest.param("async-psycopg", "postgresql", 100, marks=NIGHTLY),
        *(pytest.param("asyncmy", each, 100, marks=NIGHTLY) for each in ("mariadb", "mysql")),
    ],
)
def test_sequences_of_asynchronous_and_scoped_sessions_behave_as_plain_transactions(
    stack: str, url: str, count: int, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL)  # the functions fail on purpose
    assert list(find_differences(APPLICATIONS[stack], url, range(count))) == []


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("pool", [each for each in POOLS if each != "pool_recycle"])
def test_thread_keeps_one_connection_and_closes_it(
    url: str, pool: str, start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    engine = create_engine(url, **POOLS[pool])
    events = []
    event.listen(engine, "connect", lambda driver, record: events.append("connect"))
    event.listen(engine, "reset", lambda driver, record, state: events.append("reset"))
    event.listen(engine, "close", lambda driver, record: events.append("close"))
    shop = start(engine, lambda session: session.execute(sa.text("SELECT 1")))
    events.clear()
    order(shop)
    order(shop)
    shop.close()
    assert events == ["connect", *["reset"] * 4, "close"]
    assert not [each for each in caplog.records if each.levelno >= logging.ERROR]


@pytest.mark.parametrize("name", ["reset", "checkin", "checkout", "engine_connect"])
@pytest.mark.parametrize(
    ("kind", "reset", "query"),
    [
        ("postgresql", "RESET ALL", "SELECT current_setting('tcp_keepalives_idle'), current_setting('lock_timeout')"),
        ("mariadb", "SET innodb_lock_wait_timeout = DEFAULT", "SELECT @@innodb_lock_wait_timeout"),
        ("sqlite", "PRAGMA synchronous = OFF", "PRAGMA synchronous"),
    ],
    ids=["postgresql", "mariadb", "sqlite"],
)
def test_listener_does_not_remove_our_settings(url: str, reset: str, query: str, name: str, start: Start) -> None:
    seen = []

    def reserve(session: Session) -> None:
        seen.append(session.execute(sa.text(query)).one())

    def listener(**given: Any) -> None:
        driver = given["conn"].connection if name == "engine_connect" else given["dbapi_connection"]
        if driver is not None:
            run(driver, reset)
            driver.commit()

    order(start(create_engine(url), reserve))
    engine = create_engine(url)
    event.listen(engine, name, listener, named=True)
    shop = start(engine, reserve)
    order(shop)
    order(shop)
    assert seen == [seen[0]] * 3


@pytest.mark.parametrize("kind", ["postgresql"])
def test_reset_listener_of_an_autocommit_engine_needs_no_commit(url: str, start: Start) -> None:
    seen = []

    def reserve(session: Session) -> None:
        seen.append(session.scalar(sa.text("SHOW work_mem")))
        session.execute(sa.text("SET work_mem = '77kB'"))

    engine = create_engine(url, isolation_level="AUTOCOMMIT")
    event.listen(engine, "reset", lambda driver, record, state: run(driver, "RESET ALL"))
    shop = start(engine, reserve)
    order(shop)
    order(shop)
    assert seen[1] == seen[0]


@pytest.mark.parametrize("kind", ["sqlite"])
@pytest.mark.parametrize("name", ["checkout", "engine_connect", "begin"])
def test_listener_does_not_see_the_tenant_of_the_previous_request(url: str, name: str, start: Start) -> None:
    tenant = ContextVar("tenant", default="")
    seen = set()
    engine = create_engine(url)
    event.listen(engine, name, lambda **_: seen.add(tenant.get()), named=True)
    order(start(engine, lambda _: tenant.set("acme")))
    assert seen == {""}


@pytest.mark.parametrize("kind", KINDS)
def test_nothing_commits_after_a_second_session_has_rolled_the_request_back(url: str, start: Start) -> None:
    def reserve(session: Session) -> None:
        with Session(session.get_bind()) as second:
            cursor = second.connection().connection.cursor()
            second.rollback()
        cursor.execute("INSERT INTO orders VALUES (1)")
        with suppress(InvalidRequestError):
            session.execute(sa.text("INSERT INTO orders VALUES (2)"))
            session.commit()

    engine = create_engine(url)
    assert prepare(start(engine, reserve)) != Vote.yes()
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT * FROM orders").all() == []


@pytest.mark.parametrize("kind", ["postgresql", "mariadb"])
def test_function_that_commits_the_connection_is_refused_or_stored_whole(url: str, kind: str, start: Start) -> None:
    def reserve(session: Any) -> None:
        session.get_bind().commit()
        session.execute(sa.text("INSERT INTO orders VALUES (1)"))

    engine = create_engine(url)
    reply = prepare(start(engine, reserve))
    with engine.connect() as connection:
        stored = connection.exec_driver_sql("SELECT * FROM orders").all()
    if kind == "mariadb":  # it cannot refuse a commit
        assert (reply, stored) == (Vote.yes(), [(1,)])
    else:
        assert reply != Vote.yes()
        assert stored == []


@pytest.mark.parametrize("kind", ["postgresql"])
def test_connection_that_the_pool_has_replaced_is_checked(url: str, postgresql: Any, start: Start) -> None:
    engine = create_engine(url, pool_recycle=0)
    shop = start(engine, lambda _: None)
    order(shop)
    other = postgresql.create_database(new_database())
    start(create_engine(other), lambda _: None)
    event.listen(engine, "do_connect", lambda _, __, ___, given: given.update(dbname=other.rpartition("/")[2]))
    with pytest.raises(WrongDatabase, match="another identity"):
        shop.prepare(TxId.new(), None)


@pytest.mark.parametrize("kind", ["postgresql"])
def test_pool_that_always_recycles_keeps_what_a_checkout_listener_sets(url: str, start: Start) -> None:
    seen = []
    query = sa.text("SELECT current_setting('work_mem'), pg_backend_pid()")
    engine = create_engine(url, pool_recycle=0)
    event.listen(engine, "checkout", lambda driver, record, proxy: run(driver, "SET LOCAL work_mem = '77kB'"))
    shop = start(engine, lambda session: seen.append(session.execute(query).one()))
    order(shop)
    order(shop)
    assert [work_mem for work_mem, _ in seen] == ["77kB", "77kB"]
    assert len({pid for _, pid in seen}) == 2


@pytest.mark.parametrize("kind", ["sqlite"])
@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_connection_in_the_pool_is_closed_before_a_fork(url: str, start: Start) -> None:
    engine = create_engine(url)
    closed = []
    event.listen(engine, "close", lambda driver, record: closed.append(driver))
    shop = start(engine, lambda _: None)
    order(shop)
    closed.clear()
    if (child := os.fork()) == 0:
        os._exit(0)
    os.waitpid(child, 0)
    assert len(closed) == 1
    order(shop)


@pytest.mark.parametrize("kind", ["postgresql"])
def test_connection_returns_to_the_pool_of_psycopg_as_it_was(url: str, start: Start) -> None:
    pytest.importorskip("psycopg_pool", minversion="3.3", reason="earlier releases lack close_returns")
    with ConnectionPool(url, min_size=1, max_size=1, open=True, close_returns=True) as pool:
        engine = sa.create_engine("postgresql+psycopg://", poolclass=sa.NullPool, creator=pool.getconn)
        start(engine, lambda session: None)
        with pool.connection() as connection:
            assert connection.execute("SELECT 1").fetchone() == (1,)
            assert not connection.autocommit


@pytest.mark.parametrize("kind", ["postgresql"])
def test_slow_reconnection_leaves_other_sockets_alone(url: str, start: Start) -> None:
    """The pool closes the old socket, whose number the application's next connection receives."""
    engine = create_engine(url, pool_pre_ping=True)
    shop = start(engine, lambda session: None)
    order(shop)
    driver_session = shop._sessions._local.session
    driver_session.answer_s = 0.05
    with ExitStack() as stack:
        admin = stack.enter_context(psycopg.connect(url, autocommit=True))
        admin.execute("SELECT pg_terminate_backend(%s, 5000)", [driver_session.connection.info.backend_pid])
        opened = []

        @event.listens_for(engine, "do_connect", once=True)
        def connect_slowly(*_: object) -> None:
            opened.append(stack.enter_context(psycopg.connect(url, autocommit=True)))
            admin.execute("SELECT pg_sleep(1)")

        order(shop)
        assert opened[0].execute("SELECT 1").fetchone() == (1,)


_held: ContextVar[bool] = ContextVar("held", default=False)


def reset_token(engine: sa.Engine) -> None:
    event.listen(engine, "checkout", lambda driver, record, proxy: record.info.update(token=_held.set(True)))
    event.listen(engine, "checkin", lambda driver, record: driver and _held.reset(record.info.pop("token")))


def leave_transaction_open(engine: sa.Engine) -> None:
    event.listen(engine, "checkin", lambda driver, record: driver and driver.cursor().execute("SELECT 1"))


def retire_connection(engine: sa.Engine) -> None:
    event.listen(engine, "checkin", lambda driver, record: driver and record.invalidate())


@pytest.mark.parametrize("kind", ["postgresql"])
@pytest.mark.parametrize("listen", [reset_token, leave_transaction_open, retire_connection])
def test_checkin_listener_causes_no_error(
    url: str, listen: Callable[[sa.Engine], None], start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    engine = sa.create_engine(url.replace("postgresql:", "postgresql+psycopg2:"))
    listen(engine)
    order(start(engine, lambda session: session.execute(sa.text("SELECT 1"))))
    assert [each for each in caplog.records if each.levelno >= logging.ERROR] == []
