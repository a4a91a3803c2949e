"""A hotel whose functions lock no rows, and a race between two of its instances."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

import sqlalchemy as sa

from raftcoord._internal.env import wall_ms
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Prepare
from raftcoord.types import TxId
from tests.participants.seat_participant import rows
from tests.participants.sql.orm.services import DjangoService
from tests.support.until import until

TABLES = ("CREATE TABLE account (id INTEGER PRIMARY KEY, balance INTEGER)", "CREATE TABLE bookings (room INTEGER)")
LEVELS = ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")
_WAITERS = {
    "postgresql": "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'",
    "mariadb": "SELECT 1 FROM information_schema.processlist WHERE db = DATABASE() AND state = 'User lock'",
}


def run(db: Any, sql: str) -> Any:
    """Run a statement on a driver's or Django's connection or in a session, and return its first value."""
    if hasattr(db, "get_bind"):
        result = db.execute(sa.text(sql))
        return result.scalar() if result.returns_rows else None
    cursor = db.cursor()
    cursor.execute(sql)
    return cursor.fetchone()[0] if cursor.description else None


def create_tables(url: str) -> str:
    for sql in (*TABLES, "INSERT INTO account VALUES (1, 100)"):
        rows(url, sql)
    return url


def has_waiter(url: str) -> bool:
    return bool(rows(url, _WAITERS["postgresql" if url.startswith("postgres") else "mariadb"]))


class Hotel(DatabaseParticipant):
    """Takes one cent for a free room. ``pause`` runs between the reads and the writes."""

    calls = 0

    def pause(self, db: Any) -> None:
        pass

    def reserve(self, db: Any, room: int) -> None:
        self.calls += 1
        balance = run(db, "SELECT balance FROM account WHERE id = 1")
        if run(db, f"SELECT count(*) FROM bookings WHERE room = {room}"):
            raise VoteNo("taken")
        self.pause(db)
        run(db, f"UPDATE account SET balance = {balance - 1} WHERE id = 1")
        run(db, f"INSERT INTO bookings VALUES ({room})")

    def confirm(self, db: Any, room: int) -> None:
        pass

    def cancel(self, db: Any, room: int) -> None:
        self.calls += 1
        balance = run(db, "SELECT balance FROM account WHERE id = 1")
        run(db, f"UPDATE account SET balance = {balance + 1} WHERE id = 1")
        run(db, f"DELETE FROM bookings WHERE room = {room}")


@contextmanager
def paused(instance: Any, call: Callable[[], Any]) -> Iterator[Future[Any]]:
    """Start ``call`` in another thread, and keep it in the instance's ``pause`` during the block."""
    has_paused = threading.Event()
    may_continue = threading.Event()

    def pause(db: Any) -> None:
        has_paused.set()
        if hasattr(db, "get_bind") and db.get_bind().dialect.is_async:  # the instances share an event loop
            while not may_continue.is_set():
                run(db, "SELECT 1")
        assert may_continue.wait(60)

    instance.pause = pause
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(call)
        try:
            until(lambda: has_paused.is_set() or future.done(), "the start of the function")
            yield future
        finally:
            may_continue.set()
    del instance.pause


def overlap(url: str, first: Any, room: int, second_call: Callable[[], Any]) -> Any:
    """Book ``room`` on the first instance while the call is under way, and return the result of that call."""
    with ThreadPoolExecutor(1) as pool:
        with paused(first, lambda: first.prepare(TxId.new(), room)) as booking:
            second = pool.submit(second_call)
            until(lambda: second.done() or has_waiter(url), "the second instance's wait")
        assert booking.result()
        return second.result()


def race(url: str, make: Callable[[], Any]) -> list[Any]:
    """Overlap a booking with another room's, the same room's, and a cancellation.

    Returns the balance, the booked rooms, and how often the second instance has called a function.
    """
    with closing(make()) as first, closing(make()) as second:
        txid = TxId.new()
        overlap(url, first, 1, lambda: second.prepare(txid, 2))
        overlap(url, first, 3, lambda: second.prepare(TxId.new(), 3))
        overlap(url, first, 4, lambda: second.abort(txid))
    booked = [room for (room,) in rows(url, "SELECT room FROM bookings ORDER BY room")]
    return [rows(url, "SELECT balance FROM account")[0][0], booked, second.calls]


def endless_query(url: str) -> str:
    """Return a query that ignores a closed connection. MariaDB's SLEEP would not."""
    if url.startswith("sqlite"):
        return "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1e9) SELECT count(*) FROM n"
    return "SELECT pg_sleep(100)" if url.startswith("postgres") else "SELECT BENCHMARK(2000000000, SHA2('', 512))"


def serve_when_free(instance: Hotel, room: int) -> Any:
    replies = list(instance.run([Prepare(TxId.new(), room, wall_ms() + 20_000)]))
    until(lambda: replies.extend(instance.run([])) or replies, "the vote")
    return replies[0][1]


def race_in_django(urls: list[str]) -> list[Any]:
    """Run ``race`` at each level, in a process without Django settings."""
    from django.db import connections

    service = DjangoService(urls[0], "")
    results = []
    for number, (url, level) in enumerate(zip(urls, LEVELS, strict=True)):
        database = service.make_adapter(url, alias := f"alias{number}")
        option = number + 2 if url.startswith("postgres") else level.lower()  # psycopg's IsolationLevel
        connections.settings[alias]["OPTIONS"] = {"isolation_level": option}
        results.append(race(url, lambda database=database: Hotel("hotel", database)))
    return results
