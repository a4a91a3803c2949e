"""Compares generated sequences of requests on one thread with plain ``atomic()`` blocks, under django-cachalot.

    python -m tests.participants.django.django_sequences URL FIRST_SEED COUNT [ENGINE]

The thread can lose its connection before any request. In SQLite, another writer holds the lock instead, so that the
participant's BEGIN IMMEDIATE fails. Both runs must have the same reads, signals, hooks, cached values and rows.
"""

import logging
import random
import sqlite3
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import django
import pymysql
from asgiref.sync import async_to_sync
from django.conf import settings
from django.db import IntegrityError, close_old_connections, connection, connections, models, transaction
from django.db.backends.signals import connection_created

from raftcoord.databases import drivers
from raftcoord.databases.protocols import SqlError
from raftcoord.databases.session import execute
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.django import DjangoDatabase
from raftcoord.types import TxId, Vote
from tests.participants.seat_participant import rows

ACTIONS = (
    *("read", "save", "update", "insert", "nested", "nested rollback", "hook", "writing hook"),
    *("caught error", "async update", "read elsewhere", "hook that writes elsewhere"),
)
ORDERS = 4


class Call(NamedTuple):
    """One call of a function. ``ending`` is "return", "refuse" or "fail"."""

    is_after_fault: bool
    actions: list[str]
    ending: str


class Order(NamedTuple):
    reserve: Call
    outcome: Call
    is_committed: bool


def generate(seed: int) -> list[Order]:
    draw = random.Random(seed)

    def make_call(*endings: str) -> Call:
        return Call(draw.random() < 0.3, draw.choices(ACTIONS, k=draw.randint(1, 4)), draw.choice(endings))

    return [
        Order(make_call("return", "return", "return", "refuse", "fail"), make_call("return"), draw.random() < 0.7)
        for _ in range(ORDERS)
    ]


def configure(url: str, engine: str) -> None:
    parts = urlsplit(url)
    backend = {"sqlite": "sqlite3", "mariadb": "mysql"}.get(parts.scheme, parts.scheme)
    database = {
        "ENGINE": engine or f"django.db.backends.{backend}",
        "NAME": parts.path[1:],
        "USER": parts.username or "",
        "HOST": parts.hostname or "",
        "PORT": parts.port or "",
        "CONN_MAX_AGE": None,
        "CONN_HEALTH_CHECKS": True,
        "OPTIONS": {"transaction_mode": "IMMEDIATE"} if backend == "sqlite3" and django.VERSION >= (5, 1) else {},
    }
    pymysql.install_as_MySQLdb()
    settings.configure(INSTALLED_APPS=["cachalot"], CACHALOT_DATABASES=["default"], DATABASES={"default": database})
    django.setup()


class Shop:
    """Performs calls, and records their reads and those of a view in ``events``."""

    def __init__(self, url: str) -> None:
        from cachalot.signals import post_invalidation  # type: ignore[import-untyped]

        class Item(models.Model):  # type: ignore[misc]
            amount = models.IntegerField()

            class Meta:
                app_label = "cachalot"
                db_table = "items"

        with connection.schema_editor() as editor:
            editor.create_model(Item)
        self._url = url
        self._items = Item.objects
        self.events: list[object] = []
        models.signals.post_save.connect(self._on_save, Item)
        post_invalidation.connect(self._on_invalidation)

    def _on_save(self, instance: Any, **_: Any) -> None:
        self.events.append(("post_save", instance.amount, len(connection.atomic_blocks)))

    def _on_invalidation(self, sender: str, **_: Any) -> None:
        self.events.append(("invalidated", sender))

    def reset(self) -> None:
        self._items.all().delete()
        self._items.create(id=1, amount=0)
        self.events = []
        self.view()

    def view(self) -> None:
        """Read through the cache in the main thread, and from the table."""
        stored = [amount for (amount,) in rows(self._url, "SELECT amount FROM items ORDER BY id")]
        self.events.append(("view", self._read(), "table", stored))
        connection.close()

    def _read(self) -> list[int]:
        return list(self._items.order_by("id").values_list("amount", flat=True))

    def perform(self, call: Call) -> None:
        for action in call.actions:
            self._act(action)
        if call.ending == "refuse":
            raise VoteNo("sold out")
        if call.ending == "fail":
            raise ValueError("a mistake")

    def _act(self, action: str) -> None:
        match action:
            case "read":
                self.events.append(("read", self._read()))
            case "save":
                item = self._items.get(id=1)  # a stale cache would lose an update
                item.amount += 1
                item.save()
            case "update":
                self._items.update(amount=models.F("amount") + 10)
            case "insert":
                self._items.create(id=self._items.count() + 1, amount=0)
            case "nested" | "nested rollback":
                with transaction.atomic():
                    for each in ("save", "read", "hook"):
                        self._act(each)
                    transaction.set_rollback(action == "nested rollback")
            case "hook":
                transaction.on_commit(lambda: self.events.append(("hook", self._read(), connection.in_atomic_block)))
            case "writing hook":
                transaction.on_commit(lambda: self._act("update"))
            case "caught error":
                with suppress(IntegrityError), transaction.atomic():
                    self._act("update")
                    self._items.create(id=1, amount=0)
            case "async update":
                async_to_sync(self._items.aupdate)(amount=models.F("amount") + 100)
            case "read elsewhere":
                self.events.append(("read elsewhere", run_elsewhere("SELECT amount FROM items ORDER BY id")))
            case "hook that writes elsewhere":
                transaction.on_commit(lambda: run_elsewhere("UPDATE items SET amount = amount + 1000"))


