"""Several local nodes in the same databases, and passwords that change under a running resolver."""

import math
import secrets
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psycopg
import pytest

from raftcoord import Client, ConfigError, Unavailable
from raftcoord._internal.env import wall_ms
from raftcoord.admin.resources import make_marks
from raftcoord.client.txn.joined.admission import ResolverCheck
from raftcoord.config import Config
from raftcoord.databases import drivers, local_ledgers, schema
from raftcoord.databases.owners import Owner
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import execute
from raftcoord.processes import commands, sharing
from raftcoord.processes.autostart import ensure_running
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.processes.sharing import SharedDatabaseMonitor
from raftcoord.processes.supervisor import LocalSupervisor
from raftcoord.tools.database_servers import DatabaseServer
from tests.support.until import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow("it starts nodes and uses database servers")]

ONE, TWO = "1" * 16, "2" * 16
IDLE = ["sh", "-c", 'echo "password $PGPASSWORD"; echo raftcoord stand in ready; exec sleep 300']


@pytest.fixture(autouse=True)
def _idle_resolver(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The resolver only logs its password, so it never registers the cluster before the program does."""
    monkeypatch.setattr(commands, "resolver", lambda _: IDLE)
    yield
    for file in tmp_path.rglob("cluster.yaml"):
        LocalCluster(Config.load(file)).stop_all()


def sql(url: str, text: str) -> list[Any]:
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(text)
        return cursor.fetchall() if cursor.description else []


def with_marks(url: str) -> str:
    with closing(drivers.connect(url)) as session:
        schema.create_marker_table(session)
    return url


def make_database(kind: str, directory: Path, request: pytest.FixtureRequest) -> str:
    if kind != "sqlite":
        return request.getfixturevalue(kind).create_database(f"d{secrets.token_hex(6)}")
    (directory / "a").touch()
    return f"sqlite:///{directory}/a"


def test_local_nodes_share_one_database_unless_both_use_locks(tmp_path: Path, postgresql: DatabaseServer) -> None:
    url = with_marks(postgresql.create_database(f"d{secrets.token_hex(6)}"))
    sql(
        url,
        "INSERT INTO raftcoord.marks SELECT 'is.' || left(md5(n::text), 16) || '.a' FROM generate_series(1, 5000) n",
    )
    sql(url, "CREATE TABLE orders (id int)")
    with Client.local(tmp_path / "one", {"a": url}) as one, Client.local(tmp_path / "two", {"a": url}) as two:
        for client in (one, two):
            with psycopg.connect(url) as connection, client.transaction() as tx:
                tx.enlist(connection, "a").execute("INSERT INTO orders VALUES (1)")
        assert sql(url, "SELECT count(*) FROM orders") == [(2,)]
        assert len(sql(url, postgresql.database.dialect.owners_query(one.cluster_id()))) == 2
        for name, client in (("one", one), ("two", two)):
            with pytest.raises(ConfigError, match=f"refuses locks: .* resource init -c .*{name}$"):
                client.lock("payout")
            make_marks(config := Config.load(tmp_path / name), config.resource("a"), client.cluster_id())
        with one.lock("payout"):
            with pytest.raises(ConfigError, match="another local node"), two.lock("payout"):
                pass
            with pytest.raises(ConfigError, match="another local node"), two.transaction(locks=["payout"]):
                pass
        with Client.local(tmp_path / "one", {"a": url}) as sibling, sibling.lock("payout"), one.lock("refund"):
            pass
        with pytest.raises(ConfigError, match="another local node"):
            two.lock("payout")
        one.close()
        with two.lock("payout") as lock:
            assert lock.token


@pytest.mark.parametrize("kind", ["postgresql", "mariadb", "sqlite"])
def test_locks_of_a_killed_program_stop_another_node_only_for_a_while(
    tmp_path: Path, kind: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = with_marks(make_database(kind, tmp_path, request))
    with closing(drivers.connect(url)) as session:
        assert local_ledgers.register_lock_user(session, local_ledgers.LockUser(ONE, "killed"), wall_ms()) is None
    resources = [ResourceConfig.from_url("a", url)]
    with closing(SharedDatabaseMonitor(write_local_config(tmp_path, 1), resources, lambda: TWO)) as monitor:
        monitor.check_databases()
        with pytest.raises(ConfigError, match=f"cluster {ONE}"):
            monitor.require_sole_lock_node()
        monkeypatch.setattr(sharing, "wall_ms", lambda: wall_ms() + local_ledgers.RECENT_MS + 1_000)
        monitor.require_sole_lock_node()
    with closing(drivers.connect(url)) as session:
        assert (
            execute(session, f"SELECT gid FROM {session.dialect.marks} WHERE gid LIKE 'local.%.%'", reads=True).rows
            == []
        )


def test_lock_user_is_registered_once_its_database_has_a_marker_table(
    tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_rows() -> set[str]:
        with closing(sqlite3.connect(tmp_path / "a")) as connection:
            return {gid for (gid,) in connection.execute("SELECT gid FROM raftcoord_marks WHERE gid LIKE 'local.%'")}

    monkeypatch.setattr(sharing, "RENEW_MS", 50)
    url = make_database("sqlite", tmp_path, request)
    resources = [ResourceConfig.from_url("a", url)]
    with closing(SharedDatabaseMonitor(write_local_config(tmp_path, 1), resources, lambda: ONE)) as monitor:
        monitor.require_sole_lock_node()
        with_marks(url)
        first = until(list_rows)
        until(lambda: list_rows().isdisjoint(first), "the row is renewed")
    until(lambda: not list_rows(), "the row is removed")


def test_first_lock_is_granted_inside_a_sqlite_transaction(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    url = with_marks(make_database("sqlite", tmp_path, request))
    with Client.local(tmp_path / "one", {"a": url}) as client, closing(sqlite3.connect(tmp_path / "a")) as connection:
        connection.execute("BEGIN IMMEDIATE")
        with client.lock("payout") as lock:
            assert lock.token


@pytest.mark.parametrize("kind", ["postgresql", "mariadb", "sqlite"])
def test_new_ledger_is_refused_if_it_is_needed_or_the_old_one_was(
    tmp_path: Path, kind: str, request: pytest.FixtureRequest
) -> None:
    def is_accepted(cluster: str, count: int) -> bool:
        with suppress(ConfigError):
            SharedDatabaseMonitor(config, both[:count], lambda: cluster).check_databases()
            return True
        return False

    (tmp_path / "b").touch()
    url = make_database(kind, tmp_path, request)
    both = [ResourceConfig.from_url("a", with_marks(url)), ResourceConfig.from_url("b", f"sqlite:///{tmp_path}/b")]
    config = write_local_config(tmp_path, 1)
    assert is_accepted(ONE, 2)
    assert [is_accepted(TWO, count) for count in (2, 1, 2)] == [False, kind != "mariadb", False]
    make_marks(config, both[0], TWO)
    assert is_accepted(TWO, 2)
    assert is_accepted(ONE, 2)
    with closing(drivers.connect(url)) as session:
        session.run(session.dialect.add_owner(Owner(ONE, "a").join_flag))
    assert not is_accepted("3" * 16, 1)


def test_guest_can_prepare_in_every_deploy_but_cannot_join(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    url = with_marks(make_database("sqlite", tmp_path, request))
    for deploy in ("one", "two"):
        with Client.local(tmp_path / deploy, {"a": url}) as client, closing(sqlite3.connect(tmp_path / "a")) as db:
            db.execute("CREATE TABLE IF NOT EXISTS orders (txid)")
            with client.transaction(wait="completed") as tx:
                tx.enlist(db, "a").execute("INSERT INTO orders VALUES (?)", [str(tx.txid)])
            assert client.status(tx.txid)
            owner = Owner(client.cluster_id(), "a")
    config = Config.load(tmp_path / "two")
    check = ResolverCheck(owner, config.resources, Mock())
    with pytest.raises(ConfigError, match=f"resource init -c {tmp_path}/two$"):
        check.check(0)
    make_marks(config, config.resource("a"), owner.cluster)
    with pytest.raises(Unavailable, match="no resolver reports"):
        check.check(0)


def test_refused_login_is_retried_with_backoff_and_only_by_a_possible_guest(
    tmp_path: Path, postgresql: DatabaseServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_pauses(*names: str) -> list[float]:
        monitor = SharedDatabaseMonitor(config, [ResourceConfig.from_url(name, url) for name in names], lambda: ONE)
        pauses = []
        for _ in range(8):
            monitor.check_databases()
            pauses.append(monitor.retry_at)
        return pauses

    monkeypatch.setattr(sharing, "monotonic", lambda: 0.0)
    config, url = write_local_config(tmp_path, 1), f"postgresql://nobody@127.0.0.1:{postgresql.port}/postgres"
    assert list_pauses("a") == [0.25, 0.5, 1, 2, 4, 8, 10, 10]
    assert set(list_pauses("a", "b")) == {math.inf}


def test_guest_is_registered_once_its_database_is_up(tmp_path: Path, postgresql: DatabaseServer) -> None:
    name = f"d{secrets.token_hex(6)}"
    url = with_marks(postgresql.create_database(name))
    sql(url, f"INSERT INTO raftcoord.marks VALUES ('{Owner(ONE, 'a')}')")
    sql(postgresql.url(), f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
    with Client.local(tmp_path, {"a": url}) as client:
        sql(postgresql.url(), f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
        until(lambda: sql(url, f"SELECT 1 FROM raftcoord.marks WHERE gid = '{Owner(client.cluster_id(), 'a')}'"))


@pytest.fixture
def server(own_postgresql: DatabaseServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[DatabaseServer]:
    """Provide a server on which the user "rotated" has the password "first"."""
    monkeypatch.setattr(commands, "node", lambda *_: IDLE)
    admin = own_postgresql.url()
    file = Path(sql(admin, "SHOW hba_file")[0][0])
    before = file.read_text()
    file.write_text(f"host all rotated 127.0.0.1/32 password\n{before}")
    loaded = sql(admin, "SELECT pg_conf_load_time()")
    sql(admin, "CREATE ROLE rotated LOGIN PASSWORD 'first'; SELECT pg_reload_conf()")
    until(lambda: sql(admin, "SELECT pg_conf_load_time()") != loaded, "the server asks for the password")
    yield own_postgresql
    file.write_text(before)
    sql(admin, "DROP ROLE rotated; SELECT pg_reload_conf()")


def test_password_is_stored_only_after_login_succeeds(tmp_path: Path, server: DatabaseServer) -> None:
    first, second = (f"postgresql://rotated:{each}@127.0.0.1:{server.port}/postgres" for each in ("first", "second"))
    resolver = LocalCluster(ensure_running(tmp_path, {"a": first})).resolver
    pid = resolver.pid
    with Client.local(tmp_path, {"a": second}):
        assert (Config.load(tmp_path).resource("a").url(), resolver.pid) == (first, pid)
        sql(server.url(), "ALTER ROLE rotated PASSWORD 'second'")
        until(lambda: resolver.pid not in (None, pid), "the resolver is replaced")
    assert ensure_running(tmp_path, {"a": first}).resource("a").url() == second


def test_resolver_gets_working_password_from_environment(
    tmp_path: Path, server: DatabaseServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def password() -> str:
        return (tmp_path / "data" / "resolver.1.log").read_text().rpartition("password ")[2].split()[0]

    def start_with(given: str) -> str:
        monkeypatch.setenv("PGPASSWORD", given)
        ensure_running(tmp_path, {"a": f"postgresql://rotated@127.0.0.1:{server.port}/postgres"})
        return password()

    assert start_with("first") == "first"
    sql(server.url(), "ALTER ROLE rotated PASSWORD 'second'")
    assert [start_with("second"), start_with("first")] == ["second", "second"]
    LocalCluster(Config.load(tmp_path)).resolver.kill()
    assert start_with("first") == "first"
    monkeypatch.setenv("PGPASSWORD", "second")
    with closing(LocalSupervisor(tmp_path / "cluster.yaml")) as running_program:
        running_program.start()
        until(lambda: password() == "second", "a running program replaces the resolver")
