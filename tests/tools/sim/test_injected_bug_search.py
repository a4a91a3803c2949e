"""The simulator finds every injected bug, and nothing in the same seed without it.

These hunts run at night. In every run, test_injected_bugs.py has one bug for each invariant. ``python -m
tests.tools.sim.bug_table`` prints how many seeds each bug takes.
"""

from __future__ import annotations

import random

import pytest

from raftcoord.consensus.proposals import Proposals
from raftcoord.tools.sim import Settings
from tests.consensus.injected_bugs import replacing
from tests.support.markers import end_of_tests, skip_after_the_end
from tests.tools.sim.bug_table import hunt, run
from tests.tools.sim.injected_bugs import NODES, PLANTS

PATIENCE = 25
SEEDS_MAX = 2_000


CALM = Settings(duration_s=6.0, databases=0.0, kinds=())
WITHOUT_FAULTS = {"the commit of another transaction is told": 1, "the horizon is off by a millisecond": 1}
"""What shows as soon as many clients are served, with a seed that has it."""


@pytest.mark.nightly
@pytest.mark.parametrize("name", WITHOUT_FAULTS)
def test_bugs_that_need_no_fault_are_found_without_one(name: str) -> None:
    seeds = range(WITHOUT_FAULTS[name], WITHOUT_FAULTS[name] + PATIENCE)
    assert "one outcome" in (run(PLANTS[name], seed, CALM)[0] for seed in seeds)


@pytest.mark.nightly
@pytest.mark.parametrize("name", [pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in PLANTS])
def test_every_planted_bug_is_found(name: str) -> None:
    start = random.SystemRandom().randrange(1 << 31)
    found = hunt(name, start, SEEDS_MAX, end=end_of_tests())
    if found.seeds is None:
        skip_after_the_end()
    assert found.seeds is not None, f"not found in {SEEDS_MAX} seeds from {start} on"
    assert not found.alarms, f"these seeds break a promise without the bug, too: {found.alarms}"


@pytest.mark.parametrize("name", PLANTS)
def test_every_plant_replaces_what_is_still_there(name: str) -> None:
    with PLANTS[name]():
        pass


def test_every_correction_has_a_plant_and_so_has_our_own_protocol() -> None:
    hazards = {name.split()[0] for name in PLANTS if name[0] == "H" and name[1].isdigit()}
    assert hazards == {f"H{number}" for number in range(1, 17)}
    assert sum(name.split()[0] not in hazards for name in PLANTS) >= 10
    assert PLANTS.keys() >= NODES.keys()


def test_a_plant_that_fails_by_itself_is_not_called_found() -> None:
    """The simulator finds any error at once, also that of a plant which no longer fits the product."""

    def slips(self: Proposals, now: float) -> None:
        self.gone_from_here  # type: ignore[attr-defined]  # noqa: B018

    with pytest.raises(AssertionError, match="no longer fits"):
        run(replacing((Proposals, "expire", slips)), 1, Settings())
