"""The serial round trips to databases of one request, for each entry point and driver.

The counts include connecting and the application's statement in each database, but not the request to the nodes.
"""

import multiprocessing
import os
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import closing
from functools import cache

import pytest

from raftcoord import Client
from raftcoord.config import Config
from raftcoord.databases import registry
from raftcoord.databases.owners import Owner
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank
from tests.judges.footprint import entry_points
from tests.judges.footprint.entry_points import NAMES, Case
from tests.judges.footprint.serial_trips import SerialTrips

ONE_PREPARED_BRANCH = {
    "postgresql": {"psycopg": 4, "psycopg-async": 4, "asyncpg": 5, "pg8000": 5, "psycopg2": 6},
    "mariadb": {"pymysql": 4, "mysqlclient": 4, "mariadb": 6, "mysql-connector": 6, "aiomysql": 4, "asyncmy": 6},
    "mysql": {"pymysql": 8, "mysqlclient": 8, "mysql-connector": 10, "aiomysql": 8, "asyncmy": 10},
}
ROUND_TRIPS = {
    **{
        Case("transaction", "w", "txid", driver, kind): count
        for kind, counts in ONE_PREPARED_BRANCH.items()
        for driver, count in counts.items()
    },
    Case("transaction", "w"): 3,
    Case("transaction", "w", "new"): 4,
    Case("transaction", "wr"): 7,
    Case("transaction", "ww"): 6,
    Case("transaction", "ww", "step"): 6,
    Case("transaction", "ww", "new step"): 9,
    Case("transaction", "ww", "step", "asyncpg"): 8,
    Case("transaction", "ww", "step", "psycopg2"): 12,
    Case("transaction", "ww", "", "pymysql", "mariadb"): 6,
    Case("transaction", "ww", "step", "pymysql", "mariadb"): 7,  # the session's idle limit is restored
    Case("run", "w"): 3,
    Case("run", "w", "order"): 10,
    Case("run", "ww", "order"): 14,
    Case("zope", "ww", "step"): 6,
    Case("sqlalchemy", "w", "step"): 3,
    Case("sqlalchemy", "ww", "step"): 7,
    Case("sqlalchemy", "ww", "step", "asyncpg"): 12,
    Case("sqlalchemy", "w", "order"): 10,
    Case("sqlalchemy", "w", "order", "asyncpg"): 12,
    Case("fastapi", "w", "step"): 3,
    Case("fastapi", "w", "order"): 10,
    Case("flask", "w", "step"): 3,
    Case("flask", "w", "order"): 10,
    Case("django", "w", "step"): 3,
    Case("django", "w", "new step"): 5,
    Case("django", "r-", "step"): 5,
    Case("django", "w-", "step"): 6,
    Case("django", "w-", "new step"): 11,
    Case("django", "ww", "step"): 6,
    Case("django", "w", "order"): 10,
    Case("django", "w", "new order"): 13,
}
WARM_UP = 9
"""Requests until the client has checked its connections, and the drivers have prepared their statements."""

Banks = Callable[[DatabaseServer, str], tuple[list[Bank], dict[str, str]]]


@pytest.fixture(scope="module")
def trips() -> Iterator[SerialTrips]:
    with SerialTrips() as made:
        yield made


@pytest.fixture(scope="module")
def banks(trips: SerialTrips, client: Client) -> Banks:
    """Returns the databases on a server, and their counted URLs by resource."""

    @cache
    def on(server: DatabaseServer, kind: str) -> tuple[list[Bank], dict[str, str]]:
        made, urls = [], {}
        for name in NAMES:
            bank = trips.enter_context(closing((PostgreSqlBank if kind == "postgresql" else MariaDbBank)(server)))
            bank.other.run(bank.dialect.add_owner(Owner(client.cluster_id(), name)))
            if kind == "postgresql":  # on every machine, Django then sets the time zone of each new connection
                bank.sql(f"ALTER DATABASE {bank.database} SET timezone = 'Etc/UTC'")
            made.append(bank)
            urls[name] = trips.proxy(bank.url)
        return made, urls

    return on


@pytest.fixture(scope="module")
def child(trips: SerialTrips) -> Iterator[Executor]:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as made:
        for negotiation in ("PGSSLMODE", "PGGSSENCMODE"):
            made.submit(os.putenv, negotiation, "disable")
        yield made


@pytest.mark.parametrize("case", ROUND_TRIPS, ids=lambda case: "_".join(" ".join(case).split()))
def test_request_takes_expected_round_trips(
    case: Case, child: Executor, trips: SerialTrips, banks: Banks, config: Config, request: pytest.FixtureRequest
) -> None:
    driver = next(each for each in registry.get_database(case.kind).drivers if each.name == case.driver)
    if not driver.installed:
        pytest.skip(f"NOT TESTED: the driver {driver.module}, which is not installed")
    server = request.getfixturevalue("own_postgresql" if case.kind == "postgresql" else case.kind)
    databases, urls = banks(server, case.kind)
    balances = [each.balance() for each in databases]
    trips.hold_s, counts = 0.0, []
    child.submit(entry_points.start, case, config.path, urls).result()
    try:
        child.submit(entry_points.send_requests, WARM_UP).result()
        logged = len(server.log.read_text())
        for trips.hold_s in (0.003, 0.01, 0.03, 0.1, 0.3):  # a busy machine can only raise the count
            before = trips.count
            child.submit(entry_points.send_requests, 1).result()
            counts.append(trips.count - before)
            if counts[-1] <= ROUND_TRIPS[case]:
                break
    finally:
        trips.hold_s = 0.0
        child.submit(entry_points.stop).result()
    assert min(counts) == ROUND_TRIPS[case]
    for bank, balance, letter in zip(databases, balances, case.work, strict=False):
        assert bank.balance() - balance == (WARM_UP + len(counts) if letter == "w" else 0)
    assert not [line for line in server.log.read_text()[logged:].splitlines() if "WARNING:" in line or "ERROR:" in line]
