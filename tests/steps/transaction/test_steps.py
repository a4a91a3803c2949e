"""A step's effect is kept if and only if its transaction commits."""

import subprocess
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from typing import Any

import pytest

import raftcoord
from raftcoord import Aborted, Attempt, ConfigError, LocalProtocolError, Unavailable, testing
from raftcoord.steps.home.states import JobState
from tests.databases.connections import sync_drivers
from tests.steps.provider import (
    CardDeclined,
    Provider,
    async_charge,
    charge,
    charge_with_lookup,
    confirm,
    fail_once,
    throw,
)
from tests.steps.shop import EACH, Crash, Shop
from tests.support.until import until

SQLITE = pytest.mark.parametrize("driver", ["sqlite3"], indirect=True)
SERVERS = pytest.mark.parametrize("driver", sync_drivers("postgresql", "mariadb"), indirect=True)


def crash_after_charge(shop: Shop, step: Any = charge, key: str = "k", **options: Any) -> None:
    def buy(tx: Attempt) -> None:
        tx.step(step, "visa", 500)
        raise Crash

    with pytest.raises(Crash):
        shop.new_client(**options).run(buy, key=key, timeout=2)


@EACH
@pytest.mark.parametrize("order", ["step orders stock", "orders step stock", "stock step", "step"])
@pytest.mark.part("quick")
def test_commit_keeps_step_and_erases_arguments(shop: Shop, provider: Provider, order: str) -> None:
    def buy(tx: Attempt) -> None:
        for part in order.split():
            assert tx.step(charge, "visa", 500) == "charge-1" if part == "step" else shop.spend(tx, part)

    shop.client.run(buy, key="k")
    assert (shop.run_worker(), provider.paid) == ([], [500])
    assert shop.spent == ("orders" in order, "stock" in order)
    assert [(job.state, job.arguments, job.result) for job in shop.steps()] == [(JobState.COMMITTED, None, None)]


@EACH
def test_abort_undoes_steps_in_reverse_order(shop: Shop, provider: Provider) -> None:
    with pytest.raises(ZeroDivisionError), shop.client.transaction() as tx:  # noqa: PT012
        shop.spend(tx)
        tx.step(charge, "visa", 500)
        tx.step(async_charge, "visa", 500)
        tx.step(charge, "visa", 500)
        _ = 1 / 0
    assert (provider.refunded, shop.spent) == (["charge-3", "charge-2", "charge-1"], (0, 0))
    assert not provider.refunds.keys() & provider.charges.keys()


@EACH
def test_retry_reuses_equal_steps_and_undoes_others(shop: Shop, provider: Provider) -> None:
    prices = [300, 400]

    def buy(tx: Attempt) -> list[str]:
        shop.spend(tx)
        first = tx.step(charge, "visa", 500) if len(prices) == 2 else tx.step(charge, cents=500, card="visa")
        charges = [first, tx.step(charge, "visa", 500), tx.step(charge, "visa", prices.pop(0))]
        if prices:
            raise Unavailable("try again")
        return charges

    assert shop.client.run(buy) == ["charge-1", "charge-2", "charge-4"]
    assert (provider.paid, len(provider.calls)) == ([500, 500, 400], 4)
    assert (shop.run_worker(), provider.paid) == ([], [500, 500, 400])


@EACH
@pytest.mark.parametrize("has_result", [True, False])
def test_retry_reuses_charge_after_crash(shop: Shop, provider: Provider, has_result: bool) -> None:
    if not has_result:
        fail_once(provider.after, "charge", Crash())
    crash_after_charge(shop)
    assert shop.client.run(lambda tx: tx.step(charge, "visa", 500), key="k", operation="order") == "charge-1"
    assert (shop.run_worker(), provider.paid, provider.refunded) == ([], [500], [])
    assert "a retry took over" in shop.store.select_attempts(request_key="k")[0].reason


@EACH
def test_retry_after_the_undo_gets_a_new_charge(shop: Shop, provider: Provider) -> None:
    crash_after_charge(shop)
    assert (shop.run_worker(), provider.paid) == ([], [])
    assert shop.client.run(lambda tx: tx.step(charge, "visa", 500), key="k", operation="order") == "charge-2"
    assert (shop.run_worker(), provider.paid) == ([], [500])


