"""A server whose settings can lose commits takes no part in two-phase commit, unless its resource accepts the risk."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from raftcoord import AbortCause, Aborted, AsyncClient, Client, ConfigError, testing
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.mariadb import dialect as mariadb_dialect
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import Branch
from raftcoord_cli.main import main
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.databases.connections import ON_MYSQL, Made, add, async_drivers, connected, sync_drivers
from tests.support.lossy import KINDS, lossy

pytestmark = pytest.mark.cluster

ACCEPTED = "?check_durability=false"
ServerBank = PostgreSqlBank | MariaDbBank


def open_bank(kind: str, request: pytest.FixtureRequest) -> ServerBank:
    return (PostgreSqlBank if kind == "postgresql" else MariaDbBank)(request.getfixturevalue(f"own_{kind}"))


@pytest.fixture
def bank(request: pytest.FixtureRequest, driver: Made) -> Iterator[ServerBank]:
    with closing(open_bank("mysql" if ON_MYSQL in request.node.name else driver[0], request)) as made:
        yield made


@pytest.fixture(params=KINDS)
def shop(request: pytest.FixtureRequest) -> Iterator[ServerBank]:
    with closing(open_bank(request.param, request)) as made:
        yield made


def transfer(client: Client, bank: Bank, other: Bank, connection: Any = None) -> None:
    """Move 10 from ``bank`` to ``other``."""
    with closing(bank.connect()) as new, closing(other.connect()) as second, client.transaction() as tx:
        bank.add(tx.enlist(connection or new, "shop"), -10)
        other.add(tx.enlist(second, "other"), 10)


def assert_refused(error: Aborted, setting: str) -> None:
    assert (error.branch, error.cause) == ("shop", AbortCause.UNAVAILABLE)
    assert f"because {setting} is " in str(error)
    assert "check_durability=false" in str(error)


@pytest.mark.parametrize("driver", sync_drivers("postgresql", "mariadb"), indirect=True)
def test_open_connection_is_refused_until_the_setting_is_corrected(
    driver: Made, bank: ServerBank, other: SqliteBank, client: Client
) -> None:
    with closing(driver[1](bank)) as connection:
        transfer(client, bank, other, connection)
        with lossy(bank.server) as setting, pytest.raises(Aborted) as refused:
            transfer(client, bank, other, connection)
        assert_refused(refused.value, setting)
        assert (bank.balance(), other.balance(), bank.prepared(), other.prepared()) == (90, 110, [], [])
        transfer(client, bank, other, connection)
    assert (bank.balance(), other.balance()) == (80, 120)


@pytest.mark.parametrize("driver", async_drivers("postgresql", "mariadb"), indirect=True)
async def test_asynchronous_connection_is_refused_until_the_setting_is_corrected(
    driver: Made, bank: ServerBank, other: SqliteBank, config: Config
) -> None:
    async with AsyncClient.from_config(config) as client, connected(driver, bank) as connection:

        async def move() -> None:
            with closing(other.connect()) as second:
                async with client.transaction() as tx:
                    await add(await tx.enlist(connection, "shop"), -10)
                    await add(await tx.enlist(second, "other"), 10)

        with lossy(bank.server) as setting, pytest.raises(Aborted) as refused:
            await move()
        assert_refused(refused.value, setting)
        await move()
    assert (bank.balance(), other.balance(), bank.prepared()) == (90, 110, [])


def test_full_page_writes_counts_too(own_postgresql: DatabaseServer, other: SqliteBank, client: Client) -> None:
    with closing(PostgreSqlBank(own_postgresql)) as bank, lossy(own_postgresql, "full_page_writes") as setting:
        with pytest.raises(Aborted) as refused:
            transfer(client, bank, other)
        assert_refused(refused.value, setting)


def test_neon_is_accepted(own_postgresql: DatabaseServer, other: SqliteBank, client: Client) -> None:
    with closing(PostgreSqlBank(own_postgresql)) as bank, lossy(own_postgresql):
        bank.sql(f"ALTER DATABASE {bank.database} SET neon.timeline_id = '1f'")
        transfer(client, bank, other)
        with closing(drivers.connect(bank.url)) as session:
            assert session.run(session.database.checks.check_durability()) == []


@pytest.mark.parametrize("is_recorded", [False, True])
def test_commit_in_one_database_continues(shop: ServerBank, is_recorded: bool, client: Client) -> None:
    with lossy(shop.server), closing(shop.connect()) as connection, client.transaction() as tx:
        shop.add(tx.enlist(connection, "shop"), -10)
        assert not is_recorded or tx.txid
    assert shop.balance() == 90


def test_lossy_postgresql_can_be_read(own_postgresql: DatabaseServer, other: SqliteBank, client: Client) -> None:
    with closing(PostgreSqlBank(own_postgresql)) as bank, lossy(own_postgresql):
        with closing(bank.connect()) as first, closing(other.connect()) as second, client.transaction() as tx:
            tx.enlist(first, "shop").execute("SELECT amount FROM accounts")
            other.add(tx.enlist(second, "other"), 10)
        assert other.balance() == 110


def test_option_accepts_the_risk_of_its_own_resource(shop: ServerBank, other: SqliteBank, config: Config) -> None:
    elsewhere = {"shop": shop.url, "other": other.url + ACCEPTED}
    with lossy(shop.server):
        with Client.from_config(config, resources=elsewhere) as client, pytest.raises(Aborted):
            transfer(client, shop, other)
        with Client.from_config(config, resources={"shop": shop.url + ACCEPTED}) as client:
            transfer(client, shop, other)
    assert (shop.balance(), other.balance()) == (90, 110)


def with_resources(config: Config, **urls: str) -> Config:
    return replace(config, resources=tuple(ResourceConfig(Branch(name), url) for name, url in urls.items()))


def test_option_in_cluster_yaml_needs_no_credentials(shop: ServerBank, other: SqliteBank, config: Config) -> None:
    listed = with_resources(config, shop="${NOT_SET_IN_THIS_TEST}" + ACCEPTED, other=other.url)
    with lossy(shop.server):
        for own in ({}, {"shop": shop.url}):
            with Client.from_config(listed, resources=own) as client:
                transfer(client, shop, other)
    assert shop.balance() == 80


def test_driver_does_not_receive_the_option(shop: ServerBank) -> None:
    with closing(drivers.connect(shop.url + ACCEPTED)) as session:
        assert session.warnings == ()


def test_invalid_value_is_refused() -> None:
    url = "postgresql://app@127.0.0.1/shop?check_durability=never"
    with pytest.raises(ConfigError, match="check_durability of the database URL must be one of true"):
        ResourceConfig.from_url("shop", url)
    with pytest.raises(ConfigError, match="check_durability of the database URL must be one of true"):
        drivers.Connector(url)


def test_test_cluster_skips_the_check(shop: ServerBank, other: SqliteBank) -> None:
    with lossy(shop.server), testing.cluster({"shop": shop.url, "other": other.url}) as cluster:
        transfer(cluster.client(), shop, other)
        with Client.from_addresses(cluster.addresses) as client:
            transfer(client, shop, other)
    assert shop.balance() == 80


@pytest.mark.parametrize("kind", KINDS[1:])
@pytest.mark.parametrize("condition", ["1", "@@global.removed_in_a_later_version"])
def test_durable_server_that_fails_the_quick_test_still_prepares(
    kind: str,
    condition: str,
    other: SqliteBank,
    client: Client,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    guard = mariadb_dialect._RESTORE_UNLESS_LOSSY.replace(mariadb_dialect.MAY_BE_LOSSY, condition)
    monkeypatch.setattr(mariadb_dialect, "_RESTORE_UNLESS_LOSSY", guard)
    with closing(open_bank(kind, request)) as bank:
        transfer(client, bank, other)
        assert (
            bank.balance(),
            other.balance(),
            len(bank.sql("SELECT 1 FROM raftcoord_marks WHERE gid LIKE '%.shop'")),
        ) == (90, 110, 1)


def test_doctor_and_resource_init_report_an_error_unless_the_option_is_set(
    shop: ServerBank, config: Config, tmp_path: Path
) -> None:
    def run(url: str) -> tuple[int, str, list[tuple[str, str]]]:
        path = tmp_path / "cluster.yaml"
        path.write_text(with_resources(config, shop=url).to_yaml())
        init = CliRunner().invoke(main, ["resource", "init", "-c", str(path)])
        doctor = CliRunner().invoke(main, ["doctor", "-c", str(path), "-o", "json"])
        rows = [row for row in json.loads(doctor.stdout)["rows"] if "check_durability" in str(row)]
        return init.exit_code, init.stdout, [(row["verdict"], row["what"].split()[0]) for row in rows]

    with lossy(shop.server) as setting:
        code, printed, rows = run(shop.url)
        assert (code, rows) == (2, [("error", setting)])
        assert f"{setting} is " in printed
        assert "check_durability=false" in printed
        code, printed, rows = run(shop.url + ACCEPTED)
        assert (code, rows, setting in printed) == (0, [], False)


DJANGO_PROGRAM = """
import json, sys, django
from django.conf import settings
settings.configure(INSTALLED_APPS=["raftcoord.django"], **json.loads(sys.argv[1]))
django.setup()
from django.db import connections
import raftcoord, raftcoord.django
try:
    with raftcoord.django.atomic():
        for alias in connections:
            connections[alias].cursor().execute("UPDATE accounts SET amount = amount + 1")
except raftcoord.Aborted as error:
    print(error)
"""


@pytest.mark.slow("starts Django twice")
def test_django_accepts_the_risk_in_databases(
    own_postgresql: DatabaseServer, other: SqliteBank, config: Config
) -> None:
    def run(**more: bool) -> str:
        server = {"HOST": "127.0.0.1", "PORT": own_postgresql.port, "USER": "postgres", "NAME": bank.database}
        databases = {
            "default": {"ENGINE": "django.db.backends.postgresql", **server, **more},
            "other": {"ENGINE": "django.db.backends.sqlite3", "NAME": str(other.path)},
        }
        settings = {"DATABASES": databases, "RAFTCOORD": {"CONFIG": str(config.path), "WORKER": False}}
        command = [sys.executable, "-c", DJANGO_PROGRAM, json.dumps(settings)]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=60, check=True).stdout

    with closing(PostgreSqlBank(own_postgresql)) as bank, lossy(own_postgresql):
        assert "'CHECK_DURABILITY': False" in run()
        assert run(CHECK_DURABILITY=False) == ""
        assert (bank.balance(), other.balance()) == (101, 101)
