"""Application code that breaks a rule of the guide still loses no money."""

import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

import raftcoord
from raftcoord import LocalProtocolError, RaftcoordError, Unavailable
from tests.databases.connections import Made, connected
from tests.steps.provider import CardDeclined, Provider, async_charge, charge, confirm, fail_once, refund, throw
from tests.steps.shop import SQLITE, Shop, buy
from tests.support.until import until


@SQLITE
@pytest.mark.parametrize("retry", [("k", "amex"), ("new", "visa"), None])
def test_charge_of_retry_is_not_refunded_when_lookup_ignores_key(shop: Shop, provider: Provider, retry: Any) -> None:
    debit = raftcoord.step(name=f"by-order-{retry and retry[0]}")(charge.function)
    debit.undo(refund)
    debit.lookup(lambda key, card, cents: "charge-1" if provider.paid else None)
    fail_once(provider.hooks if retry else provider.after, "charge", OSError())
    with suppress(OSError):
        shop.client.run(lambda tx: tx.step(debit, "visa", 950), key="k", operation="order", timeout=60)
    if retry:
        shop.client.run(lambda tx: tx.step(debit, retry[1], 950), key=retry[0], operation="order", timeout=60)
    assert ([job.state for job in shop.run_worker()], provider.paid) == ((["held"], [950]) if retry else ([], []))
    shop.store.steps.update("state = 'committed'", due_ms=0)
    shop.store.delete_expired()
    shop.store.steps.update("state = 'held'", state="undoing", at_ms=1)
    assert len(shop.run_worker()) == len(provider.paid) == bool(retry), "the same after the retry's row has expired"


@SQLITE
def test_lookup_is_trusted_only_if_it_honors_key(shop: Shop) -> None:
    def outcome(name: str, lookup: Any, *, has_arrived: bool) -> tuple[str, int]:
        """The first call times out, and the retry commits. Returns the first call's state and the number of undos."""
        keys, visible, undone = [], {}, []
        debit = raftcoord.step(name=name)(lambda key: keys.append(key) or keys[1])
        debit.undo(lambda key, result: undone.append(result))
        debit.lookup(lambda key: lookup(key, visible) if visible else None)
        for _ in range(2):
            with suppress(IndexError):
                shop.client.run(lambda tx: tx.step(debit), key=name, operation="order", timeout=60)
        visible.update({key: key for key in (keys if has_arrived else keys[1:])}, order=keys[1])
        shop.run_worker()
        return shop.store.steps.get(keys[0]).state, len(undone)

    for name, lookup in {
        "logs-its-key": lambda key, charges: logging.getLogger("shop").debug(key) or charges["order"],
        "falls-back-to-order": lambda key, charges: charges.get(key, charges["order"]),
        "by-order-with-time": lambda key, charges: (charges["order"], time.monotonic_ns()),
        "by-order-unstorable": lambda key, charges: object(),
    }.items():
        assert outcome(name, lookup, has_arrived=False) == ("held", 0), name
    for name, lookup in {
        "by-key": lambda key, charges: charges.get(key),
        "by-key-or-error": lambda key, charges: charges[key],
        "by-key-rejects-other-calls": lambda key, charges: 1 / 0 if key == charges["order"] else charges.get(key),
        "by-key-with-time": lambda key, charges: charges.get(key) and time.monotonic_ns(),
        "by-key-with-equal-results": lambda key, charges: charges.get(key) and ("book", 1),
    }.items():
        assert outcome(name, lookup, has_arrived=True) == ("undone", 1), name
    assert outcome("stops-finding", lambda key, charges: charges.pop("order", None), has_arrived=False)[1] == 0


