"""The rows of the table: each kind of connection, with the work that uses it and the books that record this work.

The application calls ``serve`` and ``order``, and the test calls ``books``. They share a directory. All orders of one
kind update the same row, so a lock that a dead session holds blocks the next order.
"""

import asyncio
import sqlite3
import ssl
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar
from urllib.parse import urlsplit

import asyncpg
import psycopg
import pymongo
import pymysql
import redis
import sqlalchemy
from sqlalchemy.orm import sessionmaker

import raftcoord
from raftcoord.api.http_service import Service
from raftcoord.integrations.sqlalchemy import JoinTicket, Session, attach
from raftcoord.outbox import OutboxRelay
from raftcoord.outbox.targets.nats import NatsSubject
from raftcoord.outbox.targets.rabbitmq import RabbitMqExchange
from raftcoord.outbox.targets.redis import RedisStream
from raftcoord.outbox.targets.webhook import Webhook
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.http.participant import HttpParticipant
from raftcoord.participants.mongodb import MongoParticipant
from raftcoord.participants.redis import RedisParticipant
from raftcoord.participants.serve import serve_in_thread

TIMEOUT_S = 15
"""The time limit of a transaction, a participant's function and a webhook."""
UNDO_AFTER_S = 5
LEASE_S = 15
INTERRUPTED = "interrupted"
"""The name of the order that is in progress when the fault begins."""

DATABASES = ("shop", "depot")
POSTGRESQL = ("postgresql", "postgresql-tls", "pgbouncer")
SQL = (*POSTGRESQL, "mariadb", "mysql-tls")
TARGETS: dict[str, Callable[[str], Any]] = {
    "webhook": partial(Webhook, secret=b"0123456789abcdef" * 4, allow_remote=True, timeout=TIMEOUT_S),
    "redis-stream": RedisStream,
    "nats": NatsSubject,
    "rabbitmq": RabbitMqExchange,
}
APPLICATION_NAME = "shop"
UNVERIFIED_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
UNVERIFIED_TLS.check_hostname, UNVERIFIED_TLS.verify_mode = False, ssl.CERT_NONE


def connect(url: str, **libpq_options: int) -> Any:
    """Open a connection for the application, by default without TCP limits."""
    if url.startswith("postgresql"):
        return psycopg.connect(
            url, connect_timeout=5, prepare_threshold=None, application_name=APPLICATION_NAME, **libpq_options
        )
    at = urlsplit(url)
    tls = {"ssl": UNVERIFIED_TLS} if at.query else {"ssl_disabled": True}
    return pymysql.connect(host=at.hostname, port=at.port, user="root", database=at.path[1:], connect_timeout=5, **tls)


def query(url: str, *statements: str) -> list[Any]:
    """Commit the statements, and return the rows of the last one."""
    with closing(connect(url)) as db, db.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)
        rows = list(cursor.fetchall()) if cursor.description else []
        db.commit()
        return rows


def background(work: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=work, args=arguments, daemon=True).start()


def client_options(host: str, url: str) -> dict[str, Any]:
    resources = {f"{host}-{name}": url.format(name) for name in DATABASES}
    return {"resources": resources, "home": f"{host}-shop", "undo_after": UNDO_AFTER_S}


@cache
def shared_client(host: str, url: str) -> raftcoord.Client:
    return raftcoord.Client.from_env(**client_options(host, url), worker=True)


