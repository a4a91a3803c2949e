"""Advice about SQL databases is taken from the real message and followed on a database that has data."""

import os
import re
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pymysql
import pytest

from raftcoord import Aborted, Attempt, Client, LocalProtocolError
from raftcoord._internal.env import wall_ms
from raftcoord.admin.doctor import databases
from raftcoord.admin.doctor.findings import Row
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import execute
from raftcoord.tools.database_servers import DatabaseServer
from tests.admin.doctor.rows import having, lacking
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.databases.conftest import my, other, pg
from tests.steps.conftest import provider
from tests.steps.provider import charge, confirm

__all__ = ["my", "other", "pg", "provider"]

pytestmark = pytest.mark.usefixtures("client", "provider")

FEATURES: dict[str, Callable[[Attempt], object]] = {
    "key": lambda tx: None,
    "step": lambda tx: tx.step(charge, "visa", 5),
    "task": lambda tx: tx.after_commit(confirm, 1),
    "publish": lambda tx: tx.publish("orders", "alice", 1),
}


def doctor(url: str) -> list[Row]:
    return databases.check_database(ResourceConfig.from_url("bank", url), wall_ms).rows


def follow(bank: Bank, advice: object) -> None:
    for sql in str(advice).rpartition("run: ")[2].split("; "):
        bank.sql(sql)


def add_role(bank: PostgreSqlBank, name: str, *, member: str = "") -> str:
    """Create a role that can change the accounts, and return its quoted name."""
    role = '"' + f"{name}_{bank.database}".replace('"', '""') + '"'
    bank.sql(f"CREATE ROLE {role} LOGIN; GRANT ALL ON accounts TO {role}")
    if member:
        bank.sql(f"GRANT {role} TO {member}")
    return role


def url_of(bank: PostgreSqlBank, name: str) -> str:
    return bank.url.replace("postgres@", f"{name.replace(chr(34), '%22')}_{bank.database}@")


# -- privileges -----------------------------------------------------------------------------------------------------


def refusal_and_retry(client: Client, bank: Bank, connection: Any, feature: str, role: str = "") -> tuple[str, Any]:
    """Return the error of a payment that uses ``feature``, and a function that repeats the payment."""

    def pay(tx: Attempt) -> None:
        enlisted = tx.enlist(connection, "bank")
        if role:
            enlisted.execute(f"SET LOCAL ROLE {role}")
        bank.add(enlisted, -1)
        FEATURES[feature](tx)

    def run() -> None:
        client.run(pay, key="order-1" if feature == "key" else None, attempts=1)

    with pytest.raises(Aborted, match="of all tenants") as refusal:
        run()
    assert bank.balance() == 100
    return str(refusal.value), run


@pytest.mark.parametrize("feature", FEATURES)
def test_grant_names_the_role_that_the_transaction_set(config: Config, pg: PostgreSqlBank, feature: str) -> None:
    app = add_role(pg, "app")
    web = add_role(pg, 'We"b', member=app)
    pg.sql(f"GRANT CREATE ON SCHEMA raftcoord TO {app}")
    url = url_of(pg, "app")
    with Client.from_config(config, resources={"bank": url}) as client, closing(psycopg.connect(url)) as connection:
        advice, retry = refusal_and_retry(client, pg, connection, feature, web)
        assert "rc_steps" not in advice
        follow(pg, advice)
        retry()
    assert pg.balance() == 99


def test_grant_does_not_guess_between_roles(config: Config, pg: PostgreSqlBank) -> None:
    app = add_role(pg, "app")
    add_role(pg, "guest", member=app)
    web = add_role(pg, "web", member=app)
    pg.sql(f"GRANT CREATE ON SCHEMA raftcoord TO {app}")
    url = url_of(pg, "app")
    with Client.from_config(config, resources={"bank": url}) as client, closing(psycopg.connect(url)) as connection:
        advice, retry = refusal_and_retry(client, pg, connection, "task", web)
        assert f"(guest_{pg.database}, web_{pg.database})" in advice
        follow(pg, advice.replace("<role>", web))
        retry()
    assert pg.balance() == 99