def run_elsewhere(sql: str) -> list[Any]:
    """Run a statement on a second connection of the alias."""
    with closing(connection.copy()) as other, other.cursor() as cursor:
        cursor.execute(sql)
        return list(cursor.fetchall()) if cursor.description else []


def end_connections(url: str) -> None:
    """Make the server end all connections to the test's database."""
    with closing(drivers.connect(url)) as session:
        if url.startswith("postgresql"):
            others = "datname = current_database() AND pid <> pg_backend_pid()"
            execute(session, f"SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE {others}")
            return
        sql = "SELECT id FROM information_schema.processlist WHERE db = database() AND id <> connection_id()"
        for (number,) in execute(session, sql, reads=True).rows:
            with suppress(SqlError):  # it has ended by itself
                execute(session, f"KILL {number}")


def lock_until_reconnect(url: str) -> None:
    """Hold SQLite's write lock until Django opens a connection, as the participant does after a failed attempt."""
    writer = sqlite3.connect(urlsplit(url).path[1:], check_same_thread=False)
    writer.execute("BEGIN IMMEDIATE")

    def release(**_: Any) -> None:
        connection_created.disconnect(release)
        writer.close()

    connection_created.connect(release, weak=False)


Serve = Callable[[Call, str, TxId], bool]
"""Serves the request "prepare", "commit" or "abort", and returns whether its work is kept."""


def run_sequence(shop: Shop, orders: list[Order], serve: Serve, inject_fault: Callable[[], None]) -> list[object]:
    def send(call: Call, request: str, txid: TxId) -> bool:
        if call.is_after_fault:
            inject_fault()
        is_kept = thread.submit(serve, call, request, txid).result()
        shop.events.append((request, is_kept))
        shop.view()
        return is_kept

    shop.reset()
    with ThreadPoolExecutor(1) as thread:
        for order in orders:
            txid = TxId.new()
            if send(order.reserve, "prepare", txid):
                send(order.outcome, "commit" if order.is_committed else "abort", txid)
        thread.submit(connections.close_all).result()
    return shop.events


def run_plain(shop: Shop, orders: list[Order], url: str) -> list[object]:
    def serve(call: Call, request: str, txid: TxId) -> bool:
        close_old_connections()
        connection.close_if_health_check_failed()
        with suppress(VoteNo, ValueError):
            with transaction.atomic():
                shop.perform(call)
            return True
        return False

    return run_sequence(shop, orders, serve, lambda: None if url.startswith("sqlite") else end_connections(url))


def run_participant(shop: Shop, orders: list[Order], url: str) -> list[object]:
    class Stock(DatabaseParticipant):
        call: Call

        def reserve(self, connection: Any, payload: Any) -> None:
            shop.perform(self.call)

        confirm = cancel = reserve

    def serve(call: Call, request: str, txid: TxId) -> bool:
        stock.call = call
        if request == "prepare":
            return stock.prepare(txid, {}) == Vote.yes()
        getattr(stock, request)(txid)
        return True

    inject_fault = lock_until_reconnect if url.startswith("sqlite") else end_connections
    with closing(Stock("stock", DjangoDatabase())) as stock:
        return run_sequence(shop, orders, serve, lambda: inject_fault(url))


def main(url: str, first_seed: str, count: str, engine: str = "") -> int:
    logging.disable(logging.ERROR)  # the functions fail on purpose
    configure(url, engine)
    shop = Shop(url)
    differences = 0
    for seed in range(int(first_seed), int(first_seed) + int(count)):
        orders = generate(seed)
        expected = list(run_plain(shop, orders, url))
        found = list(run_participant(shop, orders, url))
        if found != expected:
            differences += 1
            print(f"seed {seed}: {orders}\n  atomic():    {expected}\n  participant: {found}")
    print(f"{differences} of {count} sequences differ")
    return 1 if differences else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
