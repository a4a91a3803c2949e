"""A SQLite file holds one branch at a time. Other branches wait for as long as the timeout of their connection."""

import asyncio
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from queue import SimpleQueue

import pytest

from raftcoord import AsyncClient, Client, Unavailable
from raftcoord.config import Config
from raftcoord.databases.sqlite.drivers import SqliteSession
from tests.databases.banks import SqliteBank


async def test_waiting_task_does_not_block_event_loop(config: Config, other: SqliteBank) -> None:
    """The second task waits without blocking the event loop, which the first one needs to continue."""
    async with AsyncClient.from_config(config) as client:

        async def add() -> None:
            with closing(other.connect()) as connection:
                async with client.transaction(timeout=20) as tx:
                    other.add(await tx.enlist(connection, "other"), 1)
                    await asyncio.sleep(0.001)

        await asyncio.gather(*(add() for _ in range(5)))
    assert other.balance() == 105


def test_branch_waits_while_another_is_prepared(client: Client, other: SqliteBank) -> None:
    def second() -> None:
        with closing(sqlite3.connect(other.path, timeout=30)) as connection, client.transaction(timeout=30) as tx:
            other.add(tx.enlist(connection, "other"), 1)

    with closing(other.connect()) as connection:
        waiting = threading.Thread(target=second)
        with client.transaction(timeout=30) as tx:
            assert tx.txid is not None  # so that it is prepared
            other.add(tx.enlist(connection, "other"), 1)
            waiting.start()
        waiting.join()
    assert other.balance() == 102


@pytest.mark.parametrize("lock", ["BEGIN IMMEDIATE", "BEGIN EXCLUSIVE"])
def test_locked_file_raises_unavailable(client: Client, other: SqliteBank, lock: str) -> None:
    with closing(sqlite3.connect(other.path, isolation_level=None)) as holder:
        holder.execute(lock)
        calls = []

        def work(tx: object) -> None:
            calls.append(tx)
            with closing(sqlite3.connect(other.path, timeout=0.01)) as connection:
                tx.enlist(connection, "other")  # type: ignore[attr-defined]

        with pytest.raises(Unavailable, match="database is locked"):
            client.run(work, attempts=3)
        assert len(calls) == 3
        holder.execute("ROLLBACK")


def test_check_for_a_closed_connection_does_not_wait_for_a_statement() -> None:
    """It would wait with the GIL, and so stop the process if the statement calls Python, as an authorizer does."""
    long_query = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5e7) SELECT max(i) FROM n"
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as connection, ThreadPoolExecutor(1) as pool:
        session = SqliteSession(connection)
        started = SimpleQueue[str]()
        connection.set_trace_callback(started.put)  # unlike Event.set, it keeps the GIL until it has returned
        running = pool.submit(connection.execute, long_query)
        started.get(timeout=30)
        assert not session.is_closed()
        while not running.done():
            connection.interrupt()
        assert isinstance(running.exception(), sqlite3.OperationalError)
    assert session.is_closed()
