"""With a synchronous standby, prepared branches and acknowledged commits survive a failover."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from raftcoord import COMMIT, AbortCause, Aborted, AsyncClient, Client
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.protocols import NotReplicated
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import PostgreSqlBank
from tests.databases.connections import ASYNC, SYNC, add, connected, execute_sql
from tests.databases.nodes import Nodes
from tests.databases.prepared_branches import leave, new_name, prepare
from tests.resolver.sweeps import Look
from tests.support.standby import Pair, hung, primary_and_standby, query
from tests.support.until import until


@pytest.fixture(scope="module")
def pair(postgresql: DatabaseServer) -> Iterator[Pair]:
    with primary_and_standby() as made:
        yield made


@pytest.fixture
def pg(pair: Pair) -> Iterator[PostgreSqlBank]:
    with closing(PostgreSqlBank(pair.primary)) as made:
        yield made


@contextmanager
def cancelling_the_wait(pair: Pair) -> Iterator[None]:
    """The standby hangs until a session has waited for it, and that wait was cancelled. Fails if no session waits."""

    def cancel() -> None:
        try:
            (pid,) = until(pair.waiting, "a session waits for the standby")
            query(pair.primary, f"SELECT pg_cancel_backend({pid})")
            sql = f"SELECT query FROM pg_stat_activity WHERE pid = {pid} AND wait_event = 'SyncRep'"
            until(lambda: all(text.startswith("ROLLBACK") for (text,) in query(pair.primary, sql)))
        finally:
            hanging.__exit__(None, None, None)

    hanging = hung(pair.standby)
    hanging.__enter__()
    with ThreadPoolExecutor(1) as pool:
        cancelled = pool.submit(cancel)
        yield
        cancelled.result()


@pytest.mark.parametrize(("name", "setting"), [("psycopg", "off"), ("psycopg2", "local"), ("pg8000", "on")])
def test_cancelled_standby_wait_fails_prepare(
    pair: Pair, pg: PostgreSqlBank, client: Client, name: str, setting: str
) -> None:
    with closing(SYNC[name][1](pg)) as connection:
        cursor = connection.cursor()
        cursor.execute(f"SET synchronous_commit = {setting}")
        cursor.execute("SET client_min_messages = error")
        connection.commit()

        def pay() -> None:
            with client.transaction(timeout=120) as tx:
                pg.add(tx.enlist(connection, "ledger"), -10)
                assert tx.txid

        with cancelling_the_wait(pair), pytest.raises(Aborted, match="synchronous standby") as raised:
            pay()
        assert (raised.value.cause, pg.balance(), pg.prepared()) == (AbortCause.UNAVAILABLE, 100, [])
        pay()
        cursor.execute("SELECT current_setting('synchronous_commit'), current_setting('client_min_messages')")
        assert (tuple(cursor.fetchone()), pg.balance()) == ((setting, "error"), 90)


@pytest.mark.parametrize("name", ["psycopg", "asyncpg"])
async def test_cancelled_standby_wait_fails_async_prepare(
    pair: Pair, pg: PostgreSqlBank, config: Config, client: Client, name: str
) -> None:
    async with AsyncClient.from_config(config) as rc, connected(ASYNC[name], pg) as connection:

        async def pay() -> None:
            async with rc.transaction(timeout=120) as tx:
                await execute_sql(await tx.enlist(connection, "ledger"), "SET LOCAL synchronous_commit = off")
                await add(connection, -10)
                assert tx.txid

        with cancelling_the_wait(pair), pytest.raises(Aborted, match="synchronous standby"):
            await pay()
    assert (pg.balance(), pg.prepared()) == (100, [])


@pytest.mark.parametrize("setting", ["remote_apply", "remote_write"])
def test_safe_synchronous_commit_setting_is_kept(pg: PostgreSqlBank, client: Client, setting: str) -> None:
    pg.sql("ALTER TABLE raftcoord.marks ADD setting text")
    pg.sql(
        "CREATE FUNCTION shown() RETURNS trigger LANGUAGE plpgsql AS "
        "$$ BEGIN NEW.setting = current_setting('synchronous_commit'); RETURN NEW; END $$; "
        "CREATE TRIGGER shown BEFORE INSERT ON raftcoord.marks FOR EACH ROW EXECUTE FUNCTION shown()"
    )
    with pg.connect() as connection, client.transaction(timeout=120) as tx:
        tx.enlist(connection, "ledger").execute(f"SET LOCAL synchronous_commit = {setting}")
        pg.add(connection, -10)
        assert tx.txid
    assert pg.sql("SELECT setting FROM raftcoord.marks WHERE gid LIKE 'rc1.%'") == [(setting,)]


def test_commit_is_acknowledged_only_after_replication(
    pair: Pair, pg: PostgreSqlBank, nodes: Nodes, looking: Look
) -> None:
    resolver = looking(pg, name := new_name())
    resolver.look()
    with closing(prepare(pg, gid := nodes.gid(name))) as session:
        nodes.client.decide(gid.txid, COMMIT, [name])
        with cancelling_the_wait(pair), pytest.raises(NotReplicated):
            session.run(session.dialect.commit_prepared_here(gid))
    with cancelling_the_wait(pair):
        resolver.until(lambda: resolver.total.left)
    assert (pg.balance(), nodes.outstanding(gid.txid)) == (90, (name,))
    resolver.until(lambda: not nodes.outstanding(gid.txid))
    assert pg.sql("SELECT gid FROM raftcoord.marks WHERE gid ~ '^[0-9]'") == []


def test_resolver_waits_for_standby_despite_role_setting(
    pair: Pair, pg: PostgreSqlBank, nodes: Nodes, looking: Look
) -> None:
    resolver = looking(pg, name := new_name(), url=f"{pg.url}?options=-csynchronous_commit%3Doff")
    resolver.look()
    gid = leave(pg, nodes.gid(name))
    nodes.client.decide(gid.txid, COMMIT, [name])
    with cancelling_the_wait(pair):
        resolver.until(lambda: resolver.total.left)
    assert nodes.outstanding(gid.txid) == (name,)
    resolver.until(lambda: not nodes.outstanding(gid.txid))


def test_doctor_reports_local_synchronous_commit(pg: PostgreSqlBank) -> None:
    with closing(drivers.connect(f"{pg.url}?options=-csynchronous_commit%3Dlocal")) as session:
        found = session.run(session.database.checks.check())
    assert any("synchronous_commit is local: a failover" in each.what for each in found)
