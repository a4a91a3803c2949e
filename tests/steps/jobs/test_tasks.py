"""Tasks and messages follow a commit, and only a commit."""

from contextlib import closing, suppress
from typing import Any

import pytest

import raftcoord
from raftcoord import limits
from raftcoord.api import operations
from raftcoord.client.txn.commit import CommitProtocol
from raftcoord.outbox.messages import read_backlog
from raftcoord.steps.functions.decorators import TASKS
from raftcoord.steps.home import setup
from raftcoord.steps.home.choice import Home
from raftcoord.steps.jobs import runner
from raftcoord.steps.jobs.other_databases import SiblingDatabases
from tests.steps.provider import CardDeclined, Provider, async_confirm, confirm, fail_once
from tests.steps.shop import EACH, Shop
from tests.support.until import until

SQLITE = pytest.mark.parametrize("driver", ["sqlite3"], indirect=True)


@EACH
@pytest.mark.parametrize("home", ["first", "last", "never"])
@pytest.mark.part("quick")
def test_only_committed_tasks_and_messages_remain(shop: Shop, provider: Provider, home: str) -> None:
    def add(name: str) -> None:
        tx.after_commit(confirm, name)
        tx.publish(name, "customer", {"order": 1})

    with suppress(KeyError), shop.client.transaction() as tx:
        add("aborted")
        raise KeyError
    with shop.client.transaction() as tx:
        if home == "first":
            shop.spend(tx)
        add("kept")
        with suppress(KeyError), tx.savepoint():
            add("savepoint")
            raise KeyError
        take_back = tx.mark_calls()
        add("taken-back")
        if home == "last":
            shop.spend(tx)
        take_back()
    assert (shop.run_worker(), list(provider.mails.values())) == ([], ["kept"])
    with setup.open_session(shop.store.resource) as session:
        assert [(each.topic, each.messages) for each in read_backlog(session)] == [("kept", 1)]


@EACH
def test_concurrent_workers_run_each_task_once(shop: Shop, provider: Provider) -> None:
    calls = []
    provider.hooks["mail"] = lambda: calls.append(1)
    clients = [shop.new_client(worker=True) for _ in range(3)]
    with clients[0].transaction(timeout=30) as tx:
        for order in range(60):
            tx.after_commit(async_confirm if order % 2 else confirm, order)
    for client in clients:
        client.close()
    assert (sorted(provider.mails.values()), len(calls)) == (list(range(60)), 60)
    assert shop.run_worker() == []


@SQLITE
def test_failed_task_is_retried_with_same_key(shop: Shop, provider: Provider) -> None:
    fail_once(provider.hooks, "mail", OSError("the server is down"))
    shop.client.run(lambda tx: tx.after_commit(confirm, 7))
    (job,) = shop.run_worker()
    assert (job.failures, job.last_error) == (1, "OSError: the server is down")
    assert job.due_ms >= job.at_ms + limits.JOB_RETRY_MS_MIN // 2
    shop.new_client(worker=True)
    until(lambda: provider.mails == {job.id: 7}, "the mail")


@SQLITE
def test_refused_task_is_not_retried(shop: Shop, provider: Provider) -> None:
    fail_once(provider.hooks, "mail", CardDeclined("no such address"))
    shop.client.run(lambda tx: tx.after_commit(confirm, 7))
    assert (shop.run_worker(), provider.mails) == ([], {})


