"""Unusual blocks: they still commit everywhere or nowhere, and the error has the reason."""

import asyncio
import os
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any

import asyncpg
import psycopg
import psycopg2
import pytest

from raftcoord import Aborted, AsyncClient, Client, LocalProtocolError, State, TxId
from raftcoord.client.txn.coordinator import ClientCoordinator
from raftcoord.config import Config
from raftcoord.databases import drivers, gid
from raftcoord.databases.owners import Owner
from raftcoord.databases.protocols import BranchStatus, Statement
from raftcoord.tools.database_servers import DatabaseServer
from tests.client.scripted_io import ScriptedIO
from tests.databases.banks import CLUSTER, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.support import forking

AT_WORK = (
    "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND state = 'active' AND pid <> pg_backend_pid()"
)


# -- the program ends the transaction, or the database does -----------------------------------------------------------


@pytest.mark.parametrize("raises", [False, True])
def test_statements_are_rejected_after_sqlite_rollback(
    client: Client, pg: PostgreSqlBank, other: SqliteBank, raises: bool
) -> None:
    other.sql(
        "CREATE TRIGGER funds BEFORE UPDATE ON accounts WHEN NEW.amount < 0 BEGIN SELECT RAISE(ROLLBACK, "
        "'no funds'); END"
    )
    here, there = pg.connect(), other.connect()
    with (  # noqa: PT012 - it is the end of the block that raises
        pytest.raises(LocalProtocolError, match="was rolled back by a statement that failed"),
        client.transaction() as tx,
    ):
        pg.add(tx.enlist(here, "ledger"), -10)
        given = tx.enlist(there, "other")
        with pytest.raises(sqlite3.IntegrityError, match="no funds"):
            other.add(given, -1000)
        if raises:
            other.add(given, 10)
        with pytest.raises(LocalProtocolError, match="Nothing was changed by this statement"):
            other.add(given, 10)
        other.add(given, 10)
    assert (pg.balance(), other.balance()) == (100, 100)


@pytest.mark.parametrize("connect", [psycopg.connect, psycopg2.connect], ids=["psycopg", "psycopg2"])
def test_close_inside_block_reports_possible_commit(
    client: Client, pg: PostgreSqlBank, other: SqliteBank, connect: Any
) -> None:
    """psycopg's ``with connection:`` commits and closes."""
    there = other.connect()
    with (  # noqa: PT012 - it is the end of the block that raises
        pytest.raises(LocalProtocolError, match="closed inside the block, and may have committed"),
        client.transaction() as tx,
    ):
        other.add(tx.enlist(there, "other"), 10)
        here = tx.enlist(connect(pg.url), "ledger")
        pg.add(here, -10)
        here.commit()
        here.close()
    assert (pg.balance(), other.balance()) == (90, 100)


def test_unread_stored_procedure_error_aborts_transaction(client: Client, my: MariaDbBank, other: SqliteBank) -> None:
    """A procedure returns rows, and then fails with a syntax error."""
    my.sql(
        "CREATE PROCEDURE credit(t TEXT) BEGIN SELECT 'crediting'; "
        "EXECUTE IMMEDIATE CONCAT('UPDATE ', t, ' SET amount = amount + 10'); END"
    )
    here, there = my.connect(), other.connect()
    with pytest.raises(Aborted, match="1064"), client.transaction() as tx:  # noqa: PT012 - it is the end of the block that raises
        other.add(tx.enlist(there, "other"), -10)
        tx.enlist(here, "shop").cursor().callproc("credit", ("accounts-old",))
    assert (my.balance(), other.balance()) == (100, 100)
    assert my.prepared() == []


# -- roles and databases -----------------------------------------------------------------------------------------------


