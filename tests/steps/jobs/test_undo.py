"""Undos against a provider that fails, lags and expires its keys."""

import threading
from contextlib import suppress
from typing import Any

import pytest

import raftcoord
from raftcoord import Refused, limits
from raftcoord._internal import env
from raftcoord.admin.jobs import HomeDatabases
from tests.steps.provider import CardDeclined, Provider, charge, charge_with_lookup, fail_once, throw
from tests.steps.shop import EACH, SQLITE, Crash, Shop
from tests.support.until import until

HOUR_S = 3600


class CardError(Exception):
    """An error of the provider's SDK."""


def failing_step(name: str, error: type[Exception], **options: Any) -> Any:
    made = raftcoord.step(name=name, **options)(lambda key: throw(error))
    made.undo(lambda key, result: None)
    return made


ship = failing_step("undo-ship", KeyError)
ship_strictly = failing_step("undo-ship-strictly", KeyError, strict_order=True)
decline = failing_step("undo-decline", CardError, refused=(CardError,))


def fail_after_charge(shop: Shop, step: Any = charge) -> None:
    with suppress(KeyError, TimeoutError):
        shop.client.run(
            lambda tx: (tx.step(step, "visa", 500), throw(KeyError)), key="k", operation="order", timeout=30
        )


@EACH
def test_failing_step_delays_undo_of_earlier_step_only_briefly(shop: Shop, provider: Provider) -> None:
    with pytest.raises(KeyError):
        shop.client.run(lambda tx: (tx.step(charge, "visa", 500), tx.step(ship)), timeout=600)
    assert (provider.paid, shop.problems()) == ([500], [("test-charge", "open"), ("undo-ship", "undoing")])
    for _ in range(2):
        shop.pass_time(2)
    assert (provider.paid, shop.problems()) == ([], [("undo-ship", "undoing")])


@SQLITE
def test_held_strict_step_blocks_earlier_undo_until_operator_gives_up(shop: Shop, provider: Provider) -> None:
    with pytest.raises(KeyError):
        shop.client.run(lambda tx: (tx.step(charge, "visa", 500), tx.step(ship_strictly)))
    for seconds in (5, 5, 5, 25 * HOUR_S, 60):
        shop.pass_time(seconds)
    assert (provider.paid, shop.problems()) == ([500], [("test-charge", "open"), ("undo-ship-strictly", "held")])
    HomeDatabases([shop.store], {}).give_up(shop.steps()[1].id, "ops", "never shipped")
    shop.pass_time(20)
    assert (provider.paid, shop.problems()) == ([], [])


@SQLITE
def test_hanging_undo_does_not_stop_the_earlier_refund(shop: Shop, provider: Provider) -> None:
    began, release = threading.Event(), threading.Event()
    hang = raftcoord.step(name="undo-hang")(lambda key: None)
    hang.undo(lambda key, result: (began.set(), release.wait(60)))
    with pytest.raises(Crash):
        shop.client.run(lambda tx: (tx.step(charge, "visa", 500), tx.step(hang), throw(Crash)))
    shop.store.steps.update("1 = 1", due_ms=shop.store.now_ms())
    shop.new_client(worker=True)
    shop.callback(release.set)
    until(lambda: began.is_set() and shop.steps()[0].owner == "in-line", "the wait of the refund")
    assert (provider.paid, shop.problems()) == ([500], [])
    shop.store.steps.update("1 = 1", f"changed_ms = changed_ms - {limits.JOB_LEASE_MS}")
    until(lambda: not provider.paid, "the refund")


@SQLITE
def test_declared_refusal_propagates_without_undo(shop: Shop, provider: Provider) -> None:
    with pytest.raises(CardError):
        shop.client.run(lambda tx: (tx.step(charge, "visa", 500), tx.step(decline)))
    assert (provider.paid, [job.state for job in shop.steps()]) == ([], ["undone", "refused"])


@SQLITE
def test_refused_undo_is_held_without_blocking_others(shop: Shop, provider: Provider) -> None:
    fail_once(provider.hooks, "refund", Refused("already cancelled"))
    with pytest.raises(KeyError):
        shop.client.run(
            lambda tx: (tx.step(charge_with_lookup, "visa", 1), tx.step(charge, "visa", 2), throw(KeyError))
        )
    assert provider.paid == [2]
    shop.pass_time(30 * 24 * HOUR_S)
    shop.store.delete_expired()
    assert (provider.paid, shop.problems()) == ([2], [("test-charge", "held")])
    assert "already cancelled" in str(shop.run_worker()[0].last_error)


