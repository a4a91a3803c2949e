"""Keys, steps and tasks in a SQLAlchemy session."""

from contextlib import suppress

import pytest
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError

from raftcoord import LocalProtocolError, Unavailable
from raftcoord.fastapi import AsyncSession, Session
from raftcoord.integrations.sqlalchemy.atomic import REQUEST_HAS_KEY
from tests.steps.engines import Account, async_sessions_of, engine_of, sessions_of
from tests.steps.provider import Provider, async_charge, charge, confirm, fail_once
from tests.steps.shop import SPEND, Shop

KINDS = pytest.mark.parametrize("driver", ["psycopg", "pymysql", "pymysql-on-mysql", "sqlite3"], indirect=True)


@KINDS
def test_session_run_commits_once_and_reuses_charge(shop: Shop, provider: Provider) -> None:
    stock = engine_of(shop.stock, "stock")

    def buy(session: Session) -> tuple[str]:
        session.execute(text(SPEND), bind_arguments={"bind": stock})
        session.execute(text(SPEND))
        session.after_commit(confirm, 1)
        session.publish("orders", "alice", {})
        return (session.step(charge, "visa", 500),)

    fail_once(provider.after, "charge", Unavailable("the response was lost"))
    with sessions_of(shop)() as session:
        assert session.run(buy, key="k") == session.run(buy, key="k") == ("charge-1",)
    assert (shop.run_worker(), shop.spent, provider.paid, len(provider.mails)) == ([], (1, 1), [500], 1)


@KINDS
def test_step_survives_rollback_of_savepoint_that_enlisted_home_database(shop: Shop, provider: Provider) -> None:
    with sessions_of(shop).begin() as session:
        session.step(charge, "visa", 1)
        with suppress(KeyError), session.begin_nested():
            session.execute(text(SPEND))
            session.step(charge, "visa", 2)
            session.after_commit(confirm, 1)
            raise KeyError
        session.execute(text(SPEND))
    assert (shop.run_worker(), shop.spent, provider.paid, provider.mails) == ([], (1, 0), [1], {})


@KINDS
def test_failed_flush_undoes_the_step(shop: Shop, provider: Provider) -> None:
    with pytest.raises(IntegrityError), sessions_of(shop).begin() as session:
        session.add(Account(name="alice", amount=len(session.step(charge, "visa", 1))))
    assert provider.refunded == ["charge-1"]


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
@pytest.mark.parametrize("end", ["commit", "rollback", "close"])
def test_function_cannot_end_the_transaction(shop: Shop, provider: Provider, end: str) -> None:
    def buy(session: Session) -> None:
        session.execute(text(SPEND))
        session.step(charge, "visa", 1)
        getattr(session, end)()

    with sessions_of(shop)() as session:
        with pytest.raises(LocalProtocolError, match=r"othing (was|is) committed"):
            session.run(buy, key="k")
        assert (session.run(lambda _: 2, key="k", operation="order"), shop.spent, provider.paid) == (2, (0, 0), [])


@pytest.mark.parametrize("driver", ["asyncpg", "aiomysql", "aiomysql-on-mysql", "aiosqlite"], indirect=True)
async def test_async_session_has_keys_steps_and_tasks(shop: Shop, provider: Provider) -> None:
    async def buy(session: AsyncSession) -> str:
        await session.execute(text(SPEND))
        await session.after_commit(confirm, 1)
        return await session.step(async_charge, "visa", 500)

    fail_once(provider.after, "charge", Unavailable("the response was lost"))
    async with shop.async_client() as client, async_sessions_of(shop, client)() as session:
        assert await session.run(buy, key="k") == await session.run(buy, key="k") == "charge-1"
        with pytest.raises(LocalProtocolError, match="`await` is missing"):
            async with session.begin():
                forgotten = session.after_commit(confirm, await session.step(charge, "visa", 1))
        forgotten.close()  # or the garbage collector would warn about it during a later test
    assert (provider.paid, shop.run_worker(), shop.spent, len(provider.mails)) == ([500], [], (1, 0), 1)


@KINDS
def test_undo_can_use_the_session_of_the_failed_block(shop: Shop, provider: Provider) -> None:
    with sessions_of(shop)() as session:
        provider.after["refund"] = lambda: (session.execute(text(SPEND)), session.commit())
        with suppress(KeyError), session.begin():
            session.execute(text(SPEND))
            session.step(charge, "visa", 500)
            raise KeyError
    assert (shop.spent, [job.state for job in shop.steps()]) == ((1, 0), ["undone"])


@pytest.mark.parametrize("driver", ["sqlite3"], indirect=True)
def test_step_that_queries_its_session_gets_a_warning(shop: Shop, provider: Provider) -> None:
    with sessions_of(shop).begin() as session:
        provider.hooks["charge"] = lambda: session.get(Account, "alice")
        with pytest.warns(RuntimeWarning, match="the step test-charge reads through its own transaction"):
            session.step(charge, "visa", 500)


@pytest.mark.parametrize("driver", ["asyncpg"], indirect=True)
async def test_session_txid_is_readable_before_first_query(shop: Shop) -> None:
    REQUEST_HAS_KEY.set(True)  # in this task only
    async with shop.async_client() as client, async_sessions_of(shop, client)() as session, session.begin():
        await session.execute(text(SPEND))
        assert session.txid is not None
    assert shop.spent == (1, 0)
