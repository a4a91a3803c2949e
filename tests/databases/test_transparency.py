"""Isolation levels, errors at the commit, and unfinished results. tests/judges/differential has the general test."""

import asyncio
import pickle
from collections.abc import Iterator
from contextlib import closing
from typing import Any
from uuid import uuid4

import pytest

from raftcoord import AbortCause, Aborted, AsyncClient, Client, LocalProtocolError, outbox, transactional
from raftcoord.config import Config
from raftcoord.outbox.messages import ensure_tables
from tests.databases.banks import Bank
from tests.databases.connections import SERVERS, Made, async_drivers, connected, import_or_skip, sync_drivers
from tests.judges.differential.drivers import Db, Driver

READ = "SELECT amount FROM accounts"
OTHER_LEVEL = {"postgresql": "repeatable_read", "mariadb": "Read Committed"}
"""For each server, a level that differs from its default in whether a transaction sees later commits."""


@pytest.fixture
def home(config: Config, bank: Bank) -> Iterator[Client]:
    with Client.from_config(config, resources={"bank": bank.url}, home="bank") as made:
        yield made


def sees_later_commit(connection: Any, bank: Bank) -> bool:
    cursor, found = connection.cursor(), []
    for _ in range(2):
        cursor.execute(READ)
        found.append(cursor.fetchall())
        bank.sql("UPDATE accounts SET amount = amount + 1")
    return bool(found[0] != found[1])


@pytest.mark.parametrize("driver", sync_drivers(*SERVERS), indirect=True)
@pytest.mark.parametrize("has_key", [False, True])
def test_level_applies_to_one_transaction(home: Client, driver: Made, bank: Bank, has_key: bool) -> None:
    by_default = bank.kind == "postgresql"
    with closing(driver[1](bank)) as connection:
        for level in (OTHER_LEVEL[bank.kind], None, OTHER_LEVEL[bank.kind]):

            @transactional(isolation_level=level, key=lambda: str(uuid4()) if has_key else None)
            def work(tx: Any) -> bool:
                return sees_later_commit(tx.enlist(connection, "bank"), bank)

            assert work(home) == (by_default if level is None else not by_default)
        assert sees_later_commit(connection, bank) == by_default


@pytest.mark.parametrize("driver", async_drivers(*SERVERS, always=("asyncpg", "aiomysql")), indirect=True)
async def test_level_of_asynchronous_block(config: Config, driver: Made, bank: Bank, request: Any) -> None:
    async with AsyncClient.from_config(config) as client, connected(driver, bank) as connection:
        db = Db(Driver(request.node.callspec.params["driver"], True), connection, bank)
        async with client.transaction(isolation_level=OTHER_LEVEL[bank.kind]) as tx:
            await tx.enlist(connection, "bank")
            before = await db.rows(READ)
            bank.sql("UPDATE accounts SET amount = 0")
            assert (await db.rows(READ) == before) == (bank.kind == "postgresql")


@pytest.mark.parametrize("level", ["snapshot", "SERIALIZABLE; COMMIT", 4, ""])
def test_unknown_level_is_refused(client: Client, level: Any) -> None:
    with pytest.raises(LocalProtocolError, match="isolation_level must be one of"):
        client.run(lambda tx: pytest.fail("the function was called"), isolation_level=level)


@pytest.mark.parametrize("name", ["psycopg", "psycopg2"])
def test_deferred_violation_has_both_classes_and_their_attributes(client: Client, pg: Bank, name: str) -> None:
    module = import_or_skip(name)
    pg.sql("CREATE TABLE cards (owner text REFERENCES accounts DEFERRABLE INITIALLY DEFERRED)")
    with (
        closing(module.connect(pg.url)) as connection,
        pytest.raises(module.IntegrityError) as raised,
        client.transaction() as tx,
    ):
        tx.enlist(connection, "bank").cursor().execute("INSERT INTO cards VALUES ('bob')")
    error = raised.value
    assert getattr(error, "pgcode" if name == "psycopg2" else "sqlstate") == "23503"
    assert type(error).__mro__.index(module.IntegrityError) < type(error).__mro__.index(Aborted)  # for Flask's handlers
    assert error.diag.constraint_name == "cards_owner_fkey"
    for each in (error, pickle.loads(pickle.dumps(error))):
        assert isinstance(each, Aborted)
        assert isinstance(each, module.errors.ForeignKeyViolation)
        assert (each.cause, each.branch, str(each)) == (AbortCause.REFUSED, "bank", str(error))


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_open_stream_at_the_end_of_a_block_aborts_at_once(home: Client, driver: Made, bank: Bank) -> None:
    streams = []

    def work(tx: Any) -> None:
        bank.add(tx.enlist(connection, "bank"), 1)
        streams.append(connection.cursor().stream("SELECT generate_series(1, 5)"))
        next(streams[-1])

    with closing(driver[1](bank)) as connection, pytest.raises(Aborted, match="streamed query"):
        home.run(work, key="order", timeout=60)
    assert (len(streams), bank.balance()) == (1, 100)


def test_put_keeps_the_stream_and_the_insert_id(my: Bank) -> None:
    ensure_tables(my.other)
    with closing(my.connect()) as connection:
        cursor = connection.cursor(import_or_skip("pymysql.cursors").SSCursor)
        cursor.execute("DO LAST_INSERT_ID(77)")
        cursor.execute("SELECT seq FROM seq_1_to_5")
        assert len([outbox.put(connection, "orders", "key", number) for (number,) in cursor]) == 5
        cursor.execute("SELECT LAST_INSERT_ID()")
        assert cursor.fetchall() == [(77,)]


def test_put_is_refused_during_a_stream(pg: Bank) -> None:
    ensure_tables(pg.other)
    with closing(pg.connect()) as connection:
        for _ in connection.cursor().stream("SELECT 1"):
            with pytest.raises(LocalProtocolError, match="streamed query"):
                outbox.put(connection, "orders", "key", {})


def test_put_works_in_a_pipeline(pg: Bank) -> None:
    ensure_tables(pg.other)
    with pg.connect() as connection, connection.pipeline():
        outbox.put(connection, "orders", "key", {})
    assert pg.sql("SELECT topic FROM raftcoord.rc_outbox") == [("orders",)]


async def test_tasks_can_put_on_one_connection(pg: Bank) -> None:
    ensure_tables(pg.other)
    async with await import_or_skip("psycopg").AsyncConnection.connect(pg.url) as connection:
        await asyncio.gather(*(outbox.put_async(connection, "orders", str(each), {}) for each in range(3)))
    assert pg.sql("SELECT count(*) FROM raftcoord.rc_outbox") == [(3,)]