@EACH
def test_failed_undo_is_retried_with_same_key(shop: Shop, provider: Provider) -> None:
    fail_once(provider.after, "refund", TimeoutError())
    fail_after_charge(shop)
    assert (shop.run_worker(), provider.refunds) == ([], {f"{provider.calls[0]}-undo": "charge-1"})


@SQLITE
@pytest.mark.parametrize("has_time", [True, False])
def test_undo_with_expired_key_needs_operator(shop: Shop, provider: Provider, has_time: bool) -> None:
    tries: list[None] = []
    provider.after["refund"] = lambda: (tries.append(None), throw(OSError("500")))
    fail_after_charge(shop)
    if not has_time:  # as in a row of table version 1
        shop.store.steps.update("1 = 1", undo_ms=None)
    shop.pass_time(23 * HOUR_S)
    shop.pass_time(HOUR_S - 300)
    homes = HomeDatabases([shop.store], {})
    assert (len(tries), shop.problems(), homes.retry(None)) == (2, [("test-charge", "held")], 0)
    assert homes.retry(provider.calls) == 1
    for _ in range(2):
        shop.pass_time(HOUR_S)
    assert (len(tries), shop.problems()) == (3, [("test-charge", "held")])


@SQLITE
def test_undo_key_lifetime_starts_at_first_use(shop: Shop, provider: Provider) -> None:
    with pytest.raises(Crash):
        shop.client.run(lambda tx: (tx.step(charge, "visa", 500), throw(Crash)))
    fail_once(provider.hooks, "refund", OSError("503"))
    shop.pass_time(48 * HOUR_S)
    shop.pass_time(60)
    assert (provider.paid, shop.problems()) == ([], [])


@SQLITE
def test_repeat_of_timed_out_step_is_reported_and_retried_if_refused(shop: Shop, provider: Provider) -> None:
    def lose_response() -> None:
        provider.after.clear()
        fail_once(provider.hooks, "charge", CardDeclined("429"))
        raise TimeoutError

    provider.after["charge"] = lose_response
    fail_after_charge(shop)
    assert (provider.paid, shop.problems()) == ([500], [("test-charge", "undoing")])
    assert "is unknown because the repeat raised CardDeclined: 429" in str(shop.steps()[0].last_error)
    shop.pass_time(2)
    assert (provider.paid, shop.problems()) == ([], [])


@SQLITE
def test_refused_retry_still_refunds_first_charge(shop: Shop, provider: Provider) -> None:
    for hooks, error in ((provider.after, Crash()), (provider.hooks, CardDeclined("429"))):
        fail_once(hooks, "charge", error)
        with pytest.raises(type(error)):
            shop.client.run(lambda tx: tx.step(charge, "visa", 500), key="k", operation="order")
    assert provider.refunded == ["charge-1"]


@SQLITE
@pytest.mark.parametrize("appears", [True, False])
def test_empty_lookup_is_retried_until_key_expires(shop: Shop, provider: Provider, appears: bool) -> None:
    fail_once(provider.hooks, "charge", TimeoutError())
    fail_after_charge(shop, charge_with_lookup)
    for seconds, pause_s in ((200, 100), (23 * HOUR_S - 1000, HOUR_S)):
        shop.pass_time(seconds)
        (job,) = shop.steps()
        assert (job.state, shop.problems()) == ("recheck", [])
        assert (job.due_ms - shop.store.now_ms()) / 1000 == pytest.approx(pause_s, abs=30)
    if appears:
        provider.charge(job.id, "visa", 500)
    shop.pass_time(2 * HOUR_S)
    assert (provider.paid, shop.steps()[0].state) == ([], "undone" if appears else "not-called")


@EACH
def test_times_come_from_the_database(shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch) -> None:
    real_ms, real_ns = env.wall_ms(), env._time_ns
    monkeypatch.setattr(env, "_time_ns", lambda: real_ns() - 90 * 10**9)
    with pytest.raises(Crash):
        shop.client.run(lambda tx: (tx.step(charge, "visa", 500), throw(Crash)))
    (job,) = shop.steps()
    assert min(job.at_ms, job.due_ms - 60_000) >= real_ms - 5000


