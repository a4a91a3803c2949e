"""SQLAlchemy's own session, whose databases commit one at a time."""

import asyncio
from contextlib import closing, suppress
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession

import raftcoord
from raftcoord import LocalProtocolError
from raftcoord.integrations.shared.tasks import get_home
from raftcoord.integrations.sqlalchemy import after_commit, attach
from raftcoord.steps.jobs.runner import StepWorker
from tests.steps.engines import Account, plain_engine_of
from tests.steps.shop import SPEND, Shop

KINDS = pytest.mark.parametrize("driver", ["psycopg", "pymysql", "sqlite3"], indirect=True)
READ = sa.text("SELECT amount FROM accounts")
ran: list[str] = []


@raftcoord.task(name="separate-commits-note")
def note(key: str) -> None:
    ran.append(key)


@KINDS
@pytest.mark.parametrize("is_async", [False, True])
def test_attached_engines_are_refused_only_if_both_are_written(shop: Shop, is_async: bool) -> None:
    orders = attach(plain_engine_of(shop.orders, is_async=is_async), "orders")
    stock = attach(plain_engine_of(shop.stock, is_async=is_async), "stock")
    before = shop.orders.balance(), shop.stock.balance()

    def work(session: orm.Session) -> None:
        session.execute(sa.text(SPEND))
        session.add(Account(name="flushed late"))
        with pytest.raises(LocalProtocolError, match="orders and stock separately"):
            session.commit()
        session.rollback()
        assert (shop.orders.balance(), shop.stock.balance(), session.get(Account, "flushed late")) == (*before, None)
        session.execute(sa.text(SPEND))
        session.commit()

    async def work_in_loop() -> None:
        async with AsyncSession(stock, binds={Account: orders}) as session:
            await session.run_sync(work)

    if is_async:
        asyncio.run(work_in_loop())
    else:
        with orm.Session(stock, binds={Account: orders}) as session:
            work(session)
    assert shop.stock.balance() == before[1] - 1


@KINDS
def test_shared_engines_commit_separately(shop: Shop) -> None:
    before = shop.orders.balance(), shop.stock.balance()
    with orm.Session() as session, session.begin():
        for name, bank in (("orders", shop.orders), ("stock", shop.stock)):
            session.execute(sa.text(SPEND), bind_arguments={"bind": attach(plain_engine_of(bank), name, shared=True)})
    assert (shop.orders.balance(), shop.stock.balance()) == (before[0] - 1, before[1] - 1)


@KINDS
def test_task_does_not_run_without_write_to_other_database(shop: Shop) -> None:
    ran.clear()
    home, other = (shop.stock, shop.orders)
    client = shop.new_client(resources={"stock": home.url})
    session = orm.Session(plain_engine_of(home), binds={Account: (engine := plain_engine_of(other))})
    before = other.balance()

    def spend() -> None:
        session.execute(sa.text(SPEND), bind_arguments={"bind": engine})

    def fail(_: Any) -> None:
        raise engine.dialect.loaded_dbapi.OperationalError("the commit has failed")

    with closing(session):
        with session.begin():
            session.get(Account, "alice")
            after_commit(client, session, note)
        with session.begin():
            spend()
            with session.begin_nested() as savepoint:
                after_commit(client, session, note)
                savepoint.rollback()
        engine.dialect.do_commit = fail
        after_commit(client, session, note)
        spend()
        with pytest.raises(sa.exc.OperationalError if other.kind == "mariadb" else LocalProtocolError):
            session.commit()
    assert (StepWorker(get_home(client)).run_pending(), len(ran), other.balance()) == ([], 1, before - 1)


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_lock_or_failed_read_beside_task_is_not_a_write(shop: Shop) -> None:
    ran.clear()
    client = shop.new_client(resources={"stock": shop.stock.url})
    with plain_engine_of(shop.orders).connect() as other, orm.Session(plain_engine_of(shop.stock)) as session:

        def commit_after(sql: str) -> None:
            with session.begin():
                with suppress(sa.exc.DataError):
                    session.execute(sa.text(sql), bind_arguments={"bind": other})
                after_commit(client, session, note)

        for sql in ("SELECT * FROM accounts FOR UPDATE", "LOCK TABLE accounts", "SELECT 1 / 0"):
            commit_after(sql)
        for sql in (SPEND, "TRUNCATE accounts", "DROP TABLE accounts"):
            with pytest.raises(LocalProtocolError, match="second database"):
                commit_after(sql)
            other.rollback()
        assert not other.dispatch.commit
    assert (StepWorker(get_home(client)).run_pending(), len(ran)) == ([], 3)


def test_unrelated_connections_get_no_listeners() -> None:
    with orm.Session() as session:
        connections = [session.connection({"bind": sa.create_engine("sqlite://", poolclass=sa.NullPool)}) for _ in "ab"]
        assert not any(each.dispatch.commit for each in connections)
