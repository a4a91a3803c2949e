"""A request of a SQLAlchemy participant leaves nothing behind for the next."""

from collections.abc import Callable
from contextlib import closing
from typing import Any

import sqlalchemy as sa
from sqlalchemy import event
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session, sessionmaker

from raftcoord._internal.env import wall_ms
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Prepare
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId, Vote
from tests.support.new_process import NewProcess

SALES = sa.Table("sales", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))


def create_engine(url: str, **options: Any) -> sa.Engine:
    return sa.create_engine(url.replace("postgresql:", "postgresql+psycopg:"), **options)


def send_two_orders(engine: sa.Engine, before_sale: Callable[[Session, int], object]) -> dict[str, list[int]]:
    """Return the orders that were accepted, and the sales in each schema."""

    class Shop(DatabaseParticipant):
        schema = (
            "CREATE SCHEMA acme",
            "CREATE TABLE sales (id INT PRIMARY KEY)",
            "CREATE TABLE acme.sales (id INT PRIMARY KEY)",
        )

        def reserve(self, session: Any, number: Any) -> None:
            before_sale(session, number)
            session.execute(SALES.insert().values(id=number))

        def confirm(self, session: Any, number: Any) -> None: ...

        def cancel(self, session: Any, number: Any) -> None: ...

    with closing(Shop("shop", SqlAlchemyDatabase(sessionmaker(engine)))) as shop:
        votes = {number: shop.run([Prepare(TxId.new(), number, wall_ms() + 60_000)])[0][1] for number in (1, 2)}
    found = {"accepted": [number for number, vote in votes.items() if vote == Vote.yes()]}
    with engine.connect() as connection:
        for schema in "public", "acme":
            found[schema] = sorted(connection.exec_driver_sql(f"SELECT id FROM {schema}.sales").scalars())
    return found


SEPARATE = {"accepted": [1, 2], "public": [2], "acme": [1]}


def translate_schema(url: str, always: bool) -> dict[str, list[int]]:
    def select_tenant(session: Session, number: int) -> None:
        if number == 1 or always:
            session.connection(execution_options={"schema_translate_map": {None: "acme" if number == 1 else "public"}})

    return send_two_orders(create_engine(url), select_tenant)


def test_schema_translate_map_ends_with_its_request(in_new_process: NewProcess, postgresql: DatabaseServer) -> None:
    assert in_new_process(translate_schema, postgresql, False) == SEPARATE
    assert in_new_process(translate_schema, postgresql, True) == SEPARATE


def set_search_path(url: str, command: str) -> dict[str, list[int]]:
    engine = create_engine(url)

    @event.listens_for(engine, "reset")
    def forget_tenant(driver: Any, record: object, state: object) -> None:
        driver.rollback()
        driver.execute("RESET ALL")
        driver.commit()

    def select_tenant(session: Session, number: int) -> None:
        if number == 1:
            session.execute(sa.text(f"{command} search_path = acme, public"))

    return send_two_orders(engine, select_tenant)


def test_reset_listener_runs_between_requests(in_new_process: NewProcess, postgresql: DatabaseServer) -> None:
    assert in_new_process(set_search_path, postgresql, "SET") == SEPARATE
    assert in_new_process(set_search_path, postgresql, "SET LOCAL") == SEPARATE


def ignore_duplicate_in_second_session(url: str, queries_first: bool) -> dict[str, list[int]]:
    def ensure_customer(session: Session, number: int) -> None:
        if queries_first:
            session.execute(SALES.select())
        with Session(session.get_bind()) as second:
            try:
                second.execute(SALES.insert().values(id=0))
                second.commit()
            except IntegrityError:
                second.rollback()

    return send_two_orders(create_engine(url), ensure_customer)


def test_order_that_a_second_session_has_rolled_back_stores_nothing(
    in_new_process: NewProcess, postgresql: DatabaseServer
) -> None:
    program = ignore_duplicate_in_second_session
    assert in_new_process(program, postgresql, False) == {"accepted": [1], "public": [0, 1], "acme": []}
    assert in_new_process(program, postgresql, True) == {"accepted": [1, 2], "public": [0, 1, 2], "acme": []}


def set_in_connect_listener(url: str, commits: bool) -> object:
    engine = create_engine(url)

    @event.listens_for(engine, "connect")
    def limit_statements(driver: Any, record: object) -> None:
        driver.execute("SET statement_timeout = '30s'")
        if commits:
            driver.commit()

    seen = []
    send_two_orders(engine, lambda session, _: seen.append(session.scalar(sa.text("SHOW statement_timeout"))))
    return seen


def test_connect_listener_can_leave_a_transaction_open(in_new_process: NewProcess, postgresql: DatabaseServer) -> None:
    assert in_new_process(set_in_connect_listener, postgresql, False) == ["30s", "30s"]
    assert in_new_process(set_in_connect_listener, postgresql, True) == ["30s", "30s"]


def count_connections_without_a_pool(url: str) -> int:
    pids = set()
    query = sa.text("SELECT pg_backend_pid()")
    send_two_orders(create_engine(url, poolclass=sa.NullPool), lambda session, _: pids.add(session.scalar(query)))
    return len(pids)


def test_null_pool_keeps_the_connection(in_new_process: NewProcess, postgresql: DatabaseServer) -> None:
    assert in_new_process(count_connections_without_a_pool, postgresql) == 1
