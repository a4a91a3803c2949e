"""A seed produces the same simulation in any process and under any hash seed."""

import os
import subprocess
import sys
from collections import Counter

import pytest

from raftcoord.telemetry import events
from raftcoord.tools.sim.runs.simulation import Report, Settings, Simulation
from raftcoord.tools.sim.runs.timeline import TracedRun
from raftcoord.tools.sim.world.events import (
    AtNode,
    Began,
    Born,
    BranchAnswered,
    EntryCommitted,
    Logged,
    Noted,
    OutcomeMade,
)

pytestmark = pytest.mark.real_start

PROGRAM = """
import sys
from raftcoord.tools.sim.runs.simulation import Settings, Simulation
seed, nodes, databases, duration_s = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), float(sys.argv[4])
report = Simulation(seed, Settings(nodes=nodes, duration_s=duration_s, databases=databases)).run()
print(report.digest, report.settled_s, report.virtual_s, report.outcomes, report.states, report.violation)
"""


def told(report: Report) -> str:
    parts = (report.digest, report.settled_s, report.virtual_s, report.outcomes, report.states, report.violation)
    return " ".join(map(str, parts))


def in_another_process(seed: int, nodes: int, databases: float, duration_s: float, hash_seed: str) -> str:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, *map(str, (seed, nodes, databases, duration_s))],
        capture_output=True,
        text=True,
        check=True,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
    )
    return done.stdout.strip()


@pytest.mark.slow("it starts two more processes")
@pytest.mark.parametrize(
    ("seed", "nodes", "databases", "duration_s"),
    [
        (11, 3, 1.0, 2.0),
        *(
            pytest.param(*given, 8.0, marks=pytest.mark.nightly)
            for given in ((11, 3, 0.0), (20, 3, 0.0), (12, 5, 0.0), (11, 3, 1.0), (55, 3, 1.0), (12, 5, 1.0))
        ),
    ],
)
def test_seed_is_deterministic_across_processes(seed: int, nodes: int, databases: float, duration_s: float) -> None:
    here = told(Simulation(seed, Settings(nodes=nodes, duration_s=duration_s, databases=databases)).run())
    assert [in_another_process(seed, nodes, databases, duration_s, hash_seed) for hash_seed in ("1", "2")] == [
        here,
        here,
    ]


@pytest.mark.nightly
def test_simulation_does_not_affect_next_run() -> None:
    settings = Settings(duration_s=1.5)
    first = told(Simulation(5, settings).run())
    Simulation(6, settings).run()
    assert told(Simulation(5, settings).run()) == first


@pytest.mark.nightly
def test_different_seeds_give_different_digests() -> None:
    settings = Settings(duration_s=1.0)
    assert Simulation(1, settings).run().digest != Simulation(2, settings).run().digest


@pytest.mark.nightly
def test_tracing_does_not_change_run() -> None:
    settings = Settings(duration_s=2.0)
    assert told(TracedRun(9, settings).report) == told(Simulation(9, settings).run())


def test_observer_receives_all_events_without_changing_run() -> None:
    """An observer that raises does not affect the run either."""
    settings, seen = Settings(duration_s=2.0, databases=1.0), Counter[str]()

    def see(at: float, acting: str, event: object) -> None:
        assert at >= 0.0
        assert acting
        seen[type(event.event if isinstance(event, AtNode) else event).__name__] += 1
        raise RuntimeError("of the observer")

    simulation = Simulation(12, settings)
    simulation.observe(see)
    assert told(simulation.run()) == told(Simulation(12, settings).run())
    shown = (
        Began,
        Noted,
        Logged,
        Born,
        EntryCommitted,
        OutcomeMade,
        BranchAnswered,
        events.LeaderChanged,
        events.Applied,
    )
    assert {each.__name__ for each in shown} <= seen.keys()
