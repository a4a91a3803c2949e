"""A poll does not read the dead index entries of finished jobs, and still finds the rows that appear late."""

import threading
from contextlib import closing, nullcontext
from itertools import pairwise

import psycopg
import pytest

from raftcoord.databases.session import DriverSession, execute
from raftcoord.steps.home.states import Job, JobState, Stage, Transition
from raftcoord.steps.jobs.backlog import PollFloor
from raftcoord.steps.jobs.dispatcher import Dispatcher
from raftcoord.steps.jobs.other_databases import SiblingDatabases
from raftcoord.steps.jobs.runner import StepWorker
from raftcoord.steps.jobs.scheduler import Scheduler
from tests.steps.provider import confirm
from tests.steps.shop import EACH, POSTGRESQL, Shop
from tests.steps.workers import fill, start_worker
from tests.support.until import until

POLL_MS = 400
CYCLE = 64
"""One of this many polls starts at 0."""
HOUR_MS = 3_600_000


class Poller:
    """Polls as a worker does, with a virtual clock. It starts no job."""

    def __init__(self, shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
        self._store, self.now_ms = shop.store, shop.store.now_ms()
        monkeypatch.setattr(self._store._clock, "now_ms", lambda: self.now_ms)
        scheduler = Scheduler(1, lambda *_: None, threading.Event())
        self.dispatcher = Dispatcher(self._store, SiblingDatabases([]), nullcontext, scheduler)
        self.tasks = self.dispatcher.backlogs["task"]

    def poll(self, *, is_woken: bool = False) -> bool:
        """Return whether the poll has found a task."""
        self.now_ms += POLL_MS
        if is_woken or not self.dispatcher.probe_idle():
            for backlog in self.dispatcher.backlogs.values():
                backlog.scan_newest(self.now_ms)
            self.dispatcher.settle_claims()
        return bool(self.tasks.spans)

    def skip(self, ms: int) -> None:
        self.now_ms += ms
        assert not self.poll()


@pytest.fixture
def poller(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> Poller:
    return Poller(shop, monkeypatch)


def add_task(shop: Shop) -> Job:
    shop.client.run(lambda tx: tx.after_commit(confirm, 1))
    return shop.store.tasks.select("state = 'waiting'")[0]


def count_pages(session: DriverSession) -> int:
    query = "SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relname ~ '^rc_'"
    return int(execute(session, query, reads=True).rows[0][0])


@POSTGRESQL
@pytest.mark.parametrize("is_woken", [False, True])
def test_poll_does_not_read_finished_jobs(shop: Shop, poller: Poller, is_woken: bool) -> None:
    store, times = shop.store, range(poller.now_ms - HOUR_MS, poller.now_ms - HOUR_MS + 3_000)

    def count_expensive_polls() -> int:
        store._home.close_idle()
        store.run(lambda session: execute(session, "BEGIN"))  # the counters belong to a transaction
        totals = [store.run(count_pages)]
        for _ in range(CYCLE):
            assert not poller.poll(is_woken=is_woken)
            totals.append(store.run(count_pages))
        store.run(lambda session: execute(session, "COMMIT"))
        assert totals[-1] > totals[0]
        return sum(after - before > 30 for before, after in pairwise(totals))

    poller.poll()
    with psycopg.connect(shop.orders.url) as dump:
        dump.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        for jobs, state in ((store.tasks, JobState.WAITING), (store.steps, JobState.OPEN)):
            fill(jobs, "old", state, times)
            jobs.update("1 = 1", state=JobState.GIVEN_UP, due_ms=poller.now_ms + HOUR_MS)
        claims = f"SELECT lpad(to_hex(due), 12, '0'), 't' FROM generate_series({times[0]}, {times[-1] + 3_000}) due"
        shop.orders.sql(f"INSERT INTO {store._claims.name} {claims}")
        shop.orders.sql(f"DELETE FROM {store._claims.name}")
        shop.orders.sql("ANALYZE")
        assert 1 <= count_expensive_polls() <= 3, "only one poll for each table starts at 0"
    assert count_expensive_polls() <= 3


@pytest.mark.parametrize("late_ms", [0, 4_000, 6_000, 21_000, 81_000, 161_000, HOUR_MS])
@pytest.mark.parametrize("interval_ms", [50, POLL_MS])
def test_late_row_is_delayed_by_a_fraction_of_its_lateness(late_ms: int, interval_ms: int) -> None:
    floor, starts = PollFloor(is_needed=True), {}
    for now_ms in range(100 * HOUR_MS, 100 * HOUR_MS + 3 * CYCLE * POLL_MS, interval_ms):
        starts[now_ms] = floor.start_ms(now_ms)
        floor.advance(now_ms)
    assert list(starts.values()).count(0) <= 4
    for visible_ms in range(100 * HOUR_MS, 100 * HOUR_MS + 2 * CYCLE * POLL_MS, POLL_MS):
        found_ms = next(at for at, start in starts.items() if at >= visible_ms and start <= visible_ms - late_ms)
        assert found_ms - visible_ms <= min(late_ms / 5, 26_000)


@pytest.mark.parametrize("jump_ms", [-HOUR_MS, -10_000, 10_000, HOUR_MS])
def test_poll_leaves_no_gap_after_a_pause_or_a_clock_change(jump_ms: int) -> None:
    floor, now_ms = PollFloor(is_needed=True), 100 * HOUR_MS
    assert floor.start_ms(now_ms) == 0
    floor.advance(now_ms)
    assert floor.start_ms(now_ms + jump_ms) < min(now_ms, now_ms + jump_ms)


@POSTGRESQL
@pytest.mark.parametrize(("late_ms", "polls"), [(4_000, 1), (15_000, 4), (HOUR_MS, CYCLE)])
def test_task_of_a_late_prepared_branch_is_found(shop: Shop, poller: Poller, late_ms: int, polls: int) -> None:
    tasks, task = shop.store.tasks, add_task(shop)
    tasks.finish([task.id], JobState.DONE)
    with closing(tasks._pool.acquire()[0]) as branch:
        execute(branch, "BEGIN")
        branch.run(tasks.table.insert_new(task._replace(id="late").to_row(is_step=False)))
        execute(branch, "PREPARE TRANSACTION 'late'")
        poller.skip(late_ms)
        execute(branch, "COMMIT PREPARED 'late'")
    assert any(poller.poll() for _ in range(polls))


@EACH
def test_next_poll_finds_a_retried_job(shop: Shop, poller: Poller) -> None:
    tasks, task = shop.store.tasks, add_task(shop)
    tasks.update("1 = 1", failures=9, changed_ms=poller.now_ms, due_ms=poller.now_ms + 300_000)
    poller.skip(250_000)
    assert tasks.apply(Transition.RETRY, tasks.table.where(id=task.id)) == 1
    assert tasks.get(task.id).due_ms > poller.now_ms - 1_024
    assert poller.poll()
    assert [span.stage for span in poller.tasks.spans] == [Stage.FIRST]


@POSTGRESQL
def test_job_stays_in_view_until_it_is_fetched(shop: Shop, poller: Poller) -> None:
    add_task(shop)
    poller.now_ms += HOUR_MS
    for _ in range(3):
        assert poller.poll()
        assert poller.tasks.sample_oldest(poller.tasks.spans[0], 8, lambda job: False)
        assert not poller.tasks.spans


@POSTGRESQL
def test_next_poll_finds_an_old_task_that_was_given_back(shop: Shop, poller: Poller) -> None:
    task = add_task(shop)
    poller.now_ms += HOUR_MS
    leased = shop.store.tasks.lease(task)
    poller.skip(0)
    poller.dispatcher._unstarted.append(leased)
    poller.dispatcher.record_progress()
    assert poller.poll()


@POSTGRESQL
def test_next_poll_finds_an_expired_lease(shop: Shop, poller: Poller) -> None:
    leased = shop.store.tasks.lease(add_task(shop))
    poller.skip(leased.due_ms - poller.now_ms - POLL_MS - 1)
    assert poller.poll()


@POSTGRESQL
def test_claim_that_commits_late_is_settled(shop: Shop, poller: Poller) -> None:
    step_id, steps = f"{poller.now_ms:012x}", shop.store.steps
    fill(steps, "charge", JobState.OPEN, [poller.now_ms + 2 * HOUR_MS])
    poller.skip(HOUR_MS)
    shop.orders.sql(f"INSERT INTO {shop.store._claims.name} VALUES ('{step_id}0', 't')")
    steps.update("1 = 1", id=f"{step_id}0")
    for _ in range(CYCLE):
        poller.poll()
    assert [step.state for step in shop.steps()] == [JobState.COMMITTED]


@POSTGRESQL
def test_closing_worker_runs_a_task_that_committed_late(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StepWorker, "_next_delay_s", lambda *_, is_stopping: 0.01 if is_stopping else 3600)
    tasks, task = shop.store.tasks, add_task(shop)
    worker = start_worker(shop)
    until(lambda: tasks.get(task.id).state is JobState.DONE)
    late = task._replace(id="late", due_ms=task.due_ms - HOUR_MS).to_row(is_step=False)
    tasks._pool.run(lambda session: session.run(tasks.table.insert_new(late)))
    worker.close()
    assert tasks.get("late").state is JobState.DONE
