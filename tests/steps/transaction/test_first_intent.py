"""In PostgreSQL, the insert of a request's first intent also detects the steps of earlier attempts."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from raftcoord import Attempt
from raftcoord.databases.protocols import ConnectionLost, SqlProgram
from tests.steps.provider import Provider, charge, throw
from tests.steps.shop import POSTGRESQL, Crash, Shop

pytestmark = POSTGRESQL


def fail_after_insert(shop: Shop, error: Exception) -> None:
    """Raise ``error`` once, after the server has committed the statement."""
    table, errors = shop.store.steps.table, [error]

    def insert(*args: Any) -> SqlProgram[bool]:
        is_new = yield from type(table).insert_first(table, *args)
        return throw(errors.pop()) if errors else is_new

    table.insert_first = insert  # type: ignore[method-assign, assignment]


def run(shop: Shop, work: Callable[[Attempt], object]) -> None:
    with suppress(Crash):
        shop.client.run(work, key="k", operation="order", timeout=60, attempts=1)


def test_insert_is_repeated_after_lost_response(shop: Shop, provider: Provider) -> None:
    fail_after_insert(shop, ConnectionLost("lost"))
    run(shop, lambda tx: tx.step(charge, "visa", 5))
    assert (shop.run_worker(), provider.paid, len(provider.calls)) == ([], [5], 1)
    assert [each.id for each in shop.steps()] == provider.calls


@pytest.mark.parametrize("has_crashed", [False, True])
@pytest.mark.parametrize("cents", [5, 7])
def test_step_after_failed_insert_charges_once(shop: Shop, provider: Provider, has_crashed: bool, cents: int) -> None:
    def buy(tx: Attempt) -> None:
        with pytest.raises(KeyError):
            tx.step(charge, "visa", 5)
        tx.step(charge, "visa", cents)
        assert provider.paid == [cents]

    if has_crashed:
        run(shop, lambda tx: (tx.step(charge, "visa", 5), throw(Crash)))
    fail_after_insert(shop, KeyError())
    run(shop, buy)
    assert (shop.run_worker(), provider.paid, len(provider.calls)) == ([], [cents], 1 + (has_crashed and cents == 7))
    assert not shop.orders.sql("SELECT 1 FROM raftcoord.rc_claims")


@pytest.mark.parametrize("waited_s", [0, 40])
def test_retry_reuses_slow_step_and_leaves_no_claim(shop: Shop, provider: Provider, waited_s: int) -> None:
    def buy(tx: Attempt) -> None:
        tx._coordinator.time_limits._deadline -= waited_s
        tx.step(charge, "visa", 5)

    run(shop, lambda tx: (tx.step(charge, "visa", 5), throw(Crash)))
    for _ in range(16):
        shop.store.durations.record(charge, 100)
    run(shop, buy)
    assert (shop.run_worker(), provider.paid, len(provider.calls), len(shop.steps())) == ([], [5], 1, 1)
    assert not shop.orders.sql("SELECT 1 FROM raftcoord.rc_claims")
