"""The round trips of one branch, without the application's statements, and the warnings in the server's log."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from importlib import import_module

import pytest

from raftcoord import AsyncClient, Client
from raftcoord.config import Config
from raftcoord.databases import registry
from raftcoord.databases.owners import Owner
from raftcoord.tools.bench.round_trips import CountingProxy
from tests.databases.banks import MariaDbBank, PostgreSqlBank
from tests.databases.connections import add, finished

ROUND_TRIPS = {
    "postgresql": {"psycopg": 3, "psycopg-async": 3, "asyncpg": 4, "pg8000": 4, "psycopg2": 5},
    "mariadb": {"pymysql": 3, "mysqlclient": 3, "mariadb": 5, "mysql-connector": 3, "aiomysql": 3, "asyncmy": 5},
    "mysql": {"pymysql": 7, "mysqlclient": 7, "mysql-connector": 7, "aiomysql": 7, "asyncmy": 9},
}


@pytest.mark.parametrize(("kind", "name"), [(kind, name) for kind, names in ROUND_TRIPS.items() for name in names])
async def test_committed_branch_takes_few_round_trips_and_logs_no_warning(
    kind: str,
    name: str,
    client: Client,
    config: Config,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    driver = next(each for each in registry.named(kind).drivers if each.name == name)
    if not driver.installed:
        pytest.skip(f"NOT TESTED: the driver {driver.module}, which is not installed")
    if name == "mysql-connector":  # its C extension keeps the GIL while it connects, which would stop the proxy
        monkeypatch.setattr("mysql.connector.connect", partial(import_module(driver.module).connect, use_pure=True))
    server = request.getfixturevalue("own_postgresql" if kind == "postgresql" else kind)
    bank = (PostgreSqlBank if kind == "postgresql" else MariaDbBank)(server)
    bank.other.run(bank.dialect.add_owner(Owner(client.cluster_id(), "bank")))
    warnings = server.log.read_text().count("WARNING")
    with closing(bank), closing(CountingProxy(bank.url)) as proxy:
        connection = await finished(driver.connect(proxy.url))
        async with AsyncClient.from_config(config) as async_client:
            for _ in range(4):
                before = proxy.round_trips
                if driver.asynchronous:
                    async with async_client.transaction() as tx:
                        _ = tx.txid, await add(await tx.enlist(connection, "bank"), 1)
                else:
                    with client.transaction() as tx:
                        _ = tx.txid, await add(tx.enlist(connection, "bank"), 1)
        counted, before = proxy.round_trips - before, proxy.round_trips
        if kind != "postgresql":  # some drivers send a ping with the application's statement
            await add(connection, 0)
        own = proxy.round_trips - before or 1
        await finished(connection.close())
        own += type(connection).__name__ == "MySQLConnection"  # mysql-connector without its extension takes one more
        assert (counted - own, bank.balance()) == (ROUND_TRIPS[kind][name], 104)
    assert server.log.read_text().count("WARNING") == warnings
