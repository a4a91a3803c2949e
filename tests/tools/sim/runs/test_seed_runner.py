"""The seed runner returns exactly one result per seed, however the seed's run ends."""

import multiprocessing
import os
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftcoord.errors import ConfigError
from raftcoord.tools.sim.faults.kinds import KINDS
from raftcoord.tools.sim.runs import pool
from raftcoord.tools.sim.runs.pool import WORKERS_MAX
from raftcoord.tools.sim.runs.recipe import Recipe
from raftcoord.tools.sim.runs.seed_runner import SeedResult, Summary, simulate_seed, simulate_seeds
from tests.tools.sim.runs import seed_runner_hooks

SHORT = Recipe(duration_s=1.0)


def summary_of(results: Any) -> Summary:
    summary = Summary()
    for result in results:
        summary.add(result)
    return summary


@pytest.mark.nightly
@pytest.mark.parametrize("workers", [1, 2])
def test_summary_is_independent_of_workers_and_order(workers: int) -> None:
    seeds = range(30, 32)
    seed_runner_hooks = summary_of(simulate_seeds(SHORT, seeds, workers=workers)).to_json()
    assert (
        seed_runner_hooks
        == summary_of(simulate_seed(seed, SHORT.build_settings()) for seed in reversed(seeds)).to_json()
    )
    assert seed_runner_hooks["held"] is True
    assert seed_runner_hooks["seeds"] == 2
    assert seed_runner_hooks["decisions"] > 0
    assert multiprocessing.active_children() == []


@pytest.mark.slow("another worker starts after each of the three")
@pytest.mark.nightly
def test_hung_or_crashed_seed_does_not_stop_other_seeds() -> None:
    recipe = Recipe(duration_s=1.0, kinds=(), around="tests.tools.sim.runs.seed_runner_hooks:misbehaving")
    summary = summary_of(simulate_seeds(recipe, range(2, 9), workers=1, seed_s_max=1.0))
    assert summary.seeds == 7
    failures = {result.seed: result.failure for result in summary.failed}
    assert set(failures) == {seed_runner_hooks.HANGS, seed_runner_hooks.DIES, seed_runner_hooks.RAISES}
    assert failures[seed_runner_hooks.HANGS] == "took longer than 1 s"
    assert failures[seed_runner_hooks.DIES] == "ended its process with exit code 9"
    assert failures[seed_runner_hooks.RAISES].startswith("raised KeyError: 'surprise' (")
    assert not summary.held
    assert summary.verdict.startswith("FAILED: 3 of 7 seeds came to no verdict: seed 3 took longer")
    assert multiprocessing.active_children() == []


@pytest.mark.nightly
def test_worker_killed_after_last_seed_is_not_a_failure() -> None:
    assert summary_of(
        simulate_seeds(
            replace(SHORT, around="tests.tools.sim.runs.seed_runner_hooks:killed_at_the_end"), range(2), workers=1
        )
    ).held
    assert multiprocessing.active_children() == []


@pytest.mark.nightly
def test_seed_timeout_excludes_cpu_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    recipe = replace(SHORT, around="tests.tools.sim.runs.seed_runner_hooks:slow")
    assert "took longer than 1 s" in summary_of(simulate_seeds(recipe, range(1), workers=1, seed_s_max=1.0)).verdict
    monkeypatch.setattr(pool, "read_cpu_wait_s", lambda pid: time.monotonic())
    assert summary_of(simulate_seeds(recipe, range(1), workers=1, seed_s_max=1.0)).held


@pytest.mark.skipif(not Path("/proc/self/schedstat").exists(), reason="this system does not say it")
def test_cpu_wait_time_is_reported() -> None:
    assert 0 < pool.read_cpu_wait_s(os.getpid()) < time.monotonic()


@pytest.mark.nightly
def test_closing_results_stops_workers() -> None:
    results = simulate_seeds(SHORT, range(10_000), workers=2)
    next(results)
    assert len(multiprocessing.active_children()) == 2
    results.close()  # type: ignore[attr-defined]
    assert multiprocessing.active_children() == []


