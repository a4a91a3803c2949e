"""The outbox with every driver, and with SQLAlchemy and Django."""

import asyncio
import sqlite3
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

import raftcoord.testing
from raftcoord import LocalProtocolError
from raftcoord.databases import registry
from raftcoord.databases.database import Driver
from raftcoord.databases.protocols import Statement
from raftcoord.django.sqlite import RecordedConnection
from raftcoord.integrations import sqlalchemy as atomic_session
from raftcoord.integrations.sqlalchemy import attach
from raftcoord.limits import OutboxBounds
from raftcoord.outbox import is_new, is_new_async, messages, put, put_async
from raftcoord.outbox.inbox import ensure_inbox
from raftcoord.outbox.messages import ensure_tables
from tests.outbox.programs import made
from tests.outbox.targets import speaking

DRIVERS = [driver for database in registry.DATABASES for driver in database.drivers]
DRIVERS += [replace(each, kind="mysql", name=f"{each.name}-on-mysql") for each in DRIVERS if each.kind == "mariadb"]
SYNCHRONOUS = [driver for driver in DRIVERS if not driver.asynchronous]
ASYNCHRONOUS = [driver for driver in DRIVERS if driver.asynchronous]
BY_DEFAULT = ("sqlite3", "psycopg", "pymysql", "asyncpg", "aiomysql-on-mysql")


def parameters(drivers: list[Driver]) -> list[Any]:
    """Return the drivers for a test. One of each kind of database runs by default, the others run nightly."""
    return [
        pytest.param(driver, id=driver.name, marks=() if driver.name in BY_DEFAULT else pytest.mark.nightly)
        for driver in drivers
    ]


def installed(driver: Driver) -> Driver:
    if not driver.installed:
        pytest.skip(f"NOT TESTED: the driver {driver.display_name}, which is not installed")
    return driver


def bodies(session: Any) -> list[str]:
    found = session.execute(Statement(f"SELECT body FROM {messages.find_outbox_table(session)}", reads=True))
    return [str(body) for (body,) in found.rows]


@pytest.mark.parametrize("driver", parameters(SYNCHRONOUS))
def test_put_is_transactional(driver: Driver, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, driver.kind, tmp_path)
    with speaking(url) as other, closing(installed(driver).connect(url)) as connection:
        put(connection, "orders", "alice", 1)
        connection.rollback()
        put(connection, "orders", "alice", 2)
        assert bodies(other) == []
        connection.commit()
        assert bodies(other) == ["2"]


@pytest.mark.parametrize("driver", parameters(SYNCHRONOUS))
def test_is_new_is_true_until_commit(driver: Driver, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, driver.kind, tmp_path)
    with speaking(url) as other, closing(installed(driver).connect(url)) as connection:
        ensure_inbox(other)
        found = []
        for end in (connection.rollback, connection.commit, connection.commit):
            found.append(is_new(connection, "mailer", "m 1'"))
            end()
        assert found == [True, True, False]


@pytest.mark.parametrize("driver", parameters(ASYNCHRONOUS))
def test_is_new_async_detects_duplicate(driver: Driver, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, driver.kind, tmp_path)

    async def consume() -> list[bool]:
        connection = await installed(driver).connect(url)
        found = []
        for _ in range(2):
            if driver.name == "asyncpg":
                async with connection.transaction():
                    found.append(await is_new_async(connection, "mailer", "m1"))
            else:
                found.append(await is_new_async(connection, "mailer", "m1"))
                await connection.commit()
        closed = connection.close()
        if asyncio.iscoroutine(closed):
            await closed
        return found

    with speaking(url) as other:
        ensure_inbox(other)
        assert asyncio.run(consume()) == [True, False]


@pytest.mark.parametrize("mode", ["ORACLE", "ANSI_QUOTES,NO_BACKSLASH_ESCAPES,PIPES_AS_CONCAT"])
def test_put_works_with_other_mariadb_sql_modes(mode: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, "mariadb", tmp_path)
    driver = next(driver for driver in SYNCHRONOUS if driver.name == "pymysql")
    with speaking(url) as other, closing(driver.connect(url)) as connection:
        connection.cursor().execute(f"SET SESSION sql_mode = '{mode}'")
        put(connection, "orders", "alice", "it's")
        connection.commit()
        assert bodies(other) == ['"it\'s"']


