"""A running undo or task keeps its lease, and only the death of its process counts against it."""

import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from raftcoord import limits
from raftcoord.steps.home import journal
from raftcoord.steps.home.jobs import Jobs
from raftcoord.steps.home.states import Job, new_lease
from raftcoord.steps.jobs import dispatcher, runner
from tests.steps.provider import Provider
from tests.steps.shop import SQLITE, Crash, Shop, buy
from tests.steps.workers import Gate, start_worker
from tests.support.until import until

pytestmark = SQLITE


@pytest.fixture(params=["mail", "refund"])
def jobs(request: pytest.FixtureRequest, shop: Shop, provider: Provider, gate: Gate) -> Jobs:
    """A table with one due job, whose function waits at the gate."""
    provider.hooks[request.param] = lambda: gate.hang("")
    buy(shop, Crash if request.param == "refund" else None)
    table = shop.store.steps if request.param == "refund" else shop.store.tasks
    table.update("1 = 1", due_ms=1)
    return table


def row(jobs: Jobs) -> Job:
    return jobs.select("1 = 1")[0]


def connect(shop: Shop, jobs: Jobs) -> closing[sqlite3.Connection]:
    file = shop.store.file
    return closing(sqlite3.connect(file if jobs is shop.store.tasks else journal.get_path(file), timeout=60))


def test_concurrently_renewed_lease_is_not_stolen(jobs: Jobs) -> None:
    leased = jobs.lease(row(jobs))
    jobs.update("1 = 1", due_ms=1)
    expired = row(jobs)
    jobs.renew([leased])
    assert (jobs.lease(expired), row(jobs).owner) == (None, leased.owner)


def test_failed_lease_renewal_is_retried_quickly(
    shop: Shop, jobs: Jobs, gate: Gate, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(runner, "_RENEW_INTERVAL_S", 3_600)
    start_worker(shop)
    until(lambda: gate.waiting, "the job")
    before, monotonic = row(jobs), runner.monotonic
    with connect(shop, jobs) as db, monkeypatch.context() as patch:
        db.execute(f"CREATE TRIGGER down BEFORE UPDATE ON {jobs.table.name} BEGIN SELECT * FROM outage; END")
        patch.setattr(runner, "monotonic", lambda: monotonic() + 3_600)
        until(lambda: "outage" in caplog.text, "a failed renewal")
        db.execute("DROP TRIGGER down")
        until(lambda: row(jobs).due_ms > before.due_ms, "the renewal")
    assert row(jobs).owner == before.owner


@pytest.mark.parametrize("deaths", [0, limits.JOB_DEATHS_MAX - 1])
def test_lease_expired_during_table_lock_is_renewable(
    shop: Shop, jobs: Jobs, monkeypatch: pytest.MonkeyPatch, deaths: int
) -> None:
    jobs.lease(row(jobs))
    jobs.update("1 = 1", owner=new_lease(deaths), due_ms=1)
    expired, waits, other = row(jobs), threading.Event(), runner.StepWorker(shop.client._settings.home)
    other._connect()
    monkeypatch.setattr(dispatcher, "sleep", lambda seconds: (waits.set(), seconds and jobs.renew([expired])))
    with ThreadPoolExecutor() as pool, connect(shop, jobs) as db:
        db.execute("BEGIN IMMEDIATE")
        taking = pool.submit(other._dispatcher.run, jobs, expired, lambda leased: True)
        assert not waits.wait(0.1), "the owner's time begins when the table is writable"
    taking.result()
    assert row(jobs)._replace(due_ms=1) == expired


def test_graceful_stop_does_not_count_as_crash(shop: Shop, jobs: Jobs, gate: Gate) -> None:
    for count in range(limits.JOB_DEATHS_MAX + 1):
        stopping = start_worker(shop, threads=1)
        until(lambda count=count: len(gate.waiting) > count, "the next try")
        leased = row(jobs)
        stopping.close(0.01)
        until(lambda: not row(jobs).has_lease, "the end of the lease")
        assert (row(jobs).failures, row(jobs).due_ms >= leased.due_ms) == (0, True)
        jobs.update("1 = 1", due_ms=1)
    gate.set()
    assert shop.run_worker() == []
