"""PostgreSQL behind PgBouncer in transaction mode, which may use another server session for each transaction."""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import asyncpg
import pg8000.dbapi
import psycopg
import psycopg2
import pytest

from raftcoord import AsyncClient, Client, TxId
from raftcoord.config import Config
from raftcoord.databases import drivers, gid
from raftcoord.databases.protocols import BranchStatus
from raftcoord.limits import OutboxBounds
from raftcoord.outbox import OutboxMessage, OutboxRelay, put
from raftcoord.outbox.messages import ensure_tables
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import CLUSTER, PostgreSqlBank, SqliteBank
from tests.databases.pooler import SESSIONS, Pooler
from tests.databases.proxy import Proxy
from tests.support.until import until

PROGRAMS = 4


@pytest.fixture(scope="module")
def pooler(postgresql: DatabaseServer) -> Iterator[Pooler]:
    made = Pooler(postgresql)
    with psycopg.connect(postgresql.url(), autocommit=True) as admin:
        for sql in (
            "CREATE ROLE pooled_app LOGIN",
            "CREATE ROLE pooled_owner",
            "GRANT pooled_owner TO pooled_app",
            "ALTER ROLE pooled_app SET role = 'pooled_owner'",
        ):
            admin.execute(sql)
    until(made.is_ready, "a connection through PgBouncer")
    yield made
    made.close()


@pytest.fixture
def url(pg: PostgreSqlBank, pooler: Pooler) -> str:
    """The bank's URL through the pooler, for a user whose sessions start with another role."""
    pg.sql("GRANT SELECT, UPDATE ON accounts TO pooled_owner")
    return pooler.url(pg.database, "pooled_app")


def by_parts(url: str) -> dict[str, Any]:
    given = psycopg.conninfo.conninfo_to_dict(url)
    return {"host": given["host"], "port": int(given["port"]), "user": given["user"], "database": given["dbname"]}


CONNECT: dict[str, Callable[[str], Any]] = {
    "psycopg": lambda url: psycopg.connect(url, prepare_threshold=None),
    "psycopg2": psycopg2.connect,
    "pg8000": lambda url: pg8000.dbapi.connect(**by_parts(url)),
}


