"""A lost connection is never reported as a mistake of the program.

Before the decision it means Aborted; after it the commit continues.
"""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftcoord import Aborted, AsyncClient, Client, Unavailable
from raftcoord.config import Config
from tests.databases.banks import Bank, PostgreSqlBank, SqliteBank
from tests.databases.connections import (
    ASYNC,
    ON_MYSQL,
    SERVERS,
    SYNC,
    Made,
    add,
    async_drivers,
    connected,
    import_or_skip,
    pg,
    sync_drivers,
)


@asynccontextmanager
async def pooled_connection(bank: Bank) -> AsyncIterator[Any]:
    """A connection from asyncpg's pool. If the pool cannot be closed normally, it is terminated."""
    pool = await import_or_skip("asyncpg").create_pool(min_size=1, max_size=1, **pg(bank))
    try:
        yield await pool.acquire()
    finally:
        pool.terminate()


class TestSynchronous:
    @pytest.fixture(params=sync_drivers(*SERVERS))
    def driver(self, request: pytest.FixtureRequest) -> Made:
        return SYNC[request.param.removesuffix(ON_MYSQL)]

    @pytest.mark.parametrize("noticed", [False, True])
    def test_disconnect_before_enlist_raises_unavailable(
        self, client: Client, driver: Made, bank: Bank, other: SqliteBank, noticed: bool
    ) -> None:
        """With ``noticed``, the driver has already raised an error on this connection."""
        connection = driver[1](bank)

        def block() -> None:
            with client.transaction() as tx:
                other.add(tx.enlist(other.connect(), "other"), -1)
                bank.end_other_sessions()
                if noticed:
                    with contextlib.suppress(Exception):
                        connection.cursor().execute("SELECT 1")
                tx.enlist(connection, "bank")

        with pytest.raises(Unavailable, match="branch 'bank'"):
            block()
        assert (bank.balance(), other.balance()) == (100, 100)

    def test_disconnect_before_prepare_is_retryable(
        self, client: Client, driver: Made, bank: Bank, other: SqliteBank
    ) -> None:
        for again in (False, True):
            connection = driver[1](bank)

            def block(connection: Any = connection, again: bool = again) -> None:
                with client.transaction() as tx:
                    other.add(tx.enlist(other.connect(), "other"), -1)
                    bank.add(tx.enlist(connection, "bank"), 1)
                    if not again:
                        bank.end_other_sessions()

            if again:
                block()
                connection.close()
            else:
                with pytest.raises(Aborted, match="Nothing was committed; try the transaction again") as raised:
                    block()
                assert raised.value.branch == "bank"
        assert (bank.balance(), other.balance()) == (101, 99)


class TestAsynchronous:
    @pytest.fixture(params=[*async_drivers(*SERVERS), "asyncpg's pool"])
    def opened(self, request: pytest.FixtureRequest) -> Any:
        return request.param

    @pytest.fixture
    def driver(self, opened: str) -> Made:
        return ASYNC[opened.partition("'")[0].removesuffix(ON_MYSQL)]

    @pytest.mark.parametrize("noticed", [False, True])
    async def test_disconnect_before_enlist_raises_unavailable(
        self, config: Config, client: Client, driver: Made, bank: Bank, opened: str, noticed: bool
    ) -> None:
        """With ``noticed``, the driver has already raised an error on this connection."""
        connect = pooled_connection(bank) if "pool" in opened else connected(driver, bank)
        async with AsyncClient.from_config(config) as asynchronous, connect as connection:

            async def block() -> None:
                async with asynchronous.transaction() as tx:
                    bank.end_other_sessions()
                    if noticed:
                        await asyncio.sleep(0.1)  # the event loop reads the server's last message
                    await tx.enlist(connection, "bank")

            with pytest.raises(Unavailable, match="branch 'bank'"):
                await block()

    @pytest.mark.parametrize("noticed", [False, True])
    async def test_disconnect_before_prepare_is_retryable(
        self, config: Config, client: Client, driver: Made, bank: Bank, other: SqliteBank, opened: str, noticed: bool
    ) -> None:
        connect = pooled_connection(bank) if "pool" in opened else connected(driver, bank)
        async with AsyncClient.from_config(config) as asynchronous, connect as connection:

            async def block() -> None:
                async with asynchronous.transaction() as tx:
                    other.add(await tx.enlist(other.connect(), "other"), -1)
                    await add(await tx.enlist(connection, "bank"), 1)
                    bank.end_other_sessions()
                    if noticed:
                        await asyncio.sleep(0.1)  # the event loop reads the server's last message

            with pytest.raises(Aborted, match="Nothing was committed; try the transaction again") as raised:
                await block()
            assert raised.value.branch == "bank"
        assert (bank.balance(), other.balance()) == (100, 100)
        assert not bank.prepared()


class TestThePoolOfAsyncpg:
    @pytest.fixture
    def driver(self) -> Made:
        return ASYNC["asyncpg"]

    async def test_stopped_server_aborts_within_timeout(
        self, config: Config, client: Client, bank: Bank, other: SqliteBank
    ) -> None:
        async with AsyncClient.from_config(config, grace=0.5) as asynchronous, pooled_connection(bank) as connection:
            stopped = bank.other_sessions()

            async def block() -> None:
                async with asynchronous.transaction(timeout=0.5) as tx:
                    await add(await tx.enlist(connection, "bank"), 1)
                    other.add(await tx.enlist(other.connect(), "other"), -1)
                    for pid in stopped:
                        os.kill(pid, signal.SIGSTOP)

            try:
                with pytest.raises(Aborted, match="Nothing was committed; try the transaction again"):
                    await block()
            finally:
                for pid in stopped:
                    os.kill(pid, signal.SIGCONT)
        assert other.balance() == 100

    @pytest.mark.parametrize("read", [False, True], ids=["alone", "decided"])
    async def test_single_branch_disconnect_aborts(
        self, config: Config, client: Client, bank: Bank, read: bool
    ) -> None:
        async with AsyncClient.from_config(config) as asynchronous, pooled_connection(bank) as connection:

            async def block() -> None:
                async with asynchronous.transaction() as tx:
                    await add(await tx.enlist(connection, "bank"), 1)
                    assert not read or tx.txid
                    bank.end_other_sessions()
                    await asyncio.sleep(0.1)

            with pytest.raises(Aborted, match="Nothing was committed; try the transaction again"):
                await block()
        assert bank.balance() == 100

    async def test_resolver_commits_branch_after_disconnect(
        self, config: Config, client: Client, bank: Bank, other: SqliteBank, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        assert isinstance(bank, PostgreSqlBank)
        async with AsyncClient.from_config(config) as asynchronous, pooled_connection(bank) as connection:
            decide = asynchronous.decide
            monkeypatch.setattr(asynchronous, "decide", then(decide, bank.end_other_sessions))
            async with asynchronous.transaction() as tx:
                await add(await tx.enlist(connection, "bank"), 1)
                other.add(await tx.enlist(other.connect(), "other"), -1)
                txid = tx.txid
        assert bank.prepared() == [txid]
        (left,) = bank.prepared_gids()
        bank.other.run(bank.dialect.commit_prepared(left))
        assert (bank.balance(), other.balance()) == (101, 99)


def then(decide: Callable[..., Awaitable[Any]], what: Callable[[], None]) -> Callable[..., Awaitable[Any]]:
    async def decided(*args: Any, **kwargs: Any) -> Any:
        outcome = await decide(*args, **kwargs)
        what()
        await asyncio.sleep(0.1)
        return outcome

    return decided
