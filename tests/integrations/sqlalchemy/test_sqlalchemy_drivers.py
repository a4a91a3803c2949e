"""Every driver that SQLAlchemy and raftcoord support: commit, abort, doubt, and the state of connections
in the pool.
"""

import asyncio
import copy
import importlib.util
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from typing import Any

import pytest
from sqlalchemy import func, select, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from raftcoord import ABORT, Aborted, Client, InDoubt, LocalProtocolError, LockLost, State, TxId
from raftcoord.config import Config
from raftcoord.databases import drivers as databases
from raftcoord.databases.fences import ensure_table
from raftcoord.integrations.sqlalchemy import AsyncSession, attach
from tests.databases.connections import nightly
from tests.databases.proxy import proxied
from tests.databases.stale_lock import StaleLock
from tests.integrations.recipes.model import Address, User
from tests.integrations.shop import AsyncHookedClient, Shop, abort_once, in_doubt, spongebob, url
from tests.integrations.world import HookedClient

MODULES = {"mysqldb": "MySQLdb", "mariadbconnector": "mariadb", "mysqlconnector": "mysql.connector"}
SYNC = [
    ("psycopg", "pymysql"),
    *nightly(("psycopg2", "pymysql"), ("pg8000", "pymysql"), ("psycopg", "mysqldb"), ("psycopg", "mariadbconnector")),
    *nightly(("psycopg", "mysqlconnector")),
]
FIRST = ("asyncpg", "asyncmy")
ASYNC = [FIRST, *nightly(("psycopg", "aiomysql"))]


def skip_unless_installed(*drivers: str) -> None:
    for driver in drivers:
        if importlib.util.find_spec(MODULES.get(driver, driver)) is None:
            pytest.skip(f"{driver} is not installed")


def count() -> Any:
    return select(func.count()).select_from(User)


# -- synchronous


@pytest.fixture(params=SYNC, ids="-".join)
def engines(request: pytest.FixtureRequest, shop: Shop) -> Any:
    skip_unless_installed(*request.param)
    return shop.engines(url(shop.ledger, request.param[0]), url(shop.orders, request.param[1]), pool_pre_ping=True)


def test_connections_are_reusable_after_any_outcome(shop: Shop, client: Client, engines: Any) -> None:
    """The pools hold one connection each, so anything that is left on it affects the next transaction."""
    make = shop.sessions(client, engines)
    for number in (1, 2):
        with make.begin() as session:
            session.add(spongebob())
        assert session.outcome.committed
        assert shop.rows() == (number, number)
    with make() as session:
        session.add(spongebob())
        session.flush()
        session.rollback()
        session.add(spongebob())
        session.flush()
        session.close()
        assert session.scalar(count()) == 2
    with suppress(ZeroDivisionError), make.begin() as session:
        session.add(spongebob())
        session.flush()
        raise ZeroDivisionError
    with make.begin() as session:
        session.add(User(name="alone"))
    assert session.outcome is None
    assert session.txid is None
    with make.begin() as session:
        session.add(spongebob())
        with suppress(ZeroDivisionError), session.begin_nested():
            session.add(spongebob())
            session.flush()
            raise ZeroDivisionError
    assert shop.rows() == (4, 3)
    assert not shop.prepared(client)
    for engine in engines:
        with engine.begin() as connection:
            assert connection.scalar(text("SELECT 1")) == 1


def test_session_is_reusable_after_abort(shop: Shop, astray: HookedClient, engines: Any) -> None:
    with shop.sessions(astray, engines)() as session:
        session.add(spongebob())
        abort_once(astray)
        with pytest.raises(Aborted):
            session.commit()
        assert not session.outcome.committed
        assert not shop.prepared(astray)
        session.add(spongebob())
        session.commit()
    assert shop.rows() == (1, 1)


def test_resolver_finishes_in_doubt_transaction(shop: Shop, astray: HookedClient, engines: Any) -> None:
    with shop.sessions(astray, engines)() as session:
        session.add(spongebob())
        astray.after = in_doubt
        with pytest.raises(InDoubt) as caught:
            session.commit()
        assert caught.value.txid == session.txid
        del astray.after
        assert shop.prepared(astray) == [session.txid] * 2
        shop.resolve(astray)
        assert shop.rows() == (1, 1)
        session.add(spongebob())
        session.commit()
    assert shop.rows() == (2, 2)


