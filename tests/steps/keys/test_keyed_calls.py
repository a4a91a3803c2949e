"""What the callers of a keyed function receive when it books the last seat at a participant.

- A key commits at most once, and all its callers get the same outcome.
- A request without a competitor is never declined.
- ``wait="completed"`` returns only when every participant has applied the outcome.
"""

import asyncio
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from random import Random
from threading import Barrier, Event
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from raftcoord import AsyncClient, Attempt, Client, Declined, RequestInProgress, Unavailable
from raftcoord.client.transport.requests import RequestExecutor
from raftcoord.client.txn.keyed_calls import KeyedCall
from raftcoord.config import Config
from raftcoord.integrations.sqlalchemy import AsyncSession, Session, attach
from raftcoord.steps.home.store import Store
from tests.databases.banks import PostgreSqlBank
from tests.databases.pooler import Pooler
from tests.steps.seats import Seats, serve_seats
from tests.steps.shop import EACH, POSTGRESQL, SQLITE, Crash, Shop
from tests.support.paths import program_environment
from tests.support.until import until

TIMEOUT_S = 60

DYING_CALLER = """
import os, sys, raftcoord
config, url, hall = sys.argv[1:]
client = raftcoord.Client.from_config(raftcoord.Config.parse(config), resources={"orders": url})
work = lambda tx: (tx.call(hall, "opera"), print(tx.txid, flush=True), os._exit(0))
client.run(work, key="k", operation="order", timeout=300)
"""


@pytest.fixture
def seats(config: Config, tmp_path: Path) -> Iterator[Seats]:
    with ExitStack() as stack:
        yield serve_seats(stack, config, tmp_path)


def book(tx: Any, seats: Seats, show: str = "opera") -> str:
    try:
        tx.call(seats.hall, show)
    except Declined:
        return "waiting list"
    return "booked"


def die_after_call(config: Config, shop: Shop, seats: Seats) -> str:
    """Leave a reservation of the key "k", and return its txid."""
    command = [sys.executable, "-c", DYING_CALLER, config.to_yaml(), shop.orders.url, seats.hall]
    return subprocess.check_output(command, env=program_environment(), text=True).strip()


@EACH
@pytest.mark.parametrize("count", [8, pytest.param(100, marks=pytest.mark.nightly)])
def test_random_duplicates_all_get_the_seat(shop: Shop, seats: Seats, count: int) -> None:
    def click(show: str, enlists_first: bool, crashes: bool) -> tuple[str, str] | None:
        def work(tx: Attempt) -> tuple[str, str]:
            if enlists_first:
                shop.spend(tx)
            result = book(tx, seats, show)
            if crashes:
                raise Crash
            if not enlists_first:
                shop.spend(tx)
            return result, str(tx.txid)

        with suppress(Crash):
            result, txid = shop.client.run(work, key=show, wait="completed", timeout=TIMEOUT_S, attempts=20)
            assert (result, seats.sold.count(show)) == ("booked", 1)
            return result, txid
        return None

    rng = Random(count)
    with ThreadPoolExecutor(3) as pool:
        for number in range(count):
            crashes = [rng.random() < 0.5, False, False]
            results = set(pool.map(partial(click, str(number), rng.random() < 0.3), crashes))
            assert len(results - {None}) == 1
    assert shop.spent == (count, 0)


@SQLITE
def test_declined_duplicate_gets_the_result_of_the_original(shop: Shop, seats: Seats) -> None:
    seen, duplicates = [], []

    def duplicate(tx: Attempt) -> str:
        with suppress(RequestInProgress):
            seen.append(book(tx, seats))
        return "no seat"

    def original(tx: Attempt) -> str:
        result = book(tx, seats)
        duplicates.append(pool.submit(run, duplicate))
        until(seats.has_refused.is_set)
        return result

    run = partial(shop.client.run, key="k", operation="book", timeout=TIMEOUT_S, attempts=1)
    with ThreadPoolExecutor() as pool:
        assert run(original) == duplicates[0].result() == "booked"
    assert seen == []


