"""The doctor's rows about connection limits, on real servers."""

import dataclasses
import json
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from raftcoord.admin.doctor import connections, databases
from raftcoord.admin.doctor.findings import Row, Severity
from raftcoord.databases import drivers, registry
from raftcoord.databases.protocols import ConnectionLost
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import DriverSession, execute
from raftcoord.processes.local_cluster import write_local_config
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import Branch
from tests.admin.doctor.rows import having
from tests.admin.doctor.servers import small_server, url_of
from tests.databases.connections import nightly
from tests.databases.pooler import Pooler
from tests.support.shell import raftcoord
from tests.support.until import until


@pytest.fixture(scope="module")
def pg() -> Iterator[DatabaseServer]:
    yield from small_server(
        "postgresql",
        {"max_connections": "13"},
        "CREATE USER app",
        "CREATE USER limited CONNECTION LIMIT 2",
        "CREATE DATABASE small CONNECTION LIMIT 3",
    )


@pytest.fixture(scope="module", params=["mariadb", *nightly("mysql")])
def maria(request: pytest.FixtureRequest) -> Iterator[DatabaseServer]:
    yield from small_server(
        request.param,
        {"max-connections": "10", "performance-schema": "ON"},
        "CREATE USER app",
        "CREATE USER limited WITH MAX_USER_CONNECTIONS 2",
    )


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


def own(stack: ExitStack, url: str, driver: str = "") -> DriverSession:
    """Open a raftcoord connection. Retry, because a server frees a closed connection's slot with a delay."""
    known = registry.database_for_url(url).drivers
    connect = next((each.session_class().connect for each in known if each.name == driver), drivers.connect)
    return stack.enter_context(closing(until(lambda: connect(url))))


def foreign(stack: ExitStack, server: DatabaseServer, count: int) -> None:
    for _ in range(count):
        stack.enter_context(closing(until(lambda: server.database.drivers[0].connect(server.url()))))


def row(session: DriverSession, *parts: str) -> Row:
    return until(lambda: having(connections.check_limits({"shop": connections.read_limits(session)}), *parts))


@pytest.mark.parametrize("user", ["postgres", "app"])
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000"])
def test_doctor_warns_at_80_percent_of_postgresql_connection_limit(
    pg: DatabaseServer, stack: ExitStack, user: str, driver: str
) -> None:
    session = own(stack, url_of(pg, user), driver)
    foreign(stack, pg, 6)
    assert row(session, "7 of 10", "opened 1 of").verdict is Severity.OK
    own(stack, pg.url())
    found = row(session, "8 of 10", "3 reserved", "opened 2 of")
    assert found.verdict is Severity.WARNING
    assert all(fix in found.fix for fix in ("raftcoord_worker", "raise max_connections", "pooler"))


def test_role_and_database_limits_are_counted_separately(pg: DatabaseServer, stack: ExitStack) -> None:
    session = own(stack, url_of(pg, "limited", "small"))
    for url in (url_of(pg, "limited"), url_of(pg, "app", "small"), url_of(pg, "app", "small")):
        own(stack, url)
    assert "ALTER ROLE limited" in row(session, "2 of 2", "role limited").fix
    assert "ALTER DATABASE small" in row(session, "3 of 3", "database small").fix
    assert row(session, "4 of 10").verdict is Severity.OK


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000"])
def test_custom_application_name_is_kept(
    pg: DatabaseServer, stack: ExitStack, driver: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PGAPPNAME", "site")
    for query, name in (("", "site"), ("?application_name=shop", "shop")):
        session = own(stack, pg.url() + query, driver)
        assert execute(session, "SHOW application_name", reads=True).rows[0][0] == name
        row(session, "unknown", "application_name")


def test_connection_share_is_unknown_behind_pooler(pg: DatabaseServer, stack: ExitStack) -> None:
    pooler = stack.enter_context(closing(Pooler(pg)))
    session = own(stack, pooler.url("postgres"))
    assert execute(session, "SHOW application_name", reads=True).rows[0][0] == "raftcoord"
    row(session, "of 10", "unknown", "pooler")


def test_two_resources_on_one_server_get_one_warning(
    pg: DatabaseServer, postgresql: DatabaseServer, stack: ExitStack, tmp_path: Path
) -> None:
    foreign(stack, pg, 7)
    urls = {"orders": pg.url(), "stock": pg.url("small"), "elsewhere": postgresql.url()}
    config = write_local_config(tmp_path, 1)
    resources = tuple(ResourceConfig(Branch(name), url) for name, url in urls.items())
    config.path.write_text(dataclasses.replace(config, resources=resources).to_yaml())
    rows = json.loads(raftcoord("doctor", "-c", str(config.path), "-o", "json").stdout)["rows"]
    found = {each["subject"]: each for each in rows if "in use (max_connections" in each["what"]}
    assert found.keys() == {"resource orders", "resource elsewhere"}
    assert found["resource orders"]["verdict"] == "warning"
    assert "shared with stock)" in found["resource orders"]["what"]


@pytest.mark.parametrize("driver", ["pymysql", "mysql-connector"])
def test_doctor_warns_at_80_percent_of_mariadb_connection_limit(
    maria: DatabaseServer, stack: ExitStack, driver: str
) -> None:
    session = own(stack, maria.url(), driver)
    foreign(stack, maria, 6)
    assert row(session, "7 of 10", "opened 1 of").verdict is Severity.OK
    limited = own(stack, url_of(maria, "limited"), driver)
    assert row(session, "8 of 10", "opened 2 of").verdict is Severity.WARNING
    assert row(limited, "8 of 10", "unknown", "cannot read").verdict is Severity.WARNING
    assert row(limited, "1 of 2", "max_user_connections").verdict is Severity.OK
    own(stack, url_of(maria, "limited"))
    assert "ALTER USER" in row(limited, "2 of 2").fix


def test_own_connection_count_is_unknown_without_performance_schema(mariadb: DatabaseServer, stack: ExitStack) -> None:
    row(own(stack, mariadb.url()), "unknown", "performance_schema is off")


def test_full_server_error_suggests_fixes(pg: DatabaseServer, maria: DatabaseServer, stack: ExitStack) -> None:
    def refusal(url: str) -> Row:
        with suppress(ConnectionLost):
            while True:
                stack.enter_context(closing(drivers.connect(url)))
        (found,) = databases.check_database(ResourceConfig(Branch("shop"), url), lambda: 0).rows
        return found

    for url in (url_of(pg, "app"), url_of(maria, "app", "information_schema")):
        found = until(lambda url=url: refusal(url))
        assert found.verdict is Severity.ERROR
        assert all(fix in found.fix for fix in ("raftcoord_worker", "raise max_connections", "pooler"))
