"""An operator selects, shows, holds, releases and gives up many jobs."""

import json
import sys
from decimal import Decimal
from typing import Any

import msgpack
import pytest

from raftcoord import Unavailable, limits
from raftcoord.admin.stored_values import as_json
from raftcoord.steps.functions import values
from raftcoord.steps.home.states import JobState
from raftcoord.steps.jobs.tries import JobRunner
from raftcoord.steps.transaction.calls import store_result
from raftcoord_cli import job as job_commands
from tests.steps.provider import Provider, charge, fail_once
from tests.steps.shop import EACH, SQLITE, Cli, Crash, Shop, buy

pytestmark = pytest.mark.usefixtures("provider")


def job(cli: Cli, *arguments: str) -> Any:
    output = cli("job", *arguments, "-o", "json")
    return json.loads(output[output.index("{") :])


def fail_refunds(shop: Shop, provider: Provider, *keys: str) -> None:
    for key in keys:
        fail_once(provider.hooks, "refund", OSError("status 503"))
        buy(shop, KeyError, key=key)


@EACH
def test_job_commands_apply_to_selection(
    shop: Shop, provider: Provider, cli: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "JOB_PAGE_ROWS", 2)
    fail_refunds(shop, provider, "a", "b", "c")
    buy(shop)
    listed = job(cli, "ls", "--all", "--limit", "1")
    assert (len(listed["jobs"]), listed["total"], [each["total"] for each in listed["functions"]]) == (1, 4, [3, 1])
    assert job(cli, "retry", "--function", "test-charge") == {"retried": 3}
    assert job(cli, "hold", "--all") == {"held": 4, "running": [], "skipped": {}}
    assert job(cli, "retry", "--all") == {"retried": 0}
    assert [each.is_paused for each in shop.run_worker()] == [True] * 4
    shown = job(cli, "show", "--kind", "step")["jobs"]
    assert sorted(each["result"] for each in shown) == ["charge-1", "charge-2", "charge-3"]
    assert shown[0]["arguments"] == {"card": "secret-card", "cents": 500}
    assert "1 job (1 of task test-confirm)" in cli("job", "release", "--kind", "task", code=2)
    cli("job", "release", "--kind", "task", "-y")
    cli("job", "release", provider.calls[0])
    assert "2 jobs (2 of step test-charge)" in cli("job", "give-up", "--state", "held", "--why", "x", code=2)
    assert job(cli, "give-up", "--state", "held", "--why", "x", "-y")["given_up"] == 2
    assert (shop.run_worker(), provider.refunded, len(provider.mails)) == ([], ["charge-1"], 1)
    assert "erased" in cli("job", "show", provider.calls[1])


