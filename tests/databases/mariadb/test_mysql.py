"""MySQL-specific behaviour. The per-driver tests also run on MySQL, nightly."""

from collections.abc import Iterator
from contextlib import closing

import pymysql
import pytest

from raftcoord import Aborted, Client, ConfigError, InDoubt, testing
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.tools.drills import catalog
from raftcoord.tools.drills.options import DrillOptions
from tests.databases.banks import MariaDbBank


@pytest.fixture
def bank(mysql: DatabaseServer) -> Iterator[MariaDbBank]:
    with closing(MariaDbBank(mysql)) as made:
        yield made


def test_in_doubt_commit_recovers_and_lock_timeout_is_kept(bank: MariaDbBank) -> None:
    with testing.cluster({"bank": bank.url}) as cluster, cluster.client() as client:
        cluster.fail_next("after-decision")
        with pytest.raises(InDoubt), client.transaction() as tx:
            bank.add(tx.enlist(bank.connect(), "bank"), 1)
        cluster.settle()
        with closing(bank.connect()) as connection, connection.cursor() as cursor:
            cursor.execute("SET innodb_lock_wait_timeout = 77")
            for key in ("größe 1", "größe 1", "GRÖßE 1"):
                client.run(lambda tx: bank.add(tx.enlist(connection, "bank"), 10), key=key, operation="order")
            cursor.execute("SELECT @@innodb_lock_wait_timeout")
            assert (cursor.fetchone(), bank.balance()) == ((77,), 121)


def test_missing_xa_recover_privilege_suggests_grant(client: Client, bank: MariaDbBank) -> None:
    user = bank.database
    bank.sql(f"CREATE USER {user} IDENTIFIED WITH caching_sha2_password BY 'secret'")
    bank.sql(f"GRANT ALL ON {bank.database}.* TO {user}")

    def pay() -> None:
        login = {"user": user, "password": "secret", "database": bank.database, "ssl_disabled": True}
        with pymysql.connect(host="127.0.0.1", port=bank.server.port, **login) as connection:
            client.run(lambda tx: bank.add(tx.enlist(connection, "bank"), 1))

    with pytest.raises(ConfigError, match="XA_RECOVER_ADMIN") as raised:
        pay()
    bank.sql(str(raised.value).partition("run: ")[2])
    pay()
    assert bank.balance() == 101


def test_messages_name_mysql_and_doctor_accepts_it(client: Client, bank: MariaDbBank) -> None:
    resource = ResourceConfig.from_url("bank", bank.url)
    assert resource.shown().startswith("mysql ")
    assert not resource.elsewhere([ResourceConfig.from_url("same", bank.url.replace("mysql", "mariadb"))])
    findings = bank.other.run(bank.other.database.checks.check())
    assert [each.what for each in findings if each.fatal or "support" in each.what] == []
    with pytest.raises(Aborted, match="connection to MySQL"), client.transaction() as tx:
        _ = tx.enlist(bank.connect(), "bank"), bank.end_other_sessions()


@pytest.mark.nightly
@pytest.mark.cluster
@pytest.mark.parametrize(
    ("drill", "options"),
    [
        ("databases-transfers", DrillOptions(mysql=True, transfers=300)),
        (
            "databases-crash-matrix",
            DrillOptions(mysql=True, pairs=("postgresql-mariadb",), drivers=("psycopg", "pymysql")),
        ),
    ],
)
def test_drill_passes_when_mysql_is_killed(mysql: DatabaseServer, drill: str, options: DrillOptions) -> None:
    assert catalog.run_drill(drill, options).held
