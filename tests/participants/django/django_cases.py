"""A function's caught errors, and its other connections, with Django. test_django_cases.py runs this file."""

import asyncio
import json
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from contextvars import Context, copy_context
from functools import partial
from io import StringIO
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import DatabaseError, connection, connections, transaction
from django.dispatch import Signal

from raftcoord._internal.concurrency.user_code import start_in_thread
from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.types import TxId, Vote
from tests.participants.seat_participant import rows
from tests.participants.sql.orm import services

_, URL, VARIANT = json.loads(os.environ[services.SETUP])
KIND = URL.partition(":")[0]
service: Any = services.get_service()
items = service.item.objects

Work = Callable[[Any], Any]
"""Receives one of Django's connections."""

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")
needs_server = pytest.mark.skipif(KIND == "sqlite", reason="it needs a server")
only_postgresql = pytest.mark.skipif(KIND != "postgresql", reason="it concerns PostgreSQL")


class Stock(DatabaseParticipant):
    schema = ("CREATE TABLE IF NOT EXISTS items (id INTEGER PRIMARY KEY, amount INTEGER)",)
    calls = 0

    def reserve(self, db: Any, payload: object) -> None:
        self.calls += 1
        self.function(db)

    def confirm(self, db: Any, payload: object) -> None: ...

    def cancel(self, db: Any, payload: object) -> None: ...

    def order(self, function: Work) -> Vote:
        self.function = function
        return self.prepare(TxId.new(), None)


@pytest.fixture
def stock() -> Iterator[Stock]:
    if KIND == "sqlite":
        Path(urlsplit(URL).path[1:]).touch()
    with closing(Stock("stock", service.make_adapter(URL))) as made:
        run_sql("DELETE FROM items", "INSERT INTO items VALUES (1, 0), (2, 0)")
        yield made
    asyncio.run(sync_to_async(connections.close_all)())


def run_sql(*statements: str) -> None:
    with closing(drivers.connect(URL)) as session:
        execute(session, *statements)


def stored() -> list[int]:
    return [amount for (amount,) in rows(URL, "SELECT amount FROM items ORDER BY id")]


def add(db: Any, number: int = 1) -> None:
    service.run(db, f"UPDATE items SET amount = amount + 1 WHERE id = {number}")


def count(db: Any) -> int:
    return int(service.run(db, "SELECT count(*) FROM items")[0][0])


# -- other connections


def use_and_close(db: Any, work: Work) -> Any:
    try:
        return work(db)
    finally:
        db.close()


def in_this_thread(work: Work) -> Any:
    return use_and_close(connections["default"], work)


def in_shared_thread(work: Work) -> Any:
    """Use the thread of the asynchronous ORM, whose connection stays open."""
    return asyncio.run(sync_to_async(work)(connection))


WAYS: dict[str, Callable[[Work], Any]] = {
    "asyncio.run": in_shared_thread,
    "to_thread": lambda work: asyncio.run(asyncio.to_thread(in_this_thread, work)),
    "insensitive": lambda work: async_to_sync(sync_to_async(in_this_thread, thread_sensitive=False))(work),
    "create_connection": lambda work: use_and_close(connections.create_connection("default"), work),
    "copy": lambda work: use_and_close(connection.copy(), work),
}
in_each_way = pytest.mark.parametrize("elsewhere", WAYS.values(), ids=WAYS)


def assert_refused(vote: Vote) -> None:
    assert stored() == [0, 0]
    assert "through another connection" in vote.reason


@in_each_way
def test_write_elsewhere_fails_the_call_even_if_it_is_caught(stock: Stock, elsewhere: Any) -> None:
    def write_twice(db: Any) -> None:
        add(db, 2)
        with suppress(Exception):
            elsewhere(add)

    assert_refused(stock.order(write_twice))
    assert stock.calls == 1


@in_each_way
def test_read_elsewhere_works(stock: Stock, elsewhere: Any) -> None:
    def read_and_write(db: Any) -> None:
        assert elsewhere(count) == 2
        add(db)

    assert stock.order(read_and_write) == Vote.yes()
    assert stored() == [1, 0]


def add_in_nested_blocks(db: Any) -> None:
    with transaction.atomic():
        count(db)
        with transaction.atomic():
            count(db)
        add(db)


def add_many(db: Any) -> None:
    with db.cursor() as cursor:
        cursor.executemany("UPDATE items SET amount = 1 WHERE id = %s", [(1,), (2,)])


@pytest.mark.parametrize(
    "write",
    [
        add_in_nested_blocks,
        add_many,
        lambda _: items.create(id=3, amount=0),
        lambda db: service.run(db, "DROP TABLE items"),
    ],
    ids=["atomic", "executemany", "create", "DDL"],
)
def test_each_kind_of_write_is_refused_on_an_open_connection(stock: Stock, write: Work) -> None:
    in_shared_thread(count)
    assert_refused(stock.order(lambda _: in_shared_thread(write)))
    in_shared_thread(add_in_nested_blocks)  # the application's next use
    assert stored() == [1, 0]


@only_postgresql
def test_function_call_and_copy_are_refused(stock: Stock) -> None:
    def call_function(db: Any) -> None:
        with db.cursor() as cursor:
            cursor.callproc("add_one")

    def copy(db: Any) -> None:
        with db.cursor() as cursor:
            if VARIANT == "psycopg2":
                cursor.copy_expert("COPY items FROM STDIN", StringIO("3\t0\n"))
            else:
                with cursor.copy("COPY items FROM STDIN") as stream:
                    stream.write_row((3, 0))

    run_sql("CREATE FUNCTION add_one() RETURNS int AS 'UPDATE items SET amount = 1 RETURNING 1' LANGUAGE sql")
    for write in (call_function, copy):
        assert_refused(stock.order(lambda _, write=write: in_shared_thread(write)))


