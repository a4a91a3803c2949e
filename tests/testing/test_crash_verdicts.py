"""Programs for which ``crash_test`` could give a wrong verdict, hang, or leave something behind."""

import asyncio
import sqlite3
import threading
from contextlib import closing
from typing import Any

import pytest
from sqlalchemy import create_engine, text

import raftcoord
from raftcoord import LocalProtocolError, Refused
from raftcoord._internal import failure_points
from raftcoord.fastapi import Session, attach
from raftcoord.testing import deaths
from tests.support.until import until
from tests.testing.checkout import ADD, pay, provider
from tests.testing.crashing_shop import Shop, shop

__all__ = ["shop"]

seen: list[Any] = []


@raftcoord.step
def book(key: str) -> None:
    pass


@book.undo
def cancel(key: str, result: None) -> None:
    pass


@book.lookup
def find(key: str) -> None:
    seen.append(key)


@raftcoord.task
async def note_loop(key: str) -> None:
    seen.append(asyncio.get_running_loop())


@raftcoord.task
def buy_later(key: str) -> None:
    seen[0].buy(key)


@pytest.fixture(autouse=True)
def _empty_records() -> None:
    seen.clear()
    provider.reset()


def test_empty_lookup_is_not_repeated_in_later_runs(shop: Shop) -> None:
    for _ in range(2):
        seen.clear()
        shop.crash(
            lambda key: shop.client.run(lambda tx: tx.step(book), key=key, operation="order"), "death before step book"
        )
        assert len(seen) == 1


def test_crash_test_ignores_preexisting_jobs(shop: Shop) -> None:
    shop.buy("earlier")
    shop.crash(shop.buy, "no fault")


def test_setup_jobs_finish_before_action(shop: Shop) -> None:
    def action(key: str) -> None:
        assert provider.mails
        shop.buy(key)

    shop.cluster.crash_test(action, lambda: None, setup=lambda: shop.buy("earlier"), only="no fault")


@pytest.mark.parametrize("is_used", [True, False])
def test_worker_is_paused_during_crash_test(shop: Shop, is_used: bool) -> None:
    def action(key: str) -> None:
        shop.buy(key)
        shop.cluster.client(worker=True).close()  # closing runs the tasks that are due

    working = shop.cluster.client(worker=True)
    shop.client = working if is_used else shop.client
    shop.crash(action, "no fault; worker death after task thank")
    shop.buy("later")
    until(lambda: len(provider.mails) == 2, "the worker has continued")


def test_async_tasks_run_in_application_loop(shop: Shop) -> None:
    """FastAPI's test client has such a loop, and the application's pools work only there."""
    from anyio.from_thread import start_blocking_portal

    async def work(tx: Any) -> None:
        seen.append(asyncio.get_running_loop())
        await tx.after_commit(note_loop)

    client = shop.cluster.async_client()
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(client):
        shop.crash(lambda key: portal.call(client.run, work), "death after commit orders")
    assert seen[0] is seen[1]


def test_check_blocked_by_dead_program_times_out(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deaths, "_CHECK_TIMEOUT_S", 0.05)
    lock = threading.Lock()

    def action(key: str) -> None:
        with lock:
            shop.buy(key)

    with pytest.raises(AssertionError, match="that the dead program holds"):
        shop.cluster.crash_test(action, lambda: lock.acquire(timeout=5), only="death after step pay")


def test_blocking_async_action_is_refused(shop: Shop) -> None:
    async def action(key: str) -> None:
        shop.buy(key)

    with pytest.raises(LocalProtocolError, match="use a plain `def`"):
        shop.crash(action)


def test_cancellation_waits_for_current_run(shop: Shop) -> None:
    async def main() -> None:
        async def check() -> None:
            seen.append(testing.cancel())

        testing: Any = asyncio.create_task(shop.cluster.crash_test_async(shop.buy, check))
        await asyncio.wait([testing])
        assert (testing.cancelled(), failure_points.hook, len(seen)) == (True, None, 1)

    asyncio.run(main())