def test_branch_can_be_finished_after_set_role(client: Client, pg: PostgreSqlBank, other: SqliteBank) -> None:
    """Row-level security uses roles in this way.

    Only the role that prepared a transaction, and a superuser, may end it.
    """
    for sql in (
        f"CREATE ROLE app_{pg.database} LOGIN",
        f"CREATE ROLE tenant_{pg.database}",
        f"GRANT tenant_{pg.database} TO app_{pg.database}",
        f"GRANT SELECT, UPDATE ON accounts TO tenant_{pg.database}",
    ):
        pg.sql(f"{sql}; SELECT 1")
    login = pg.url.replace("postgresql://postgres@", f"postgresql://app_{pg.database}@")
    assert login != pg.url
    for scope in ("LOCAL", "SESSION"):
        here, there = psycopg.connect(login), other.connect()
        with client.transaction() as tx:
            given = tx.enlist(here, "ledger")
            given.execute(f"SET {scope} ROLE tenant_{pg.database}")
            pg.add(given, 1)
            other.add(tx.enlist(there, "other"), 1)
        assert not here.closed
        found = here.execute("SELECT current_user").fetchone()
        assert found == (f"{'app' if scope == 'LOCAL' else 'tenant'}_{pg.database}",)
        here.close()
        made = gid.make(CLUSTER, TxId.new(), "bank")
        session = drivers.session(psycopg.connect(login), made.branch)
        session.run(pg.dialect.begin(made, checked=True))
        session.connection.execute(f"SET {scope} ROLE tenant_{pg.database}")
        pg.add(session.connection, 1)
        session.run(pg.dialect.prepare(made, marks=True))
        session.close()
        resolver = drivers.connect(login)
        assert resolver.run(pg.dialect.commit_prepared(made)) is BranchStatus.COMMITTED
        resolver.close()
    assert (pg.balance(), other.balance()) == (104, 102)


def test_deferred_trigger_runs_as_application_role(client: Client, pg: PostgreSqlBank, other: SqliteBank) -> None:
    """The login itself has no rights.

    Before PostgreSQL 18, such a trigger runs as the role at the end of the transaction.
    """
    app, tenant = f"app_{pg.database}", f"tenant_{pg.database}"
    for sql in (
        f"CREATE ROLE {app} LOGIN NOINHERIT",
        f"CREATE ROLE {tenant}",
        f"GRANT {tenant} TO {app}",
        "CREATE TABLE audit (who text)",
        f"GRANT SELECT, INSERT, UPDATE ON accounts, audit TO {tenant}",
        "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS "
        "$$BEGIN INSERT INTO audit VALUES (current_user); RETURN NULL; END$$",
        "CREATE CONSTRAINT TRIGGER note AFTER UPDATE ON accounts DEFERRABLE INITIALLY DEFERRED "
        "FOR EACH ROW EXECUTE FUNCTION note()",
    ):
        pg.sql(sql)
    with closing(psycopg.connect(pg.url.replace("postgres@", f"{app}@"))) as here, client.transaction() as tx:
        given = tx.enlist(here, "ledger")
        given.execute(f"SET LOCAL ROLE {tenant}")
        pg.add(given, 1)
        other.add(tx.enlist(other.connect(), "other"), 1)
    assert (pg.balance(), other.balance()) == (101, 101)
    assert pg.sql("SELECT who FROM audit") == [(tenant,)]


def test_branch_is_prepared_as_default_role(pg: PostgreSqlBank) -> None:
    """ALTER ROLE app SET role makes one role the owner of all tables. The resolver's session starts with it too."""
    app, owner = f"app_{pg.database}", f"owner_{pg.database}"
    for sql in (
        f"CREATE ROLE {app} LOGIN",
        f"CREATE ROLE {owner}",
        f"GRANT {owner} TO {app}",
        f"GRANT SELECT, UPDATE ON accounts TO {owner}",
        f"ALTER ROLE {app} SET role = '{owner}'",
    ):
        pg.sql(sql)
    login, made = pg.url.replace("postgres@", f"{app}@"), gid.make(CLUSTER, TxId.new(), "bank")
    with closing(drivers.session(psycopg.connect(login), made.branch)) as session:
        session.run(pg.dialect.begin(made, checked=True))
        pg.add(session.connection, 1)
        session.run(pg.dialect.prepare(made, marks=True))
    assert pg.sql(f"SELECT owner FROM pg_prepared_xacts WHERE gid = '{made}'") == [(owner,)]
    by_login = gid.make(CLUSTER, TxId.new(), "bank")  # as an earlier release prepared it
    with closing(psycopg.connect(login, autocommit=True)) as connection:
        for sql in ("BEGIN", f"INSERT INTO raftcoord.marks VALUES ('{by_login}')", "SET LOCAL ROLE NONE"):
            connection.execute(sql)
        connection.execute(f"PREPARE TRANSACTION '{by_login}'")
    with closing(drivers.connect(login)) as resolver:
        for each in (made, by_login):
            assert resolver.run(pg.dialect.commit_prepared(each)) is BranchStatus.COMMITTED
            assert resolver.execute(Statement("SELECT current_user", reads=True)).rows == [(owner,)]
    assert pg.balance() == 101


