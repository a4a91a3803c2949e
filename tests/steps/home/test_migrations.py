"""Creating and migrating the tables, with missing rights, open transactions and publications."""

import re
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
from sqlalchemy import orm

from raftcoord import ConfigError, RaftcoordError, TxId, Unavailable, limits
from raftcoord._internal.env import wall_ms
from raftcoord._internal.logs.sanitize import FOREIGN_LENGTH_MAX
from raftcoord.admin.doctor import databases
from raftcoord.admin.doctor.findings import Row, Severity
from raftcoord.databases import drivers, fences, gid, schema
from raftcoord.databases.protocols import Statement
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import execute
from raftcoord.integrations.sqlalchemy import after_commit
from raftcoord.outbox.inbox import ensure_inbox
from raftcoord.outbox.messages import ensure_tables
from raftcoord.steps.home import migration, setup, tables
from raftcoord.steps.home.choice import Home
from raftcoord.steps.home.store import StoredKey
from raftcoord.steps.jobs.runner import StepWorker
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import CLUSTER, PostgreSqlBank, new_database
from tests.databases.connections import sync_drivers
from tests.steps.engines import plain_engine_of
from tests.steps.provider import Provider, charge, confirm
from tests.steps.shop import EACH, POSTGRESQL, SPEND, SQLITE, Cli, Shop, buy, make_old_tables, new_home
from tests.support.until import until

SERVERS = pytest.mark.parametrize("driver", sync_drivers("postgresql", "mariadb"), indirect=True)


def new_user(shop: Shop, rights: str) -> str:
    """The URL for a user who has these rights on the existing tables, and cannot alter them."""
    user, bank = new_database(), shop.orders
    if bank.kind == "postgresql":
        bank.sql(f"CREATE ROLE {user} LOGIN; GRANT {rights} ON ALL TABLES IN SCHEMA raftcoord TO {user}")
    else:
        account = f"{user}@'127.0.0.1'"
        bank.sql(f"CREATE USER {account}")
        bank.sql(f"GRANT {rights} ON * TO {account}")
        bank.sql(f"GRANT INSERT ON raftcoord_marks TO {account}")
        if "MariaDB" not in bank.sql("SELECT VERSION()")[0][0]:
            bank.sql(f"GRANT XA_RECOVER_ADMIN ON *.* TO {account}")
    return re.sub(r"//\w+@", f"//{user}@", bank.url)


def doctor(resource: ResourceConfig) -> dict[str, Row]:
    return {row.check: row for row in databases.check_database(resource, wall_ms).rows}


def sql_in(text: str) -> list[str]:
    return re.findall(r"^    (.*);$", text, re.MULTILINE)


def run_script(shop: Shop, text: str) -> None:
    """Run the SQL of a message in one session, as the tables' owner."""
    with closing(drivers.connect(shop.orders.url)) as session:
        for sql in sql_in(text):
            execute(session, sql)


def refuse_purchase(shop: Shop, provider: Provider) -> str:
    """Check that a purchase is refused without any effect, and return the message."""
    with pytest.raises(ConfigError) as refusal:
        buy(shop)
    with pytest.raises(ConfigError), shop.client.transaction(timeout=60) as tx:
        tx.step(charge, "visa", 1)
    assert (provider.calls, shop.spent) == ([], (0, 0))
    return str(refusal.value)


def check_purchase(shop: Shop, provider: Provider) -> None:
    buy(shop)
    assert (shop.run_worker(), provider.paid, len(provider.mails)) == ([], [500], 1)


@EACH
@pytest.mark.parametrize("kept", [0, 4])
def test_concurrent_starts_complete_a_migration(shop: Shop, kept: int, monkeypatch: pytest.MonkeyPatch) -> None:
    make_old_tables(shop, kept)
    monkeypatch.setattr(limits, "MIGRATION_RETRY_MS", 60_000)
    homes = [new_home(shop) for _ in range(4)]
    before = doctor(homes[0].resources[0])["tables"]
    assert ("version 1 of 2" in before.what, before.fix.count("ADD COLUMN")) == (True, len(schema.MIGRATIONS) - kept)
    with ThreadPoolExecutor(4) as threads:
        stores = list(threads.map(Home.open, homes))
    assert [store.select_keys(request_key="k") for store in stores] == [[]] * 4
    assert doctor(homes[0].resources[0])["tables"].verdict is Severity.OK


