"""The remedies that SqlAlchemyDatabase's refusals name work."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from contextvars import ContextVar
from typing import Any

import pytest
from sqlalchemy import Connection, NullPool, create_engine, event, text
from sqlalchemy.exc import IntegrityError, OperationalError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from raftcoord.types import TxId, Vote
from tests.databases.banks import new_database
from tests.participants.seat_participant import rows
from tests.support.until import until

ON_POSTGRESQL = pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
CHANGE_SALE = text("UPDATE sales SET id = 2 WHERE id = 1")


class Base(DeclarativeBase):
    pass


class Sale(Base):
    __tablename__ = "sales"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)


class Shop:
    def __init__(self, url: str) -> None:
        self.url = url
        scheme, _, rest = url.partition(":")
        driver = "postgresql+psycopg" if scheme == "postgresql" else "mysql+pymysql"
        self.engine = create_engine(f"{driver}:{rest}", poolclass=NullPool)
        self.sessions = sessionmaker(self.engine)
        Base.metadata.create_all(self.engine)

    def reserve(self, function: Callable[[Session], object]) -> bool:
        """Run ``function`` as a participant's ``reserve``, and return whether the vote is yes."""

        class Sales(DatabaseParticipant):
            def reserve(self, session: Session, payload: Any) -> None:
                function(session)

            confirm = cancel = reserve

        with closing(Sales("sales", SqlAlchemyDatabase(self.sessions))) as sales:
            return sales.prepare(TxId.new(), {}) == Vote.yes()

    def list_sales(self, table: str = "sales") -> list[int]:
        return [number for (number,) in rows(self.url, f"SELECT id FROM {table} ORDER BY id")]


@pytest.fixture(params=["postgresql", "mariadb", pytest.param("mysql", marks=pytest.mark.nightly)])
def shop(request: pytest.FixtureRequest) -> Shop:
    return Shop(request.getfixturevalue(request.param).create_database(new_database()))


# -- listeners of the engine and pool


@ON_POSTGRESQL
def test_sessions_listener_sees_the_tenant(shop: Shop) -> None:
    tenant = ContextVar("tenant", default="public")

    @event.listens_for(shop.sessions, "after_begin")
    def select_schema(session: Session, transaction: object, connection: Connection) -> None:
        connection.exec_driver_sql(f"SET LOCAL search_path = {tenant.get()}, public")

    def sell(session: Session) -> None:
        token = tenant.set("acme")
        session.add(Sale(id=1))
        session.flush()
        tenant.reset(token)

    with shop.engine.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA acme CREATE TABLE sales (id INTEGER)")
    assert shop.reserve(sell)
    assert (shop.list_sales(), shop.list_sales("acme.sales")) == ([], [1])


# -- a second session on the connection


@pytest.mark.parametrize(
    ("commits", "is_refused", "expected"), [(False, False, []), (True, False, [1, 2]), (True, True, [])]
)
def test_second_session_must_commit(shop: Shop, commits: bool, is_refused: bool, expected: list[int]) -> None:
    def sell(session: Session) -> None:
        session.add(Sale(id=1))
        session.flush()
        with Session(bind=session.connection()) as second:
            second.add(Sale(id=2))
            second.flush()
            if commits:
                second.commit()
        if is_refused:
            raise VoteNo("sold out")

    assert shop.reserve(sell) == bool(expected)
    assert shop.list_sales() == expected


def test_savepoint_of_the_functions_session_undoes_one_write(shop: Shop) -> None:
    def sell(session: Session) -> None:
        for number in (1, 1, 2):
            with suppress(IntegrityError), session.begin_nested():
                session.execute(text(f"INSERT INTO sales VALUES ({number})"))

    assert shop.reserve(sell)
    assert shop.list_sales() == [1, 2]


# -- the lock timeout


@pytest.fixture
def holder(shop: Shop) -> Iterator[Session]:
    """A session that has locked sale 1."""
    with shop.sessions() as session:
        session.add(Sale(id=1))
        session.commit()
        session.get(Sale, 1, with_for_update=True)
        yield session


@ON_POSTGRESQL
def test_function_can_turn_the_lock_timeout_off(shop: Shop, holder: Session) -> None:
    def change(session: Session) -> None:
        assert session.scalar(text("SHOW lock_timeout")) == "250ms"
        session.execute(text("SET LOCAL lock_timeout = 0"))
        with suppress(OperationalError), session.begin_nested():
            session.execute(CHANGE_SALE)

    long_wait = (
        "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock' "
        "AND query_start < now() - interval '400 ms'"
    )
    with ThreadPoolExecutor(1) as thread, closing(holder):
        vote = thread.submit(shop.reserve, change)
        until(lambda: vote.done() or rows(shop.url, long_wait), "the function has waited for longer than the limit")
    assert vote.result()
    assert shop.list_sales() == [2]