@SQLITE
def test_savepoint_cannot_undo_step_of_other_thread(shop: Shop, provider: Provider) -> None:
    def work(tx: Any) -> None:
        with ThreadPoolExecutor() as pool, suppress(KeyError), tx.savepoint():
            raise KeyError(pool.submit(tx.step, charge, "visa", 950).result())
        shop.spend(tx, "stock")

    with pytest.raises(LocalProtocolError, match="thread"):
        shop.client.run(work, timeout=60)
    assert (shop.spent, provider.paid) == ((0, 0), [])


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000", "pymysql", "sqlite3"], indirect=True)
def test_manual_rollback_discards_key_step_and_task(shop: Shop, provider: Provider) -> None:
    def work(tx: Any) -> None:
        connection = shop.spend(tx)
        for sql in ("ROLLBACK", "INSERT OR ROLLBACK INTO accounts SELECT * FROM accounts")[: 1 + bool(shop.store.file)]:
            with suppress(Exception):  # some drivers refuse it
                connection.cursor().execute(sql)
        with suppress(RaftcoordError):
            tx.step(charge, "visa", 950)
        tx.after_commit(confirm, 1)

    with suppress(RaftcoordError):
        shop.client.run(work, key="k", timeout=60)
    assert shop.run_worker() == []
    assert [len(provider.paid), len(provider.mails), len(shop.store.select_keys(request_key="k"))] == [
        shop.spent[0]
    ] * 3


@pytest.mark.parametrize("driver", ["asyncpg"], indirect=True)
async def test_unawaited_after_commit_survives_later_driver_savepoint_rollback(
    shop: Shop, provider: Provider, driver: Made
) -> None:
    async with (
        shop.async_client() as client,
        connected(driver, shop.orders) as orders,
        client.transaction(timeout=60) as tx,
    ):
        await tx.enlist(orders, "orders")
        tx.after_commit(confirm, 1)
        with suppress(CardDeclined):
            async with orders.transaction():
                await tx.step(charge, "declined", 1)
    assert (shop.run_worker(), list(provider.mails.values())) == ([], [1])


@SQLITE
def test_async_task_runs_async_step_with_sync_client(shop: Shop, provider: Provider) -> None:
    @raftcoord.task(name="renews")
    async def renew(key: str) -> None:
        shop.client.run(lambda tx: tx.step(async_charge, "visa", 950), key=key, operation="order", timeout=60)

    shop.new_client(worker=True).run(lambda tx: tx.after_commit(renew), timeout=60)
    until(lambda: shop.store.tasks.select("state = 'done'"), "the task")
    assert provider.paid == [950]


@SQLITE
def test_strict_step_with_unknown_result_blocks_calls(shop: Shop, provider: Provider) -> None:
    grant = raftcoord.step(name="strict-grant", strict_order=True)(charge.function)
    grant.undo(refund)
    provider.after["charge"] = lambda: throw(OSError)

    def work(tx: Any) -> None:
        with suppress(OSError):
            tx.step(grant, "gold", 2)
        tx.step(grant, "basic", 1)

    with pytest.raises(Unavailable):
        shop.client.run(work, attempts=1, timeout=60)
    assert provider.paid == [2]


@SQLITE
def test_hung_undo_delays_refund_only_briefly(shop: Shop, provider: Provider) -> None:
    hangs, may_end = threading.Event(), threading.Event()
    ship = raftcoord.step(name="hangs-in-request")(lambda key: 1)
    ship.undo(lambda key, label: hangs.is_set() or (hangs.set(), may_end.wait(60)))
    with ThreadPoolExecutor() as pool:
        pool.submit(shop.client.run, lambda tx: (tx.step(charge, "v", 5), tx.step(ship), throw(KeyError)), timeout=600)
        assert hangs.wait(60)
        shop.pass_time(16)
        paid = provider.paid
        may_end.set()
    assert paid == []


@SQLITE
def test_request_retries_do_not_inflate_undo_backoff(shop: Shop, provider: Provider) -> None:
    provider.hooks["refund"] = lambda: throw(OSError)
    buy(shop, KeyError)
    with pytest.raises(Unavailable):
        buy(shop)
    (job,) = shop.steps()
    assert job.failures > 5
    assert job.due_ms - job.changed_ms <= 1_000 + job.changed_ms - job.at_ms
