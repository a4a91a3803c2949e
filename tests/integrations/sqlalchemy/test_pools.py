"""Pools whose server is killed: transactions that had not started raise Unavailable, and a connection returns
clean or closed.
"""

import contextlib
import logging
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from psycopg_pool import ConnectionPool
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

from raftcoord import Aborted, Client, InDoubt, Unavailable
from raftcoord.integrations.sqlalchemy import Session, attach
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import MariaDbBank, PostgreSqlBank
from tests.databases.connections import nightly
from tests.integrations.shop import abort_once, in_doubt, url
from tests.integrations.world import HookedClient

BANKS: dict[str, Any] = {"postgresql": PostgreSqlBank, "mariadb": MariaDbBank}
DRIVERS = {"postgresql": "psycopg", "mariadb": "pymysql"}
PAY = "UPDATE accounts SET amount = amount + 1 WHERE name = 'alice'"


@pytest.fixture(scope="module", params=["postgresql", *nightly("mariadb")])
def mortal(request: pytest.FixtureRequest) -> Iterator[Any]:
    """A bank on a server that can be killed."""
    server = DatabaseServer(request.param, durable=True)
    try:
        server.start()
        yield BANKS[request.param](server)
    finally:
        server.stop()


@pytest.fixture
def orders(mariadb: DatabaseServer) -> Iterator[MariaDbBank]:
    made = MariaDbBank(mariadb)
    yield made
    made.close()


def kill(bank: Any) -> None:
    """Kill its server with kill -9. It starts again."""
    bank.server.kill()
    bank.server.start()


@pytest.mark.slow("starts a server, kills it and starts it again")
def test_sqlalchemy_pool_recovers_after_server_kill(mortal: Any, orders: MariaDbBank, client: Client) -> None:
    """It is killed while its connection waits in the pool, and while the session has it and uses its second engine."""
    first = attach(create_engine(url(mortal, DRIVERS[mortal.kind]), pool_size=1, max_overflow=0), "mortal")
    second = attach(create_engine(url(orders, "pymysql"), pool_size=1, max_overflow=0), "orders")
    make: Any = sessionmaker(class_=Session, client=client, timeout=60)

    def pay(kill_between: bool) -> None:
        with make.begin() as session:
            session.execute(text(PAY), bind_arguments={"bind": second})
            if kill_between:
                session.connection(bind_arguments={"bind": first})
                kill(mortal)
            session.execute(text(PAY), bind_arguments={"bind": first})

    with first.begin() as connection:  # other tests use this bank too
        connection.execute(text("UPDATE accounts SET amount = 100"))
    pay(False)
    kill(mortal)
    with pytest.raises(Unavailable, match="branch 'mortal' was not enlisted"):
        pay(False)
    pay(False)
    with pytest.raises(Exception, match=r"server|connection|Lost"):  # the program's own statement, as in any Session
        pay(True)
    pay(False)
    for engine in (first, second):
        with engine.connect() as connection:
            assert connection.scalar(text("SELECT amount FROM accounts WHERE name = 'alice'")) == 103
        engine.dispose()


@pytest.mark.slow("starts a server, kills it and starts it again")
@pytest.mark.parametrize("mortal", ["postgresql"], indirect=True)
def test_run_retries_on_psycopg_pool_after_server_kill(mortal: Any, orders: MariaDbBank, client: Client) -> None:
    with ConnectionPool(mortal.url, min_size=1, max_size=1) as pool, contextlib.closing(orders.connect()) as other:
        pool.wait()
        kill(mortal)
        before = orders.balance()

        def once() -> None:
            with pool.connection() as connection, client.transaction() as tx:
                tx.enlist(connection, "mortal")

        with pytest.raises(Unavailable, match="branch 'mortal' was not enlisted"):
            once()
        with pool.connection():
            kill(mortal)

        def pay(tx: Any) -> None:
            tx.borrow(pool.connection(), "mortal").execute(PAY)
            tx.enlist(other, "orders").cursor().execute(PAY)

        client.run(pay, attempts=10)
        assert orders.balance() == before + 1


@pytest.mark.parametrize("end", ["commit", "exception", "abort", "doubt"])
def test_psycopg_pool_receives_only_clean_connections(
    postgresql: DatabaseServer, orders: MariaDbBank, astray: HookedClient, end: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The pool rolls back connections that return with an open transaction, and logs that. The log must be empty."""
    ledger = PostgreSqlBank(postgresql)

    def pay(connection: Any, other: Any) -> None:
        with astray.transaction() as tx:
            tx.enlist(connection, "ledger").execute(PAY)
            tx.enlist(other, "orders").cursor().execute(PAY)
            if end == "exception":
                raise ZeroDivisionError
            if end == "abort":
                abort_once(astray)
            if end == "doubt":
                astray.after = in_doubt  # type: ignore[method-assign]

    with ConnectionPool(ledger.url, min_size=1, max_size=1) as pool, caplog.at_level(logging.WARNING, "psycopg.pool"):
        with pool.connection() as connection:
            with contextlib.suppress(ZeroDivisionError, Aborted, InDoubt):
                pay(connection, orders.connect())
            assert connection.closed is (end == "doubt")
            assert connection.info.transaction_status in (
                psycopg.pq.TransactionStatus.IDLE,
                psycopg.pq.TransactionStatus.UNKNOWN,
            )
        assert [record.getMessage() for record in caplog.records if "rolling back" in record.getMessage()] == []
        with pool.connection() as connection:
            row = connection.execute(
                "SELECT current_setting('raftcoord.branch', true), current_setting('lock_timeout')"
            )
            assert row.fetchone() in ((None, "0"), ("", "0"))