@pytest.mark.parametrize("driver", parameters(ASYNCHRONOUS))
def test_message_can_be_written_asynchronously(driver: Driver, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, driver.kind, tmp_path)

    async def write() -> None:
        connection = await installed(driver).connect(url)
        if driver.name == "asyncpg":
            with pytest.raises(LocalProtocolError, match="is in autocommit mode with no open transaction"):
                await put_async(connection, "orders", "alice", 0)
            async with connection.transaction():
                await put_async(connection, "orders", "alice", 2)
            await connection.close()
            return
        await put_async(connection, "orders", "alice", 1)
        await connection.rollback()
        await put_async(connection, "orders", "alice", 2)
        await connection.commit()
        closed = connection.close()
        if asyncio.iscoroutine(closed):
            await closed

    with speaking(url) as other:
        asyncio.run(write())
        assert bodies(other) == ["2"]


@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
def test_put_works_with_sqlalchemy(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, kind, tmp_path)
    engine = create_engine(url.replace("postgresql://", "postgresql+psycopg://"))
    with speaking(url) as other:
        for ends_well in (False, True):
            with Session(engine) as session:
                session.execute(text("SELECT 1"))
                put(session.connection().connection.dbapi_connection, "orders", "alice", ends_well)
                if ends_well:
                    session.commit()
        assert bodies(other) == ["true"]
    engine.dispose()


def test_put_works_in_distributed_sqlalchemy_transaction(tmp_path: Path) -> None:
    """With SQLite, the branch does not use driver_connection, and a message on that connection aborts the
    transaction.
    """
    for name in ("ledger", "orders"):
        (tmp_path / name).touch()
    urls = {name: f"sqlite:///{tmp_path}/{name}" for name in ("ledger", "orders")}
    with (
        raftcoord.testing.cluster(resources=urls) as cluster,
        cluster.client() as client,
        speaking(urls["ledger"]) as other,
        speaking(urls["orders"]) as another,
    ):
        engines = [attach(create_engine(url), name) for name, url in urls.items()]
        with atomic_session.Session(client=client) as session:
            for engine in engines:
                put(
                    session.connection(bind_arguments={"bind": engine}).connection.dbapi_connection,
                    "orders",
                    "alice",
                    1,
                )
            session.commit()
            assert session.outcome is not None
        assert bodies(other) == bodies(another) == ["1"]
        for engine in engines:
            engine.dispose()


DJANGO = """
import sys
import django
from django.conf import settings
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}})
django.setup()
from django.db import connection, transaction
import raftcoord.testing
from raftcoord import LocalProtocolError
from raftcoord.outbox import put
connection.ensure_connection()
try:
    put(connection.connection, "orders", "alice", "outside")
except LocalProtocolError as error:
    assert "no open transaction" in str(error)
try:
    with transaction.atomic():
        put(connection.connection, "orders", "alice", "no")
        put(connection, "orders", "alice", "no")
        1 / 0
except ZeroDivisionError:
    pass
with transaction.atomic():
    put(connection.connection, "orders", "alice", "yes")
"""


def test_put_works_with_django(tmp_path: Path) -> None:
    (tmp_path / "shop.db").touch()
    with speaking(f"sqlite:///{tmp_path}/shop.db") as other:
        subprocess.run([sys.executable, "-c", DJANGO, str(tmp_path / "shop.db")], check=True, timeout=60)
        assert bodies(other) == ['"yes"']


@pytest.mark.parametrize("kind", ["postgresql", "mariadb"])
def test_unused_keys_are_deleted(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, kind, tmp_path)
    driver = next(driver for driver in SYNCHRONOUS if driver.kind == kind)
    with speaking(url) as other, closing(driver.connect(url)) as connection:
        for key in ("old", "new"):
            put(connection, "orders", key, 1)
            connection.commit()
        put(connection, "orders", "new", 2)  # the transaction is still open
        messages.prune_keys(other, "orders", OutboxBounds(key_kept_ms=-1000))
        left = Statement(f"SELECT message_key FROM {messages.find_outbox_table(other)}_keys", reads=True)
        assert other.execute(left).rows == [("new",)]
        connection.commit()
        ensure_tables(other)


def test_put_works_in_distributed_django_transaction(tmp_path: Path) -> None:
    """In a distributed transaction, Django uses a proxy for the connection."""
    for name in ("ledger", "orders"):
        (tmp_path / name).touch()
    urls = {name: f"sqlite:///{tmp_path}/{name}" for name in ("ledger", "orders")}
    with (
        raftcoord.testing.cluster(resources=urls) as cluster,
        cluster.client() as client,
        speaking(urls["ledger"]) as other,
        closing(sqlite3.connect(tmp_path / "ledger")) as connection,
    ):
        with client.transaction() as tx:
            put(RecordedConnection(tx.enlist(connection, "ledger")), "orders", "alice", "100 %s")
        assert bodies(other) == ['"100 %s"']
