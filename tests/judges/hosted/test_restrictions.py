"""The restrictions of hosted databases, imitated on local servers. Each ends in working orders, or in a remedy."""

import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psycopg
import pytest

from raftcoord import Attempt, Client, ConfigError
from raftcoord.admin.doctor.databases import check_database
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId, Vote
from tests.databases.banks import MariaDbBank, new_database
from tests.databases.pooler import SESSIONS, Pooler
from tests.databases.proxy import Proxy
from tests.participants.redis.support import Scripted, running
from tests.steps import provider as providers
from tests.steps.provider import Provider, charge, confirm
from tests.support.paths import program_environment
from tests.support.shell import process, raftcoord
from tests.support.until import until

SPEND = "UPDATE accounts SET amount = amount - 1"


@pytest.fixture(autouse=True)
def provider(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Provider:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTCOORD_URL", "none")
    monkeypatch.setattr(providers, "current", Provider())
    return providers.current


@pytest.fixture(scope="module")
def hosted() -> Iterator[DatabaseServer]:
    server = DatabaseServer("postgresql", settings={"max_prepared_transactions": "0", "fsync": "off"})
    try:
        server.start()
        yield server
    finally:
        server.stop()


def rent(server: DatabaseServer, *, is_owner: bool = True) -> str:
    """Return the URL of a new database, for a new user who is not a superuser."""
    name = new_database()
    with psycopg.connect(server.create_database(name), autocommit=True) as admin:
        admin.execute(f"CREATE ROLE {name} LOGIN; CREATE TABLE accounts AS SELECT 100 AS amount")
        admin.execute(f"GRANT ALL ON accounts TO {name}")
        if is_owner:
            admin.execute(f"ALTER DATABASE {name} OWNER TO {name}")
    return f"postgresql://{name}@127.0.0.1:{server.port}/{name}"


def order(client: Client, url: str, key: str = "order", *, prepares: bool = False) -> None:
    def buy(tx: Attempt) -> None:
        tx.enlist(db.connection, "shop").cursor().execute(SPEND)
        assert not prepares or tx.txid
        tx.step(charge, "visa", 500)
        tx.after_commit(confirm, key)

    with closing(drivers.connect(url)) as db:
        client.run(buy, key=key)


def with_nodes(config: Config, monkeypatch: pytest.MonkeyPatch, url: str) -> Client:
    monkeypatch.setenv("RAFTCOORD_URL", f"raftcoord://{config.nodes[0].client}")
    return Client.from_env(resources={"shop": url}, resolver=False)


def set_up(monkeypatch: pytest.MonkeyPatch, url: str) -> str:
    monkeypatch.setenv("RAFTCOORD_RESOURCES", f"shop={url}")
    assert raftcoord("resource", "init").code == 0
    return url


@pytest.mark.cluster
def test_owner_without_superuser_commits_in_one_and_two_phases(
    postgresql: DatabaseServer, config: Config, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = set_up(monkeypatch, rent(postgresql))
    with with_nodes(config, monkeypatch, url) as client:
        order(client, url, "one")
        order(client, url, "two", prepares=True)
    assert provider.paid == [500, 500]


def test_user_without_create_gets_sql_that_works(hosted: DatabaseServer, provider: Provider) -> None:
    url = rent(hosted, is_owner=False)
    with (
        pytest.raises(ConfigError, match="Run this SQL") as refused,
        Client.from_env(resources={"shop": url}) as client,
    ):
        order(client, url)
    assert not provider.charges
    with psycopg.connect(hosted.url(url.rpartition("/")[2]), autocommit=True) as admin:
        admin.execute(str(refused.value).partition("\n\n")[2])
    with Client.from_env(resources={"shop": url}) as client:
        order(client, url)
    assert provider.paid == [500]


def test_orders_and_worker_leave_no_setting_in_a_pooler(hosted: DatabaseServer, provider: Provider) -> None:
    with closing(Pooler(hosted)) as pooler, ExitStack() as stack:
        until(pooler.is_ready, "a connection through PgBouncer")
        url = pooler.url(rent(hosted).rpartition("/")[2])
        with Client.from_env(resources={"shop": url}, worker=True) as client:
            for number in range(20):
                order(client, url, str(number % 10))
            until(lambda: len(provider.mails) == 10, "the mails")
        assert provider.paid == [500] * 10
        for _ in range(SESSIONS):  # each open transaction occupies another server session
            found = stack.enter_context(psycopg.connect(url)).execute(
                "SELECT name FROM pg_settings WHERE source = 'session' AND setting <> reset_val "
                "AND name <> 'application_name' "  # PgBouncer sets it, and keeps it for a client without a name
                "UNION SELECT pg_listening_channels() UNION SELECT name FROM pg_prepared_statements"
            )
            assert found.fetchall() == []


def test_database_can_sleep_between_orders_and_single_worker_runs(
    hosted: DatabaseServer, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = set_up(monkeypatch, rent(hosted))
    with Client.from_env() as client:
        order(client, url, "before")
        hosted.kill()
        hosted.start()
        order(client, url, "after")
    assert provider.paid == [500, 500]
    ended = process("worker", "--once", "tests.steps.provider", env=program_environment())
    assert ended.code == 0, ended
    with psycopg.connect(url, autocommit=True) as db:
        assert db.execute("SELECT state FROM raftcoord.rc_tasks").fetchall() == [("done",)] * 2
        sessions = "SELECT FROM pg_stat_activity WHERE usename = current_user"
        until(lambda: db.execute(sessions).rowcount == 1, "the other sessions have ended")


@pytest.mark.parametrize(
    ("restriction", "remedy"),
    [("fsync is off", "if your provider confirms"), ("max_prepared_transactions is 0", "write to one database")],
)
def test_doctor_passes_and_gives_a_remedy_for_a_fixed_setting(
    restriction: str, remedy: str, hosted: DatabaseServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_up(monkeypatch, rent(hosted))
    ended = raftcoord("doctor", "--strict", "-o", "json")
    assert (ended.code, restriction in ended.stdout, remedy in ended.stdout) == (0, True, True)


@pytest.mark.parametrize(("aliases", "found", "code"), [(["default"], "I001", 0), (["default", "stock"], "W001", 1)])
def test_django_check_reports_a_server_that_cannot_prepare(
    aliases: list[str], found: str, code: int, hosted: DatabaseServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RAFTCOORD_URL")
    server = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": hosted.port, "USER": "postgres"}
    databases = {alias: server | {"NAME": rent(hosted).rpartition("/")[2]} for alias in aliases}
    Path("rented.py").write_text(f"INSTALLED_APPS = ['raftcoord.django']\nDATABASES = {databases}")
    options = ["--settings=rented", "--database=default", "--fail-level=DEBUG"]
    done = subprocess.run(
        [sys.executable, "-m", "django", "check", *options], capture_output=True, text=True, check=False
    )
    assert (done.returncode, f"raftcoord.{found}" in done.stderr) == (code, True), done.stderr


@pytest.mark.cluster
def test_certain_prepare_is_refused_before_the_charge(
    hosted: DatabaseServer, config: Config, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = set_up(monkeypatch, rent(hosted))
    with with_nodes(config, monkeypatch, url) as client:
        with pytest.raises(ConfigError, match=r"step was not called.*write to one database"):
            order(client, url, prepares=True)
        assert not provider.charges
        order(client, url)
    assert provider.paid == [500]


class WithoutXa(Proxy):
    """Turns each XA statement into a syntax error."""

    def _forward(self, source: socket.socket, sink: socket.socket, is_request: bool) -> None:
        with suppress(OSError):
            while chunk := source.recv(65536):
                sink.sendall(re.sub(rb"XA (?=[A-Z])", b"XB ", chunk))


@pytest.mark.cluster
@pytest.mark.parametrize("kind", ["mariadb", pytest.param("mysql", marks=pytest.mark.nightly)])
def test_server_without_xa_is_refused_before_the_charge(
    kind: str, request: pytest.FixtureRequest, config: Config, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = request.getfixturevalue(kind)
    with closing(MariaDbBank(server)) as bank, closing(WithoutXa(server.port)) as proxy:
        url = bank.url.replace(f":{server.port}/", f":{proxy.port}/") + "?ssl-mode=DISABLED"
        with pytest.raises(ConfigError, match="supports XA"), with_nodes(config, monkeypatch, url) as client:
            order(client, url)
        rows = check_database(ResourceConfig.from_url("shop", url), lambda: 0).rows
    fixes = " ".join(row.fix for row in rows)
    assert ("supports XA" in fixes, "grant" in fixes.lower(), provider.charges) == (True, False, {}), str(rows)


@pytest.mark.parametrize(("policy", "warnings"), [("allkeys-lru", 1), ("volatile-lru", 0)])
def test_redis_without_config_warns_once_about_eviction(
    policy: str, warnings: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with running(tmp_path, "--rename-command", "CONFIG", "x", "--maxmemory-policy", policy) as server:
        with closing(Scripted("stock", server.url)) as participant:
            assert not participant.prepare(TxId.new(), None)
        assert "check_durability=False" in caplog.text
        with closing(Scripted("stock", server.url, check_durability=False)) as participant:
            server.db.client_kill_filter(_type="normal")
            assert participant.prepare(TxId.new(), None) == Vote.yes()
    assert caplog.text.count(f"maxmemory-policy is {policy}") == warnings
