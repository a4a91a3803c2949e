"""Locks in the simulator: they hold, and each planted mistake is found."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

import pytest

from raftcoord.tools.sim.locks import settings
from raftcoord.tools.sim.simulation import Settings, Simulation
from tests.consensus.injected_bugs import Plant
from tests.tools.sim.bug_table import run
from tests.tools.sim.lock_bugs import (
    AMONG_PROGRAMS,
    PLANTS,
    TRANSACTIONS,
)

pytestmark = pytest.mark.nightly

SEEDS = range(1, 4)
PATIENCE = 40
CALM = replace(settings, kinds=())
"""Programs stand still and die, and nothing else fails: far more of them hold their locks then."""


@pytest.mark.parametrize("seed", SEEDS)
def test_locks_hold_whatever_fails(seed: int) -> None:
    report = Simulation(seed, settings).run()
    assert report.violation is None
    assert report.outcomes["lock both in the end"] == 2 * settings.locks


@pytest.mark.parametrize("name", PLANTS)
def test_a_planted_mistake_is_found(name: str) -> None:
    assert found(PLANTS[name], 1)


@pytest.mark.parametrize("name", AMONG_PROGRAMS)
def test_a_planted_mistake_is_found_where_only_programs_fail(name: str) -> None:
    assert found(AMONG_PROGRAMS[name], 1, CALM) in ("one holder", "isolated")


def found(plant: Plant, start: int, settings: Settings = settings) -> str:
    """The invariant that one of the next seeds breaks with that plant, and not without it."""
    for seed in range(start, start + PATIENCE):
        invariant, _ = run(plant, seed, settings)
        if invariant and not run(nullcontext, seed, settings)[0]:
            return invariant
    return ""


@pytest.mark.parametrize("name", TRANSACTIONS)
def test_a_planted_mistake_in_the_locks_of_transactions_is_found(name: str) -> None:
    seed, plant = TRANSACTIONS[name]
    assert found(plant, seed) in ("isolated", "snapshot = replay")
