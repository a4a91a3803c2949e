"""Server-side idle timeouts roll back the branches of a stalled application."""

from contextlib import closing, suppress
from typing import Any

import asyncpg
import pymysql
import pytest
from sqlalchemy import text

from raftcoord import AbortCause, Aborted, Attempt
from raftcoord.steps.home.store import StoredKey
from tests.databases.banks import MariaDbBank, PostgreSqlBank
from tests.databases.connections import sync_drivers
from tests.steps.engines import engine_of, sessions_of
from tests.steps.provider import Provider, charge
from tests.steps.shop import POSTGRESQL, SPEND, SQLITE, Shop

SERVERS = pytest.mark.parametrize("driver", sync_drivers("postgresql", "mariadb"), indirect=True)
LIMIT_S = {
    "postgresql": (
        "SET idle_in_transaction_session_timeout = '{}s'",
        "SELECT extract(epoch FROM current_setting('idle_in_transaction_session_timeout')::interval)",
    ),
    "mariadb": ("SET wait_timeout = {}", "SELECT @@wait_timeout"),
}


def limit_s(connection: Any, kind: str) -> float:
    cursor = connection.cursor()
    cursor.execute(LIMIT_S[kind][1])
    return float(cursor.fetchall()[0][0])


@SERVERS
def test_idle_timeout_releases_key_and_locks(shop: Shop, provider: Provider, my: MariaDbBank) -> None:
    client = shop.new_client(resources={"orders": shop.orders.url, "bank": my.url}, grace=0.1)
    client.run(lambda tx: tx.step(charge, "visa", 1), timeout=60)

    def stall() -> None:
        """Each statement waits until a server has ended the branch."""
        my.sql(SPEND)
        shop.orders.sql(SPEND)
        assert shop.store.wait_for_key(StoredKey("k", "", "", "a", None, 1, 1), 30_000)

    def work(tx: Attempt) -> None:
        tx.enlist(shop.enter_context(closing(my.connect())), "bank").cursor().execute(SPEND)
        connection = shop.spend(tx)
        tx.step(charge, "visa", 500)
        connection.cursor().execute(SPEND)

    shop.orders.sql(shop.store.database.statements.lock_wait(30_000))
    provider.after["charge"] = stall
    with pytest.raises(Aborted) as aborted:
        client.run(work, key="k", timeout=1.9, attempts=1)
    assert (aborted.value.cause, shop.run_worker(), provider.paid) == (AbortCause.TIMEOUT, [], [1])


@SERVERS
@pytest.mark.parametrize("own_s", [45, 3600])
@pytest.mark.parametrize("fails", [False, True])
def test_idle_timeout_is_only_lowered_and_is_restored(shop: Shop, provider: Provider, own_s: int, fails: bool) -> None:
    kind = shop.store.database.name
    with closing(shop._driver[1](shop.orders)) as connection:
        connection.cursor().execute(LIMIT_S[kind][0].format(own_s))
        connection.commit()
        with suppress(KeyError), shop.client.transaction(timeout=100) as tx:
            tx.enlist(connection, "orders")
            assert limit_s(connection, kind) == own_s
            with suppress(KeyError), tx.savepoint():
                tx.step(charge, "visa", 1)
                raise KeyError
            tx.step(charge, "visa", 2)
            assert 45 <= limit_s(connection, kind) <= min(own_s, 102)
            if fails:
                raise KeyError
        assert limit_s(connection, kind) == own_s


@SQLITE
async def test_program_can_still_choose_the_isolation_level(shop: Shop, pg: PostgreSqlBank) -> None:
    shop.resources["bank"], connection = pg.url, await asyncpg.connect(pg.url)
    async with shop.async_client() as client, client.transaction(timeout=100) as tx:
        await tx.enlist(connection, "bank")
        await connection.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        assert 0 < await connection.fetchval(LIMIT_S["postgresql"][1]) <= 102
    await connection.close()


@SQLITE
def test_step_does_not_disturb_streaming_branch(shop: Shop, provider: Provider, my: MariaDbBank) -> None:
    client = shop.new_client(resources={"orders": shop.orders.url, "bank": my.url})
    with closing(my.connect()) as connection, client.transaction(timeout=100) as tx:
        cursor = tx.enlist(connection, "bank").cursor(pymysql.cursors.SSCursor)
        cursor.execute("SELECT 1 UNION SELECT 2")
        for (cents,) in cursor:
            tx.step(charge, "visa", cents)
        assert limit_s(connection, "mariadb") <= 102
    assert provider.paid == [1, 2]


@SQLITE
def test_read_only_session_has_no_idle_timeout(shop: Shop, my: MariaDbBank) -> None:
    with sessions_of(shop)(bind=engine_of(my, "stock")) as session:
        assert session.scalar(text("SELECT @@session.wait_timeout = @@global.wait_timeout"))


@POSTGRESQL
@pytest.mark.filterwarnings("ignore:the step .* reads through its own transaction")  # to see the limit in the call
def test_idle_timeout_covers_calls_and_undos_after_savepoint_rollback(shop: Shop, provider: Provider) -> None:
    seen: list[float] = []
    with shop.client.transaction(timeout=100) as tx:
        connection = shop.spend(tx)
        provider.hooks["charge"] = provider.hooks["refund"] = lambda: seen.append(limit_s(connection, "postgresql"))
        for _ in range(2):  # the second call is reused
            with suppress(KeyError), tx.savepoint():
                tx.step(charge, "visa", 1)
                seen.append(limit_s(connection, "postgresql"))
                raise KeyError
        tx.step(charge, "visa", 2)
    assert [0 < each <= 102 for each in seen] == [True] * 5