# -- asynchronous


@asynccontextmanager
async def asynchronous(
    shop: Shop, config: Config, drivers: tuple[str, str], **options: Any
) -> AsyncIterator[tuple[AsyncHookedClient, Any]]:
    skip_unless_installed(*drivers)
    engines = [
        attach(create_async_engine(url(bank, driver), pool_size=1, max_overflow=0, pool_timeout=5, **options), name)
        for bank, driver, name in zip(shop.all(), drivers, ("ledger", "orders"), strict=True)
    ]
    async with AsyncHookedClient.from_config(config) as client:
        binds = {User: engines[0], Address: engines[1]}
        yield client, async_sessionmaker(class_=AsyncSession, client=client, timeout=60, binds=binds)
    for engine in engines:
        await engine.dispose()


@pytest.mark.parametrize("drivers", ASYNC, ids="-".join)
async def test_async_connections_are_reusable_after_any_outcome(
    shop: Shop, config: Config, client: Client, drivers: tuple[str, str]
) -> None:
    async with asynchronous(shop, config, drivers, pool_pre_ping=True) as (_, make):
        for number in (1, 2):
            async with make.begin() as session:
                session.add(spongebob())
            assert session.outcome.committed
            assert shop.rows() == (number, number)
        async with make() as session:
            session.add(spongebob())
            await session.flush()
            await session.rollback()
            session.add(spongebob())
            await session.flush()
            await session.close()
            assert await session.scalar(count()) == 2
        with suppress(ZeroDivisionError):
            async with make.begin() as session:
                session.add(spongebob())
                await session.flush()
                raise ZeroDivisionError
        async with make.begin() as session:
            session.add(User(name="alone"))
        assert session.outcome is None
        assert session.txid is None
        async with make.begin() as session:
            session.add(User(name="known"))
            await session.flush()
            txid = session.txid
        assert client.resolve(txid).state is State.COMMITTED
        async with make.begin() as session:
            session.add(spongebob())
            with suppress(ZeroDivisionError):
                async with session.begin_nested():
                    session.add(spongebob())
                    await session.flush()
                    raise ZeroDivisionError
        assert shop.rows() == (5, 3)
        assert not shop.prepared(client)


@pytest.mark.parametrize("drivers", ASYNC, ids="-".join)
async def test_cancel_during_decision_leaves_branches_to_resolver(
    shop: Shop, config: Config, client: Client, drivers: tuple[str, str]
) -> None:
    """COMMIT was proposed, so nothing may be rolled back, and no connection may keep the branch from the resolver."""
    decided = asyncio.Event()

    async def linger(txid: TxId) -> None:
        decided.set()
        await asyncio.Event().wait()

    async with asynchronous(shop, config, drivers) as (astray, make):
        astray.after = linger

        async def sign_up() -> None:
            async with make() as session:
                session.add(spongebob())
                await session.commit()

        task = asyncio.create_task(sign_up())
        await decided.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        del astray.after
        shop.resolve(client)
        assert shop.rows() == (1, 1)
        async with make.begin() as session:
            session.add(spongebob())
    assert shop.rows() == (2, 2)


async def test_concurrent_statement_aborts_and_keeps_pool_clean(shop: Shop, config: Config) -> None:
    """asyncmy lets both tasks read from the connection."""
    async with asynchronous(shop, config, ("asyncpg", "asyncmy")) as (_, make):
        async with make() as session:
            session.add(spongebob())
            await session.flush()
            there = await session.connection(bind_arguments={"mapper": Address})
            sleeping = asyncio.create_task(there.execute(text("SELECT SLEEP(0.3)")))
            await asyncio.sleep(0.1)
            with pytest.raises(Aborted, match="another task is reading from this connection"):
                await session.commit()
            sleeping.cancel()
            await asyncio.wait([sleeping])
        async with make.begin() as session:
            session.add(spongebob())
    assert shop.rows() == (1, 1)