@pytest.mark.parametrize("feature", ["key", "publish"])
@pytest.mark.parametrize("name", ["postgresql", "mariadb", "mysql"])
def test_grant_names_the_login_of_the_enlisted_connection(
    config: Config, request: pytest.FixtureRequest, name: str, feature: str
) -> None:
    """The resource's URL has another user, and the administrator of MariaDB has selected no database."""
    server = request.getfixturevalue(name)
    connection: Any
    if name == "postgresql":
        bank: Any = PostgreSqlBank(server)
        add_role(bank, "clerk")
        connection = psycopg.connect(url_of(bank, "clerk"))
    else:
        bank = MariaDbBank(server)
        account = f"`o'{bank.database}`@'127.0.0.1'"
        bank.sql(f"CREATE USER {account}")
        for on in ("ALL ON accounts", "ALL ON raftcoord_marks", *["XA_RECOVER_ADMIN ON *.*"] * (name == "mysql")):
            bank.sql(f"GRANT {on} TO {account}")
        connection = pymysql.connect(
            host="127.0.0.1", port=server.port, user=f"o'{bank.database}", database=bank.database
        )
    with closing(bank), closing(connection), Client.from_config(config, resources={"bank": bank.url}) as client:
        advice, retry = refusal_and_retry(client, bank, connection, feature)
        with closing(drivers.connect(bank.url if name == "postgresql" else server.url())) as admin:
            execute(admin, *advice.rpartition("run: ")[2].split("; "))
        retry()
        assert bank.balance() == 99


def test_refused_marker_shows_the_grant(client: Client, pg: PostgreSqlBank, other: SqliteBank) -> None:
    web = add_role(pg, "web")
    pg.sql("REVOKE ALL ON raftcoord.marks FROM PUBLIC")
    with closing(pg.connect()) as first, closing(other.connect()) as second:

        def pay(tx: Attempt) -> None:
            tx.enlist(first, "bank").execute(f"SET LOCAL ROLE {web}; UPDATE accounts SET amount = amount - 1")
            other.add(tx.enlist(second, "other"), 1)

        with pytest.raises(Aborted, match="only the ids and times") as refusal:
            client.run(pay)
        follow(pg, str(refusal.value).replace("<role>", web))
        client.run(pay)
    assert (pg.balance(), other.balance()) == (99, 101)


def test_doctor_quotes_the_role_in_a_grant(pg: PostgreSqlBank) -> None:
    add_role(pg, 'a"b')
    follow(pg, having(doctor(url := url_of(pg, 'a"b')), "lacks privileges on raftcoord.marks").fix)
    lacking(doctor(url), "lacks privileges")


def test_doctor_quotes_the_account_in_a_grant(my: MariaDbBank) -> None:
    my.sql(f"CREATE USER `o'{my.database}`@'127.0.0.1'")
    my.sql(f"GRANT ALL ON accounts TO `o'{my.database}`@'127.0.0.1'")
    follow(my, having(doctor(url := my.url.replace("root@", f"o%27{my.database}@")), "marks cannot be read").fix)
    lacking(doctor(url), "marks cannot be read")


# -- settings -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("setting", "bad"), [("default_transaction_read_only", "on"), ("synchronous_commit", "off")])
def test_role_setting_changes_the_login_in_one_database(pg: PostgreSqlBank, setting: str, bad: str) -> None:
    app = add_role(pg, "app")
    owner = add_role(pg, "owner", member=app)
    pg.sql(f"ALTER ROLE {app} SET role = {owner}; ALTER ROLE {app} SET {setting} = {bad}")
    follow(pg, having(doctor(url := url_of(pg, "app")), setting).fix)
    lacking(doctor(url), setting)
    with psycopg.connect(url, dbname="postgres") as elsewhere:
        assert elsewhere.execute(f"SHOW {setting}").fetchall() == [(bad,)]