class Kind:
    """One kind of connection to the server ``host``. By default, an order runs ``work`` in a keyed transaction."""

    hosts: tuple[str, ...] = SQL
    limit_s = TIMEOUT_S
    """The time limit that must pass before interrupted work can resume."""
    burst = 1
    """The number of concurrent orders before and after the fault."""
    libpq_options: ClassVar[dict[str, int]] = {}

    def __init__(self, host: str, urls: dict[str, str], directory: Path) -> None:
        self.host, self.url, self.directory = host, urls[host], directory
        self.home = host if host in SQL else "postgresql"
        self.home_url = urls[self.home]
        self.name = f"{type(self).__name__}-{host}".lower()
        self.row = f"WHERE kind = '{type(self).__name__}'"
        self.sell = f"UPDATE stock SET sold = sold + 1 {self.row}"

    def define(self) -> None:
        """Define steps and tasks, before any worker starts."""

    def serve(self) -> None:
        self.client = shared_client(self.home, self.home_url)

    def order(self, name: str) -> None:
        """Try to place an order. The application repeats the call until it returns."""
        with closing(connect(self.home_url.format("shop"), **self.libpq_options)) as db:
            self.run(lambda tx: self.work(tx, tx.enlist(db, f"{self.home}-shop").cursor(), name), name)

    def work(self, tx: Any, cursor: Any, name: str) -> None:
        raise NotImplementedError

    def books(self, received: list[str]) -> dict[str, int]:
        """Return counts that must each equal the number of orders. ``received`` has the server's message keys."""
        return {"sold": self.count("sold")}

    def run(self, work: Callable[[Any], Any], name: str) -> Any:
        return self.client.run(work, key=name, operation="order", scope=self.name, timeout=TIMEOUT_S, attempts=1)

    def count(self, column: str, database: str = "shop") -> int:
        return int(query(self.url.format(database), f"SELECT {column} FROM stock {self.row}")[0][0])

    def note(self, event: str, value: object) -> None:
        with (self.directory / f"{self.name}.{event}").open("a") as file:
            file.write(f"{value}\n")

    def noted(self, event: str) -> list[str]:
        path = self.directory / f"{self.name}.{event}"
        return path.read_text().splitlines() if path.exists() else []

    def pause(self, name: str, signal: str = "fault") -> None:
        """Hold the interrupted order until the test creates the file ``signal``."""
        if name == INTERRUPTED:
            self.note("paused", name)
            while not (self.directory / signal).exists():
                time.sleep(0.1)


class KeyedRequest(Kind):
    """Interrupted inside a step."""

    def define(self) -> None:
        @raftcoord.step(name=self.name)
        def charge(key: str, name: str) -> str:
            self.note("charged", f"{name} {key}")
            self.pause(name)
            return f"{name} {key}"

        @charge.undo
        def refund(key: str, charged: str) -> None:
            self.note("refunded", charged)

        self.charge = charge

    def work(self, tx: Any, cursor: Any, name: str) -> None:
        cursor.execute(self.sell)
        tx.step(self.charge, name)

    def books(self, received: list[str]) -> dict[str, int]:
        return super().books(received) | {"paid": len({*self.noted("charged")} - {*self.noted("refunded")})}


class BulkWrite(Kind):
    """Interrupted inside a statement, where PostgreSQL's idle timeout does not apply."""

    hosts = POSTGRESQL
    # raftcoord does not interrupt the application's own statement, so only TCP ends its wait for a lost server.
    libpq_options: ClassVar = {"tcp_user_timeout": TIMEOUT_S * 1000}

    def work(self, tx: Any, cursor: Any, name: str) -> None:
        cursor.execute(self.sell)
        with cursor.copy("COPY stock FROM STDIN"):
            self.pause(name)


