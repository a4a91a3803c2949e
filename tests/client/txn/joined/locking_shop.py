"""Orders whose joined services take locks in various shapes."""

import asyncio
import itertools
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from sqlalchemy import NullPool, create_engine, text

import raftcoord  # the previous release also imports this module, and lacks some names
from raftcoord import Aborted, Client, NotLocked, RaftcoordError, limits, testing
from raftcoord.databases import drivers
from raftcoord.databases.fences import ensure_table
from raftcoord.integrations.sqlalchemy import JoinTicket, Session, attach
from tests.support.until import until

REPAIRED = {
    "in_turn": "NotLocked",
    "in_parallel": "NotLocked",
    "before_nested_call": "NotLocked",
    "after_nested_call": "NotLocked",
    "service_then_caller": "NotLocked",
    "parallel_batches": "Deadlock",
    "two_blocks": "NotLocked",
    "batch_then_others": "NotLocked",
    "around_then_inside": "NotLocked",
    "shared_then_exclusive": "LocalProtocolError",
    "another_ttl": "LocalProtocolError",
}
"""The shapes that need cluster version 7, with their errors below it."""
UNCHANGED = ["only_in_caller", "same_options_again", "together"]

_REMEDIES = ("inside the function", "client.locks")


class Shop:
    """Places one order. Each shape is a method, and is also the name of its lock."""

    def __init__(self, client: Client, urls: dict[str, str], shape: str) -> None:
        self._client, self._urls, self._shape = client, urls, shape
        self.errors: list[Exception] = []

    def place_order(self) -> str:
        """Return "committed", or the first error and the remedy that it names."""
        self.order(getattr(self, self._shape))
        if not self.errors:
            return "committed"
        print(self._shape, self.errors)
        return ", ".join([type(self.errors[0]).__name__, *(each for each in _REMEDIES if each in str(self.errors[0]))])

    def order(self, work: Callable[[Any], object], timeout: float = 60) -> None:
        try:
            self._client.run(work, attempts=1, timeout=timeout)
        except (Aborted, NotLocked) as error:
            self.errors.append(error)

    def lock(self, timeout: float = 0.2, **options: Any) -> Any:
        return self._client.lock(self._shape, timeout=timeout, **options)

    def work(self, session: Session, **options: Any) -> None:
        with self.lock(**options):
            session.execute(text("INSERT INTO accounts VALUES (left(md5(random()::text), 16), 1)"))

    def call(self, tx: Any, service: str, *steps: Callable[[Session], object], around: Any = None) -> None:
        """Call a service that runs ``steps`` in another thread."""
        url = self._urls[service].replace("postgresql:", "postgresql+psycopg:")
        engine = attach(create_engine(url, poolclass=NullPool), service)

        def serve(headers: dict[str, str]) -> Any:
            ticket, status = JoinTicket(headers), 200
            try:
                with around or nullcontext(), Session(engine, client=self._client, timeout=60) as session:
                    session.run_joined(lambda _: [step(session) for step in steps], ticket)
            except RaftcoordError as error:
                self.errors.append(error)
                status = 500
            return SimpleNamespace(status_code=status, headers=ticket.receipt(status))

        with ThreadPoolExecutor(1) as thread:
            tx.http(service, lambda headers: thread.submit(serve, headers).result())

    def in_turn(self, tx: Any) -> None:
        self.call(tx, "stock", self.work)
        self.call(tx, "points", self.work)

    def in_parallel(self, tx: Any) -> None:
        def hold(_: Session) -> None:
            with self.lock(timeout=2):
                pass

        _run_both(lambda name: self.call(tx, name, hold), "stock", "points")

    def before_nested_call(self, tx: Any) -> None:
        self.call(tx, "stock", self.work, lambda session: self.call(session, "points", self.work))

    def after_nested_call(self, tx: Any) -> None:
        self.call(tx, "stock", lambda session: self.call(session, "points", self.work), self.work)

    def service_then_caller(self, tx: Any) -> None:
        self.call(tx, "stock", self.work)
        with self.lock():
            pass

    def around_then_inside(self, tx: Any) -> None:
        self.call(tx, "stock", around=self.lock())
        self.call(tx, "points", self.work)

    def shared_then_exclusive(self, tx: Any) -> None:
        self.call(tx, "stock", lambda session: self.work(session, shared=True), self.work)

    def another_ttl(self, tx: Any) -> None:
        self.call(tx, "stock", self.work, lambda session: self.work(session, ttl=60))

    def around_both(self, tx: Any) -> None:
        self.call(tx, "stock", around=self.lock())
        self.call(tx, "points", around=self.lock())

    def opposite_order(self, _: Any) -> None:
        self._compete([["a"], ["b"]], [["b"], ["a"]])

    def together(self, _: Any) -> None:
        self._compete([["a", "b"]], [["b", "a"]])

    def _compete(self, *orders: list[list[str]]) -> None:
        both = threading.Barrier(2, timeout=60)

        def view(groups: list[list[str]]) -> None:
            for names in groups:
                both.wait()
                with self._client.locks(names, timeout=30):
                    pass

        _run_both(lambda groups: self.order(lambda tx: self.call(tx, "stock", lambda _: view(groups))), *orders)

    def only_in_caller(self, tx: Any) -> None:
        with self.lock():
            self.call(tx, "stock")
            self.call(tx, "points")

    def same_options_again(self, tx: Any) -> None:
        self.call(tx, "stock", self.work, self.work)

    def fence_twice(self, tx: Any) -> None:
        def fence(session: Session) -> None:
            with self.lock() as lock:
                session.fence("stock", lock)

        with closing(drivers.connect(self._urls["stock"])) as connection:
            ensure_table(connection)
        self.call(tx, "stock", fence, self.work, *[fence] * 100)

    def batch_of_transfers(self, tx: Any) -> None:
        def view(_: Session) -> None:
            for pair in itertools.combinations(range(50), 2):
                with self._client.locks([f"account:{number}" for number in pair]):
                    pass

        self.call(tx, "stock", view)

    def transfers_with_tokens(self, tx: Any) -> None:
        """There are more sets of names than a client can have tickets. All names stay locked."""
        names = [f"customer:{number}" for number in range(8)]

        def view(_: Session) -> None:
            for pair in itertools.combinations(names, 2):
                with self._client.locks(pair, wound=True) as lock:
                    assert lock.token

        with patch.object(limits, "LOCK_TICKETS_MAX", 20):
            self.call(tx, "stock", view)
        assert {name for row in self._client.admin.held_locks().rows for name in row.names} >= set(names)

    def batch_then_others(self, tx: Any) -> None:
        def work(session: Session) -> None:
            self.work(session, timeout=1)

        def read_token(_: Session) -> None:
            with self.lock(timeout=1) as lock:
                tokens.append(lock.token)

        def call_points(session: Session) -> None:
            self.call(session, "points", *batch, lambda session: self.work(session, timeout=1, ttl=60), work)

        batch, tokens = [work] * 35, list[int]()
        self.call(tx, "stock", *batch, call_points, *batch, read_token, read_token)
        assert tokens[0] < tokens[1]

    def parallel_batches(self, tx: Any) -> None:
        both = threading.Barrier(2, timeout=60)

        def view(name: str) -> None:
            for _ in range(35):
                with self._client.lock(name):
                    pass
            both.wait()
            with self._client.locks(["stock", "points"], timeout=3):
                pass

        _run_both(lambda name: self.call(tx, name, lambda _: view(name)), "stock", "points")

    def two_blocks(self, _: Any) -> None:
        engine = attach(create_engine(self._urls["stock"].replace(":", "+psycopg:", 1), poolclass=NullPool), "stock")
        with Session(engine, client=self._client) as first, Session(engine, client=self._client) as second:
            with raftcoord.separately():
                self.call(first, "stock")
            with raftcoord.separately():
                self.call(second, "points", self.work)
            first.commit()
            with self.lock():
                second.commit()

    def background_task_waits(self, tx: Any) -> None:
        async def refresh() -> None:
            with suppress(NotLocked), self.lock():
                raise AssertionError("the task has acquired the lock before the commit")

        self.call(tx, "stock", self.work)
        asyncio.run(refresh())


def _run_both(work: Callable[[Any], object], *arguments: Any) -> None:
    with ThreadPoolExecutor() as threads:
        list(threads.map(work, arguments))


def wait_for_resolver(client: Client, urls: dict[str, str]) -> None:
    """Wait until both services can join."""
    until(lambda: Shop(client, urls, "only_in_caller").place_order() == "committed", "a first order", 60)


def place_orders(stock: str, points: str, shapes: list[str]) -> dict[str, str]:
    urls = {"stock": stock, "points": points}
    with testing.cluster(urls) as cluster, cluster.client() as client:
        wait_for_resolver(client, urls)
        return {shape: Shop(client, urls, shape).place_order() for shape in shapes}
