"""The scheduler's backoff, tested with a virtual clock."""

import threading

import pytest

from raftcoord.steps.jobs.scheduler import Scheduler


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now = [1_000.0]
    monkeypatch.setattr("raftcoord.steps.jobs.scheduler.monotonic", lambda: now[0])
    return now


@pytest.fixture
def scheduler() -> Scheduler:
    return Scheduler(8, lambda *_: None, threading.Event())


def test_new_failures_do_not_postpone_retries(scheduler: Scheduler, clock: list[float]) -> None:
    lane, repeats = scheduler.lane("task", "mail"), 0
    lane.failures = 100
    for _ in range(40):
        clock[0] += 0.25
        lane.record(has_failed=True)
        repeats += scheduler.count_jobs_to_fetch(lane, can_pause=True)
    assert repeats == 10


def test_isolated_job_delays_other_jobs_temporarily(scheduler: Scheduler, clock: list[float]) -> None:
    lanes = scheduler.lane("task", "mail"), scheduler.lane("task", "render")
    lanes[1].is_suspect, seen = True, []
    with scheduler.run_isolated():
        for seconds in (1, 10, 20):
            clock[0] += seconds
            seen.append([scheduler.count_jobs_to_fetch(lane, can_pause=False) for lane in lanes])
        with scheduler.run_isolated() as is_allowed:
            assert is_allowed
    assert seen == [[0, 0], [8, 0], [8, 8]]


@pytest.mark.parametrize(("left_s", "wanted"), [(4, 8), (3, 0)])
def test_shutdown_starts_the_tasks_that_can_finish(
    scheduler: Scheduler, clock: list[float], left_s: float, wanted: int
) -> None:
    lane = scheduler.lane("task", "mail")
    lane.started_at, lane.duration_s, scheduler.stop_at = clock[0] - 3, 3, clock[0] + left_s
    assert scheduler.count_jobs_to_fetch(lane, can_pause=False) == wanted