def test_work_in_wrong_database_is_rejected(client: Client, my: MariaDbBank, other: SqliteBank) -> None:
    """The database is switched by USE in the block, or while a known connection is in its pool."""
    elsewhere = MariaDbBank(my.server)
    cluster = client.cluster_id()
    for bank, name in ((my, "shop"), (elsewhere, "elsewhere")):
        bank.other.run(bank.dialect.add_owner(Owner(cluster, name)))
    here, there = my.connect(), other.connect()
    for bank in (my, elsewhere):
        with pytest.raises(Aborted, match="is not the resource's database"), client.transaction() as tx:  # noqa: PT012 - it is the end of the block that raises
            given = tx.enlist(here, "shop")
            bank.add(given, 1)
            given.select_db(elsewhere.database)
            other.add(tx.enlist(there, "other"), 1)
    here.select_db(my.database)
    with client.transaction() as tx:
        given = tx.enlist(here, "shop")
        given.select_db(elsewhere.database)
        given.select_db(my.database)
        my.add(given, 1)
        other.add(tx.enlist(there, "other"), 1)
        txid = str(tx.txid)
    assert client.resolve(txid).state is State.COMMITTED
    assert (my.balance(), elsewhere.balance(), other.balance()) == (101, 100, 101)
    elsewhere.close()


def test_sql_ascii_database_is_supported(client: Client, postgresql: DatabaseServer, other: SqliteBank) -> None:
    """psycopg returns its texts as bytes."""
    with psycopg.connect(postgresql.url(), autocommit=True) as admin:
        admin.execute("CREATE DATABASE old ENCODING 'SQL_ASCII' TEMPLATE template0 LC_COLLATE 'C' LC_CTYPE 'C'")
    url = postgresql.url("old")
    resolver = drivers.connect(url)
    dialect = resolver.dialect
    resolver.run(dialect.create_marker_table())
    resolver.run(dialect.add_owner(Owner(client.cluster_id(), "old")))
    with psycopg.connect(url, autocommit=True) as admin:
        admin.execute("CREATE TABLE t (a int)")
    here, there = psycopg.connect(url), other.connect()
    with client.transaction() as tx:
        tx.enlist(here, "old").execute("INSERT INTO t VALUES (1)")
        other.add(tx.enlist(there, "other"), 1)
    made = gid.make(client.cluster_id(), TxId.new(), "old")
    session = drivers.session(psycopg.connect(url), made.branch)
    assert session.run(dialect.begin(made, checked=False))
    session.connection.execute("INSERT INTO t VALUES (2)")
    session.run(dialect.prepare(made, marks=True))
    session.close()
    assert [each.gid for each in resolver.run(dialect.list_prepared(None)) if each.here] == [made]
    assert resolver.run(dialect.commit_prepared(made)) is BranchStatus.COMMITTED
    assert resolver.run(dialect.find_marked_gids([made])) == {str(made)}
    resolver.close()


# -- reading ----------------------------------------------------------------------------------------------------------


def test_read_only_branch_is_aborted_at_most_once(client: Client, pg: PostgreSqlBank, my: MariaDbBank) -> None:
    here, there = pg.connect(), my.connect()
    reasons = []
    for number in range(6):
        try:
            with client.transaction() as tx:
                given = tx.enlist(here, "ledger")
                if number % 2:
                    given.execute("SET TRANSACTION READ ONLY")
                    given.execute("SELECT * FROM accounts")
                else:
                    pg.add(given, 1)
                my.add(tx.enlist(there, "shop"), 1)
        except Aborted as error:
            reasons.append(error.reason)
    assert len(reasons) == 1
    assert "READ ONLY" in reasons[0]
    assert (pg.balance(), my.balance()) == (103, 105)