class Asyncpg(Kind):
    """A keyed request of an AsyncClient, interrupted between statements."""

    hosts = POSTGRESQL

    def serve(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.client = raftcoord.AsyncClient.from_env(**client_options(self.host, self.url))
        background(self.loop.run_forever)

    def order(self, name: str) -> None:
        asyncio.run_coroutine_threadsafe(self._order(name), self.loop).result()

    async def _order(self, name: str) -> None:
        async def work(tx: Any) -> None:
            await (await tx.enlist(db, f"{self.host}-shop")).execute(self.sell)
            await asyncio.to_thread(self.pause, name)

        settings = {"application_name": APPLICATION_NAME}
        db = await asyncpg.connect(self.url.format("shop"), timeout=5, statement_cache_size=0, server_settings=settings)
        try:
            await self.run(work, name)
        finally:
            db.terminate()


class Task(Kind):
    """Interrupted while the worker runs it."""

    limit_s = LEASE_S

    def define(self) -> None:
        @raftcoord.task(name=self.name)
        def mail(key: str, name: str) -> None:
            self.pause(name)
            self.note("mailed", key)

        self.mail = mail

    def work(self, tx: Any, cursor: Any, name: str) -> None:
        cursor.execute(self.sell)
        tx.after_commit(self.mail, name)

    def books(self, received: list[str]) -> dict[str, int]:
        return super().books(received) | {"mailed": len({*self.noted("mailed")})}


class Refund(KeyedRequest):
    """A request that fails after its charge and is not retried."""

    limit_s = TIMEOUT_S + UNDO_AFTER_S

    def order(self, name: str) -> None:
        if name not in (line.split()[0] for line in self.noted("charged")):
            with suppress(raftcoord.Refused):
                super().order(name)

    def work(self, tx: Any, cursor: Any, name: str) -> None:
        super().work(tx, cursor, name)
        raise raftcoord.Refused("sold out")

    def books(self, received: list[str]) -> dict[str, int]:
        assert self.count("sold") == 0
        return {event: len({*self.noted(event)}) for event in ("charged", "refunded")}


class JoinedService(Kind):
    """Interrupted inside a view without a key. A thread stands in for the application's HTTP client and server."""

    def serve(self) -> None:
        super().serve()
        dialect = "postgresql+psycopg://" if self.host in POSTGRESQL else "mysql+pymysql://"
        opener = partial(connect, self.url.format("depot"))
        engine = sqlalchemy.create_engine(dialect, creator=opener, poolclass=sqlalchemy.NullPool)
        self.sessions = sessionmaker(attach(engine, f"{self.host}-depot"), class_=Session, client=self.client)
        self.threads = ThreadPoolExecutor(8)

    def work(self, tx: Any, cursor: Any, name: str) -> None:
        cursor.execute(self.sell)
        tx.http(f"{self.host}-depot", self._send, name)

    def _send(self, name: str, headers: dict[str, str]) -> SimpleNamespace:
        return self.threads.submit(self._view, name, headers).result(TIMEOUT_S)

    def _view(self, name: str, headers: dict[str, str]) -> SimpleNamespace:
        def take(session: Session) -> None:
            session.execute(sqlalchemy.text(self.sell))
            self.pause(name)

        ticket = JoinTicket(headers)
        with self.sessions() as session:
            session.run_joined(take, ticket)
        return SimpleNamespace(status_code=200, headers=ticket.receipt(200))

    def books(self, received: list[str]) -> dict[str, int]:
        return {name: self.count("sold", name) for name in DATABASES}


class PreparedBranches(Kind):
    """Interrupted between the prepare and the decision."""

    def order(self, name: str) -> None:
        def work(tx: Any) -> None:
            for db, database in zip((shop, depot), DATABASES, strict=True):
                tx.enlist(db, f"{self.host}-{database}").cursor().execute(self.sell)
            self.pause(name, "prepare")

        with closing(connect(self.url.format("shop"))) as shop, closing(connect(self.url.format("depot"))) as depot:
            self.run(work, name)

    books = JoinedService.books


class Relay(Kind):
    """Interrupted while it sends a message and holds the topic's lock."""

    limit_s = 30

    def serve(self) -> None:
        super().serve()
        background(OutboxRelay(self.home_url.format("shop"), self.host, self.adapter()).run, threading.Event())

    def adapter(self) -> Any:
        return SimpleNamespace(send=self._send, close=lambda: None)

    def _send(self, message: Any) -> None:
        self.pause(message.key)
        self.note("sent", message.id)

    def work(self, tx: Any, cursor: Any, name: str) -> None:
        tx.publish(self.host, name, name)

    def books(self, received: list[str]) -> dict[str, int]:
        return {"sent": len({*self.noted("sent")})}


class Target(Relay):
    """A relay that is interrupted while it waits for an acknowledgement."""

    hosts, burst = tuple(TARGETS), 4

    def adapter(self) -> Any:
        return TARGETS[self.host](self.url)

    def order(self, name: str) -> None:
        super().order(name)
        self.pause(name)

    def books(self, received: list[str]) -> dict[str, int]:
        return {"received": len(set(received))}


class SqlParticipant(Kind):
    """Interrupted inside ``confirm``."""

    base: Any = DatabaseParticipant

    def serve(self) -> None:
        super().serve()
        serve_in_thread(self.participant, self.name)

    def participant(self) -> Any:
        add, pause = self.add, self.pause

        class Stock(self.base):
            outcome_timeout = TIMEOUT_S

            def reserve(self, db: Any, name: str) -> None:
                add(db, "reserved", 1)

            def cancel(self, db: Any, name: str) -> None:
                add(db, "reserved", -1)

            def confirm(self, db: Any, name: str) -> None:
                add(db, "sold", 1)
                pause(name)

        return Stock(self.name, self.url.format("shop"))

    def add(self, db: Any, column: str, amount: int) -> None:
        db.cursor().execute(f"UPDATE stock SET {column} = {column} + {amount} {self.row}")

    def order(self, name: str, payload: Any = None) -> None:
        if not self.noted(name):  # a stored txid makes the call safe to repeat, even from another host
            self.note(name, raftcoord.TxId.new())
        outcome = self.client.submit({self.name: payload or name}, txid=self.noted(name)[-1], timeout=TIMEOUT_S)
        if not outcome:
            self.note(name, raftcoord.TxId.new())
            raise RuntimeError(outcome.reason)

    def books(self, received: list[str]) -> dict[str, int]:
        return {column: self.count(column) for column in ("reserved", "sold")}


class RedisStore(SqlParticipant):
    hosts, base = ("redis",), RedisParticipant

    def add(self, db: Any, column: str, amount: int) -> None:
        db.incrby(column, amount)

    def count(self, column: str, database: str = "") -> int:
        with redis.Redis.from_url(self.url) as db:
            return int(db.get(column) or 0)


class MongoStore(SqlParticipant):
    hosts, base = ("mongodb",), MongoParticipant

    def add(self, db: Any, column: str, amount: int) -> None:
        db.stock.update_one({}, {"$inc": {column: amount}})

    def count(self, column: str, database: str = "") -> int:
        with pymongo.MongoClient(self.url) as client:
            return int(client.shop.stock.find_one()[column])


class HttpService(SqlParticipant):
    """An HTTP participant that is interrupted while it waits for a vote."""

    hosts, burst = ("http",), 8

    def participant(self) -> Any:
        return HttpParticipant(Service(self.url, b""))

    def order(self, name: str, payload: Any = None) -> None:
        background(self.pause, name)
        super().order(name, {"name": "tea", "amount": 1})

    def count(self, column: str, database: str = "") -> int:
        amounts = "SELECT 1000000 - free AS reserved, taken AS sold FROM amounts"
        with closing(sqlite3.connect(self.directory / "http/stock.db")) as db:
            return int(db.execute(f"SELECT {column} FROM ({amounts})").fetchone()[0])


KINDS = (
    *(KeyedRequest, BulkWrite, Asyncpg, Task, Refund, JoinedService, PreparedBranches, Relay, Target),
    *(SqlParticipant, RedisStore, MongoStore, HttpService),
)


def list_rows(urls: dict[str, str], directory: Path) -> list[Kind]:
    """Return the rows for the servers in ``urls``, which is keyed by host name."""
    return [kind(host, urls, directory) for kind in KINDS for host in kind.hosts if host in urls]
