"""A buyer who has waited for a row is not charged and refunded."""

from typing import Any

import pytest

from raftcoord import Aborted, Attempt
from raftcoord.steps.home import durations
from tests.steps.provider import Provider, charge
from tests.steps.shop import EACH, SQLITE, Shop


def leave(tx: Any, seconds: float) -> None:
    """Use up the time of the transaction, as a wait for a row does."""
    tx._coordinator.time_limits._deadline -= tx._coordinator.time_limits.remaining_s() - seconds


@EACH
@pytest.mark.parametrize("key", [None, "k"])
def test_charge_that_ends_after_the_timeout_is_reused(shop: Shop, provider: Provider, key: str | None) -> None:
    def buy(tx: Attempt) -> str:
        shop.spend(tx)
        provider.after["charge"] = lambda: leave(tx, 0)
        return tx.step(charge, "visa", 500)

    assert shop.client.run(buy, key=key) == "charge-1"
    assert (shop.run_worker(), len(provider.calls), provider.paid, shop.spent) == ([], 1, [500], (1, 0))


@SQLITE
@pytest.mark.parametrize(("attempts", "expected"), [(1, 1), (9, 2)])
def test_slow_function_is_retried_at_most_once(shop: Shop, provider: Provider, attempts: int, expected: int) -> None:
    results = []

    def buy(tx: Attempt) -> None:
        results.append(tx.step(charge, "visa", 500))
        leave(tx, 0)

    with pytest.raises(Aborted, match="the function took"):
        shop.client.run(buy, attempts=attempts)
    assert (results, provider.refunded) == (["charge-1"] * expected, ["charge-1"])


@SQLITE
def test_step_that_would_end_too_late_is_not_called(
    shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    def buy(left_s: float) -> None:
        with shop.client.transaction(timeout=30) as tx:
            leave(tx, left_s)
            tx.step(charge, "visa", 500)

    buy(10)
    assert shop.store.durations.min_duration_s(charge) > 0
    for _ in range(4):
        shop.store.durations.record(charge, 40)
    buy(10)  # one recent call was quick
    for _ in range(8):
        shop.store.durations.record(charge, 40)
    with pytest.raises(Aborted, match="was not called") as raised:
        buy(10)
    assert (raised.value.cause.retryable, len(provider.calls)) == (True, 2)
    buy(29)  # a slow provider does not stop buyers who have not waited
    for _ in range(8):
        shop.store.durations.record(charge, 40)
    monkeypatch.setattr(durations, "_SAMPLE_TTL_S", 0)
    buy(10)
    assert provider.paid == [500] * 4