@pytest.mark.parametrize("driver", CONNECT)
def test_commit_through_pooler_keeps_session_role(
    driver: str, url: str, client: Client, pg: PostgreSqlBank, tmp_path: Path
) -> None:
    """All programs share the server's sessions, so none may have another role afterwards."""

    def work(number: int) -> None:
        other = SqliteBank(tmp_path / f"{number}.db")
        with contextlib.closing(CONNECT[driver](url)) as connection:
            for _ in range(4):
                with client.transaction(timeout=20) as tx:
                    ours = tx.enlist(connection, "bank")
                    ours.cursor().execute("SET LOCAL lock_timeout = '10s'")
                    pg.add(ours, 1)
                    other.add(tx.enlist(other.connect(), "other"), 1)
        other.close()

    threads = [threading.Thread(target=work, args=(number,)) for number in range(PROGRAMS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert pg.balance() == 100 + 4 * PROGRAMS
    assert not pg.prepared()
    with contextlib.ExitStack() as opened:
        each = [opened.enter_context(psycopg.connect(url)) for _ in range(SESSIONS)]
        assert {one.execute("SELECT current_user").fetchone() for one in each} == {("pooled_owner",)}


def test_asyncpg_commits_through_pooler(url: str, config: Config, pg: PostgreSqlBank, tmp_path: Path) -> None:
    async def work(client: AsyncClient, number: int) -> None:
        other = SqliteBank(tmp_path / f"{number}.db")
        connection = await asyncpg.connect(url, statement_cache_size=0)
        for _ in range(4):
            async with client.transaction(timeout=20) as tx:
                ours = await tx.enlist(connection, "bank")
                await ours.execute("UPDATE accounts SET amount = amount + 1 WHERE name = 'alice'")
                other.add(await tx.enlist(other.connect(), "other"), 1)
        await connection.close()
        other.close()

    async def together() -> None:
        async with AsyncClient.from_config(config) as client:
            await asyncio.gather(*(work(client, number) for number in range(PROGRAMS)))

    asyncio.run(together())
    assert pg.balance() == 100 + 4 * PROGRAMS


def test_resolver_finishes_branches_through_pooler(url: str, pg: PostgreSqlBank) -> None:
    made = gid.make(CLUSTER, TxId.new(), "bank")
    with contextlib.closing(drivers.session(CONNECT["psycopg"](url), made.branch)) as session:
        session.run(pg.dialect.begin(made, checked=True))
        pg.add(session.connection, 1)
        session.run(pg.dialect.prepare(made, marks=True))
    with contextlib.closing(drivers.connect(url)) as resolver:
        assert [each.gid for each in resolver.run(pg.dialect.list_prepared(CLUSTER)) if each.here] == [made]
        assert resolver.run(pg.dialect.commit_prepared(made)) is BranchStatus.COMMITTED
    assert pg.balance() == 101


class AcceptingTarget:
    """A target that accepts everything."""

    def __init__(self) -> None:
        self.taken = 0

    def send(self, message: OutboxMessage) -> None:
        self.taken += 1

    def close(self) -> None:
        pass


@contextlib.contextmanager
def run_relay(url: str, bounds: OutboxBounds = OutboxBounds()) -> Iterator[AcceptingTarget]:
    target, stop = AcceptingTarget(), threading.Event()
    thread = threading.Thread(target=OutboxRelay(url, "orders", target, bounds).run, args=(stop,))
    thread.start()
    try:
        yield target
    finally:
        stop.set()
        thread.join()


def test_stopped_relay_releases_lock_behind_pooler(pooler: Pooler, pg: PostgreSqlBank) -> None:
    url = pooler.url(pg.database)
    ensure_tables(pg.other)
    with contextlib.ExitStack() as opened, contextlib.closing(pg.connect()) as writer:
        for _ in range(2):
            put(writer, "orders", "alice", 1)
            writer.commit()
            with run_relay(url) as target:
                until(lambda target=target: target.taken)  # type: ignore[misc]
            busy = opened.enter_context(psycopg.connect(url))
            busy.execute("SELECT 1")  # another program has a transaction open in the session that the relay used


@pytest.mark.nightly
def test_standby_replaces_hung_relay_behind_pooler(pooler: Pooler, pg: PostgreSqlBank) -> None:
    url, proxy = pooler.url(pg.database), Proxy(pooler.port)
    ensure_tables(pg.other)
    with (
        contextlib.closing(pg.connect()) as writer,
        run_relay(url.replace(f":{pooler.port}/", f":{proxy.port}/"), OutboxBounds(lock_idle_s=2)) as first,
        contextlib.closing(proxy),
    ):
        put(writer, "orders", "alice", 1)
        writer.commit()
        until(lambda: first.taken)
        proxy.silence()
        put(writer, "orders", "alice", 2)
        writer.commit()
        with run_relay(url) as second:
            until(lambda: second.taken)


def test_only_one_relay_is_active_behind_pooler(
    pooler: Pooler, pg: PostgreSqlBank, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "raftcoord.outbox")
    url = pooler.url(pg.database)
    ensure_tables(pg.other)
    with contextlib.closing(pg.connect()) as writer, contextlib.ExitStack() as second:
        with run_relay(url) as first:
            put(writer, "orders", "alice", 1)
            writer.commit()
            until(lambda: first.taken == 1)
            other = second.enter_context(run_relay(url))
            until(lambda: "another relay serves it" in caplog.text)
            put(writer, "orders", "alice", 2)
            writer.commit()
            until(lambda: first.taken == 2)
        put(writer, "orders", "alice", 3)
        writer.commit()
        until(lambda: other.taken == 1)