@pytest.mark.parametrize("run", ["death after step pay", "death before undo pay_back"])
def test_cancelling_crashed_program_does_not_run_its_finally_block(shop: Shop, run: str) -> None:
    tasks: list[Any] = []

    async def action(key: str) -> None:
        tasks.append(asyncio.current_task())
        async with shop.cluster.async_client() as client:
            try:
                async with client.transaction(timeout=60) as tx:
                    await tx.step(pay)
                    raise Refused("sold out")
            finally:
                seen.append("finally")

    async def check() -> None:
        tasks[0].cancel()
        await asyncio.wait(tasks, timeout=0.1)
        assert not seen

    shop.cluster.crash_test(action, check, only=run)


def test_task_can_die_in_its_own_transaction(shop: Shop) -> None:
    seen.append(shop)
    run = "no fault; worker death after prepare orders"
    shop.crash(lambda key: shop.client.run(lambda tx: tx.after_commit(buy_later)), run)


def test_error_for_reused_connection_suggests_connecting_inside_action(shop: Shop) -> None:
    with closing(sqlite3.connect(shop.banks["orders"].url.removeprefix("sqlite:///"), check_same_thread=False)) as db:

        def work(tx: Any) -> None:
            tx.enlist(db, "orders").execute(ADD)

        with pytest.raises(AssertionError, match="inside the action"):
            shop.crash(lambda key: shop.client.run(work, key=key), "death before commit orders; retry")


def test_dead_session_connection_can_be_inspected(shop: Shop) -> None:
    """SQLAlchemy-Continuum does so after each commit."""
    engine = attach(create_engine(shop.banks["orders"].url, pool_size=1, max_overflow=0), "orders")

    def action(key: str) -> None:
        with Session(engine, client=shop.client) as session:
            seen.append(session.connection())
            session.execute(text(ADD))
            session.commit()
        assert all(each.closed or each.connection for each in seen)

    shop.cluster.crash_test(action, lambda: None, only="death before commit orders; retry")
    assert [each.closed for each in seen] == [True, True]
    engine.dispose()


def test_undo_error_is_attributed_to_undo(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(provider, "refund", None)
    with pytest.raises(AssertionError, match="the undo of `pay`: TypeError"):
        shop.crash(shop.buy, "death after step pay")


def test_crash_test_suggests_lookup_when_step_retry_is_refused(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    def decline(*_: object) -> None:
        raise Refused("the card was declined")

    assert provider.charge("visa", 1, "k") == provider.find_charge("k")
    monkeypatch.setattr(provider, "charge", decline)
    with pytest.raises(AssertionError, match=r"@pay\.lookup"):
        shop.crash(shop.buy, "death before step pay")
    with pytest.raises(LocalProtocolError, match=r"before the action.*reset"):
        shop.crash(shop.buy, "death before step pay")
    shop.cluster.reset()
    monkeypatch.setattr(pay, "_lookup", lambda key, cents=950: provider.find_charge(key))
    shop.crash(shop.buy, "death before step pay")


def test_crash_test_refuses_program_that_its_cluster_cannot_recover(shop: Shop) -> None:
    with raftcoord.testing.cluster() as other, pytest.raises(raftcoord.ConfigError):
        other.crash_test(shop.buy, shop.check, only="death after prepare stock")
    assert not any(bank.prepared() for bank in shop.banks.values())
    assert not provider.charges


def test_concurrent_step_ends_before_next_run(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    started, returned = threading.Event(), threading.Event()

    def charge(card: str, cents: int, key: str) -> Any:
        if not started.is_set():
            started.set()
            until(lambda: seen, "the check has run")
            seen.append(returned.wait(0.3))
        return type(provider).charge(provider, card, cents, key)

    async def action(key: str) -> None:
        async with shop.cluster.async_client() as client, client.transaction(timeout=60) as tx:
            await asyncio.gather(tx.step(pay, 1), tx.step(pay, 2))

    monkeypatch.setattr(provider, "charge", charge)
    shop.cluster.crash_test(action, lambda: seen.append("check"), only="death after step pay")
    returned.set()
    assert seen == ["check", False]
