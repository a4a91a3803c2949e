"""No function can stop the others, whether it hangs, fails or kills its process."""

import logging
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import raftcoord
from raftcoord import limits
from raftcoord.admin.job_changes import Changes, Page, hold, retry
from raftcoord.config import Config
from raftcoord.steps.home.store import Store
from tests.steps.provider import Provider, charge, confirm, throw
from tests.steps.shop import EACH, SQLITE, Crash, Shop, buy
from tests.steps.workers import Gate, start_worker
from tests.support.paths import program_environment
from tests.support.until import until


def schedule(shop: Shop, task: Any, *values: Any) -> None:
    shop.client.run(lambda tx: [tx.after_commit(task, each) for each in values], timeout=60)


@EACH
def test_hanging_tasks_stop_neither_refunds_nor_other_tasks(shop: Shop, provider: Provider, gate: Gate) -> None:
    schedule(shop, raftcoord.task(name="hangs")(lambda key, order: gate.hang(key)), *range(20))
    start_worker(shop)
    until(lambda: len(gate.waiting) == 4, "all threads hang")
    buy(shop, Crash)
    shop.store.steps.update("1 = 1", due_ms=shop.store.now_ms())
    schedule(shop, confirm, *range(10))
    until(lambda: provider.refunded and len(provider.mails) == 10, "the refund and the mails")
    assert (len(gate.waiting), len(shop.store.tasks.select("name = 'hangs' AND owner = ''"))) == (4, 16)


