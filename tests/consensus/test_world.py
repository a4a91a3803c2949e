"""Seeded random faults must leave one outcome per transaction, identical ledgers, and a cluster that makes progress.

A failure can be replayed from its seed.
"""

import pytest

from raftcoord.core.tables.decisions import Decide, DecideResult, Decisions
from raftcoord.errors import RaftcoordError
from raftcoord.types import Verdict
from tests.consensus.storms import TINY, Storm, tiny
from tests.consensus.world import World

__all__ = ["tiny"]

SEEDS = range(20)


def survive(nodes: int, seed: int, rounds: int = 40) -> World:
    storm = Storm(nodes, seed)
    storm.rage(rounds)
    storm.calm()
    storm.world.check_answers()
    return storm.world


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("seed", SEEDS)
def test_ledgers_agree_after_random_faults(seed: int, nodes: int) -> None:
    survive(nodes, seed)


@pytest.mark.parametrize("seed", range(5))
def test_single_node_survives_random_faults(seed: int) -> None:
    survive(1, seed)


@pytest.mark.nightly
@pytest.mark.parametrize("nodes", [1, 3, 5])
def test_cluster_survives_random_faults_for_1000_seeds(nodes: int) -> None:
    for seed in range(1000):
        survive(nodes, seed)


@pytest.mark.parametrize("nodes", [3, 5])
def test_random_faults_cover_intended_cases(nodes: int) -> None:
    """The runs must include leader changes, snapshots, evicted decisions, races and timeouts."""
    worlds = [survive(nodes, seed) for seed in range(1000, 1006)]
    assert sum(len(world.leaders) for world in worlds) > 10
    assert sum(world.installs for world in worlds) > 0
    answers = [proposal.answer for world in worlds for proposal in world.proposals]
    assert any(isinstance(answer, RaftcoordError) for answer in answers)
    assert any(isinstance(answer, DecideResult) and not answer.first for answer in answers)
    assert any(world.replica(1).ledger[Decisions].floor for world in worlds)


def test_racing_verdicts_have_one_outcome() -> None:
    world = World(3, seed=7, bounds=TINY)
    world.elect()
    txids = [world.txid() for _ in range(20)]
    for txid in txids:
        for n in world.running:
            world.decide(n, world.rng.choice(tuple(Verdict)), txid)
    world.until(lambda: all(proposal.answer is not None for proposal in world.proposals))
    for txid in txids:
        answers = {
            p.answer.decision for p in world.proposals if isinstance(p.command, Decide) and p.command.txid == txid
        }
        assert len(answers) == 1
    world.until(lambda: world.settled(world.running))
    world.check_answers()
