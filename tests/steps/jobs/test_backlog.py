"""A fetch does not read the backlog, and a commit wakes the worker."""

from contextlib import closing

import pytest

from raftcoord import Client
from raftcoord.config import Config
from raftcoord.databases.database import Database
from raftcoord.databases.session import DriverSession, execute
from raftcoord.resolver.owed_work import OverdueWorkMonitor
from raftcoord.steps.home.jobs import Jobs
from raftcoord.steps.home.states import Job, JobState
from raftcoord.steps.jobs.backlog import Backlog
from tests.databases.banks import PostgreSqlBank
from tests.databases.connections import sync_drivers
from tests.steps.provider import Provider, confirm
from tests.steps.shop import EACH, SQLITE, Shop
from tests.steps.workers import fill
from tests.support.until import until

ROWS = 10_000


class RowCounter:
    """Counts the rows that the pool's only session reads. For SQLite, it counts tens of instructions."""

    def __init__(self, shop: Shop, jobs: Jobs) -> None:
        self._jobs, self._scheme, self._ticks = jobs, shop.orders.url.partition(":")[0], []
        jobs._pool.close_idle()
        jobs._pool.run(self._begin)
        self._first = jobs._pool.run(self._total)

    def _begin(self, session: DriverSession) -> None:
        if self._scheme == "sqlite":
            session.connection.set_progress_handler(lambda: self._ticks.append(1), 10)
        elif self._scheme == "postgresql":
            execute(session, "BEGIN")

    def _total(self, session: DriverSession) -> int:
        if self._scheme == "sqlite":
            return len(self._ticks) // 2
        query = "SHOW SESSION STATUS LIKE 'Handler_read%'"
        if self._scheme == "postgresql":
            query = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname ~ '^rc_'"
        return sum(int(row[-1]) for row in execute(session, query, reads=True).rows)

    def take(self) -> int:
        first, self._first = self._first, self._jobs._pool.run(self._total)
        return self._first - first


@EACH
@pytest.mark.parametrize("state", [JobState.WAITING, JobState.UNDOING])
def test_fetch_does_not_read_the_backlog(shop: Shop, state: JobState) -> None:
    jobs = shop.store.tasks if state is JobState.WAITING else shop.store.steps
    fill(jobs, "old", JobState.DONE if state is JobState.WAITING else JobState.UNDONE, range(2_000))
    if shop.orders.url.startswith("postgresql"):  # the statistics show no backlog, as at the start of an outage
        shop.orders.sql("ANALYZE")
    fill(jobs, "many", state, range(ROWS))
    fill(jobs, "one", state, [ROWS])
    backlog, counter, fetched = Backlog(jobs, [state], lambda *_: True), RowCounter(shop, jobs), list[Job]()
    backlog.scan_newest(ROWS)
    assert 0 < counter.take() < ROWS / 3
    backlog.sweep(ROWS)
    counter.take()
    for span in backlog.spans:
        if state is JobState.WAITING:
            backlog.lease(span, 8, fetched.extend)
        else:
            chosen = backlog.sample_oldest(span, 8, lambda job: False)
            fetched += [jobs.lease(jobs.list_unfinished(job.request)[0]) for job in chosen]
    jobs.renew(fetched)
    assert jobs.finish([job.id for job in fetched], JobState.DONE) == 9
    assert counter.take() < ROWS / 10
    assert max(int(job.id.partition("-")[2]) for job in fetched) < 40, "the oldest rows come first"


@SQLITE
def test_resolver_counts_a_long_backlog_less_often(shop: Shop) -> None:
    with closing(OverdueWorkMonitor(shop.store.resource, shop.client)) as owed:
        short_s = owed.check()
        fill(shop.store.tasks, "many", JobState.WAITING, range(ROWS))
        assert owed.check() == 10 > short_s


@SQLITE
@pytest.mark.parametrize("step_ms", [0, 1])
def test_worker_finds_task_among_backlog_of_other_functions(shop: Shop, provider: Provider, step_ms: int) -> None:
    fill(shop.store.tasks, "-before", JobState.WAITING, [10_000 - step_ms * each for each in range(2_500)])
    fill(shop.store.tasks, "later", JobState.WAITING, [10_000 + step_ms * each for each in range(600)])
    shop.client.run(lambda tx: tx.after_commit(confirm, 1))
    shop.store.tasks.update("name = 'test-confirm'", due_ms=10_000)
    shop.new_client(worker=True)
    until(lambda: provider.mails, "the mail")


@pytest.mark.parametrize("driver", sync_drivers("postgresql", "mariadb"), indirect=True)
def test_worker_skips_tasks_being_leased(shop: Shop) -> None:
    jobs = shop.store.tasks
    fill(jobs, "mail", JobState.WAITING, range(4))
    with closing(jobs._pool.acquire()[0]) as other:
        execute(other, "BEGIN")
        other.run(jobs.table.update_due(due := jobs.where_due_between(JobState.WAITING, 0, 9), 2, owner="other"))
        assert sorted(job.id for job in jobs.lease_oldest(due, 2)) == ["mail-2", "mail-3"]


@pytest.mark.parametrize("name", ["psycopg", "psycopg2", "pg8000"])
def test_commit_wakes_remote_worker_after_reconnect(
    config: Config, pg: PostgreSqlBank, provider: Provider, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(Database, "synchronous_driver", lambda own: next(d for d in own.drivers if d.name == name))
    monkeypatch.setattr("raftcoord.steps.jobs.runner._POLL_S", 3_600)
    listening = "FROM pg_stat_activity WHERE datname = current_database() AND query LIKE 'LISTEN%'"
    with Client.from_config(config, resources={"orders": pg.url}) as client:
        client._settings.home.open()
        with Client.from_config(config, resources={"orders": pg.url}, worker=True):
            for count in range(1, 9):
                if count == 4:
                    assert pg.sql(f"SELECT pg_terminate_backend(pid) {listening}") == [(True,)]
                client.run(lambda tx: tx.after_commit(confirm, 1), timeout=30)
                until(lambda count=count: len(provider.mails) == count, "the mail")


@SQLITE
def test_commit_wakes_in_process_worker(shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.steps.jobs.runner._POLL_S", 3_600)
    assert shop.store
    client = shop.new_client(worker=True)
    for count in (1, 2, 1_500):
        provider.mails.clear()
        client.run(lambda tx, count=count: [tx.after_commit(confirm, 1) for _ in range(count)], timeout=60)
        until(lambda count=count: len(provider.mails) == count, "the mails")
