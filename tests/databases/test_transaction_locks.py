"""``client.transaction(locks=...)``: the locks are held from the beginning of the block until the databases
have committed.
"""

import asyncio
import contextlib
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from raftcoord import Aborted, AsyncClient, Client, NotLocked, Unavailable
from raftcoord.config import Config
from raftcoord.core.tables.lost_range import LostRange
from tests.databases.banks import Bank, SqliteBank
from tests.databases.connections import ASYNC, SYNC, Made, add
from tests.databases.nodes import running
from tests.support.until import async_until, until

DIES = """
import os, signal, sys
from raftcoord import Client
with Client.from_config(sys.argv[1], name="dies") as client, client.transaction(locks=["order"], timeout=4):
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.fixture(params=["psycopg", "sqlite3"])
def driver(request: pytest.FixtureRequest) -> Made:
    """The driver that the ``bank`` fixture uses."""
    made: Made = {**ASYNC, **SYNC}[request.param]
    return made


def is_free(client: Client, timeout: float = 0.1) -> bool:
    """Return whether another thread can take the lock."""

    def take() -> bool:
        try:
            with client.lock("order", timeout=timeout):
                return True
        except NotLocked:
            return False

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(take).result()


def test_lock_is_held_only_during_block(client: Client, bank: Bank, other: SqliteBank, driver: Made) -> None:
    before = bank.balance(), other.balance()
    with contextlib.closing(driver[1](bank)) as first, contextlib.closing(other.connect()) as second:
        for _ in range(2):
            with client.transaction(locks=["order"]) as tx:
                asyncio.run(add(tx.enlist(first, "bank"), 1))
                asyncio.run(add(tx.enlist(second, "other"), 1))
                assert not is_free(client)
            assert tx.outcome is not None
            assert tx.outcome.committed
        with contextlib.suppress(ZeroDivisionError), client.transaction(locks=["order"]) as tx:
            asyncio.run(add(tx.enlist(first, "bank"), 1 // 0))
        assert is_free(client)
    assert (bank.balance(), other.balance()) == (before[0] + 2, before[1] + 2)


def test_suspended_client_loses_lock_and_aborts(client: Client, bank: Bank, driver: Made) -> None:
    """It needs no fence: the transaction is aborted before another one gets the lock."""
    before = bank.balance()
    with contextlib.closing(driver[1](bank)) as connection:
        aborted = pytest.raises(Aborted)
        with aborted, client.transaction(locks=["order"], timeout=0.5) as tx:
            asyncio.run(add(tx.enlist(connection, "bank"), 1))
            assert is_free(client, timeout=20)
            assert "its time was up while it held locks" in client.status(str(tx.txid)).reason
    assert bank.balance() == before


@pytest.mark.slow("waits until the time of a transaction is up")
def test_dead_client_lock_is_released_after_timeout(client: Client, config: Config) -> None:
    subprocess.run([sys.executable, "-c", DIES, str(config.path)], check=False)
    assert not is_free(client)
    assert is_free(client, timeout=20)


async def test_recovering_cluster_is_not_reported_as_lock_conflict() -> None:
    """The error must not claim that another client has the lock."""
    with running(LostRange(1, 0, int(time.time() * 1000) + 60_000)) as nodes:
        refused = "just recovered and will accept new transactions in"

        def is_said() -> bool:
            """A busy node may not respond in time. That is Unavailable too."""
            with pytest.raises(Unavailable) as raised, nodes.client.transaction(locks=["order"]):
                pass
            return refused in str(raised.value)

        async def is_said_to_tasks() -> bool:
            with pytest.raises(Unavailable) as raised:
                async with client.transaction(locks=["order"]):
                    pass
            return refused in str(raised.value)

        until(is_said)
        async with AsyncClient.from_addresses(nodes.addresses) as client:
            await async_until(is_said_to_tasks)


async def test_async_transaction_locks_are_exclusive(config: Config) -> None:
    async with AsyncClient.from_config(config) as client:
        inside: list[Any] = []

        async def work() -> None:
            async with client.transaction(locks=["order"], timeout=60):
                inside.append(1)
                await asyncio.sleep(0.01)
                assert len(inside) == 1
                inside.pop()

        await asyncio.gather(*(work() for _ in range(5)))
