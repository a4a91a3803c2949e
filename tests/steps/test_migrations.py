"""Creating and migrating the tables, with missing rights, open transactions and publications."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from raftcoord import ConfigError, RaftcoordError, TxId, limits
from raftcoord._internal.env import wall_ms
from raftcoord._internal.sanitize import FOREIGN_LENGTH_MAX
from raftcoord.admin.doctor import databases
from raftcoord.admin.doctor.findings import Row, Severity
from raftcoord.databases import drivers, fences, gid, schema
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.outbox.inbox import ensure_inbox
from raftcoord.outbox.messages import ensure_tables
from raftcoord.steps import setup, tables
from raftcoord.steps.home import Home
from raftcoord.steps.store import StoredKey
from raftcoord.steps.worker import StepWorker
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import CLUSTER, PostgreSqlBank, new_database
from tests.databases.connections import sync_drivers
from tests.steps.provider import Provider, charge, confirm
from tests.steps.shop import EACH, POSTGRESQL, SQLITE, Shop, buy, make_old_tables, new_home
from tests.support.until import until

SERVERS = pytest.mark.parametrize("driver", sync_drivers("postgresql", "mariadb"), indirect=True)


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MIGRATION_RETRY_MS_MAX", 1)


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


@EACH
@pytest.mark.parametrize("kept", [0, 4])
def test_concurrent_starts_complete_a_migration(shop: Shop, kept: int) -> None:
    make_old_tables(shop, kept)
    homes = [new_home(shop) for _ in range(4)]
    before = doctor(homes[0].resources[0])["tables"]
    assert (before.what[-14:], before.fix.count("ADD COLUMN")) == ("version 1 of 2", len(schema.MIGRATIONS) - kept)
    with ThreadPoolExecutor(4) as threads:
        stores = list(threads.map(Home.open, homes))
    until(lambda: [home.upgrade() for home in homes] and not any(store.missing_columns for store in stores))
    assert doctor(homes[0].resources[0])["tables"].verdict is Severity.OK


@EACH
@pytest.mark.parametrize("is_prepared", [False, True])
def test_migration_blocked_by_branch_is_retried(shop: Shop, is_prepared: bool) -> None:
    make_old_tables(shop)
    branch, home = gid.make(CLUSTER, TxId.new(), "orders"), new_home(shop)
    with closing(drivers.connect(shop.orders.url)) as session:
        dialect, row = session.dialect, StoredKey("k", "", "", "a", "1", 1, 2**60)
        keys = tables.Table(session.database, dialect.home + tables.KEYS, in_branch=True, missing={"operation"})
        session.enter()
        session.run(dialect.begin(branch, checked=False))
        session.run(keys.insert_new(row._asdict()))
        if not is_prepared:
            home.open()
        session.check_changes_recorded()
        session.run(dialect.prepare(branch, marks=True))
        shop.orders.disconnect(session)
    assert not home.open().table_in_branch(tables.KEYS).has_column("operation")
    shop.orders.commit_by_hand(branch)
    until(lambda: home.upgrade() or not home.open().missing_columns)
    assert home.open().select_keys(request_key="k") == [row]


@SERVERS
def test_denied_migration_logs_sql_once_and_continues(
    shop: Shop, provider: Provider, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_old_tables(shop)
    shop.client = shop.new_client(resources={"orders": new_user(shop, "SELECT, INSERT, UPDATE, DELETE")})
    for error in (KeyError, None, None):
        buy(shop, error)
        shop.client._settings.home.upgrade()
    assert (shop.run_worker(), provider.paid, len(provider.refunds), len(provider.mails)) == ([], [500], 1, 1)
    assert len(sql_in(caplog.text)) == len(schema.MIGRATIONS)
    for sql in sql_in(caplog.text):
        shop.orders.sql(sql)
    monkeypatch.setattr(limits, "HOME_REFRESH_MS", 0)
    buy(shop)
    assert shop.store.missing_columns == []


@SQLITE
def test_failed_migration_backs_off(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    make_old_tables(shop)
    for name in ("MIGRATION_RETRY_MS_MIN", "MIGRATION_RETRY_MS_MAX"):
        monkeypatch.setattr(limits, name, 600_000)
    shop.orders.sql("BEGIN IMMEDIATE")
    store = (home := new_home(shop)).open()
    shop.orders.sql("ROLLBACK")
    home.upgrade()
    assert store.missing_columns


@SERVERS
def test_error_and_doctor_show_the_missing_grant(shop: Shop, provider: Provider) -> None:
    new_home(shop).open()
    url = new_user(shop, "SELECT")
    client, (resource,) = shop.new_client(resources={"orders": url}), new_home(shop, url).resources
    grant = r"GRANT SELECT, INSERT, UPDATE, DELETE ON \S*rc_keys\b.* TO '?bank"
    with pytest.raises(RaftcoordError, match=grant) as refused:
        client.run(lambda tx: 1, key="k")
    if shop.orders.kind == "postgresql":  # the worker logs only this much
        assert len(str(refused.value)) <= FOREIGN_LENGTH_MAX
    for sql in doctor(resource)["rights"].fix.split("; "):
        shop.orders.sql(sql)
    client.run(lambda tx: tx.after_commit(confirm, tx.step(charge, "visa", 5)), key="k")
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
        assert shop.new_client(resources={"orders": bank.url}).run(lambda tx: 1, key="k") == 1
        assert "reports" in doctor(home.resources[0])["publication"].what


@POSTGRESQL
def test_published_tables_are_not_migrated(shop: Shop, provider: Provider, caplog: pytest.LogCaptureFixture) -> None:
    shop.orders.sql("CREATE PUBLICATION unrelated FOR TABLES IN SCHEMA public")
    make_old_tables(shop)
    shop.orders.sql("CREATE PUBLICATION reports FOR ALL TABLES")
    buy(shop)
    assert (provider.paid, shop.store.missing_columns) == ([500], list(schema.MIGRATIONS))
    assert "publication reports" in caplog.text
    assert "subscriber" in doctor(shop.store.resource)["tables"].fix
    shop.orders.sql("DROP PUBLICATION reports")
    until(lambda: shop.client._settings.home.upgrade() or not shop.store.missing_columns)


@POSTGRESQL
def test_client_survives_restore_of_older_schema(shop: Shop, provider: Provider) -> None:
    buy(shop)
    (intent,) = shop.steps()
    shop.orders.sql("DELETE FROM raftcoord.rc_steps")  # a dump restores the claims first
    make_old_tables(shop)
    shop.store.refresh()
    shop.store.settle_claims()
    shop.store.steps.insert(intent)
    buy(shop, key="after")
    assert (shop.run_worker(), provider.paid) == ([], [500, 500])