def test_read_only_commit_is_recorded_if_txid_was_read(client: Client, pg: PostgreSqlBank) -> None:
    here = pg.connect()
    with client.transaction() as tx:
        tx.enlist(here, "ledger").execute("SET TRANSACTION READ ONLY")
        txid = tx.txid
    assert client.resolve(str(txid)).state is State.COMMITTED


# -- time -------------------------------------------------------------------------------------------------------------


def test_commit_that_timed_out_is_not_executed_later(config: Config, pg: PostgreSqlBank) -> None:
    """The only writer is committed by its database, here with a slow trigger."""
    for sql in (
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(3); RETURN NULL; END $$",
        "CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON accounts DEFERRABLE INITIALLY DEFERRED "
        "FOR EACH ROW EXECUTE FUNCTION slow()",
    ):
        pg.sql(f"{sql}; SELECT 1")
    here = pg.connect()
    with (
        Client.from_config(config, grace=0.5) as client,
        pytest.raises(Aborted, match="statement timeout"),
        client.transaction(timeout=0.5) as tx,
    ):
        pg.add(tx.enlist(here, "ledger"), 1)
    while pg.sql(AT_WORK):
        time.sleep(0.05)  # a COMMIT continues after its connection is closed
    assert pg.balance() == 100


def test_grace_period_is_shared_by_all_databases() -> None:
    io = ScriptedIO()
    io.services.settings.grace = 1.0
    ClientCoordinator(io, io.services, 2.0)
    assert io.time_limit_s() == 3.0
    io.now = 2.5
    assert io.time_limit_s() == 0.5
    io.now = 9.0
    assert io.time_limit_s() == 0.25


# -- tasks ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("savepoints", [0, 2])
async def test_connection_shared_by_two_tasks_is_closed(
    config: Config, pg: PostgreSqlBank, my: MariaDbBank, savepoints: int
) -> None:
    """gather() leaves a statement running if another one fails, and asyncmy lets the block read its answer."""
    asyncmy = pytest.importorskip("asyncmy")
    here = await asyncpg.connect(pg.url)
    there = await asyncmy.connect(host="127.0.0.1", port=my.server.port, user="root", db=my.database)

    async def sleep() -> None:
        async with there.cursor() as cursor:
            await cursor.execute("SELECT SLEEP(0.3)")

    async with AsyncClient.from_config(config) as client:
        with pytest.raises(asyncpg.UndefinedColumnError):  # noqa: PT012 - it is the end of the block that raises
            async with client.transaction() as tx:
                await tx.enlist(here, "ledger")
                await tx.enlist(there, "shop")
                for _ in range(savepoints):
                    async with tx.savepoint():
                        pass
                sleeping = asyncio.create_task(sleep())
                await asyncio.gather(sleeping, here.execute("SELECT nonsense"))
        assert not there.connected
    sleeping.cancel()
    await asyncio.wait([sleeping])
    await here.close()


# -- processes --------------------------------------------------------------------------------------------------------


def in_a_child(work: Callable[[], object]) -> None:
    """Run ``work`` in a forked process, which then ends."""
    child = forking.fork()
    if not child:
        try:
            work()
        finally:
            os._exit(0)
    forking.wait(child)


@pytest.mark.parametrize("error", [None, SystemExit])
def test_forked_child_cannot_end_parent_transaction(
    client: Client, pg: PostgreSqlBank, error: type[BaseException] | None
) -> None:
    """With one database, a child that reaches the end of the block would commit half of its parent's work."""
    left = (None, None, None) if error is None else (error, error(), None)
    with closing(pg.connect()) as here:
        with client.transaction() as tx:
            ours = tx.enlist(here, "ledger")
            pg.add(ours, 1)
            savepoint = tx.savepoint()
            savepoint.__enter__()
            pg.add(ours, 10)
            in_a_child(lambda: savepoint.__exit__(*left))
            savepoint.__exit__(None, None, None)
            in_a_child(lambda: tx.__exit__(error))
            assert pg.balance() == 100
            pg.add(ours, 100)
        assert pg.balance() == 211