@SQLITE
def test_forced_retry_with_expired_key_stays_held(shop: Shop, provider: Provider) -> None:
    fail_once(provider.after, "charge", Crash())
    with pytest.raises(Crash):
        fail_after_charge(shop)
    shop.pass_time(25 * HOUR_S)
    assert HomeDatabases([shop.store], {}).retry(provider.calls) == 1
    (job,) = shop.run_worker()
    assert (len(provider.calls), provider.paid, job.state) == (2, [], "held")
    assert "the first call may still be in effect" in str(job.last_error)


@SQLITE
def test_undo_does_not_start_after_the_job_was_given_up(shop: Shop, provider: Provider) -> None:
    fail_once(provider.after, "charge", Crash())
    with pytest.raises(Crash):
        fail_after_charge(shop)
    provider.after["charge"] = lambda: HomeDatabases([shop.store], {}).give_up(
        provider.calls[0], "ops", "refunded by hand"
    )
    assert (shop.run_worker(), provider.refunds) == ([], {})


@SQLITE
def test_operator_retry_skips_lookup_backoff(shop: Shop, provider: Provider) -> None:
    fail_once(provider.hooks, "charge", TimeoutError())
    fail_after_charge(shop, charge_with_lookup)
    assert HomeDatabases([shop.store], {}).retry(provider.calls) == 1
    assert shop.steps()[0].settled_ms < shop.store.now_ms() + 2 * HOUR_S * 1000


def crash_after_two_charges(shop: Shop) -> None:
    with pytest.raises(Crash):
        shop.client.run(lambda tx: (tx.step(charge, "visa", 1), tx.step(charge, "visa", 2), throw(Crash)), timeout=60)


@SQLITE
def test_refund_does_not_wait_for_retry_of_later_undo(shop: Shop, provider: Provider) -> None:
    crash_after_two_charges(shop)
    fail_once(provider.hooks, "refund", OSError("503"))
    shop.pass_time(HOUR_S)
    shop.store.steps.update("number = 2", due_ms=shop.store.now_ms() + HOUR_S * 1000)
    shop.pass_time(limits.UNDO_ORDER_WAIT_MS / 1000 + 1)
    assert provider.paid == [2]


@SQLITE
def test_first_card_is_refunded_while_the_second_call_keeps_failing(shop: Shop, provider: Provider) -> None:
    provider.hooks["charge"] = lambda: len(provider.calls) == 1 or throw(OSError("the library's own error"))
    with pytest.raises(OSError, match="own error"):
        shop.client.run(lambda tx: (tx.step(charge, "visa", 1), tx.step(charge, "amex", 2)), timeout=60)
    for _ in range(2):
        shop.pass_time(2)
    assert (provider.refunded, shop.problems()) == (["charge-1"], [("test-charge", "undoing")])


@SQLITE
def test_unregistered_later_step_does_not_block_refund(shop: Shop, provider: Provider) -> None:
    crash_after_two_charges(shop)
    shop.store.steps.update("number = 2", name="removed")
    shop.pass_time(HOUR_S)
    assert provider.paid == [2]


@SQLITE
def test_refund_waits_for_the_grace_period_of_a_later_step(shop: Shop, provider: Provider) -> None:
    crash_after_two_charges(shop)
    shop.store.steps.update("number = 2", due_ms=shop.store.now_ms() + 2 * HOUR_S * 1000)
    shop.pass_time(HOUR_S)
    assert provider.refunded == []
    shop.pass_time(2 * HOUR_S)
    assert provider.refunded == ["charge-2", "charge-1"]


@SQLITE
def test_step_is_undone_if_its_result_cannot_be_stored_or_compared(shop: Shop) -> None:
    class Booking:
        __hash__ = object.__hash__

        def __eq__(self, other: object) -> bool:
            raise TypeError

    cancelled: list[type] = []
    book = raftcoord.step(name="undo-book")(lambda key: Booking())
    book.undo(lambda key, booking: cancelled.append(type(booking)))
    with pytest.raises(raftcoord.LocalProtocolError):
        shop.client.run(lambda tx: tx.step(book), timeout=60)
    assert cancelled == [Booking]
