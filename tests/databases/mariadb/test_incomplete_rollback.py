"""A transaction is not retried if its rollback has left a change in a table without transactions."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext, suppress
from typing import Any

import pytest
import transaction
from pymysql import OperationalError
from sqlalchemy import text

from raftcoord import AsyncClient, Attempt, Client, LocalProtocolError, Unavailable
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.protocols import SqlError
from raftcoord.fastapi import Session
from raftcoord.integrations import zope
from raftcoord.types import Branch
from tests.databases.banks import MariaDbBank
from tests.databases.connections import Made, async_drivers, connected, execute_sql, nightly, sync_drivers
from tests.databases.postgresql.test_postgresql import new_gid
from tests.steps.engines import engine_of

pytestmark = pytest.mark.cluster

SYNC_DRIVERS = pytest.mark.parametrize("driver", sync_drivers("mariadb"), indirect=True)
KEPT = r"the rollback of branch 'shop' is incomplete: .* kept changes .* \(this database has: log\)"
WRITE_LOG = "INSERT INTO log VALUES (1)"
UPDATE = "UPDATE accounts SET amount = amount + 1 WHERE name = '{}'"


def create_log(bank: MariaDbBank) -> None:
    bank.sql("CREATE TABLE log (n INT) ENGINE = MyISAM")
    bank.sql("INSERT INTO accounts VALUES ('bob', 0)")


def count_log(bank: MariaDbBank) -> int:
    return len(bank.sql("SELECT 1 FROM log WHERE n = 1"))


@contextmanager
def deadlock(bank: MariaDbBank) -> Iterator[None]:
    """Make a transaction that has updated alice lose a deadlock when it updates bob."""
    with closing(bank.connect()) as rival, rival.cursor() as cursor, ThreadPoolExecutor() as pool:
        cursor.execute(UPDATE.format("bob"))
        cursor.execute("INSERT INTO log VALUES (2)")  # InnoDB's victim is the transaction with fewer changes
        cursor.executemany("INSERT INTO accounts VALUES (%s, 0)", [(f"rival {n}",) for n in range(50)])
        waiting = pool.submit(cursor.execute, UPDATE.format("alice"))
        try:
            yield
        finally:
            waiting.result()
            rival.rollback()


@SYNC_DRIVERS
@pytest.mark.parametrize("failure", ["outage", "deadlock", "deadlock in a savepoint"])
def test_only_complete_rollback_is_retried(driver: Made, bank: MariaDbBank, client: Client, failure: str) -> None:
    def pay(tx: Attempt) -> None:
        attempts.append(cursor := tx.enlist(connection, "shop").cursor())
        cursor.execute(WRITE_LOG)
        cursor.execute(UPDATE.format("alice"))
        if len(attempts) == 1 and failure == "outage":
            raise Unavailable("a participant is down")
        if len(attempts) == 1:
            with deadlock(bank), nullcontext() if failure == "deadlock" else tx.savepoint():
                cursor.execute(UPDATE.format("bob"))

    create_log(bank)
    with closing(driver[1](bank)) as connection:
        attempts: list[Any] = []
        with pytest.raises(LocalProtocolError, match=KEPT):
            client.run(pay)
        assert (len(attempts), count_log(bank), bank.balance()) == (1, 1, 100)

        bank.sql("ALTER TABLE log ENGINE = InnoDB")
        attempts.clear()
        client.run(pay)
        assert (len(attempts), count_log(bank), bank.balance()) == (2, 2, 101)


@SYNC_DRIVERS
def test_unwritten_table_does_not_prevent_a_retry(driver: Made, bank: MariaDbBank, client: Client) -> None:
    def pay(tx: Attempt) -> None:
        attempts.append(cursor := tx.enlist(connection, "shop").cursor())
        cursor.execute(UPDATE.format("alice"))
        if len(attempts) == 1:
            with deadlock(bank):
                cursor.execute(UPDATE.format("bob"))

    attempts: list[Any] = []
    create_log(bank)
    with closing(driver[1](bank)) as connection:
        client.run(pay)
    assert (len(attempts), bank.balance()) == (2, 101)


@pytest.mark.parametrize("driver", async_drivers("mariadb", always=("aiomysql",)), indirect=True)
async def test_asynchronous_function_is_not_retried(driver: Made, bank: MariaDbBank, config: Config) -> None:
    async def pay(tx: Any) -> None:
        await execute_sql(await tx.enlist(connection, "shop"), WRITE_LOG)
        raise Unavailable("a participant is down")

    create_log(bank)
    async with AsyncClient.from_config(config) as client, connected(driver, bank) as connection:
        with pytest.raises(LocalProtocolError, match=KEPT):
            await client.run(pay)
    assert count_log(bank) == 1


@SYNC_DRIVERS
def test_prepared_branch_is_not_retried(driver: Made, bank: MariaDbBank, client: Client) -> None:
    def pay(tx: Attempt) -> None:
        tx.enlist(connection, "shop").cursor().execute(WRITE_LOG)
        client.resolve(str(tx.txid))  # which aborts it

    create_log(bank)
    with closing(driver[1](bank)) as connection, pytest.raises(LocalProtocolError, match=KEPT):
        client.run(pay)
    assert count_log(bank) == 1


def test_other_exception_keeps_its_class(my: MariaDbBank, client: Client) -> None:
    def pay(tx: Attempt) -> None:
        tx.enlist(connection, "shop").cursor().execute(WRITE_LOG)
        raise KeyError

    create_log(my)
    with closing(my.connect()) as connection, pytest.raises(KeyError, match=KEPT):
        client.run(pay)


def test_session_is_not_retried(my: MariaDbBank, client: Client) -> None:
    def pay(session: Session) -> None:
        session.execute(text(WRITE_LOG))
        session.execute(text(UPDATE.format("alice")))
        with deadlock(my):
            session.execute(text(UPDATE.format("bob")))

    create_log(my)
    with Session(engine_of(my, "shop"), client=client) as session, pytest.raises(LocalProtocolError, match=KEPT):
        session.run(pay)
    assert count_log(my) == 1


def test_transaction_manager_does_not_retry(my: MariaDbBank, client: Client) -> None:
    def pay() -> None:
        zope.join(client, manager).enlist(connection, "shop").cursor().execute(WRITE_LOG)
        raise Unavailable("a participant is down")

    create_log(my)
    manager = transaction.TransactionManager(explicit=True)
    with closing(my.connect()) as connection, pytest.raises(Unavailable, match=KEPT):
        manager.run(pay)
    assert count_log(my) == 1


@pytest.mark.parametrize("driver", ["pymysql", *nightly("pymysql-on-mysql")], indirect=True)
def test_branch_with_a_shared_gid_reports_a_deadlock_victims_changes(bank: MariaDbBank, driver: Made) -> None:
    """A joined request must not roll back a branch that may belong to its duplicate."""
    create_log(bank)
    with closing(bank.connect()) as connection, connection.cursor() as cursor:
        session, gid, kept = drivers.session(connection, Branch("shop")), new_gid(), list[str]()
        for sql in (f"XA START {gid.xid}", WRITE_LOG, UPDATE.format("alice")):
            cursor.execute(sql)
        with pytest.raises(OperationalError), deadlock(bank):
            cursor.execute(UPDATE.format("bob"))
        with suppress(SqlError):
            session.run(session.dialect.abort(gid, kept.append, touched=False, is_shared=True))
    assert kept == ["the server has kept changes to tables without transactions (this database has: log)"]
