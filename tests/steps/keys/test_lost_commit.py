"""A commit in one database that loses its connection raises ConnectionLost, and a key makes the retry safe."""

import contextlib
import secrets
import socket
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import psycopg
import pytest
from fastapi import FastAPI
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import sessionmaker

from raftcoord import Client, ConnectionLost, InDoubt, RaftcoordError, testing
from raftcoord.databases.timeouts import shut_down_socket
from raftcoord.fastapi import Session, atomic, attach
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.proxy import Proxy
from tests.support.until import until

with warnings.catch_warnings(action="ignore"):  # Starlette prefers another HTTP library
    from fastapi.testclient import TestClient

INSERT = "INSERT INTO orders DEFAULT VALUES RETURNING id"


class CuttingProxy(Proxy):
    """After ``cut_commit``, the next COMMIT loses its connection, and all others fail until ``is_down`` is reset."""

    is_down = False
    _arrives: bool | None = None
    _committing: socket.socket | None = None

    def cut_commit(self, *, arrives: bool) -> None:
        self._arrives = arrives

    def _forward(self, source: socket.socket, sink: socket.socket, is_request: bool) -> None:
        with contextlib.suppress(OSError):
            while (chunk := source.recv(65536)) and not self.is_down:
                if self._arrives is not None and b"COMMIT" in chunk:
                    if self._arrives and self._committing is None:
                        self._committing = sink
                    elif not self._arrives or source is self._committing:  # the request, or its response
                        self.is_down, self._arrives, self._committing = True, None, None
                        break
                sink.sendall(chunk)
        for each in source, sink:
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)


class Shop:
    """One PostgreSQL database, which the client and the application reach through a CuttingProxy."""

    def __init__(self, stack: contextlib.ExitStack, server: DatabaseServer) -> None:
        url = server.create_database(f"lost_{secrets.token_hex(4)}")
        self.direct = stack.enter_context(psycopg.connect(url, autocommit=True))
        self.direct.execute("CREATE TABLE orders (id serial)")
        self.proxy = stack.enter_context(closing(CuttingProxy(server.port)))
        self.url = url.replace(f":{server.port}/", f":{self.proxy.port}/")
        cluster = stack.enter_context(testing.cluster({"orders": url}))
        self.client = stack.enter_context(Client.from_config(cluster.config, resources={"orders": self.url}))
        engine = attach(create_engine(self.url.replace("://", "+psycopg://"), poolclass=NullPool), "orders")
        self.sessions = sessionmaker(engine, class_=Session, client=self.client, timeout=30)

    def orders(self) -> list[int]:
        return [row[0] for row in self.direct.execute("SELECT id FROM orders")]


@pytest.fixture(scope="module")
def shared_shop(postgresql: DatabaseServer) -> Iterator[Shop]:
    with contextlib.ExitStack() as stack:
        yield Shop(stack, postgresql)


@pytest.fixture
def shop(shared_shop: Shop) -> Shop:
    shared_shop.proxy.is_down = False
    shared_shop.direct.execute("DELETE FROM orders")
    return shared_shop


def test_request_without_key_is_not_retried_and_error_warns_against_repeating(shop: Shop) -> None:
    def buy(tx: Any) -> None:
        tx.borrow(closing(psycopg.connect(shop.url)), "orders").execute(INSERT)
        shop.proxy.cut_commit(arrives=True)

    with pytest.raises(ConnectionLost, match=r"may have committed.* same key.* do not repeat") as raised:
        shop.client.run(buy, timeout=30)
    assert not isinstance(raised.value, InDoubt)
    assert len(shop.orders()) == 1


@pytest.mark.parametrize("arrives", [True, False])
@pytest.mark.parametrize("entry", ["client", "session"])
@pytest.mark.parametrize("attempts", [1, 3])
def test_retry_with_key_after_connection_lost_commits_once(
    shop: Shop, entry: str, arrives: bool, attempts: int
) -> None:
    """Later attempts cannot connect. Their Unavailable would mean that the request had no effect."""
    key, runs = secrets.token_hex(4), []

    def buy(tx: Any) -> int:
        if entry == "client":
            runs.append(tx.borrow(closing(psycopg.connect(shop.url)), "orders").execute(INSERT).fetchone()[0])
        else:
            runs.append(tx.scalar(text(INSERT)))
        if len(runs) == 1:
            shop.proxy.cut_commit(arrives=arrives)
        return int(runs[-1])

    with shop.sessions() as session:
        runner: Any = shop.client if entry == "client" else session
        with pytest.raises(ConnectionLost):
            runner.run(buy, key=key, attempts=attempts)
        assert len(shop.orders()) == arrives
        shop.proxy.is_down = False
        assert [runner.run(buy, key=key)] == shop.orders()
    assert len(runs) == (1 if arrives else 2)


def test_plain_session_raises_sqlalchemys_own_error(shop: Shop) -> None:
    with shop.sessions() as session:
        session.execute(text(INSERT))
        shop.proxy.cut_commit(arrives=True)
        with pytest.raises(OperationalError) as raised:
            session.commit()
    assert not isinstance(raised.value, RaftcoordError)  # Unavailable would mean that nothing was changed
    assert len(shop.orders()) == 1


@pytest.mark.parametrize("key", ["Idempotency-Key", None])
def test_endpoint_asks_for_a_retry_only_with_a_key(shop: Shop, key: str | None) -> None:
    app, headers = FastAPI(), {"Idempotency-Key": "k"}

    @app.post("/")
    @atomic(shop.sessions, key=key, scope=None)
    def buy(session: Session) -> int:
        order: int = session.scalar(text(INSERT))
        shop.proxy.cut_commit(arrives=True)
        return order

    with TestClient(app) as web:
        if key is None:
            with pytest.raises(ConnectionLost):
                web.post("/")
        else:
            assert web.post("/", headers=headers).status_code == 503
            shop.proxy.is_down = False
            assert [web.post("/", headers=headers).json()] == shop.orders()
    assert len(shop.orders()) == 1


def test_outcome_stays_unknown_while_lost_attempt_holds_the_key(shop: Shop) -> None:
    """The retry finds the key taken. RequestInProgress would mean that the request had no effect."""
    key, runs = secrets.token_hex(4), []

    def buy(tx: Any) -> None:
        runs.append(tx)
        connection = tx.borrow(closing(psycopg.connect(shop.url)), "orders")
        connection.execute("INSERT INTO slow_orders DEFAULT VALUES")
        pool.submit(cut_during_commit, connection.fileno(), connection.info.backend_pid)

    def cut_during_commit(fileno: int, pid: int) -> None:
        until(lambda: shop.direct.execute("SELECT 1 FROM pg_locks WHERE pid = %s AND NOT granted", [pid]).fetchone())
        shut_down_socket(fileno)

    shop.direct.execute(
        "CREATE TABLE slow_orders (); CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS "
        "'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END'; CREATE CONSTRAINT TRIGGER wait AFTER INSERT ON "
        "slow_orders INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION wait(); SELECT pg_advisory_lock(1)"
    )
    shop.client.run(lambda _: None, key=f"{key}-creates-tables", operation="order", timeout=30)
    try:
        with ThreadPoolExecutor(1) as pool, pytest.raises(ConnectionLost):
            shop.client.run(buy, key=key, attempts=2, timeout=2)
    finally:
        shop.direct.execute("SELECT pg_advisory_unlock(1)")
    assert len(runs) == 2
    until(lambda: shop.direct.execute("SELECT 1 FROM slow_orders").fetchone(), "the first attempt has committed")
