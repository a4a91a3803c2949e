"""The simulator finds every injected bug, and nothing in the same seed without it.

These hunts run at night. test_injected_bugs.py has a quicker search for each invariant. ``python -m
tests.tools.sim.checks.bug_table`` prints how many seeds each bug takes.
"""

import pytest

from raftcoord.consensus.proposals import Proposals
from raftcoord.tools.sim import Settings
from tests.consensus.injected_bugs import replacing
from tests.support.markers import end_of_tests, skip_after_the_end
from tests.tools.sim.checks.bug_table import hunt, run
from tests.tools.sim.checks.injected_bugs import FAULTS, NODES, PLANTS

PATIENCE = 25
SEEDS_MAX = 300
"""The search budget per bug. A seed takes about a second."""

FIRST_SEEDS = {
    "H4 commit up to the last index": 22,
    "H5 an unreadable copy is ignored": 204,
    "H7 compaction empties and adds again": 100,
    "H7 no checksum": 32,
    "H8 pickle on the wire": 82,
    "H8 whatever comes over the wire": 372,
    "H9 whatever a leader sends": 14,
    "H9 whatever a peer proposes": 221,
    "H10 every vote counts": 35,
    "H11 reconnecting waits 5 s": 49,
    "H14 a proposal may wait for ever": 6,
    "H15 admin commands are wired": 33,
    "H15 admin messages pass": 33,
    "H16 every node takes part": 4,
    "together: all are told their proposal": 16,
    "together: not known is taken for a commit": 6,
    "together: results in reverse": 16,
    "together: not known is told as unavailable": 172,
    "commit on a timed-out vote": 51,
    "the proposal is delivered, not what stands": 7,
    "not known is taken for an abort": 6,
    "not known is told as unavailable": 17,
    "a commit is told to a branch that it does not name": 44,
    "a redelivery that aborts what timed out": 6,
    "a forgotten txid is decided anew": 12,
    "a second state of a participant is admitted": 9,
    "tombstone missing": 25,
    "a finished txid runs again": 17,
    "a copy replaces an acknowledged tail": 27,
    "a sync that is left out after one that was not needed": 27,
    "a peer's term is believed, however far ahead": 43,
    "what a leader sends is appended unread": 14,
    "what a dead process has left in memory is taken to be on disk": 38,
    "damage is taken for a torn end": 44,
    "the whole log is acknowledged, an unverified tail included": 22,
    "nothing is proposed again after a copy": 5,
    "an entry is applied as it was heard, whatever the log holds now": 5,
    "learners count for a majority": 256,
    "the commit of another transaction is told": 4,
    "a branch of the commit that stands is told to abort": 5,
    "an overdue delivery keeps its place": 133,
    "the resolver takes absence for an abort": 14,
    "the resolver rolls back by age, unasked": 17,
    "the resolver rolls back what is old by its clock": 154,
    "the resolver asks for the transaction, not for the branch": 202,
    "1397 is taken for success": 124,
    "the resolver ends a branch whose session exists": 85,
    "nobody reads the open decisions": 31,
    "MariaDB commits a single branch in one phase": 73,
    "a program rolls back what is in doubt": 44,
    "a program commits what is in doubt": 44,
    "a participant that voted no is named in the decision": 23,
}
"""Seeds that have shown the rarer bugs. The search for any other bug starts at 1."""

CALM = Settings(duration_s=6.0, databases=0.0, kinds=())
WITHOUT_FAULTS = {"the commit of another transaction is told": 1, "the horizon is off by a millisecond": 1}
"""Bugs that need only concurrent clients and no fault, each with a seed that finds it."""


@pytest.mark.nightly
@pytest.mark.parametrize("name", WITHOUT_FAULTS)
def test_concurrency_bugs_are_found_without_faults(name: str) -> None:
    seeds = range(WITHOUT_FAULTS[name], WITHOUT_FAULTS[name] + PATIENCE)
    assert "one outcome" in (run(PLANTS[name], seed, CALM)[0] for seed in seeds)


@pytest.mark.nightly
@pytest.mark.parametrize("name", [pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in PLANTS])
def test_every_injected_bug_is_found(name: str) -> None:
    start = FIRST_SEEDS.get(name, 1)
    found = hunt(name, start, SEEDS_MAX, end=end_of_tests())
    print(found)
    if found.seeds is None:
        skip_after_the_end()
    assert found.seeds is not None, (
        f"search for a new seed: python -m tests.tools.sim.checks.bug_table --plant {name!r}"
    )
    assert not found.alarms, f"these seeds break a promise without the bug, too: {found.alarms}"


@pytest.mark.parametrize("name", PLANTS)
def test_injected_bug_patches_code_that_exists(name: str) -> None:
    with PLANTS[name]():
        pass


def test_injected_bugs_cover_all_hazards_and_protocol() -> None:
    hazards = {name.split()[0] for name in PLANTS if name[0] == "H" and name[1].isdigit()}
    assert hazards == {f"H{number}" for number in range(1, 17)}
    assert sum(name.split()[0] not in hazards for name in PLANTS) >= 10
    assert PLANTS.keys() >= NODES.keys() | FAULTS.keys() | FIRST_SEEDS.keys()


def test_broken_injection_does_not_count_as_found() -> None:
    """An outdated injection raises an error immediately, which must not count as a detection."""

    def slips(self: Proposals, now: float) -> None:
        self.gone_from_here  # type: ignore[attr-defined]  # noqa: B018

    with pytest.raises(AssertionError, match="no longer fits"):
        run(replacing((Proposals, "expire", slips)), 1, Settings())