@EACH
@pytest.mark.parametrize("is_prepared", [False, True])
def test_migration_blocked_by_branch_is_retried(shop: Shop, is_prepared: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    make_old_tables(shop)
    monkeypatch.setattr(limits, "MIGRATION_RETRY_MS", 0)
    branch, home = gid.make(CLUSTER, TxId.new(), "orders"), new_home(shop)
    with closing(drivers.connect(shop.orders.url)) as session:
        dialect, row = session.dialect, StoredKey("k", "", "", "a", "1", 1, 2**60)
        keys = tables.Table(session.database, dialect.home + tables.KEYS, in_branch=True)
        session.enter()
        session.run(dialect.begin(branch, checked=False))
        session.run(keys.insert_new({name: value for name, value in row._asdict().items() if name != "operation"}))
        if not is_prepared:
            with pytest.raises(Unavailable, match="a transaction is using"):
                home.open()
        session.check_changes_recorded()
        session.run(dialect.prepare(branch, marks=True))
        shop.orders.disconnect(session)
    with pytest.raises(Unavailable, match="a transaction is"):
        home.open()
    shop.orders.commit_by_hand(branch)
    assert home.open().select_keys(request_key="k") == [row]


@SQLITE
def test_start_outlasts_a_lock_timeout(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    make_old_tables(shop)
    monkeypatch.setattr(limits, "MIGRATION_RETRY_MS", 60_000)
    monkeypatch.setattr(migration, "sleep", lambda _: shop.orders.sql("ROLLBACK"))
    shop.orders.sql("BEGIN IMMEDIATE")
    assert new_home(shop).open().select_keys(request_key="k") == []


@SERVERS
def test_denied_migration_is_refused_until_its_sql_has_run(shop: Shop, provider: Provider) -> None:
    make_old_tables(shop)
    shop.client = shop.new_client(resources={"orders": new_user(shop, "SELECT, INSERT, UPDATE, DELETE")})
    message = refuse_purchase(shop, provider)
    assert re.search("must be owner|ALTER command denied", message)
    run_script(shop, message)
    check_purchase(shop, provider)


@SQLITE
def test_failed_sqlite_migration_is_refused_until_its_sql_has_run(
    shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connect_without_alter(*args: Any, **options: Any) -> sqlite3.Connection:
        connection = connect(*args, **options)
        connection.set_authorizer(lambda action, *_: sqlite3.SQLITE_DENY * (action == sqlite3.SQLITE_ALTER_TABLE))
        return connection

    make_old_tables(shop)
    connect = sqlite3.connect
    with monkeypatch.context() as patch:
        patch.setattr(sqlite3, "connect", connect_without_alter)
        message = refuse_purchase(shop, provider)
    assert "not authorized" in message
    run_script(shop, message)
    assert doctor(new_home(shop).resources[0])["tables"].verdict is Severity.OK
    check_purchase(shop, provider)


@POSTGRESQL
def test_worker_logs_the_sql_and_starts_after_it_has_run(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    make_old_tables(shop)
    home = new_home(shop, new_user(shop, "SELECT, INSERT, UPDATE, DELETE"))
    with closing(StepWorker(home)) as worker:
        worker.start()
        run_script(shop, "\n".join(until(lambda: [each for each in caplog.messages if sql_in(each)])))
        until(lambda: home.opened)


@EACH
def test_commands_show_the_sql_and_alter_nothing(shop: Shop, cli: Cli) -> None:
    make_old_tables(shop)
    sql = cli("job", "ls", code=2).partition("run this SQL")[2].partition(": ")[2].strip().removesuffix(";")
    assert sql.count("ADD COLUMN") == len(schema.MIGRATIONS)
    for _ in range(2):
        assert doctor(new_home(shop).resources[0])["tables"].fix.endswith(f"run: {sql}")
    run_script(shop, schema.format_script(sql.split("; ")))
    cli("job", "ls")


@SQLITE
def test_doctor_without_nodes_shows_the_sql_once(shop: Shop) -> None:
    make_old_tables(shop)
    rows = databases.check_database(new_home(shop).resources[0], wall_ms, has_nodes=False).rows
    assert [row.check for row in rows if "ADD COLUMN" in row.what + row.fix] == ["tables"]
    assert [row.verdict for row in rows if row.check == "work"] == [Severity.ERROR]


@SQLITE
def test_task_in_plain_session_migrates_its_table(shop: Shop, provider: Provider) -> None:
    make_old_tables(shop)
    client = shop.new_client(resources={"orders": shop.orders.url})
    with orm.Session(plain_engine_of(shop.orders)) as session, session.begin():
        after_commit(client, session, confirm, 1)
    assert shop.orders.sql("SELECT count(*) FROM rc_tasks WHERE source IS NOT NULL") == [(1,)]
    assert (shop.run_worker(), len(provider.mails)) == ([], 1)


@SQLITE
def test_task_in_plain_session_does_not_migrate_under_a_prepared_branch(shop: Shop) -> None:
    make_old_tables(shop)
    client, branch = shop.new_client(resources={"orders": shop.orders.url}), gid.make(CLUSTER, TxId.new(), "orders")
    with closing(drivers.connect(shop.orders.url)) as prepared:
        prepared.enter()
        prepared.run(prepared.dialect.begin(branch, checked=False))
        prepared.execute(Statement(SPEND, given=True))
        prepared.check_changes_recorded()
        prepared.run(prepared.dialect.prepare(branch, marks=True))
    with orm.Session(plain_engine_of(shop.orders)) as session, pytest.raises(Unavailable, match="is prepared"):
        after_commit(client, session, confirm, 1)
    shop.orders.commit_by_hand(branch)
    assert shop.spent == (1, 0)


@SERVERS
def test_error_and_doctor_show_the_missing_grant(shop: Shop, provider: Provider) -> None:
    new_home(shop).open()
    url = new_user(shop, "SELECT")
    client, (resource,) = shop.new_client(resources={"orders": url}), new_home(shop, url).resources
    grant = r"GRANT SELECT, INSERT, UPDATE, DELETE ON \S*rc_keys\b.* TO '?bank"
    with pytest.raises(RaftcoordError, match=grant) as refused:
        client.run(lambda tx: 1, key="k", operation="order")
    if shop.orders.kind == "postgresql":  # the worker logs only this much
        assert len(str(refused.value)) <= FOREIGN_LENGTH_MAX
    for sql in doctor(resource)["rights"].fix.split("; "):
        shop.orders.sql(sql)
    client.run(lambda tx: tx.after_commit(confirm, tx.step(charge, "visa", 5)), key="k", operation="order")
    assert "rights" not in doctor(resource)


@POSTGRESQL
def test_grant_in_the_workers_log_can_be_pasted(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    new_home(shop).open()
    home = new_home(shop, new_user(shop, "INSERT"))
    with closing(StepWorker(home)) as worker:
        worker.start()
        warnings = until(lambda: [each for each in caplog.messages if "GRANT" in each])
    shop.orders.sql(warnings[0].partition("run: ")[2])
    assert StepWorker(home).run_pending() == []


@POSTGRESQL
@pytest.mark.parametrize("published", ["ALL TABLES", "TABLES IN SCHEMA raftcoord"])
def test_tables_are_not_created_inside_a_publication(shop: Shop, postgresql: DatabaseServer, published: str) -> None:
    with closing(PostgreSqlBank(postgresql, marks=False)) as bank:
        bank.sql(f"CREATE SCHEMA raftcoord; CREATE PUBLICATION reports FOR {published}")
        home = new_home(shop, bank.url)
        for create in (
            schema.create_marker_table,
            ensure_tables,
            ensure_inbox,
            fences.ensure_table,
            lambda _: home.open(),
        ):
            with pytest.raises(ConfigError, match=r"(?s)publication reports.*CREATE TABLE"):
                create(bank.other)
        with pytest.raises(ConfigError) as refusal:
            setup.create_missing_marker_tables(home.resources)
        assert bank.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'raftcoord'") == []
        bank.sql(str(refusal.value).partition("\n\n")[2])
        schema.create_marker_table(bank.other)
        assert shop.new_client(resources={"orders": bank.url}).run(lambda tx: 1, key="k", operation="order") == 1
        assert "reports" in doctor(home.resources[0])["publication"].what


@POSTGRESQL
def test_published_tables_are_refused_until_their_sql_has_run(shop: Shop, provider: Provider) -> None:
    shop.orders.sql("CREATE PUBLICATION unrelated FOR TABLES IN SCHEMA public")
    make_old_tables(shop)
    shop.orders.sql("CREATE PUBLICATION reports FOR ALL TABLES")
    message = refuse_purchase(shop, provider)
    assert re.search("publication reports.* on each subscriber", message)
    row = doctor(new_home(shop).resources[0])["tables"]
    assert (row.verdict, "subscriber" in row.fix) == (Severity.ERROR, True)
    run_script(shop, message)
    check_purchase(shop, provider)


@POSTGRESQL
def test_restore_of_version_1_calls_no_step_until_a_start_migrates(shop: Shop, provider: Provider) -> None:
    assert shop.steps() == []
    make_old_tables(shop)
    refuse_purchase(shop, provider)
    new_home(shop).open()
    check_purchase(shop, provider)