@SQLITE
def test_give_up_covers_only_the_confirmed_jobs(shop: Shop, cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    buy(shop)
    monkeypatch.setattr(job_commands, "confirm", lambda *_: buy(shop, key="during the prompt"))
    assert "either job IDs, or a selection" in cli("job", "give-up", "--why", "x", code=2)
    assert job(cli, "give-up", "--all", "--why", "x")["given_up"] == 1


@SQLITE
@pytest.mark.parametrize("command", ["retry", "release"])
def test_task_held_for_crashes_can_be_resumed(shop: Shop, provider: Provider, cli: Cli, command: str) -> None:
    buy(shop)
    tasks = shop.store.tasks
    tasks.update("1 = 1", owner="0" * 16 + "!!", due_ms=0)
    (task,) = tasks.select("1 = 1")
    JobRunner().run(tasks, task, lambda _: True)
    assert shop.problems() == [("test-confirm", "held")]
    cli("job", command, task.id)
    assert [(each.state, tasks.count_expired_leases(each)) for each in tasks.select("1 = 1")] == [("waiting", 0)]
    assert (shop.run_worker(), len(provider.mails)) == ([], 1)


@SQLITE
def test_release_does_not_retry_undo_with_expired_key(shop: Shop, provider: Provider, cli: Cli) -> None:
    fail_refunds(shop, provider, "tried")
    buy(shop, Crash)
    shop.store.steps.update("1 = 1", due_ms=0)
    assert job(cli, "hold", "--all")["held"] == 2
    shop.pass_time(100 * 86_400)
    assert job(cli, "release", "--all", "-y")["released"] == 2
    assert ([each.state for each in shop.run_worker()], provider.refunded) == (["held"], ["charge-2"])


@SQLITE
def test_job_release_restores_recheck_state_and_skips_in_doubt_step(shop: Shop, cli: Cli) -> None:
    for state in (JobState.RECHECK, JobState.HELD):
        buy(shop, Crash, key=str(state))
        shop.store.steps.update("state = 'open'", state=state, owner="")
    assert job(cli, "hold", "--all")["held"] == 1
    assert "may have been committed" in cli("job", "release", "--all", "-y")
    assert [each.state for each in shop.steps()] == ["recheck", "held"]


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_step_that_can_still_commit_is_not_held(shop: Shop, provider: Provider, cli: Cli) -> None:
    with shop.client.transaction() as tx:
        shop.spend(tx)
        tx.step(charge, "card", 500)
        assert list(job(cli, "hold", "--all")["skipped"]) == provider.calls
        shop.store.steps.update("1 = 1", due_ms=0)
        assert list(job(cli, "hold", "--all")["skipped"]) == provider.calls
    assert (shop.run_worker(), provider.paid) == ([], [500])


@EACH
def test_hold_and_give_up_report_running_jobs(shop: Shop, cli: Cli) -> None:
    for key in "abcde":
        buy(shop, key=key)
    tasks = shop.store.tasks
    done, failed, unstarted, released, given_up = leased = tasks.lease_oldest("state = 'waiting'", 5)
    assert set(job(cli, "hold", "--all")["running"]) == {each.id for each in leased}
    tasks.finish([done.id], JobState.DONE)
    tasks.fail(failed, "503")
    tasks.requeue([unstarted])
    cli("job", "release", released.id)
    assert "1 of task test-confirm that may be running" in cli("job", "give-up", given_up.id, "--why", "x", code=2)
    assert "may still take effect" in cli("job", "give-up", given_up.id, "--why", "x", "-y")
    rows = job(cli, "show", *(each.id for each in leased))["jobs"]
    assert [row["state"] for row in rows] == ["done", "held", "held", "waiting", "given-up"]
    assert [row["id"] for row in rows if row["running"]] == [released.id]
    assert job(cli, "give-up", "--all", "--why", "x", "-y") == {"given_up": 3, "running": [released.id], "skipped": {}}


def test_stored_values_are_shown_without_their_classes() -> None:
    stored = values.dump({1: (Decimal("1.50"), b"\xff", JobState.HELD)}, "the result", 1000)
    assert as_json(stored) == {"1": ["1.50", "ff", "held"]}
    assert as_json(msgpack.packb(["instance", "this:Charge", {"id": "ch_1", "_key": "k"}]).hex()) == {"id": "ch_1"}
    assert "this" not in sys.modules
    assert as_json("c1") == {"unreadable": "c1"}


@SQLITE
def test_held_undo_blocks_request_retry_until_released(shop: Shop, provider: Provider, cli: Cli) -> None:
    fail_refunds(shop, provider, "a")
    cli("job", "hold", "--all")
    with pytest.raises(Unavailable, match="must be undone"):
        buy(shop, key="a")
    cli("job", "release", "--all", "-y")
    buy(shop, key="a")
    assert (provider.refunded, provider.paid) == (["charge-1"], [500])


@EACH
def test_late_step_result_does_not_release_job_held_by_operator(shop: Shop, provider: Provider, cli: Cli) -> None:
    fail_refunds(shop, provider, "a", "b")
    steps = shop.store.steps
    steps.update("1 = 1", result=None)
    steps.update("request_key = 'b'", state=JobState.HELD)
    cli("job", "hold", "--all")
    for each in provider.calls:
        store_result(shop.store, each, "01")
    assert [(each.state, each.result) for each in shop.steps()] == [("held", "01"), ("undoing", "01")]