@SQLITE
def test_hung_undo_does_not_block_sibling_undos(
    shop: Shop, provider: Provider, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    ship = raftcoord.step(name="ship-hangs")(lambda key: "label")
    ship.undo(gate.hang)
    for _ in range(8):
        with suppress(Crash):
            shop.client.run(lambda tx: (tx.step(charge, "visa", 5), tx.step(ship), throw(Crash)), timeout=60)
    shop.store.steps.update("1 = 1", due_ms=1)
    monkeypatch.setattr(limits, "JOB_LEASE_MS", 1_000)
    start_worker(shop, threads=2)
    until(lambda: len(provider.refunded) == 8, "the refunds")
    assert len(gate.waiting) == 2


@EACH
def test_workers_undo_each_step_once_in_reverse_order(shop: Shop) -> None:
    undone: dict[int, list[str]] = {order: [] for order in range(12)}
    steps = [raftcoord.step(name=f"ordered-{name}")(lambda key, order: order) for name in "ab"]
    steps[0].undo(lambda key, order: undone[order].append("a"))
    steps[1].undo(lambda key, order: undone[order].append("b"))
    for order in undone:
        with suppress(Crash), shop.client.transaction(timeout=60) as tx:
            raise Crash([tx.step(each, order) for each in steps])
    shop.store.steps.update("1 = 1", due_ms=1)
    for threads in (1, 2, 8):
        start_worker(shop, threads)
    until(lambda: all(job.state == "undone" for job in shop.steps()), "the undos")
    assert list(undone.values()) == [["b", "a"]] * 12


@SQLITE
def test_prefetched_tasks_move_to_another_worker(shop: Shop, provider: Provider, gate: Gate) -> None:
    provider.hooks["mail"] = lambda: len(provider.mails) == 60 and not gate.waiting and gate.hang("")
    schedule(shop, confirm, *range(400))
    start_worker(shop, threads=1)
    until(lambda: gate.waiting, "one mail hangs")
    start_worker(shop)
    until(lambda: len(provider.mails) == 399, "the other mails")
    assert shop.store.tasks.select("failures > 0") == []


@pytest.mark.nightly
@SQLITE
@pytest.mark.parametrize("is_retried", [False, True])
def test_function_backoff_does_not_delay_new_jobs(shop: Shop, provider: Provider, is_retried: bool) -> None:
    calls: list[float] = []

    @raftcoord.task(name="fails-for-old-orders")
    def send(key: str, order: str) -> None:
        calls.append(time.monotonic())
        provider.mail(key, {"new": 1}[order])

    schedule(shop, send, *["old"] * 300)
    shop.store.tasks.update("1 = 1", failures=1)
    start_worker(shop, threads=1)
    until(lambda: len(calls) >= 15, "the repeats")
    assert calls[14] - calls[12] >= 0.3
    schedule(shop, send, "new")
    until(lambda: provider.mails, "the new job")
    assert len(calls) < 300
    if is_retried:
        retry(Page(shop.store, shop.store.tasks, [job.id for job in shop.store.tasks.select("1 = 1")]), Changes())
    else:
        shop.store.tasks.update("state = 'waiting' AND owner = ''", "due_ms = due_ms - 60000")
    until(lambda: len(calls) >= 300, "the repeats without pauses")


@SQLITE
@pytest.mark.parametrize("chore", ["settle_claims", "delete_expired"])
@pytest.mark.parametrize("hangs", [False, True])
def test_cleanup_failure_does_not_block_jobs(
    shop: Shop, provider: Provider, gate: Gate, monkeypatch: pytest.MonkeyPatch, chore: str, hangs: bool
) -> None:
    if not hangs:
        gate.set()
    monkeypatch.setattr(Store, chore, lambda *_: (gate.hang(chore), throw(OSError)))
    start_worker(shop)
    until(lambda: gate.waiting, "the clean-up")
    buy(shop, key="committed")
    buy(shop, Crash)
    shop.store.steps.update("state = 'open'", due_ms=1)
    until(lambda: provider.refunded and provider.mails, "the refund and the mail")
    assert provider.refunded == ["charge-2"]


@SQLITE
@pytest.mark.parametrize("method", ["mail", "refund"])
def test_repeated_failures_are_logged_as_errors(
    shop: Shop, provider: Provider, caplog: pytest.LogCaptureFixture, method: str
) -> None:
    provider.hooks[method] = lambda: throw(OSError("down"))
    buy(shop, Crash if method == "refund" else None)
    for _ in range(3):
        shop.run_worker()
    logged = [(each.levelno, each.exc_info[0]) for each in caplog.records if each.exc_info]
    assert logged == [(logging.WARNING, OSError), (logging.WARNING, OSError), (logging.ERROR, OSError)]


@SQLITE
def test_shutdown_skips_jobs_that_cannot_finish(shop: Shop, provider: Provider, gate: Gate) -> None:
    provider.hooks["mail"] = lambda: gate.hang("")
    schedule(shop, confirm, 1, 2)
    worker = start_worker(shop, threads=1)
    until(lambda: gate.waiting, "the first mail")
    worker._scheduler.lane("task", confirm.name).duration_s = 100
    threading.Thread(target=lambda: (worker._stopping.wait(), gate.set())).start()
    worker.close(60)
    assert sorted((job.state, job.owner) for job in shop.store.tasks.select("1 = 1")) == [("done", ""), ("waiting", "")]


@SQLITE
@pytest.mark.parametrize("found", [None, "charge-1"])
def test_hold_during_lookup_releases_lease(shop: Shop, found: str | None) -> None:
    debit = raftcoord.step(name=f"held-in-lookup-{found}")(lambda key: throw(OSError))
    debit.undo(lambda key, result: throw(AssertionError))
    debit.lookup(lambda key: (hold(Page(shop.store, shop.store.steps, [key]), Changes()), found)[1])
    with suppress(OSError):
        shop.client.run(lambda tx: tx.step(debit), timeout=60)
    assert [(job.state, job.has_lease, job.failures) for job in shop.steps()] == [("held", False, 0)]


@SQLITE
def test_step_added_while_worker_waits_for_claim_is_undone_first(
    shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    def attempt(*amounts: int) -> None:
        with suppress(Crash):
            shop.client.run(
                lambda tx: throw(Crash([tx.step(charge, "v", n) for n in amounts])),
                key="k",
                operation="order",
                timeout=60,
            )
        shop.store.steps.update("number = 1", owner="in-line")

    def claim_after_retry(store: Store, step_id: str) -> str | None:
        patch.undo()
        attempt(1, 2)
        return store.claim_for_undo(step_id)

    attempt(1)
    with monkeypatch.context() as patch:
        patch.setattr(Store, "claim_for_undo", claim_after_retry)
        shop.run_worker()
    assert provider.refunded == ["charge-2", "charge-1"]


DYING = """
import os, sys, time, raftcoord, raftcoord.steps.jobs.dispatcher

raftcoord.steps.jobs.dispatcher._LEASE_GRACE_FRACTION = 0.01

def die(*_):
    time.sleep(0.2)
    os._exit(9)

@raftcoord.task
def render(key): die()

@raftcoord.step
def reserve(key): return 1

reserve.undo(die)

@raftcoord.task
def mail(key): time.sleep(0.6)

with raftcoord.Client.from_config("cluster.yaml", resources={"orders": sys.argv[1]}, worker=not sys.argv[2:]) as client:
    if sys.argv[2:]:
        client.run(lambda tx: (tx.after_commit(render), tx.after_commit(mail)), timeout=60)
        client.run(lambda tx: (tx.step(reserve), os._exit(0)), timeout=60)
"""


@SQLITE
@pytest.mark.slow("starts up to twelve programs")
def test_crashing_jobs_are_held_while_others_finish(shop: Shop, config: Config, tmp_path: Path) -> None:
    (tmp_path / "cluster.yaml").write_text(config.to_yaml())
    (tmp_path / "app.py").write_text(DYING)
    command = [sys.executable, "app.py", shop.orders.url]
    subprocess.run([*command, "buy"], cwd=tmp_path, env=program_environment(), check=True, timeout=60)
    for _ in range(11):
        pending = "state NOT IN ('held', 'done')"
        if not sum(jobs.update(pending, due_ms=shop.store.now_ms()) for jobs in (shop.store.steps, shop.store.tasks)):
            break
        subprocess.run(command, cwd=tmp_path, env=program_environment(), check=False, timeout=60)
    assert shop.problems() == [("render", "held"), ("reserve", "held")]
    assert [job.name for job in shop.store.tasks.select("state = 'done'")] == ["mail"]
    assert [job.failures for job in shop.store.tasks.select("state = 'held'") + shop.steps()] == [3, 3]
