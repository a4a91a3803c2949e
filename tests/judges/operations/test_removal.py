"""The SQL of docs/operations/remove.md restores each database to its state before raftcoord."""

import re
import shutil
import subprocess
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Attempt, Client
from raftcoord.config import Config
from raftcoord.databases import drivers, fences, schema
from raftcoord.databases.protocols import SqlError
from raftcoord.databases.session import execute
from raftcoord.outbox import OutboxRelay, inbox, messages
from raftcoord.participants.sql.records import Records
from raftcoord.steps.home import setup
from raftcoord.steps.jobs.runner import StepWorker
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.databases.conftest import other
from tests.steps.conftest import provider
from tests.steps.provider import charge, confirm
from tests.support.pages import block
from tests.support.paths import ROOT

__all__ = ["other", "provider"]

pytestmark = pytest.mark.usefixtures("provider")

OWN_TABLES = ("rc_cars", "rc_outbox_archive")
CATALOG = {
    "postgresql": "SELECT oid::regclass::text FROM pg_class WHERE oid >= 16384 UNION ALL SELECT proname::text FROM "
    "pg_proc WHERE oid >= 16384 UNION ALL SELECT nspname::text FROM pg_namespace UNION ALL SELECT tgname::text FROM "
    "pg_trigger UNION ALL SELECT typname::text FROM pg_type WHERE oid >= 16384",
    "mariadb": "SELECT table_name FROM information_schema.tables WHERE table_schema = DATABASE() UNION ALL SELECT "
    "routine_name FROM information_schema.routines WHERE routine_schema = DATABASE() UNION ALL SELECT trigger_name "
    "FROM information_schema.triggers WHERE trigger_schema = DATABASE()",
    "sqlite": "SELECT name FROM sqlite_master WHERE name <> 'sqlite_sequence'",
}


class OneMessage(threading.Event):
    """An adapter that is set when it has received a message."""

    def send(self, message: Any) -> None:
        self.set()

    def close(self) -> None:
        pass


def read_catalog(bank: Bank) -> list[Any]:
    return sorted(bank.sql(CATALOG[bank.kind]))


def add_own_tables(bank: Bank) -> list[Any]:
    """Create tables whose names resemble raftcoord's, and return the catalog."""
    for table in OWN_TABLES:
        bank.sql(f"CREATE TABLE {table} (number INTEGER)")
        bank.sql(f"INSERT INTO {table} VALUES (1)")
    return read_catalog(bank)


def use_every_feature(config: Config, bank: Bank, other: Bank) -> None:
    with closing(drivers.connect(bank.url)) as session:
        schema.create_marker_table(session)
        fences.ensure_table(session)
        inbox.ensure_inbox(session)
        Records("stock").create(session)
    with (
        Client.from_config(config, resources={"orders": bank.url, "stock": other.url}) as client,
        closing(bank.connect()) as first,
        closing(other.connect()) as second,
    ):

        def buy(tx: Attempt) -> None:
            bank.add(tx.enlist(first, "orders"), -1)
            other.add(tx.enlist(second, "stock"), 1)
            tx.after_commit(confirm, tx.step(charge, "visa", 5))
            tx.publish("orders", "alice", 1)

        client.cluster_id(timeout=20)
        client.run(buy, key="order-1")
        assert client._settings.home is not None
        assert StepWorker(client._settings.home).run_pending() == []
    adapter = OneMessage()
    OutboxRelay(bank.url, "orders", adapter).run(adapter)


def run_script(bank: Bank, script: str) -> None:
    for sql in script.split(";\n")[:-1]:
        bank.sql(sql)


def check_restored(bank: Bank, before: list[Any]) -> None:
    assert read_catalog(bank) == before
    bank.sql("UPDATE accounts SET amount = amount + 10")
    assert bank.balance() == 109
    for table in OWN_TABLES:
        bank.sql(f"INSERT INTO {table} VALUES (2)")
        assert bank.sql(f"SELECT number FROM {table} ORDER BY 1") == [(1,), (2,)]


@pytest.mark.parametrize("name", ["postgresql", "mariadb", "mysql"])
def test_removal_restores_a_server_database(
    name: str, request: pytest.FixtureRequest, config: Config, other: SqliteBank
) -> None:
    kind = PostgreSqlBank if name == "postgresql" else MariaDbBank
    with closing(kind(request.getfixturevalue(name), marks=False)) as bank:
        before = add_own_tables(bank)
        use_every_feature(config, bank, other)
        run_script(bank, block(f"sql remove-{bank.kind}"))
        check_restored(bank, before)


@pytest.mark.parametrize("mode", ["DELETE", "WAL"])
def test_removal_restores_a_sqlite_file(mode: str, config: Config, other: SqliteBank, tmp_path: Path) -> None:
    if shutil.which("sqlite3") is None:
        pytest.skip("NOT TESTED: the sqlite3 shell is not installed")
    (directory := tmp_path / "shop").mkdir()
    (directory / "list.sql").write_text(block("sql remove-sqlite"))
    with closing(SqliteBank(directory / "shop.db", marks=False)) as bank:
        bank.sql(f"PRAGMA journal_mode = {mode}")
        bank.sql('CREATE TABLE "odd "" name" (text)')
        before, files = add_own_tables(bank), {*directory.iterdir(), directory / "drop.sql"}
        use_every_feature(config, bank, other)
        subprocess.run(["sh", "-c", block("sh remove-sqlite")], cwd=directory, check=True)
        check_restored(bank, before)
        assert {*directory.iterdir()} == files


def test_removal_finds_tables_in_other_schemas(postgresql: DatabaseServer) -> None:
    with closing(PostgreSqlBank(postgresql, marks=False)) as bank:
        user = f"clerk_{bank.database}"
        bank.sql(f"CREATE ROLE {user} LOGIN; CREATE SCHEMA {user} AUTHORIZATION {user}")
        before = add_own_tables(bank)
        with closing(drivers.connect(bank.url.replace("postgres@", f"{user}@"))) as session:
            execute(session, *(sql.replace("raftcoord.", "") for sql in setup.home_sql(session.database)))
            for create in (fences.ensure_table, inbox.ensure_inbox, messages.ensure_tables, Records("stock").create):
                create(session)
        run_script(bank, block("sql remove-postgresql"))
        for (sql,) in bank.sql(block("sql remove-postgresql-others")):
            bank.sql(sql)
        assert read_catalog(bank) == before


def test_removal_keeps_own_table_in_the_raftcoord_schema(postgresql: DatabaseServer) -> None:
    """The default search_path puts all tables of a user named raftcoord there."""
    with closing(PostgreSqlBank(postgresql)) as bank:
        bank.sql("CREATE TABLE raftcoord.orders AS SELECT 1")
        with pytest.raises(SqlError, match="2BP01"):
            run_script(bank, block("sql remove-postgresql"))
        assert bank.sql("TABLE raftcoord.orders") == [(1,)]


def test_page_names_every_table_in_the_source() -> None:
    """A new table must also be added to ``use_every_feature``."""
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "raftcoord").rglob("*.py"))
    names = {*re.findall(r'Final = "(rc_\w+)"', source), *re.findall(r"IF NOT EXISTS (raftcoord_\w+)", source)}
    assert names - {*re.findall(r"\w+", block("sql remove-mariadb") + block("sql remove-sqlite"))} == set()