@EACH
def test_owner_of_the_key_releases_a_dead_attempt_before_its_call(config: Config, shop: Shop, seats: Seats) -> None:
    def work(tx: Attempt) -> str:
        shop.spend(tx)
        return book(tx, seats)

    die_after_call(config, shop, seats)
    assert shop.client.run(work, key="k", timeout=TIMEOUT_S, attempts=1) == "booked"


@SQLITE
def test_attempt_that_may_be_alive_is_not_aborted(config: Config, shop: Shop, seats: Seats) -> None:
    txid = die_after_call(config, shop, seats)
    run = partial(shop.client.run, key="k", operation="book", timeout=TIMEOUT_S, attempts=1)

    def is_in_progress() -> bool:
        with pytest.raises(RequestInProgress):
            run(lambda tx: tx.call(seats.hall, "opera", timeout=1))
        return True

    until(is_in_progress)  # on a loaded machine, the call can time out
    assert shop.client.status(txid).state.name == "UNDECIDED"
    shop.client.resolve(txid)
    assert run(lambda tx: book(tx, seats)) == "booked"


@SQLITE
def test_duplicates_that_hold_one_seat_each_do_not_wait_for_each_other(
    config: Config, shop: Shop, seats: Seats, tmp_path: Path
) -> None:
    def click(first: Seats, second: Seats) -> list[str]:
        barriers = [both_hold]

        def work(tx: Attempt) -> list[str]:
            result = book(tx, first)
            if barriers:
                barriers.pop().wait(TIMEOUT_S)
            return [result, book(tx, second)]

        return shop.client.run(work, key="k", timeout=600, attempts=20)

    both_hold = Barrier(2)
    train = serve_seats(shop, config, tmp_path)
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(click, [seats, train], [train, seats], timeout=200)) == [["booked", "booked"]] * 2


@POSTGRESQL
def test_parallel_calls_of_duplicates_get_both_seats(config: Config, shop: Shop, seats: Seats, tmp_path: Path) -> None:
    async def click(client: AsyncClient, halls: list[str]) -> None:
        async def work(tx: Any) -> None:
            await asyncio.gather(*(tx.call(hall, "opera") for hall in halls))

        await client.run(work, key="k", timeout=TIMEOUT_S, attempts=20, wait="completed")
        assert seats.sold == train.sold == ["opera"]

    async def click_twice() -> None:
        async with shop.async_client() as client:
            await asyncio.gather(click(client, [seats.hall, train.hall]), click(client, [train.hall, seats.hall]))

    train = serve_seats(shop, config, tmp_path)
    asyncio.run(click_twice())


@EACH
def test_real_refusal_needs_only_one_attempt(shop: Shop, seats: Seats) -> None:
    def fail(tx: Attempt) -> None:
        book(tx, seats)
        raise KeyError

    def click(_: int) -> None:
        with pytest.raises(Declined):
            run(lambda tx: tx.call(seats.hall, "opera"), key="k", operation="order")

    run = partial(shop.client.run, timeout=TIMEOUT_S, attempts=1, wait="completed")
    with pytest.raises(KeyError):
        run(fail, key="k")
    assert run(lambda tx: book(tx, seats), key="competitor", operation="order") == "booked"
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(click, range(6)))


@SQLITE
def test_commit_of_a_deleted_key_is_a_competitor(shop: Shop, seats: Seats) -> None:
    run = partial(
        shop.client.run, lambda tx: book(tx, seats), key="k", operation="order", timeout=TIMEOUT_S, attempts=1
    )
    assert run() == "booked"
    shop.store.delete_keys_and_tasks()
    assert run() == "waiting list"