@SERVERS
@pytest.mark.parametrize("is_cleaned", [False, True])
def test_retry_does_not_reuse_concurrently_undone_step(shop: Shop, provider: Provider, is_cleaned: bool) -> None:
    with pytest.raises(Crash):
        shop.client.run(
            lambda tx: (tx.step(charge, "visa", 1), tx.step(charge, "visa", 500), throw(Crash)),
            key="k",
            operation="order",
        )
    _, dead = shop.steps()

    def buy(tx: Attempt) -> str:
        tx.step(charge, "visa", 1)  # it reads the request's intents
        assert shop.store.claim_for_undo(dead.id) == "undo"
        if is_cleaned:
            shop.store.settle_claims()
        return tx.step(charge, "visa", 500)

    assert shop.client.run(buy, key="k") == "charge-3"
    assert (shop.run_worker(), provider.refunded) == ([], ["charge-2"])


@pytest.mark.slow("the worker waits for a lock timeout")
@EACH
def test_worker_cannot_undo_step_of_open_transaction(shop: Shop, provider: Provider) -> None:
    with shop.client.transaction(timeout=60) as tx, ThreadPoolExecutor(1) as thread:
        tx.step(charge, "visa", 500)
        (job,) = shop.steps()
        assert thread.submit(shop.store.claim_for_undo, job.id).result() is None
    assert (shop.run_worker(), provider.paid) == ([], [500])


@EACH
def test_savepoint_undoes_only_the_steps_inside(shop: Shop, provider: Provider) -> None:
    with shop.client.transaction() as tx:
        tx.step(charge, "visa", 1)
        with suppress(KeyError), tx.savepoint():
            tx.step(charge, "visa", 2)
            orders = shop.spend(tx)  # raftcoord's own branch is replaced inside the savepoint
            raise KeyError
        orders.cursor().execute("SAVEPOINT mine")
        tx.step(charge, "visa", 3)
        orders.cursor().execute("ROLLBACK TO SAVEPOINT mine")
        take_back = tx.mark_calls()
        tx.step(charge, "visa", 4)
        take_back()
        tx.step(charge, "visa", 5)
    assert (provider.paid, shop.spent) == ([1, 5], (0, 0))
    assert (shop.run_worker(), provider.paid) == ([], [1, 5])


@SQLITE
def test_refused_step_is_not_undone(shop: Shop, provider: Provider) -> None:
    with pytest.raises(CardDeclined):
        shop.client.run(lambda tx: tx.step(charge, "declined", 500))
    assert (shop.run_worker(), len(provider.calls), provider.refunds) == ([], 1, {})
    assert [job.state for job in shop.steps()] == [JobState.REFUSED]


@EACH
@pytest.mark.parametrize("is_repeated", [False, True])
def test_caught_step_failure_is_undone_unless_retried(shop: Shop, provider: Provider, is_repeated: bool) -> None:
    fail_once(provider.after, "charge", TimeoutError())
    with shop.client.transaction() as tx:
        shop.spend(tx)
        with pytest.raises(TimeoutError):
            tx.step(charge, "visa", 500)
        if is_repeated:
            tx.step(charge, "visa", 500)
    assert (len(provider.charges), provider.paid, shop.spent) == (1, [500] * is_repeated, (1, 0))
    assert (shop.run_worker(), provider.paid) == ([], [500] * is_repeated)


@SQLITE
def test_lookup_is_retried_until_late_call_appears(shop: Shop, provider: Provider) -> None:
    fail_once(provider.hooks, "charge", TimeoutError())
    with pytest.raises(TimeoutError):
        shop.client.run(lambda tx: tx.step(charge_with_lookup, "visa", 500))
    assert (provider.charges, [job.state for job in shop.steps()]) == ({}, [JobState.RECHECK])
    provider.charge(provider.calls[0], "visa", 500)  # the request that timed out arrives
    assert (shop.run_worker(), provider.refunded) == ([], ["charge-1"])


@SQLITE
def test_call_is_not_retried_after_key_lifetime(shop: Shop, provider: Provider) -> None:
    @raftcoord.step(key_lifetime=0.001, name="forgetful")
    def forgetful(key: str, card: str, cents: int) -> None:
        provider.calls.append(key)
        time.sleep(0.002)
        raise Crash

    forgetful.undo(provider.refund)
    crash_after_charge(shop, forgetful)
    (job,) = shop.run_worker()
    assert provider.calls == [job.id]
    assert f"Look for the key {job.id} in the provider's records" in str(job.last_error)


