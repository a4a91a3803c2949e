"""A retry reuses a matching prefix of the earlier steps, and undoes the rest before its first new call."""

import asyncio
import threading
from contextlib import suppress
from typing import Any
from unittest import mock

import pytest

import raftcoord
from raftcoord import Attempt, Unavailable
from raftcoord.steps.keys.request import KeyOptions
from raftcoord.steps.transaction.calls import StepCalls
from tests.steps.engines import sessions_of
from tests.steps.provider import Provider, charge, charge_with_lookup, fail_once, throw
from tests.steps.shop import EACH, SQLITE, Crash, Shop

events: list[str] = []


@raftcoord.step
def grant_access(key: str, what: str) -> str:
    events.append(f"+{what}")
    return what


grant_access.undo(lambda key, what: events.append(f"-{what}"))


@pytest.fixture(autouse=True)
def no_events() -> None:
    events.clear()


def crash_after(shop: Shop, work: Any) -> None:
    with pytest.raises(Crash):
        shop.client.run(lambda tx: (work(tx), throw(Crash)), key="k", operation="order", timeout=60)


@EACH
def test_retry_reuses_steps_only_up_to_first_difference(shop: Shop) -> None:
    expected = {"abc": "", "ab": "-c", "abcd": "+d", "axc": "-c -b +x +c", "bc": "-c -b -a +b +c", "ac": "-c -b +c"}
    for retry, calls in expected.items():
        shop.store.delete_all()
        crash_after(shop, lambda tx: [tx.step(grant_access, each) for each in "abc"])
        events.clear()
        shop.client.run(
            lambda tx, retry=retry: [tx.step(grant_access, each) for each in retry],
            key="k",
            operation="order",
            timeout=60,
        )
        assert (shop.run_worker(), " ".join(events)) == ([], calls), retry


@pytest.mark.parametrize("driver", ["asyncpg"], indirect=True)
async def test_concurrent_steps_are_reused_in_another_order(shop: Shop) -> None:
    orders = ["cba", "abc"]

    async def work(tx: Any) -> None:
        await asyncio.gather(*(tx.step(grant_access, each) for each in orders.pop()))
        await tx.step(grant_access, "d")
        if orders:
            raise Unavailable("try again")

    async with shop.async_client() as client:
        await client.run(work, timeout=60)
    assert (shop.run_worker(), sorted(events)) == ([], ["+a", "+b", "+c", "+d"])


@SQLITE
def test_later_steps_are_undone_before_step_retry(shop: Shop, provider: Provider) -> None:
    def work(tx: Attempt) -> None:
        with suppress(TimeoutError):
            tx.step(charge, "visa", 500)
        tx.step(grant_access, "a")

    fail_once(provider.hooks, "charge", TimeoutError())
    crash_after(shop, work)
    provider.hooks["charge"] = lambda: events.append("charge")
    shop.client.run(work, key="k", timeout=60)
    assert (events, len(set(provider.calls))) == (["+a", "-a", "charge", "+a"], 1)


@EACH
def test_new_call_waits_until_the_old_one_is_undone(shop: Shop, provider: Provider) -> None:
    crash_after(shop, lambda tx: tx.step(charge, "visa", 1))
    provider.hooks["refund"] = lambda: throw(OSError("503"))
    with pytest.raises(Unavailable, match="must be undone first"):
        shop.client.run(lambda tx: tx.step(charge, "visa", 2), key="k", operation="order", attempts=1, timeout=60)
    assert provider.paid == [1]
    provider.hooks.clear()
    shop.client.run(lambda tx: tx.step(charge, "visa", 2), key="k", operation="order", attempts=1, timeout=60)
    assert provider.paid == [2]


@SQLITE
@pytest.mark.parametrize("is_strict", [False, True])
def test_held_undo_blocks_its_step_until_it_is_given_up(shop: Shop, provider: Provider, is_strict: bool) -> None:
    grant = raftcoord.step(name="grant-with-refused-undo", strict_order=is_strict)(grant_access.function)
    grant.undo(lambda key, what: throw(raftcoord.Refused("the account is locked")))
    with pytest.raises(KeyError):
        shop.client.run(lambda tx: (tx.step(grant, "a"), throw(KeyError)), key="k", operation="order", timeout=60)
    with pytest.raises(Unavailable, match="must be undone first"):
        shop.client.run(
            lambda tx: (tx.step(charge, "visa", 1), tx.step(grant, "a")),
            key="k",
            operation="order",
            attempts=1,
            timeout=60,
        )
    assert (events, shop.problems()) == (["+a"], [(grant.name, "held")])
    assert len(provider.refunded) == (0 if is_strict else 1), "only strict_order blocks other steps"
    shop.store.steps.update("state = 'held'", state="given-up")
    shop.client.run(lambda tx: tx.step(grant, "a"), key="k", operation="order", attempts=1, timeout=60)
    assert events == ["+a", "+a"]


@SQLITE
def test_failed_undo_of_rolled_back_step_blocks_only_that_step(shop: Shop, provider: Provider) -> None:
    provider.hooks["refund"] = lambda: throw(OSError("503"))
    with shop.client.transaction(timeout=60) as tx:
        with suppress(KeyError), tx.savepoint():
            tx.step(charge, "visa", 1), throw(KeyError)
        tx.step(grant_access, "a")
        with pytest.raises(Unavailable, match="must be undone first"):
            tx.step(charge, "visa", 2)
    assert (events, provider.paid) == (["+a"], [1])


