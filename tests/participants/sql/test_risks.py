"""The advice about a participant's lossy settings and publications works, and the audit warns of both."""

import json
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raftcoord import testing
from raftcoord._internal.logs.log_once import warn_once
from raftcoord.databases import drivers
from raftcoord.databases.mariadb.durability import MAY_BE_LOSSY
from raftcoord.databases.mariadb.server import BINLOG_SETTINGS
from raftcoord.databases.session import execute
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from raftcoord_cli.main import main
from tests.admin.doctor.wallets import Wallet, read_rows
from tests.databases.banks import PostgreSqlBank, new_database
from tests.support.lossy import lossy
from tests.support.until import until

HIDE_FSYNC = """CREATE FUNCTION public.current_setting(name text) RETURNS text LANGUAGE plpgsql AS $$ BEGIN
    IF name = 'fsync' THEN RAISE insufficient_privilege; END IF;
    RETURN pg_catalog.current_setting(name);
END $$"""


@contextmanager
def running(kind: str, settings: dict[str, str]) -> Iterator[DatabaseServer]:
    server = DatabaseServer(kind, settings=settings)
    try:
        server.start()
        yield server
    finally:
        server.stop()


@pytest.fixture(scope="module")
def publisher() -> Iterator[DatabaseServer]:
    """A PostgreSQL with safe settings, which can have subscribers."""
    with running("postgresql", {"wal_level": "logical"}) as server:
        yield server


def sql(url: str, *statements: str) -> None:
    with closing(drivers.connect(url)) as session:
        for each in statements:
            execute(session, each)


def start(url: str, caplog: pytest.LogCaptureFixture) -> list[str]:
    """Start a participant as a new process would, commit a branch unless it refuses, and return the log."""
    warn_once.cache_clear()
    caplog.clear()
    with closing(Wallet("bank", url)) as bank:
        txid = TxId.new()
        if bank.prepare(txid, "order"):
            bank.commit(txid)
        else:
            assert caplog.messages
    return caplog.messages


def may_be_lossy(url: str) -> bool:
    """Return the result of the test that a resource's prepare runs."""
    with closing(drivers.connect(url)) as session:
        return bool(execute(session, f"SELECT {MAY_BE_LOSSY}", reads=True).rows[0][0])


def audit(url: str) -> tuple[Result, dict[str, Any]]:
    """Audit a new participant. Return the result in text mode, and the summary in JSON mode."""
    with testing.cluster() as cluster, cluster.client() as client, closing(Wallet("audited", url)) as participant:
        participant.join(client.cluster_id())
        command = ["doctor", "--audit", "--participant", f"audited={url}", "-c", str(cluster.config.path)]
        runner = CliRunner()
        as_text, as_json = runner.invoke(main, command), runner.invoke(main, [*command, "-o", "json"])
    assert (as_text.exit_code, as_json.exit_code, as_json.stderr) == (0, 0, "")
    return as_text, json.loads(as_json.stdout)


def test_sqlite_has_no_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    assert start(f"sqlite:///{tmp_path}/bank.db", caplog) == []


@pytest.mark.slow("starts a server")
def test_advice_ends_the_postgresql_refusal(publisher: DatabaseServer, caplog: pytest.LogCaptureFixture) -> None:
    url = publisher.create_database(name := new_database())
    sql(url, f"ALTER DATABASE {name} SET synchronous_commit = off")  # the participant overrides it
    assert start(url, caplog) == []
    sql(url, "ALTER SYSTEM SET full_page_writes = off", "SELECT pg_reload_conf()")
    (message,) = until(lambda: start(url, caplog))
    assert "full_page_writes is off" in message
    sql(url, *message.partition("run: ")[2].split("; "))
    until(lambda: not start(url, caplog))


