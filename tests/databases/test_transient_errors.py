"""Temporary errors of real databases: client.run() tries again, and Aborted has the cause."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Any

import pytest
from psycopg import IsolationLevel

import raftcoord
from raftcoord import AbortCause, Aborted, Client, LocalProtocolError
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank


@pytest.fixture(params=["pg", "my"])
def bank_of_a_server(request: pytest.FixtureRequest) -> Bank:
    """A bank on a server, with accounts for alice and bob."""
    bank: Bank = request.getfixturevalue(request.param)
    bank.sql("INSERT INTO accounts VALUES ('bob', 100)")
    return bank


def add(connection: Any, name: str, amount: int) -> None:
    with closing(connection.cursor()) as cursor:
        cursor.execute(f"UPDATE accounts SET amount = amount + {amount} WHERE name = '{name}'")


def test_run_retries_after_deadlock(client: Client, bank_of_a_server: Bank) -> None:
    both_hold_one, one_committed = threading.Barrier(2), threading.Event()
    attempts = []

    def pay(payer: str, receiver: str) -> None:
        def work(tx: Any) -> None:
            attempts.append(payer)
            if attempts.count(payer) > 1:  # otherwise the retry may lock its row first, and cause a second deadlock
                assert one_committed.wait(30)
            connection = tx.borrow(closing(bank_of_a_server.connect()), "bank")
            add(connection, payer, -10)
            if attempts.count(payer) == 1:
                both_hold_one.wait(10)
            add(connection, receiver, 10)

        client.run(work)
        one_committed.set()

    with ThreadPoolExecutor() as pool:
        for paid in [pool.submit(pay, "alice", "bob"), pool.submit(pay, "bob", "alice")]:
            paid.result(30)
    assert len(attempts) == 3
    assert bank_of_a_server.sql("SELECT amount FROM accounts") == [(100,), (100,)]


def test_run_does_not_retry_after_direct_commit(client: Client, pg: PostgreSqlBank) -> None:
    calls = []

    def work(tx: Any) -> None:
        calls.append(tx)
        connection = tx.borrow(closing(pg.connect()), "bank")
        pg.add(connection, 10)
        connection.commit()

    with pytest.raises(LocalProtocolError, match="was ended inside the block"):
        client.run(work)
    assert (len(calls), pg.balance()) == (1, 110)


def cause_of_the_end(client: Client, connection: Any, *statements: str) -> AbortCause:
    """Return the cause of the abort of a block that ran ``statements``, ignoring their errors."""

    def block() -> None:
        with client.transaction() as tx:
            tx.enlist(connection, "bank")
            assert tx.txid
            for sql in statements:
                with suppress(Exception):
                    connection.cursor().execute(sql)

    with pytest.raises(Aborted) as raised:
        block()
    return raised.value.cause


def test_constraint_violation_has_cause_refused(client: Client, pg: PostgreSqlBank) -> None:
    pg.sql("CREATE TABLE once (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    twice = ("INSERT INTO once VALUES (1)",) * 2
    with closing(pg.connect()) as connection:
        assert cause_of_the_end(client, connection, *twice) is AbortCause.REFUSED


@pytest.mark.slow("starts a server with a setting of its own")
def test_prepared_transaction_limit_has_cause_exhausted(client: Client) -> None:
    server = DatabaseServer("postgresql", settings={"max_prepared_transactions": "1"})
    try:
        server.start()
        with closing(PostgreSqlBank(server)) as pg, closing(pg.connect()) as first, closing(pg.connect()) as second:
            first.execute("PREPARE TRANSACTION 'of somebody else'")
            assert cause_of_the_end(client, second, "UPDATE accounts SET amount = 0") is AbortCause.EXHAUSTED
            assert pg.balance() == 100
    finally:
        server.stop()


@pytest.mark.filterwarnings("ignore:transaction.. inside")  # it plays two programs in one thread
def test_serialization_failure_has_its_own_cause(client: Client, pg: PostgreSqlBank) -> None:
    """Each transaction has read rows that the other one writes."""
    look, insert = "SELECT sum(amount) FROM accounts", "INSERT INTO accounts VALUES ('{}', 1)"

    def blocks(one: Any, other: Any) -> None:
        one.isolation_level = other.isolation_level = IsolationLevel.SERIALIZABLE
        with client.transaction() as late:
            late.enlist(one, "bank")
            assert late.txid
            one.execute(look)
            with raftcoord.separately(), client.transaction() as early:
                early.enlist(other, "bank")
                assert early.txid
                other.execute(look)
                one.execute(insert.format("one"))
                other.execute(insert.format("other"))

    with closing(pg.connect()) as one, closing(pg.connect()) as other:
        with pytest.raises(Aborted) as raised:
            blocks(one, other)
        assert raised.value.cause is AbortCause.SERIALIZATION


def test_disconnect_has_cause_not_connected(client: Client, my: MariaDbBank) -> None:
    connection = my.connect()
    assert cause_of_the_end(client, connection, f"KILL {connection.thread_id()}") is AbortCause.NOT_CONNECTED