@SQLITE
def test_failing_undo_delays_earlier_undos(shop: Shop, provider: Provider) -> None:
    fail_once(provider.hooks, "refund", OSError("503"))
    with pytest.raises(KeyError):
        shop.client.run(lambda tx: (tx.step(charge, "visa", 1), tx.step(charge, "visa", 2), {}[0]))
    errors = [f"waits for the undo of step test-charge ({provider.calls[1]})", "OSError: 503"]
    assert (provider.refunded, [job.last_error for job in shop.steps()]) == ([], errors)
    shop.new_client(worker=True)
    until(lambda: provider.refunded == ["charge-2", "charge-1"], "both refunds")


@SQLITE
@pytest.mark.slow("it waits for the timeout of the transaction")
def test_worker_undoes_only_after_grace_period(shop: Shop, provider: Provider) -> None:
    crash_after_charge(shop, key="patient")
    crash_after_charge(shop, key="impatient", undo_after=0.001)
    shop.new_client(worker=True)
    until(lambda: provider.refunded, "a refund")
    assert provider.refunded == ["charge-2"]


@SQLITE
def test_step_is_undone_if_its_result_cannot_be_stored(shop: Shop) -> None:
    result, undone = object(), []

    @raftcoord.step(name="opaque")
    def opaque(key: str) -> object:
        return result

    opaque.undo(lambda key, result: undone.append(result))
    with pytest.raises(LocalProtocolError, match="the result of step opaque"):
        shop.client.run(lambda tx: tx.step(opaque))
    assert undone == [result]


@SQLITE
def test_bad_input_is_refused_before_the_provider_is_called(shop: Shop, provider: Provider) -> None:
    @raftcoord.step(name="no_undo")
    def no_undo(key: str) -> None:
        provider.calls.append(key)

    mistakes: list[tuple[Any, ...]] = [
        ("has no undo", no_undo),
        ("is not a step", provider.charge),
        ("missing a required argument: 'cents'", charge, "visa"),
        ("cannot be stored", charge, object(), 1),
        ("at most 65536", charge, "x" * 70_000, 1),
    ]
    with shop.client.transaction() as tx:
        for text, *arguments in mistakes:
            with pytest.raises(LocalProtocolError, match=text):
                tx.step(*arguments)
    with pytest.raises(LocalProtocolError, match=r"run it with tx\.step"):
        charge("visa", 500)  # type: ignore[operator]
    with pytest.raises(LocalProtocolError, match="two steps are named 'no_undo'"):
        raftcoord.step(name="no_undo")(lambda key: None)
    assert not provider.calls


@SQLITE
def test_step_after_the_timeout_is_not_called(shop: Shop, provider: Provider) -> None:
    with pytest.raises(Aborted, match="timeout"), shop.client.transaction(timeout=0.001) as tx:  # noqa: PT012
        time.sleep(0.002)
        tx.step(charge, "visa", 500)
    assert not provider.calls


@EACH
def test_connection_to_wrong_database_is_rejected(shop: Shop, provider: Provider) -> None:
    elsewhere = shop.stock if shop.orders.url.startswith("sqlite") else type(shop.orders)(shop.orders.server)
    if elsewhere is not shop.stock:
        shop.callback(elsewhere.close)
    client = shop.new_client(resources={"orders": elsewhere.url})
    with pytest.raises(ConfigError, match="point to different databases"), client.transaction() as tx:  # noqa: PT012
        shop.spend(tx)
        tx.step(charge, "visa", 500)
    assert not provider.calls


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_retry_after_in_doubt_returns_stored_result(shop: Shop, provider: Provider) -> None:
    def buy(tx: Attempt) -> str:
        shop.spend(tx)
        shop.spend(tx, "stock")
        tx.after_commit(confirm, 1)
        return tx.step(charge, "visa", 500)

    with testing.cluster(shop.resources) as cluster:
        cluster.fail_next("after-decision")
        results = []
        for _ in range(2):
            with suppress(raftcoord.InDoubt):
                results.append(cluster.client().run(buy, key="k", timeout=30))
        cluster.settle()
    assert (results[-1], provider.paid, shop.spent, len(provider.mails)) == ("charge-1", [500], (1, 1), 1)