@pytest.mark.nightly
def test_workers_exit_when_parent_is_killed(tmp_path: Path) -> None:
    program = (
        "import multiprocessing, sys\n"
        "from raftcoord.tools.sim.runs.seed_runner import simulate_seeds\n"
        "from raftcoord.tools.sim.runs.recipe import Recipe\n"
        "if __name__ == '__main__':\n"
        "    for result in simulate_seeds(Recipe(duration_s=1.0), range(100_000), workers=1):\n"
        "        print(*(child.pid for child in multiprocessing.active_children()), flush=True)\n"
    )
    script = tmp_path / "hunting.py"
    script.write_text(program)
    with subprocess.Popen([sys.executable, str(script)], stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout is not None
        (child,) = map(int, parent.stdout.readline().split())
        parent.kill()
    deadline = time.monotonic() + 20
    while runs(child) and time.monotonic() < deadline:
        time.sleep(0.02)
    assert not runs(child)


def runs(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    state = Path(f"/proc/{pid}/stat")
    return not state.exists() or state.read_text().rpartition(")")[2].split()[0] != "Z"


@pytest.mark.nightly
def test_workers_ignore_ctrl_c() -> None:
    results = simulate_seeds(SHORT, range(3), workers=1)
    first = next(results)
    (worker,) = multiprocessing.active_children()
    assert worker.pid is not None
    os.kill(worker.pid, signal.SIGINT)
    assert summary_of([first, *results]).held


@pytest.mark.nightly
def test_recipe_accepts_custom_settings() -> None:
    assert Recipe(settings="tests.tools.sim.runs.seed_runner_hooks:SHORT").build_settings() == seed_runner_hooks.SHORT
    assert Recipe(
        settings="tests.tools.sim.runs.seed_runner_hooks:five", duration_s=3.0, kinds=()
    ).build_settings() == replace(seed_runner_hooks.five(), duration_s=3.0, kinds=())
    (result,) = simulate_seeds(Recipe(settings="tests.tools.sim.runs.seed_runner_hooks:five", kinds=()), [1], workers=1)
    assert result.held
    assert result.injected == {}
    assert "n5" not in result.outcomes


@pytest.mark.parametrize(
    ("recipe", "says"),
    [
        (Recipe(nodes=4), "a simulation must have 3 or 5 nodes, got 4"),
        (Recipe(duration_s=0.9), "from 1 to 600 virtual seconds, got 0.9"),
        (Recipe(duration_s=600.1), "got 600.1"),
        (Recipe(duration_s=float("nan")), "got nan"),
        (Recipe(kinds=("kill", "kil")), "unknown fault 'kil'; choose from: clog-one-way, "),
        (Recipe(around="nothing"), "'nothing' must have the form module:attribute"),
        (Recipe(around=":x"), "must have the form module:attribute"),
        (Recipe(around="no.such.module:x"), "module no.such.module cannot be imported: ModuleNotFoundError"),
        (
            Recipe(around="tests.tools.sim.runs.seed_runner_hooks:absent"),
            "module tests.tools.sim.runs.seed_runner_hooks has no absent",
        ),
        (
            Recipe(around="tests.tools.sim.runs.seed_runner_hooks:NOT_SETTINGS"),
            "name a callable that returns a context manager",
        ),
        (
            Recipe(around="tests.tools.sim.runs.seed_runner_hooks:not_a_context"),
            "tests.tools.sim.runs.seed_runner_hooks:not_a_context() returned 7, not a context manager",
        ),
        (
            Recipe(settings="tests.tools.sim.runs.seed_runner_hooks:NOT_SETTINGS"),
            "tests.tools.sim.runs.seed_runner_hooks:NOT_SETTINGS is 7, not a",
        ),
        (Recipe(settings="tests.tools.sim.runs.seed_runner_hooks:run"), "has no run"),
    ],
)
def test_invalid_recipe_is_refused_before_any_seed_runs(recipe: Recipe, says: str) -> None:
    with pytest.raises(ConfigError) as caught:
        simulate_seeds(recipe, range(4), workers=1)
    assert says in str(caught.value)
    assert multiprocessing.active_children() == []


@pytest.mark.parametrize("workers", [0, -1, WORKERS_MAX + 1])
def test_worker_count_out_of_range_is_rejected(workers: int) -> None:
    with pytest.raises(ConfigError, match=f"1 to {WORKERS_MAX}, got {workers}"):
        simulate_seeds(SHORT, range(4), workers=workers)


def test_exception_in_around_hook_raises_config_error() -> None:
    with pytest.raises(ConfigError, match=r"seed_runner_hooks:failing failed: RuntimeError: no such place"):
        list(
            simulate_seeds(replace(SHORT, around="tests.tools.sim.runs.seed_runner_hooks:failing"), range(4), workers=1)
        )
    assert multiprocessing.active_children() == []


def test_summary_groups_failing_seeds_by_invariant() -> None:
    summary = summary_of(
        SeedResult(seed, "one outcome" if seed % 2 else "liveness", f"what {seed}", settled_s=9.0) for seed in (5, 4, 1)
    )
    for seed in range(100, 200):
        summary.add(SeedResult(seed, settled_s=(seed - 99) / 100))
    assert summary.seeds_by_invariant == {"liveness": [4], "one outcome": [1, 5]}
    assert summary.verdict == "BROKEN: 3 of 103 seeds; seed 1: one outcome: what 1"
    assert summary.recovery_percentiles() == {"p50": 0.5, "p99": 0.99, "max": 1.0}
    assert summary.to_json()["seeds_held"] == 100


def test_every_fault_kind_has_summary() -> None:
    assert all(len(kind.summary.split()) > 3 for kind in KINDS.values())
