"""``with tx.savepoint():`` over all kinds of databases and drivers: a rollback undoes the work in every branch."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Aborted, AsyncClient, Client, LocalProtocolError
from raftcoord.config import Config
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.databases.connections import Made, add, async_drivers, connected, sync_drivers


@pytest.fixture
def cache(tmp_path: Path) -> SqliteBank:
    return SqliteBank(tmp_path / "cache.db")


@pytest.mark.parametrize("driver", sync_drivers(), indirect=True)
def test_savepoint_rolls_back_only_inner_work(client: Client, bank: Bank, cache: SqliteBank, driver: Made) -> None:
    """Even in PostgreSQL, where a failed statement fails the whole transaction.

    ``cache`` is enlisted inside a savepoint.
    """
    connection, other = driver[1](bank), cache.connect()
    with client.transaction() as tx:
        ours = tx.enlist(connection, "bank")
        asyncio.run(add(ours, 1))
        with contextlib.suppress(Exception), tx.savepoint():
            theirs = tx.enlist(other, "cache")
            asyncio.run(add(theirs, 10))
            asyncio.run(add(ours, 10))
            ours.cursor().execute("SELECT nonsense")
        with tx.savepoint():
            asyncio.run(add(theirs, 100))
            with contextlib.suppress(ZeroDivisionError), tx.savepoint():
                asyncio.run(add(ours, 1000))
                raise ZeroDivisionError
    connection.close()
    assert (bank.balance(), cache.balance()) == (101, 200)


@pytest.mark.parametrize("driver", async_drivers(), indirect=True)
async def test_async_savepoint_rolls_back_only_inner_work(
    config: Config, client: Client, bank: Bank, cache: SqliteBank, driver: Made
) -> None:
    async with (
        AsyncClient.from_config(config) as asynchronous,
        connected(driver, bank) as connection,
        asynchronous.transaction() as tx,
    ):
        ours = await tx.enlist(connection, "bank")
        await add(ours, 1)
        with contextlib.suppress(ZeroDivisionError):
            async with tx.savepoint():
                theirs = await tx.enlist(cache.connect(), "cache")
                await add(theirs, 10)
                await add(ours, 10)
                raise ZeroDivisionError
        async with tx.savepoint():
            await add(theirs, 100)
    assert (bank.balance(), cache.balance()) == (101, 200)


def test_failed_savepoint_rollback_aborts_transaction(client: Client, pg: PostgreSqlBank, my: MariaDbBank) -> None:
    def block(tx: Any) -> None:
        with tx:
            ledger, orders = tx.enlist(pg.connect(), "ledger"), tx.enlist(my.connect(), "orders")
            with contextlib.suppress(ZeroDivisionError), tx.savepoint():
                pg.add(ledger, 1)
                my.add(orders, 1)
                my.sql(f"KILL {orders.thread_id()}")
                raise ZeroDivisionError
            pg.add(ledger, 1)

    with pytest.raises(Aborted) as caught:
        block(client.transaction())
    assert caught.value.branch == "orders"
    assert (pg.balance(), my.balance()) == (100, 100)


@pytest.mark.parametrize("goes_on", [False, True])
def test_interrupted_savepoint_aborts_transaction(
    client: Client, pg: PostgreSqlBank, my: MariaDbBank, monkeypatch: pytest.MonkeyPatch, goes_on: bool
) -> None:
    """The program may catch Ctrl-C during the rollback, and continue."""

    def block(tx: Any) -> None:
        run = tx._io.run

        def interrupted(session: Any, steps: Any) -> Any:
            if session.branch == "orders":
                raise KeyboardInterrupt
            return run(session, steps)

        with tx:
            for bank, name in ((pg, "ledger"), (my, "orders")):
                bank.add(tx.enlist(bank.connect(), name), 1)
            with contextlib.suppress(KeyboardInterrupt), tx.savepoint():
                monkeypatch.setattr(tx._io, "run", interrupted)
                raise ZeroDivisionError
            monkeypatch.undo()
            if goes_on:
                with tx.savepoint():  # it succeeds, but does not repair the interrupted one
                    pass

    with pytest.raises(Aborted, match="a savepoint operation was interrupted"):
        block(client.transaction())
    assert (pg.balance(), my.balance()) == (100, 100)


def test_savepoint_needs_open_block(client: Client) -> None:
    tx = client.transaction()
    with pytest.raises(LocalProtocolError, match="inside the block"), tx.savepoint():
        raise AssertionError
    with tx:
        pass
    with pytest.raises(LocalProtocolError, match="inside the block"), tx.savepoint():
        raise AssertionError