@SQLITE
def test_failed_request_keeps_grace_period_of_step_reused_by_duplicate(
    shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    def buy(tx: Attempt) -> None:
        tx.step(charge, "visa", 500)
        shop.store.steps.update("1 = 1", owner="the-duplicate")
        raise KeyError

    monkeypatch.setattr(shop.store, "claim_for_undo", lambda step_id: None)  # the duplicate holds the claim
    with pytest.raises(KeyError):
        shop.client.run(buy, key="k")
    (job,) = shop.steps()
    assert job.due_ms >= job.at_ms + 60_000


@pytest.mark.parametrize("driver", ["sqlite3"], indirect=True)
def test_lookup_finds_charge_to_refund_after_step_retry_is_refused(shop: Shop, provider: Provider) -> None:
    for hooks, error in ((provider.after, Crash()), (provider.hooks, CardDeclined())):
        fail_once(hooks, "charge", error)
        with pytest.raises(type(error)):
            shop.client.run(lambda tx: tx.step(charge_with_lookup, "visa", 500), key="k", operation="order")
    assert provider.refunded == ["charge-1"]


@pytest.mark.nightly
def test_type_checker_sees_the_arguments_of_a_step() -> None:
    program = """
import raftcoord
from raftcoord.django import tx
from raftcoord.fastapi import AsyncSession, Session

@raftcoord.step
async def charge(key: str, cents: int) -> str: return ""

async def buy(plain: raftcoord.Transaction, one: Session, other: AsyncSession) -> list[str]:
    return [plain.step(charge, X), tx.step(charge, X), one.step(charge, X), await other.step(charge, X)]
""".replace("), ", "),\n")
    for argument, errors in (("1", 0), ("'1'", 4)):
        command = [sys.executable, "-m", "mypy", "--config-file=", "--follow-imports=silent", "--cache-dir=/dev/null"]
        done = subprocess.run([*command, "-c", program.replace("X", argument)], capture_output=True, text=True)
        assert done.stdout.count("error:") == done.stdout.count("[arg-type]") == errors, done.stdout


@SQLITE
def test_step_that_returns_after_the_timeout_raises(shop: Shop, provider: Provider) -> None:
    def buy(tx: Attempt) -> None:
        provider.after["charge"] = lambda: setattr(tx._coordinator.time_limits, "_deadline", 0)
        tx.step(charge, "visa", 500)
        provider.mail("k", "thank you")

    with pytest.raises(Aborted, match="the timeout is 60 s"):
        shop.client.run(buy, timeout=60, attempts=1)
    assert (provider.mails, provider.paid, len(provider.calls)) == ({}, [], 1)


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_step_is_not_called_after_another_branch_has_failed(shop: Shop, provider: Provider) -> None:
    def buy(tx: Attempt) -> None:
        orders = shop.spend(tx)
        with suppress(Exception):
            orders.execute("SELECT 1 / 0")
        tx.step(charge, "visa", 500)

    with pytest.raises(Aborted, match="a statement in this branch has failed"):
        shop.new_client(home="stock").run(buy, attempts=1)
    assert not provider.calls


@SQLITE
@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_step_with_unused_connection_does_not_warn(
    shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    with shop.client.transaction(timeout=60) as tx:
        monkeypatch.setitem(globals(), "charges", shop.spend(tx))
        counting = raftcoord.step(name="counting")(lambda key: len(provider.charges))
        counting.undo(lambda key, result: None)
        assert tx.step(counting) == 0


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_independent_serializable_requests_do_not_conflict(shop: Shop, provider: Provider) -> None:
    shop.client.run(
        lambda tx: (tx.step(charge, "visa", 1), tx.after_commit(confirm, 1)), key="first", operation="order"
    )
    shop.orders.sql("ANALYZE")  # the planner then scans the small tables
    together = threading.Barrier(4, timeout=60)
    shop.client._settings.around_home_commit = lambda: (together.wait(), nullcontext())[1]

    def order(key: str) -> None:
        def buy(tx: Attempt) -> None:
            tx.enlist(connection, "orders")
            with suppress(CardDeclined), tx.savepoint():
                tx.after_commit(confirm, "taken back")
                tx.step(charge, "declined", 1)
            tx.after_commit(confirm, tx.step(charge, "visa", 1))

        with shop.orders.connect() as connection:
            connection.isolation_level = 4  # SERIALIZABLE
            shop.client.run(buy, key=key, attempts=1, timeout=60)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(order, "abcd"))
    assert (shop.run_worker(), provider.paid, len(provider.mails)) == ([], [1] * 5, 5)


@SQLITE
def test_step_function_runs_at_most_seven_frames_below_the_call(shop: Shop) -> None:
    """Each frame is a line in the traceback of a failed step, and a layer that a reader must follow."""

    @raftcoord.step(name="list_frames")
    def list_frames(key: str) -> list[str]:
        return [each.name for each in traceback.extract_stack()]

    list_frames.undo(lambda key, result: None)
    with shop.new_client().transaction() as tx:
        names = tx.step(list_frames)
    assert len(names[names.index("step") + 1 :]) <= 7, names