@pytest.mark.parametrize("silent", ["ledger", "orders"])
@pytest.mark.parametrize("drivers", ASYNC, ids="-".join)
async def test_prepare_timeout_aborts(shop: Shop, config: Config, drivers: tuple[str, str], silent: str) -> None:
    """Without a limit, commit() would wait for as long as the server's host is gone."""
    with proxied(getattr(shop, silent)) as (behind, proxy):
        there = copy.copy(shop)
        setattr(there, silent, behind)
        async with asynchronous(there, config, drivers) as (client, make), make(timeout=1) as session:
            client.grace = 0.3
            session.add(spongebob())
            await session.flush()
            proxy.silence()
            with pytest.raises(Aborted, match="did not answer within") as raised:
                await session.commit()
    assert raised.value.branch == silent
    assert shop.rows() == (0, 0)


@pytest.mark.parametrize("drivers", ASYNC, ids="-".join)
async def test_resolver_commits_after_disconnect(
    shop: Shop, config: Config, client: Client, drivers: tuple[str, str]
) -> None:
    async def lose(txid: TxId) -> None:
        shop.cut(0)
        shop.cut(1)

    async with asynchronous(shop, config, drivers) as (astray, make):
        astray.after = lose
        async with make.begin() as session:
            session.add(spongebob())
        del astray.after
        assert session.outcome.committed
        shop.resolve(client)
        assert shop.rows() == (1, 1)
        async with make.begin() as session:
            session.add(spongebob())
    assert shop.rows() == (2, 2)


@pytest.mark.parametrize("drivers", ASYNC, ids="-".join)
@pytest.mark.parametrize("side", [0, 1])
async def test_async_autocommit_is_refused(shop: Shop, config: Config, drivers: tuple[str, str], side: int) -> None:
    async with asynchronous(shop, config, drivers) as (_, make):
        switched = dict(make.kw["binds"])
        model = (User, Address)[side]
        switched[model] = switched[model].execution_options(isolation_level="AUTOCOMMIT")
        make.configure(binds=switched)
        async with make() as session:
            session.add(spongebob())
            with pytest.raises(LocalProtocolError, match="autocommit"):
                await session.commit()
    assert shop.rows() == (0, 0)


async def test_sync_async_client_mismatch_is_rejected(shop: Shop, config: Config, client: Client) -> None:
    async with asynchronous(shop, config, FIRST) as (astray, make):
        make.configure(client=client)
        async with make() as session:
            with pytest.raises(LocalProtocolError, match="both be synchronous"):
                await session.scalar(count())
        with shop.sessions(astray)() as session, pytest.raises(LocalProtocolError, match="both be synchronous"):
            session.scalar(count())


@pytest.mark.parametrize("drivers", ASYNC, ids="-".join)
async def test_async_session_handles_abort_and_in_doubt(
    shop: Shop, config: Config, client: Client, drivers: tuple[str, str]
) -> None:
    async def abort(txid: TxId) -> None:
        client.decide(txid, ABORT)

    async def doubt(txid: TxId) -> None:
        in_doubt(txid)

    async with asynchronous(shop, config, drivers) as (astray, make), make() as session:
        session.add(spongebob())
        astray.before = abort
        with pytest.raises(Aborted):
            await session.commit()
        del astray.before
        assert not shop.prepared(client)
        session.add(spongebob())
        astray.after = doubt
        with pytest.raises(InDoubt):
            await session.commit()
        del astray.after
        assert shop.prepared(client) == [session.txid] * 2
        shop.resolve(client)
        assert shop.rows() == (1, 1)
        session.add(spongebob())
        await session.commit()
    assert shop.rows() == (2, 2)


async def test_async_session_supports_fences(shop: Shop, config: Config, client: Client) -> None:
    for bank in shop.all():
        with closing(databases.connect(bank.url)) as session:
            ensure_table(session)
    async with asynchronous(shop, config, FIRST) as (own, make):
        async with own.lock("sponge") as lock, make.begin() as session:
            await session.fence("orders", lock)
            session.add(spongebob())
        assert session.outcome.committed
        late = StaleLock(lock.names, 1)
        with pytest.raises(LockLost):
            async with make.begin() as session:
                await session.fence("orders", late)
    assert shop.rows() == (1, 1)