@SQLITE
def test_undo_failing_in_background_runs_in_caller_between_attempts(shop: Shop, provider: Provider) -> None:
    crash_after(shop, lambda tx: tx.step(charge, "visa", 1))
    caller = threading.current_thread()
    provider.hooks["refund"] = lambda: threading.current_thread() is caller or throw(OSError("wrong thread"))
    shop.client.run(lambda tx: tx.step(charge, "visa", 2), key="k", operation="order", attempts=2, timeout=60)
    assert provider.paid == [2]


@SQLITE
def test_always_failing_step_blocks_only_its_own_retry(shop: Shop, provider: Provider) -> None:
    def work(tx: Attempt, what: str) -> None:
        tx.step(grant_access, what)
        tx.step(charge, "visa", 500)

    provider.hooks["charge"] = lambda: provider.calls[-1] != provider.calls[0] or throw(OSError("a stored 500"))
    with pytest.raises(OSError, match="500"):
        shop.client.run(lambda tx: work(tx, "a"), key="k", operation="order")
    with pytest.raises(Unavailable, match="must be undone first"):
        shop.client.run(lambda tx: work(tx, "b"), key="k", operation="order", attempts=1, timeout=60)
    assert (events[:3], provider.paid) == (["+a", "-a", "+b"], [])
    shop.client.run(
        lambda tx: tx.step(charge_with_lookup, "visa", 500), key="k", operation="order", attempts=1, timeout=60
    )
    assert (provider.paid, shop.problems()) == ([500], [("test-charge", "undoing")])


@SQLITE
def test_failed_http_retry_gets_new_provider_key(shop: Shop, provider: Provider) -> None:
    provider.hooks["charge"] = lambda: provider.calls[-1] != provider.calls[0] or throw(Unavailable("a stored 500"))
    with sessions_of(shop)() as session:
        for _ in range(3):
            with suppress(Unavailable):
                session._run(
                    lambda: (session.step(grant_access, "a"), session.step(charge_with_lookup, "visa", 5)),
                    1,
                    KeyOptions("k"),
                    None,
                )
    assert (events, provider.paid) == (["+a"], [5])


@SQLITE
def test_retry_does_not_reuse_expired_provider_key(shop: Shop, provider: Provider) -> None:
    fail_once(provider.after, "charge", Crash())
    crash_after(shop, lambda tx: tx.step(charge, "visa", 500))
    shop.store.steps.update("1 = 1", at_ms=0)
    with pytest.raises(Unavailable, match="must be undone first"):
        shop.client.run(lambda tx: tx.step(charge, "visa", 500), key="k", operation="order", attempts=1, timeout=60)
    assert (len(provider.calls), shop.problems()) == (1, [("test-charge", "held")])


@EACH
def test_expired_key_reuse_keeps_committed_steps(shop: Shop) -> None:
    client = shop.new_client(key_ttl=0.001)
    while len(events) < 2:
        client.run(lambda tx: tx.step(grant_access, "a"), key="k", operation="order", timeout=60)
    assert (shop.run_worker(), events) == ([], ["+a", "+a"])


@EACH
def test_rolled_back_step_is_undone_before_next_call(shop: Shop) -> None:
    with shop.client.transaction(timeout=60) as tx:
        cursor = shop.spend(tx).cursor()
        with suppress(KeyError), tx.savepoint():
            tx.step(grant_access, "a")
            raise KeyError
        cursor.execute("SAVEPOINT mine")
        tx.step(grant_access, "b")
        cursor.execute("ROLLBACK TO SAVEPOINT mine")
        tx.step(grant_access, "c")
    assert (shop.run_worker(), events) == ([], ["+a", "-a", "+b", "-b", "+c"])


@SQLITE
def test_rolled_back_step_is_not_reused_without_its_preceding_step(shop: Shop) -> None:
    with shop.client.transaction(timeout=60) as tx:
        with suppress(KeyError), tx.savepoint():
            tx.step(grant_access, "a"), tx.step(grant_access, "b"), throw(KeyError)
        tx.step(grant_access, "b")
    assert events == ["+a", "+b", "-b", "-a", "+b"]


@SQLITE
def test_predecessor_rollback_prevents_step_reuse(shop: Shop) -> None:
    def retry(tx: Attempt) -> None:
        with suppress(KeyError), tx.savepoint():
            tx.step(grant_access, "a"), throw(KeyError)
        tx.step(grant_access, "b")

    crash_after(shop, lambda tx: [tx.step(grant_access, each) for each in "ab"])
    shop.client.run(retry, key="k", timeout=60)
    assert events == ["+a", "+b", "-b", "-a", "+b"]


@SQLITE
def test_another_step_with_the_same_arguments_is_not_reused(shop: Shop, provider: Provider) -> None:
    for step in (charge, charge_with_lookup, charge):
        crash_after(shop, lambda tx, step=step: tx.step(step, "visa", 500))
    assert (provider.refunded, provider.paid) == (["charge-1", "charge-2"], [500])


@SQLITE
def test_undo_wait_uses_at_most_half_the_timeout(shop: Shop) -> None:
    crash_after(shop, lambda tx: tx.step(grant_access, "a"))
    with mock.patch.object(StepCalls, "_undo_in_thread", autospec=True, side_effect=StepCalls._undo_in_thread) as undo:
        shop.client.run(lambda tx: tx.step(grant_access, "b"), key="k", operation="order", timeout=60)
    *_, wait_s = undo.call_args.args
    assert 10 < wait_s <= 30
