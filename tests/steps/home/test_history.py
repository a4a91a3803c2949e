"""What the resolver reads from each kind of home database."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from raftcoord import TxId, limits
from raftcoord.admin.jobs import HomeDatabases
from raftcoord.api import operations
from raftcoord.api.reports.overdue import WorkKind
from raftcoord.resolver import owed_work
from raftcoord.resolver.owed_work import OverdueWorkMonitor
from raftcoord.steps.home import history
from raftcoord.steps.home.states import JobState
from tests.steps.provider import Provider, fail_once
from tests.steps.shop import EACH, SQLITE, Crash, Shop, buy


@pytest.fixture
def owed(shop: Shop) -> Iterator[OverdueWorkMonitor]:
    with closing(OverdueWorkMonitor(shop.store.resource, shop.client)) as made:
        yield made


def overdue(owed: OverdueWorkMonitor) -> list[tuple[str, int, bool]]:
    owed.check()
    report = operations.REPORT.build_request("orders", "a" * 32, "", 0, 0, 0, "", owed.overdue)
    return [(work.kind, work.items, work.is_served) for work in report.overdue if work.kind != WorkKind.MESSAGES]


@EACH
def test_only_late_work_is_overdue(shop: Shop, provider: Provider, owed: OverdueWorkMonitor) -> None:
    fail_once(provider.hooks, "refund", OSError("a long page\n" * 500))
    buy(shop, KeyError, key="failed")
    buy(shop)
    assert overdue(owed) == []
    shop.store.steps.update("1 = 1", "at_ms = at_ms - 60000")
    assert overdue(owed) == [("undos", 1, True)]
    for jobs in (shop.store.steps, shop.store.tasks):
        jobs.update("1 = 1", due_ms=0)
    assert overdue(owed) == [("undos", 1, False), ("tasks", 1, False)]  # the second step is committed
    shop.run_worker()
    assert overdue(owed) == []


@SQLITE
@pytest.mark.usefixtures("provider")
def test_hung_task_is_overdue(shop: Shop, owed: OverdueWorkMonitor) -> None:
    buy(shop)
    shop.store.tasks.lease_oldest("state = 'waiting'", 100)
    shop.store.tasks.update("1 = 1", f"at_ms = at_ms - {2 * limits.JOB_RUNNING_MS_MAX}")
    assert overdue(owed) == [("tasks", 1, True)]


@SQLITE
def test_unreadable_table_is_reported(shop: Shop, owed: OverdueWorkMonitor, monkeypatch: pytest.MonkeyPatch) -> None:
    shop.orders.sql("DROP TABLE rc_tasks")
    assert overdue(owed) == []
    monkeypatch.setattr(limits, "OVERDUE_MS", 0)
    assert overdue(owed) == [("unknown", 0, False)]


@EACH
def test_request_is_found_by_key_or_txid(shop: Shop, provider: Provider) -> None:
    fail_once(provider.hooks, "refund", OSError("x" * 5000))
    buy(shop, KeyError)
    buy(shop)
    shop.client.run(lambda tx: bool(shop.spend(tx)), key="only a key", operation="order")
    rows = history.look_up(shop.store, "o'rder 4711")
    assert sorted(row.state for row in rows) == ["committed", "committed", "failed", "undone", "waiting"]
    assert len(operations.LOOK_UP_RESULT.build_request("orders", "", rows).rows) == 5
    for txid in {row.txid for row in rows}:
        assert sorted(history.look_up(shop.store, str(txid))) == sorted(rows)
    (alone,) = history.look_up(shop.store, "only a key")
    assert history.look_up(shop.store, str(alone.txid)) == [alone]
    for text in ("", "\0", "%", "f" * 32, str(TxId.new())):
        assert history.look_up(shop.store, text) == []


@SQLITE
@pytest.mark.usefixtures("provider")
def test_overdue_report_stays_accurate_with_backlog(
    shop: Shop, owed: OverdueWorkMonitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owed_work, "COUNT_MAX", 1)
    buy(shop)
    (task,) = shop.store.tasks.select("1 = 1")
    error = "HTTPError: 503 for https://user:secret@pay.example/hook/secret?key=secret"
    shop.store.tasks.insert(task._replace(id=str(TxId.new()), name="other", last_error=error))
    for jobs in (shop.store.steps, shop.store.tasks):
        jobs.update("1 = 1", due_ms=0)
    assert overdue(owed) == [("tasks", 1, False), ("tasks", 1, False), ("unknown", 1, False)]
    for shown in (owed.overdue, history.look_up(shop.store, task.txid)):
        assert "HTTPError" in str(shown)
        assert "secret" not in str(shown)


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_locked_outbox_leaves_no_blocked_session(shop: Shop, owed: OverdueWorkMonitor) -> None:
    with shop.orders.connect() as migration:
        migration.execute("LOCK raftcoord.rc_outbox")
        owed.check()
        assert not shop.orders.sql(
            "SELECT 1 FROM pg_locks WHERE NOT granted AND relation = 'raftcoord.rc_outbox'::regclass"
        )


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
@pytest.mark.usefixtures("provider")
def test_long_backlog_is_counted_for_every_function(shop: Shop, owed: OverdueWorkMonitor) -> None:
    buy(shop)
    (task,) = shop.store.tasks.select("1 = 1")
    for number, name in enumerate(["backlog"] * 1001 + list("abcdef")):
        shop.store.tasks.insert(task._replace(id=str(TxId.new()), name=name, at_ms=number, due_ms=number))
    assert [count for _, count, _ in overdue(owed)] == [1001, 1, 1, 1, 1, 2]
    assert sum(each.overdue for each in HomeDatabases([shop.store], {}).count_by_function()) == 1007


@EACH
@pytest.mark.usefixtures("provider")
def test_backlog_with_active_worker_counts_as_served(
    shop: Shop, owed: OverdueWorkMonitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "JOB_PAGE_ROWS", 2)
    for key in "abcd":
        buy(shop, Crash, key=key)
    steps = shop.store.steps
    steps.update("1 = 1", "at_ms = at_ms - 60000", due_ms=0)
    assert overdue(owed) == [("undos", 4, False)]
    leased = steps.lease(shop.steps()[0])
    assert leased is not None
    assert overdue(owed) == [("undos", 3, True)]
    steps.fail(leased, "503")
    assert overdue(owed) == [("undos", 4, True)]
    steps.finish([leased.id], JobState.UNDONE)
    assert overdue(owed) == [("undos", 3, True)]
