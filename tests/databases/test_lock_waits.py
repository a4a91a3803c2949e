"""A wait for a row of a prepared branch ends with the transaction's timeout."""

import itertools
from contextlib import closing, suppress
from typing import Any

import psycopg
import pytest

from raftcoord import AsyncClient, Client
from raftcoord.client.txn.retry import is_retryable
from raftcoord.config import Config
from raftcoord.databases.owners import Owner
from raftcoord.databases.postgresql.drivers.psycopg import PsycopgSession
from tests.databases.banks import Bank
from tests.databases.connections import SERVERS, Made, add, async_drivers, connected, sync_drivers
from tests.databases.prepared_branches import stranded
from tests.support.until import Stopwatch

SHOW = {
    "postgresql": "SELECT extract(epoch FROM current_setting('lock_timeout')::interval)",
    "mariadb": "SELECT @@innodb_lock_wait_timeout",
}
SET = {"postgresql": "SET lock_timeout = '{}s'", "mariadb": "SET innodb_lock_wait_timeout = {}"}


def register(bank: Bank, client: Client) -> None:
    bank.other.run(bank.dialect.add_owner(Owner(client.cluster_id(), "bank")))


@pytest.mark.parametrize("driver", sync_drivers(), indirect=True)
def test_lock_wait_on_prepared_row_times_out(driver: Made, bank: Bank, client: Client) -> None:
    with stranded(bank), closing(driver[1](bank)) as connection:
        register(bank, client)
        watch = Stopwatch()
        with pytest.raises(Exception, match=r"(?i)lock|prepared") as raised, client.transaction(timeout=1) as tx:
            bank.add(tx.enlist(connection, "bank"), 1)
        assert is_retryable(raised.value)
        assert watch.seconds() < 20


@pytest.mark.parametrize("driver", async_drivers(*SERVERS), indirect=True)
async def test_async_lock_wait_times_out(driver: Made, bank: Bank, client: Client, config: Config) -> None:
    async with AsyncClient.from_config(config) as own, connected(driver, bank) as connection:
        await own.cluster_id()
        with stranded(bank), pytest.raises(Exception, match=r"(?i)lock (wait )?timeout"):
            async with own.transaction(timeout=1) as tx:
                await add(await tx.enlist(connection, "bank"), 1)


@pytest.mark.parametrize("driver", sync_drivers(*SERVERS), indirect=True)
def test_shorter_lock_timeout_is_kept_and_restored(driver: Made, bank: Bank, client: Client) -> None:
    def limit_s(connection: Any) -> float:
        cursor = connection.cursor()
        cursor.execute(SHOW[bank.kind])
        return float(cursor.fetchall()[0][0])

    register(bank, client)
    with closing(driver[1](bank)) as connection:
        for own_s in (3, 600, 2):
            connection.cursor().execute(SET[bank.kind].format(own_s))
            connection.commit()
            for ending in ("alone", "prepared", "error"):
                with suppress(KeyError), client.transaction(timeout=60) as tx:
                    bank.add(tx.enlist(connection, "bank"), 1)
                    assert min(own_s, 30) <= limit_s(connection) <= min(own_s, 60)
                    if ending == "error":
                        raise KeyError
                    assert ending == "alone" or tx.txid
                assert limit_s(connection) == own_s
                connection.rollback()
    assert bank.balance() == 106


def test_lock_timeout_keeps_isolation_and_takes_no_snapshot(pg: Bank, client: Client) -> None:
    register(pg, client)
    with closing(pg.connect()) as connection:
        connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        for amount in (1, 2):
            with client.transaction() as tx:
                tx.enlist(connection, "bank")
                pg.sql(f"UPDATE accounts SET amount = {amount}")
                found = connection.execute("SELECT amount, current_setting('transaction_isolation') FROM accounts")
                assert found.fetchone() == (amount, "repeatable read")


def test_lock_timeout_is_applied_when_pooler_switches_sessions(
    pg: Bank, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Behind a pooler, each transaction can get another session."""
    clean, limits_s = PsycopgSession.clean, itertools.count(100)

    def change_session(session: PsycopgSession) -> None:
        clean(session)
        session.connection.execute(SET[pg.kind].format(next(limits_s)))
        session.connection.commit()

    register(pg, client)
    with closing(pg.connect()) as connection, client.transaction(timeout=60) as tx:
        with monkeypatch.context() as pooler:
            pooler.setattr(PsycopgSession, "clean", change_session)
            tx.enlist(connection, "bank")
        assert connection.execute(SHOW[pg.kind]).fetchone()[0] <= 60
        pg.add(connection, 1)
    assert pg.balance() == 101
