"""The round trips of one branch for each adapter and driver, with one statement each in reserve and confirm."""

import math
from contextlib import closing
from typing import Any

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.participants.interface import Commit, Prepare
from raftcoord.participants.sql import durability
from raftcoord.tools.bench.round_trips import CountingProxy
from raftcoord.types import TxId, Vote
from tests.participants.seat_participant import rows
from tests.participants.sql.orm import services
from tests.support.new_process import NewProcess

ROUND_TRIPS = {
    ("sqlalchemy", "postgresql", "psycopg"): 8,
    ("sqlalchemy", "postgresql", "psycopg2"): 12,
    ("sqlalchemy", "postgresql", "pg8000"): 14,
    ("sqlalchemy", "mariadb", "pymysql"): 10,
    ("sqlalchemy", "mysql", "pymysql"): 20,
    ("scoped", "postgresql", "psycopg"): 8,
    ("scoped", "mariadb", "pymysql"): 10,
    ("async", "postgresql", "asyncpg"): 10,
    ("async", "postgresql", "psycopg"): 8,
    ("async", "mariadb", "aiomysql"): 10,
    ("async", "mariadb", "asyncmy"): 10,
    ("async", "mysql", "aiomysql"): 20,
    ("django", "postgresql", "psycopg"): 6,
    ("django", "postgresql", "psycopg2"): 10,
    ("django", "mariadb", "pymysql"): 10,
    ("django", "mysql", "pymysql"): 19,
}
"""Keyed by ORM, database and driver."""
BRANCHES = 8
"""Only the last is counted, because psycopg takes a round trip to prepare a statement that it has seen five times."""


def count_round_trips(orm: str, url: str, driver: str) -> int:
    durability.INTERVAL_S = math.inf  # type: ignore[misc]
    service = services.create_service(orm, url, driver)

    class Stock(services.Items):
        schema = (*services.Items.schema, "INSERT INTO items VALUES (1, 0)")

        def reserve(self, db: Any, payload: Any) -> None:
            service.run(db, "UPDATE items SET amount = amount + 1")

        confirm = reserve

    with (
        closing(CountingProxy(url)) as proxy,
        closing(service.adapt(Stock)("stock", service.make_adapter(proxy.url))) as stock,
    ):
        for _ in range(BRANCHES):
            before = proxy.round_trips
            prepare = Prepare(TxId.new(), 1, wall_ms() + 30_000)
            replies = [reply for each in (prepare, Commit(prepare.txid)) for _, reply in stock.run([each])]
            assert replies == [Vote.yes(), None]
        assert rows(url, "SELECT amount FROM items") == [(2 * BRANCHES,)]
        return proxy.round_trips - before


@pytest.mark.parametrize(("orm", "kind", "driver"), ROUND_TRIPS)
def test_branch_takes_expected_round_trips(
    orm: str, kind: str, driver: str, in_new_process: NewProcess, request: pytest.FixtureRequest
) -> None:
    server = request.getfixturevalue(kind)
    assert in_new_process(count_round_trips, orm, server, driver) == ROUND_TRIPS[orm, kind, driver]