@pytest.mark.slow("starts a server twice")
def test_server_restarts_with_the_advised_max_prepared_transactions(client: Client, other: SqliteBank) -> None:
    """A server does not start if the setting is lower than the number of its prepared transactions."""
    server = DatabaseServer("postgresql", settings={"max_connections": "120"})
    command = [re.sub("max_prepared_transactions=.*", "work_mem=4MB", word) for word in server.recipe.command()]
    server.recipe.command = lambda: command  # type: ignore[method-assign]  # an option would override ALTER SYSTEM
    (conf,) = server.directory.rglob("postgresql.auto.conf")
    conf.write_text("max_prepared_transactions = 101\n")
    try:
        server.start()
        with closing(PostgreSqlBank(server)) as bank:
            for number in range(101):
                bank.sql(f"BEGIN; INSERT INTO accounts VALUES ('{number}', 1); PREPARE TRANSACTION '{number}'")
            with closing(bank.connect()) as first, closing(other.connect()) as second:

                def pay(tx: Attempt) -> None:
                    bank.add(tx.enlist(first, "bank"), -1)
                    other.add(tx.enlist(second, "other"), 1)

                with pytest.raises(Aborted, match="max_prepared_transactions = <more than its current value>"):
                    client.run(pay, attempts=1)
            advice = having(doctor(bank.url), "below max_connections").fix
            bank.sql(*re.findall(r"ALTER SYSTEM SET \w+ = \d+", advice))
        server.kill()
        server.start()
        lacking(doctor(bank.url), "max_prepared_transactions")
        with psycopg.connect(bank.url) as connection:
            assert connection.execute("SELECT count(*) FROM pg_prepared_xacts").fetchall() == [(101,)]
    finally:
        server.stop()


def test_conversion_to_innodb_keeps_the_rows(my: MariaDbBank) -> None:
    my.sql("CREATE TABLE `a``b` ENGINE = MyISAM SELECT * FROM accounts")
    with closing(drivers.connect(my.server.url())) as admin:
        execute(admin, having(doctor(my.url), "uses the engine MyISAM").fix)
    lacking(doctor(my.url), "MyISAM")
    assert my.sql("SELECT * FROM `a``b`") == [("alice", 100)]


def test_advice_about_engines_does_not_break_a_merge_table(my: MariaDbBank) -> None:
    my.sql("CREATE TABLE archive (line INTEGER) ENGINE = MyISAM")
    my.sql("CREATE TABLE logs (line INTEGER) ENGINE = MERGE UNION = (archive) INSERT_METHOD = LAST")
    my.sql("INSERT INTO logs VALUES (1)")
    for sql in re.findall("ALTER TABLE .*", having(doctor(my.url), "uses the engine").fix):
        my.sql(sql)
    assert my.sql("SELECT line FROM logs") == [(1,)]


# -- SQLite ---------------------------------------------------------------------------------------------------------


def test_removing_a_hard_link_keeps_its_commits(client: Client, other: SqliteBank, tmp_path: Path) -> None:
    """A program that used the other name has crashed, so its commit is only in that name's WAL file."""
    other.sql("PRAGMA journal_mode = WAL")
    other.close()
    os.link(other.path, link := tmp_path / "link.db")
    crash = "db = sqlite3.connect(sys.argv[1]); db.executescript('UPDATE accounts SET amount = 7'); os._exit(0)"
    subprocess.run([sys.executable, "-c", f"import os, sqlite3, sys; {crash}", link], check=True)
    with closing(other.connect()) as connection, pytest.raises(LocalProtocolError, match="hard links") as refusal:
        client.run(lambda tx: tx.enlist(connection, "bank"), attempts=1)
    assert "keep the name that has a -wal or -journal file" in str(refusal.value)
    (kept,) = [path for path in (other.path, link) if Path(f"{path}-wal").exists()]
    ({other.path, link} - {kept}).pop().unlink()
    with closing(sqlite3.connect(kept)) as connection:
        assert client.run(lambda tx: tx.enlist(connection, "bank").execute("SELECT * FROM accounts").fetchone()[1]) == 7


def test_advice_about_a_read_only_file_keeps_its_owner(other: SqliteBank, monkeypatch: pytest.MonkeyPatch) -> None:
    """Giving the file to the resolver's user would lock the application out."""
    monkeypatch.setattr(os, "access", lambda *_, **__: False)  # root can write any file
    assert "Keep the file's owner" in having(doctor(other.url), f"{other.path} cannot be written").fix