@pytest.mark.slow("starts a server")
@pytest.mark.parametrize("kind", ["mariadb", pytest.param("mysql", marks=pytest.mark.nightly)])
def test_advice_ends_the_refusal_with_a_binary_log(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    with running(kind, {**BINLOG_SETTINGS, "sync-binlog": "0", "innodb-flush-log-at-trx-commit": "2"}) as server:
        url = server.create_database("bank")
        (message,) = start(url, caplog)
        assert "innodb_flush_log_at_trx_commit is 2" in message
        assert "sync_binlog is 0" in message
        for fix in re.findall("SET GLOBAL [^,]+", message):
            assert may_be_lossy(url)
            sql(url, fix)
        assert start(url, caplog) == []  # the doctor warns a resource on this MariaDB of XA's crash recovery
        assert not may_be_lossy(url)

        sql(url, "SET GLOBAL innodb_flush_log_at_trx_commit = 3")  # MySQL changes it to 2
        assert bool(start(url, caplog)) == may_be_lossy(url) == (kind == "mysql")


@pytest.mark.slow("starts two servers")
@pytest.mark.parametrize(("published", "schema"), [("ALL TABLES", "public"), ('TABLES IN SCHEMA "Shop"', '"Shop"')])
def test_advice_resumes_a_subscriber(
    published: str,
    schema: str,
    publisher: DatabaseServer,
    own_postgresql: DatabaseServer,
    caplog: pytest.LogCaptureFixture,
) -> None:
    name = new_database()
    url, subscriber = publisher.create_database(name), own_postgresql.create_database(name)
    for each in (url, subscriber):
        sql(each, f"CREATE SCHEMA IF NOT EXISTS {schema}")
        sql(each, f"CREATE TABLE {schema}.money (ref VARCHAR(32), state VARCHAR(4), PRIMARY KEY (ref, state))")
    sql(url, f"ALTER DATABASE {name} SET search_path = {schema}", f"CREATE PUBLICATION reports FOR {published}")
    sql(subscriber, "ALTER SYSTEM SET wal_retrieve_retry_interval = 100", "SELECT pg_reload_conf()")
    sql(subscriber, f"CREATE SUBSCRIPTION {name} CONNECTION '{url}' PUBLICATION reports WITH (copy_data = false)")
    try:
        (message,) = start(url, caplog)
        assert "publication reports includes raftcoord_branches" in message
        missing = schema.strip('"') + '.raftcoord_participants" does not exist'
        until(lambda: missing in own_postgresql.log.read_text())
        assert read_rows(subscriber, f"{schema}.money") == []

        sql(subscriber, message.partition("run: ")[2])
        until(lambda: read_rows(subscriber, f"{schema}.money") == [("order", "paid")])

        sql(subscriber, f"ALTER SUBSCRIPTION {name} REFRESH PUBLICATION")  # the manual's step before a move
        tables = (f"{schema}.raftcoord_branches", f"{schema}.raftcoord_participants")
        until(lambda: all(read_rows(subscriber, table) == read_rows(url, table) for table in tables))

        warn_once.cache_clear()
        caplog.clear()
        Wallet("bank", url).close()
        assert caplog.messages == []
    finally:
        sql(subscriber, f"DROP SUBSCRIPTION {name}", "ALTER SYSTEM RESET wal_retrieve_retry_interval")
        sql(subscriber, "SELECT pg_reload_conf()")


@pytest.mark.slow("starts a server")
def test_publication_of_other_tables_has_no_warning(
    publisher: DatabaseServer, caplog: pytest.LogCaptureFixture
) -> None:
    url = publisher.create_database(new_database())
    sql(url, "CREATE SCHEMA other", "CREATE PUBLICATION others FOR TABLES IN SCHEMA other")
    sql(url, "CREATE TABLE orders (id INT)", "CREATE PUBLICATION listed FOR TABLE orders")
    assert start(url, caplog) == []


@pytest.mark.cluster
def test_audit_warns_and_succeeds(own_postgresql: DatabaseServer) -> None:
    with closing(PostgreSqlBank(own_postgresql, marks=False)) as bank, lossy(own_postgresql):
        bank.sql("CREATE PUBLICATION reports FOR ALL TABLES")
        done, summary = audit(bank.url)
    setting, publication = summary["warnings"]
    assert "fsync is off" in setting["what"]
    assert "check_durability = False" in setting["fix"]
    assert "publication reports" in publication["what"]
    for each in (setting, publication):
        assert f"warning: {each['participant']}: {each['what']}\n    to fix it: {each['fix']}\n" in done.stderr
    (line,) = done.stdout.splitlines()
    assert line.startswith("0 contradictions")


@pytest.mark.cluster
def test_hidden_settings_and_catalogs_fail_nothing(
    postgresql: DatabaseServer, caplog: pytest.LogCaptureFixture
) -> None:
    url = postgresql.create_database(name := new_database())
    sql(
        url,
        f"CREATE ROLE {name} LOGIN",
        f"GRANT CREATE ON SCHEMA public TO {name}",
        "CREATE PUBLICATION reports FOR ALL TABLES",
        "REVOKE SELECT ON pg_publication, pg_settings FROM PUBLIC",
        HIDE_FSYNC,
        f"ALTER ROLE {name} SET search_path = public, pg_catalog",
    )
    url = url.replace("postgres@", f"{name}@")
    Wallet("bank", url).close()
    assert caplog.messages == []
    assert audit(url)[1]["warnings"] == []