@SQLITE
def test_task_without_a_function_is_reported_and_kept(
    shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    gone = raftcoord.task(name="gone")(provider.mail)
    shop.client.run(lambda tx: (tx.after_commit(gone, "secret"), tx.after_commit(confirm, 2)))
    del TASKS["gone"]
    monkeypatch.setattr(limits, "JOB_UNSERVED_MS", 0)
    with shop.new_client(worker=True):
        until(lambda: "the task gone stays in the queue" in caplog.text, "the report")
    assert (list(provider.mails.values()), "secret" in caplog.text) == ([2], False)
    assert [job.name for job in shop.run_worker()] == ["gone"]


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
@pytest.mark.parametrize("is_enlisted_late", [False, True])
def test_task_waits_for_the_commit_in_the_other_database(
    shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch, is_enlisted_late: bool
) -> None:
    commit, order = CommitProtocol._commit_one, []

    async def lose_orders(self: CommitProtocol, branch: Any, reach: Any) -> bool:
        order.append(branch.gid)
        return branch.gid.branch != "orders" and await commit(self, branch, reach)

    shop.client = shop.new_client(home="stock")
    siblings = shop.enter_context(closing(SiblingDatabases(shop.client._settings.home.resources)))
    assert not siblings._is_prepared(shop.store, "orders", "of an earlier task", runner.monotonic())
    monkeypatch.setattr(CommitProtocol, "_commit_one", lose_orders)
    with shop.client.transaction(timeout=60) as tx:
        for part in ("stock", "task", "orders") if is_enlisted_late else ("stock", "orders", "task"):
            tx.after_commit(confirm, 1) if part == "task" else shop.spend(tx, part)
    shop.store.tasks.update("1 = 1", f"at_ms = at_ms - {limits.OVERDUE_MS}")
    (job,) = shop.run_worker()
    assert ([gid.branch for gid in order], provider.mails, job.failures) == (["orders", "stock"], {}, 0)
    assert "committed in orders" in str(job.last_error)
    now_ms = shop.store.now_ms()
    assert job.due_ms <= now_ms + (now_ms - job.at_ms) // 4
    is_early = siblings.have_committed(shop.store, job, runner.monotonic())
    shop.orders.sql(f"COMMIT PREPARED '{order[0]}'")
    assert not is_early, "a worker that has listed the branches before must list them again"
    assert (shop.run_worker(), len(provider.mails)) == ([], 1)


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_worker_without_a_url_waits_for_the_ledger(
    shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit, lost = CommitProtocol._commit_one, []

    async def lose_orders(self: CommitProtocol, branch: Any, reach: Any) -> bool:
        if branch.gid.branch == "orders":
            lost.append(branch.gid)
            return False
        return await commit(self, branch, reach)

    shop.client = shop.new_client(home="stock")
    monkeypatch.setattr(CommitProtocol, "_commit_one", lose_orders)
    shop.client.run(lambda tx: (shop.spend(tx, "stock"), shop.spend(tx), tx.after_commit(confirm, 1)), timeout=60)
    shop.store.tasks.update("1 = 1", f"at_ms = at_ms - {limits.OVERDUE_MS}")
    shop.client = shop.new_client(resources={"stock": shop.stock.url})
    try:
        (job,) = shop.run_worker()
        with closing(Home([shop.store.resource], has_nodes=False)) as home:
            (without_nodes,) = runner.StepWorker(home).run_pending()
    finally:
        shop.orders.sql(f"COMMIT PREPARED '{lost[0]}'")
    assert (provider.mails, job.failures) == ({}, 0)
    assert "committed in orders" in str(job.last_error)
    assert "has no URL" in str(without_nodes.last_error)
    shop.client.ask(operations.COMPLETE, lost[0].txid, ["orders"], timeout=30)
    until(lambda: shop.run_worker() == [], "the task")
    assert len(provider.mails) == 1


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_worker_without_a_url_runs_task_of_one_phase_commit(shop: Shop, provider: Provider) -> None:
    """The other database has only read, so the ledger has no decision, and must not record an abort."""
    shop.client.run(lambda tx: tx.after_commit(confirm, 1), timeout=60)
    shop.store.tasks.update("1 = 1", branches="stock")
    (job,) = shop.store.tasks.select("1 = 1")
    shop.client = shop.new_client(resources={"orders": shop.orders.url})
    assert (shop.run_worker(), len(provider.mails)) == ([], 1)
    assert shop.client.status(job.txid).state is raftcoord.State.UNDECIDED


@SQLITE
def test_worker_reports_renamed_task_at_startup(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    shop.client.run(lambda tx: tx.after_commit(confirm, 1))
    shop.store.tasks.update("1 = 1", "due_ms = due_ms + 3600000", name="renamed")
    shop.new_client(worker=True)
    until(lambda: "cannot run the pending task renamed" in caplog.text, "the report")


@SQLITE
def test_task_backoff_doubles_up_to_limit(shop: Shop) -> None:
    shop.client.run(lambda tx: tx.after_commit(confirm, 1))
    store = shop.store
    store.tasks.update("1 = 1", at_ms=0)  # a pause is not much longer than the job's age
    (job,) = store.tasks.select("1 = 1")
    for failures in range(12):
        before_ms, pause_ms = store.now_ms(), min(limits.JOB_RETRY_MS_MIN * 2**failures, limits.JOB_RETRY_MS_MAX)
        store.tasks.fail(job, "the server is down")
        (job,) = store.tasks.select("1 = 1")
        assert before_ms + pause_ms // 2 <= job.due_ms <= store.now_ms() + pause_ms


@SQLITE
def test_worker_renews_lease_before_halfway(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    shop.client.run(lambda tx: tx.after_commit(confirm, 1))
    store, monotonic, busy = shop.store, runner.monotonic, runner.StepWorker(shop.client._settings.home)
    monkeypatch.setattr(busy._scheduler, "add", lambda *_: None)  # the task stays leased
    busy._connect()
    busy._dispatch_due_jobs(busy._dispatcher)
    store.tasks.update("1 = 1", due_ms=0)
    monkeypatch.setattr(runner, "monotonic", lambda: monotonic() + limits.JOB_LEASE_MS / 2000)
    busy._dispatch_due_jobs(busy._dispatcher)
    assert store.tasks.select("1 = 1")[0].is_leased(store.now_ms())


@SQLITE
def test_worker_pauses_while_its_database_is_missing(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    waiting = runner.StepWorker(shop.new_client(resources={"stock": f"{shop.stock.url}-missing"})._settings.home)
    has_more = waiting._call_logging_errors(waiting._connect)
    assert (has_more, "is waiting for its database" in caplog.text) == (False, True)