@pytest.fixture
def pooled_url(pg: PostgreSqlBank, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The URL of a pooler with two connections."""
    monkeypatch.setattr("tests.databases.pooler.SESSIONS", 2)
    monkeypatch.setattr("raftcoord.limits.RESOURCE_ANSWER_MS", 120_000)  # this timeout would end a deadlock
    with closing(Pooler(pg.server)) as pooler:
        until(pooler.is_ready)
        yield pooler.url(pg.database)


@pytest.fixture
def run_pooled(config: Config, pooled_url: str) -> Iterator[Callable[..., Any]]:
    with Client.from_config(config, resources={"orders": pooled_url}) as client:
        yield partial(client.run, key="k", operation="book", timeout=TIMEOUT_S, attempts=1)


def fill_pooler(stack: ExitStack, url: str) -> None:
    for _ in range(2):
        stack.enter_context(psycopg.connect(url)).execute("SELECT 1")


@pytest.mark.slow("it starts PgBouncer")
def test_unenlisted_connections_can_fill_a_pooler(run_pooled: Any, pooled_url: str, seats: Seats) -> None:
    def work(tx: Attempt) -> str:
        with ExitStack() as stack:
            fill_pooler(stack, pooled_url)
            return book(tx, seats)

    assert run_pooled(work, key="a", timeout=10) == "booked"
    with pytest.raises(Unavailable, match="the pooler had no free connection"):  # a duplicate may have the seat
        run_pooled(work, key="b", timeout=10)
    assert run_pooled(lambda tx: book(tx, seats), key="b") == "waiting list"


@pytest.mark.slow("it starts PgBouncer")
def test_full_pooler_leaves_time_for_the_call(
    run_pooled: Any, pooled_url: str, seats: Seats, monkeypatch: pytest.MonkeyPatch
) -> None:
    def work(tx: Attempt) -> str:
        with ExitStack() as stack:
            fill_pooler(stack, pooled_url)
            return book(tx, seats)

    monkeypatch.setattr("raftcoord.steps.keys.call_notes.POOLER_WAIT_S", 10)
    assert run_pooled(work, timeout=10) == "booked"


@pytest.mark.slow("it starts PgBouncer")
def test_pooler_can_fill_before_the_check_for_an_expired_key(run_pooled: Any, pooled_url: str, seats: Seats) -> None:
    def work(tx: Attempt) -> None:
        def fill_and_wait(*arguments: Any) -> bool | None:
            fill_pooler(stack, pooled_url)
            return wait_for_key(*arguments)

        with ExitStack() as stack, patch.object(Store, "wait_for_key", fill_and_wait):
            tx.call(seats.hall, "opera", timeout=4)

    wait_for_key = Store.wait_for_key
    assert run_pooled(lambda tx: book(tx, seats)) == "booked"
    with psycopg.connect(pooled_url) as admin:
        admin.execute("DELETE FROM raftcoord.rc_keys")
    with pytest.raises(RequestInProgress):
        run_pooled(work)
    assert run_pooled(lambda tx: book(tx, seats)) == "waiting list"


@pytest.mark.slow("it starts PgBouncer")
@pytest.mark.parametrize("was_full", [False, True])
def test_double_click_is_not_declined_if_the_pooler_has_room(
    run_pooled: Any, pooled_url: str, seats: Seats, monkeypatch: pytest.MonkeyPatch, was_full: bool
) -> None:
    def fill(tx: Attempt) -> None:
        with ExitStack() as stack:
            fill_pooler(stack, pooled_url)
            book(tx, seats, "ballet")

    def original(tx: Attempt) -> str:
        result = book(tx, seats)
        duplicates.append(pool.submit(run_pooled, lambda tx: tx.call(seats.hall, "opera")))
        until(seats.has_refused.is_set)
        return result

    if was_full:
        run_pooled(fill, key="other")
    monkeypatch.setattr("raftcoord.steps.keys.call_notes.POOLER_WAIT_S", TIMEOUT_S)
    monkeypatch.setattr("raftcoord.steps.keys.call_notes._FULL_POOLER_WAIT_S", 0)  # this wait would miss the notes
    duplicates = []
    with ThreadPoolExecutor() as pool:
        assert run_pooled(original) == duplicates[0].result() == "booked"


@pytest.mark.slow("it starts PgBouncer")
def test_declined_double_click_waits_for_a_busy_pooler(
    run_pooled: Any, pooled_url: str, seats: Seats, monkeypatch: pytest.MonkeyPatch
) -> None:
    def duplicate(tx: Attempt) -> None:
        monkeypatch.setattr("raftcoord.steps.keys.call_notes.POOLER_WAIT_S", 0)
        fill_pooler(traffic, pooled_url)
        tx.call(seats.hall, "opera")

    def original(tx: Attempt) -> str:
        result = book(tx, seats)
        with traffic:
            duplicates.append(pool.submit(run_pooled, duplicate))
            until(seats.has_refused.is_set)
        return result

    monkeypatch.setattr("raftcoord.steps.keys.call_notes.POOLER_WAIT_S", TIMEOUT_S)
    traffic = ExitStack()
    duplicates = []
    with ThreadPoolExecutor() as pool:
        assert run_pooled(original) == duplicates[0].result() == "booked"


@pytest.mark.slow("it starts PgBouncer")
def test_enlisted_call_keeps_its_full_wait(
    run_pooled: Any, pooled_url: str, seats: Seats, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither the call's timeout nor an earlier call without a connection shortens it."""

    def fill(tx: Attempt) -> None:
        with ExitStack() as stack:
            fill_pooler(stack, pooled_url)
            book(tx, seats, "ballet")

    def enlist_and_call(tx: Attempt) -> None:
        tx.enlist(connection, "orders")
        tx.call(seats.hall, "opera", timeout=20)

    def record_wait(work: Callable[[], Any]) -> Any:
        return SimpleNamespace(result=lambda seconds: waits.append(seconds) or work())

    run_pooled(fill, key="other")
    waits: list[float] = []
    monkeypatch.setattr("raftcoord.steps.keys.call_notes.POOLER_WAIT_S", 10)
    monkeypatch.setattr("raftcoord.steps.keys.call_notes.start_in_thread", record_wait)
    with psycopg.connect(pooled_url, prepare_threshold=None) as connection:
        run_pooled(enlist_and_call)
    assert waits == [10]


@pytest.mark.slow("it starts PgBouncer")
def test_calls_can_fill_a_pooler(run_pooled: Any, pooled_url: str, seats: Seats) -> None:
    """The refusal is temporary until the other transaction has freed its connection, so it may need a retry."""

    def send(connection: Any, show: str) -> str:
        def work(tx: Attempt) -> str:
            tx.enlist(connection, "orders")
            if show not in begun:
                begun.add(show)
                together.wait(TIMEOUT_S)
            return book(tx, seats, show)

        return run_pooled(work, key=show, attempts=100)

    begun: set[str] = set()
    with ExitStack() as stack:
        connections = [stack.enter_context(psycopg.connect(pooled_url, prepare_threshold=None)) for _ in range(2)]
        together = Barrier(1)
        send(connections[0], "first")  # it checks the database's identity on a second connection
        together = Barrier(2)
        pool = stack.enter_context(ThreadPoolExecutor())
        assert list(pool.map(send, connections, ["opera", "sold out"])) == ["booked", "waiting list"]


@POSTGRESQL
def test_role_without_rights_on_the_attempts_gets_no_final_refusal(shop: Shop, seats: Seats) -> None:
    role = seats.hall.replace("-", "_")
    shop.client.run(lambda tx: book(tx, seats, "first"), key="first", operation="order", timeout=TIMEOUT_S)
    with psycopg.connect(shop.orders.url) as admin:
        admin.execute(f"CREATE ROLE {role} LOGIN")
        admin.execute(f"GRANT USAGE ON SCHEMA raftcoord TO {role}")
        admin.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA raftcoord TO {role}")
        admin.execute(f"REVOKE ALL ON raftcoord.rc_attempts FROM {role}")
    client = shop.new_client(resources={"orders": f"postgresql://{role}@{shop.orders.url.partition('@')[2]}"})
    run = partial(client.run, lambda tx: book(tx, seats), operation="order", attempts=1, timeout=TIMEOUT_S)
    assert run(key="a") == "booked"
    with pytest.raises(Unavailable, match="GRANT") as raised:
        run(key="b")

    with psycopg.connect(shop.orders.url) as admin:
        admin.execute(str(raised.value).partition("run: ")[2])
    assert run(key="b") == "waiting list"


def _through_client(shop: Shop, hall: str, **options: Any) -> None:
    shop.client.run(lambda tx: tx.call(hall, "opera"), key="k", operation="order", **options)


def _through_async_client(shop: Shop, hall: str, **options: Any) -> None:
    async def run() -> None:
        async with shop.async_client() as client:
            await client.run(lambda tx: tx.call(hall, "opera"), key="k", operation="order", **options)

    asyncio.run(run())


def _through_session(shop: Shop, hall: str, **options: Any) -> None:
    engine = create_engine(shop.orders.url.replace("://", "+psycopg://"), poolclass=NullPool)
    with Session(attach(engine, "orders"), client=shop.client, **options) as session:
        session.run(lambda _: session.call(hall, "opera"), key="k", operation="order", attempts=1)


def _through_async_session(shop: Shop, hall: str, **options: Any) -> None:
    async def run() -> None:
        engine = attach(
            create_async_engine(shop.orders.url.replace("://", "+asyncpg://"), poolclass=NullPool), "orders"
        )
        async with shop.async_client() as client, AsyncSession(engine, client=client, **options) as session:
            await session.run(lambda _: session.call(hall, "opera"), key="k", operation="order", attempts=1)

    asyncio.run(run())


@POSTGRESQL
@pytest.mark.parametrize("send", [_through_session, _through_async_session])
def test_session_releases_a_dead_attempt(config: Config, shop: Shop, seats: Seats, send: Any) -> None:
    die_after_call(config, shop, seats)
    send(shop, seats.hall, timeout=TIMEOUT_S, wait="completed")
    assert seats.sold == ["opera"]


@POSTGRESQL
@pytest.mark.parametrize("send", [_through_client, _through_async_client, _through_session, _through_async_session])
def test_repeat_waits_for_completion(shop: Shop, seats: Seats, send: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def confirm_and_wait(*arguments: Any) -> Any:
        may_confirm.set()
        return wait_for_acks(*arguments)

    may_confirm = Event()
    seats.before_confirm = may_confirm.wait
    wait_for_acks = RequestExecutor.wait_for_acks
    monkeypatch.setattr(RequestExecutor, "wait_for_acks", confirm_and_wait)
    try:
        for _ in range(2):
            send(shop, seats.hall, timeout=TIMEOUT_S)
        assert seats.sold == []
        send(shop, seats.hall, timeout=TIMEOUT_S, wait="completed")
        assert seats.sold == ["opera"]
    finally:
        may_confirm.set()


@SQLITE
def test_repeat_does_not_release_a_call_that_was_never_sent(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    def work(tx: Attempt, crashes: bool) -> str:
        with suppress(Unavailable):
            tx.call("absent", 1)
        if crashes:
            raise Crash
        return "paid"

    monkeypatch.setattr("raftcoord.client.transport.failover.STARTUP_RETRY_S", 0)
    monkeypatch.delattr(KeyedCall, "_try_release")  # it would wait for the absent participant
    with pytest.raises(Crash):
        shop.client.run(partial(work, crashes=True), key="k", timeout=TIMEOUT_S)
    assert shop.client.run(partial(work, crashes=False), key="k", timeout=TIMEOUT_S) == "paid"


@SQLITE
def test_declined_parallel_call_does_not_keep_its_other_reservation(
    config: Config, shop: Shop, seats: Seats, tmp_path: Path
) -> None:
    async def book_both(tx: Any) -> None:
        await asyncio.gather(tx.call(other.hall, "second"), tx.call(seats.hall, "opera"))

    async def send_duplicate() -> None:
        async with AsyncClient.from_config(config, resources={"orders": shop.orders.url}) as client:
            await client.run(book_both, key="k", timeout=TIMEOUT_S, attempts=1)

    def original(tx: Attempt) -> None:
        tx.call(other.hall, "first")
        tx.call(seats.hall, "opera")
        # Its wait outlasts the original, so the duplicate must give way by itself.
        endless = patch.object(KeyedCall, "_compute_deadline", lambda call, _: call._tx.io.time() + 2 * TIMEOUT_S)
        with endless, ThreadPoolExecutor(1) as pool, pytest.raises(RequestInProgress):
            pool.submit(asyncio.run, send_duplicate()).result()

    with ExitStack() as stack:
        other = serve_seats(stack, config, tmp_path)
        shop.client.run(original, key="k", timeout=TIMEOUT_S, wait="completed")
    assert other.sold == ["first"]