def test_reads_elsewhere_can_stream_and_recover_from_errors(stock: Stock) -> None:
    def read(db: Any) -> None:
        with suppress(DatabaseError):
            service.run(db, "SELECT * FROM missing")
        assert len(list(items.iterator(chunk_size=1))) == 2
        with transaction.atomic():
            with suppress(DatabaseError), transaction.atomic():
                service.run(db, "SELECT * FROM missing")
            assert len(list(items.iterator(chunk_size=1))) == 2

    assert stock.order(lambda _: in_shared_thread(read)) == Vote.yes()


@pytest.mark.parametrize("is_refused", [False, True], ids=["yes", "no"])
def test_async_to_sync_uses_the_branchs_connection(stock: Stock, *, is_refused: bool) -> None:
    def write(db: Any) -> None:
        async_to_sync(items.filter(id=1).aupdate)(amount=1)
        if is_refused:
            raise VoteNo("sold out")

    assert stock.order(write) == (Vote.no("sold out") if is_refused else Vote.yes())
    assert stored() == [int(not is_refused), 0]


@needs_server
def test_application_writes_while_a_function_runs(stock: Stock) -> None:
    def read_and_refuse(db: Any) -> None:
        in_shared_thread(count)
        start_in_thread(partial(in_this_thread, add)).result()
        Context().run(in_shared_thread, add)
        raise VoteNo("sold out")

    assert stock.order(read_and_refuse) == Vote.no("sold out")
    assert stored() == [2, 0]


def test_hook_and_later_task_can_write_elsewhere(stock: Stock) -> None:
    contexts = []

    def schedule(db: Any) -> None:
        contexts.append(copy_context())
        transaction.on_commit(lambda: in_shared_thread(add))

    assert stock.order(schedule) == Vote.yes()
    contexts[0].run(in_shared_thread, add)
    assert stored() == [2, 0]


@needs_server
def test_second_alias_can_write(stock: Stock) -> None:
    service.make_adapter(URL, "audit")
    assert stock.order(lambda _: use_and_close(connections["audit"], add)) == Vote.yes()
    assert stored() == [1, 0]


@only_postgresql
def test_function_can_select_a_tenant(stock: Stock) -> None:
    """django-tenants sets the search path for each cursor, through the driver."""

    def select_tenant(execute: Any, sql: str, params: Any, many: bool, context: Any) -> Any:
        with context["connection"].connection.cursor() as cursor:
            cursor.execute("SET search_path = acme, public")
        return execute(sql, params, many, context)

    def read(db: Any) -> int:
        with db.execute_wrapper(select_tenant):
            return count(db)

    def write(db: Any) -> None:
        db.execute_wrappers.append(select_tenant)
        assert WAYS["copy"](read) == 1
        add(db)

    run_sql("CREATE SCHEMA acme", "CREATE TABLE acme.items AS SELECT * FROM items WHERE id = 1")
    assert stock.order(write) == Vote.yes()
    assert connection.execute_wrappers == [select_tenant]
    connection.execute_wrappers.clear()
    assert (rows(URL, "SELECT amount FROM acme.items"), stored()) == ([(1,)], [0, 0])


# -- caught errors


@needs_server
def test_lock_timeout_in_a_robust_signal_is_retried(stock: Stock) -> None:
    paid = Signal()
    paid.connect(transaction.atomic(lambda **_: add(connection)), weak=False)

    def send(db: Any) -> None:
        if stock.calls == 2:
            execute(holder, "ROLLBACK")
        paid.send_robust(None)

    with closing(drivers.connect(URL)) as holder:
        execute(holder, "BEGIN", "UPDATE items SET amount = 5")
        assert stock.order(send) == Vote.yes()
    assert (stock.calls, stored()) == (2, [1, 0])


@needs_server
def test_caught_nowait_is_left_to_the_function(stock: Stock) -> None:
    def try_lock(db: Any) -> None:
        with suppress(DatabaseError), transaction.atomic():
            items.select_for_update(nowait=True).get(id=1)
        add(db, 2)

    with closing(drivers.connect(URL)) as holder:
        execute(holder, "BEGIN", "UPDATE items SET amount = 5 WHERE id = 1")
        assert stock.order(try_lock) == Vote.yes()
    assert (stock.calls, stored()) == (1, [0, 1])


@pytest.mark.skipif(KIND != "mariadb", reason="only there does a deadlock end the whole transaction")
@pytest.mark.parametrize("is_caught", [False, True], ids=["raised", "caught"])
def test_deadlock_in_a_nested_block_is_retried(stock: Stock, *, is_caught: bool) -> None:
    has_first_row = threading.Event()

    def lock_in_other_order() -> None:
        has_first_row.wait(30)
        execute(other, "UPDATE items SET amount = amount + 10 WHERE id = 1", "DELETE FROM items WHERE id > 2", "COMMIT")

    def lock_both(db: Any) -> None:
        add(db, 1)
        has_first_row.set()
        with suppress(*[DatabaseError] * is_caught), transaction.atomic():
            add(db, 2)

    # InnoDB rolls the smaller transaction back.
    ballast = ", ".join(f"({number}, 0)" for number in range(3, 100))
    with closing(drivers.connect(URL)) as other, ThreadPoolExecutor(1) as thread:
        execute(other, "BEGIN", f"INSERT INTO items VALUES {ballast}", "UPDATE items SET amount = 10 WHERE id = 2")
        locking = thread.submit(lock_in_other_order)
        assert stock.order(lock_both) == Vote.yes()
        locking.result()
    assert (stock.calls, stored()) == (2, [11, 11])
