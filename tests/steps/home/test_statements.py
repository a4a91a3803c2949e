"""The statements of an order in PostgreSQL: their parameters, and what they leave behind in a pooler."""

from contextlib import closing
from typing import Any

import psycopg
import pytest

from raftcoord import Attempt, Client
from raftcoord.config import Config
from raftcoord.databases.owners import Owner
from raftcoord.databases.postgresql.drivers.psycopg import PsycopgSession
from tests.databases.banks import PostgreSqlBank
from tests.databases.pooler import Pooler
from tests.steps.provider import Provider, charge, confirm
from tests.support.until import until


def order(client: Client, connection: Any, key: str) -> str:
    def buy(tx: Attempt) -> str:
        tx.enlist(connection, "orders")
        tx.after_commit(confirm, charged := tx.step(charge, "visa", 5))
        return charged

    return client.run(buy, key=key, timeout=30, attempts=1)


def test_prepared_statements_survive_deallocation_and_unusual_keys(
    config: Config, pg: PostgreSqlBank, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftcoord.databases.postgresql.drivers.psycopg._PLAN_USES", 7)
    with (
        psycopg.connect(pg.url) as connection,
        Client.from_config(config, resources={"orders": pg.url}) as client,
    ):
        with closing(PsycopgSession.connect(pg.url)) as session:
            session.run(session.dialect.add_owner(Owner(client.cluster_id(timeout=20), "orders")))
        for number in range(10):
            order(client, connection, f"private-{number}")
        connection.execute("DEALLOCATE ALL")
        connection.rollback()
        for key in ("100%s {0} $1 ' \\", "tea \N{TEACUP WITHOUT HANDLE} %s"):
            assert order(client, connection, key) == order(client, connection, key)
    assert len(provider.paid) == 12


def test_order_leaves_no_session_state_in_pooler(config: Config, pg: PostgreSqlBank, provider: Provider) -> None:
    left = "SELECT count(*), current_setting('lock_timeout') FROM pg_prepared_statements"
    with closing(Pooler(pg.server)) as pooler:
        until(pooler.is_ready, "a connection through PgBouncer")
        url = pooler.url(pg.database, psycopg.conninfo.conninfo_to_dict(pg.url)["user"])
        with psycopg.connect(url) as first, psycopg.connect(url) as second:
            with Client.from_config(config, resources={"orders": url}) as client:
                for number in range(8):
                    order(client, first, str(number))
            assert [each.execute(left).fetchone() for each in (first, second)] == [(0, "0")] * 2
