"""A stopping leader transfers leadership, so that clients do not wait for an election."""

import pytest

from raftcoord.types import Verdict
from tests.consensus.single_node import make_follower
from tests.consensus.world import World


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("seed", range(5))
def test_leadership_transfer_completes_all_proposals(nodes: int, seed: int) -> None:
    world = World(nodes, seed)
    before = world.elect()
    world.run(0.2)
    follower = next(n for n in world.running if n != before)
    txids = [world.decide(n) for n in (before, follower, before)]
    at = world.now
    world.replica(before).leave(world.running)
    txids += [world.decide(n) for n in (before, follower)]
    world.turns(12)
    assert world.now == at, "no time has passed"
    assert world.leader not in (None, before)
    assert [world.verdict(txid) for txid in txids] == [Verdict.COMMIT] * 5


def test_transfer_waits_for_up_to_date_voter() -> None:
    world = World(3)
    leader = world.elect()
    for n in world.running:
        world.unlink(leader, n)
    world.decide(leader)
    world.turn(leader)
    world.replica(leader).leave(world.running)
    world.turns(3)
    assert world.replica(leader).raft.is_leader, "nobody has what it has, and nobody has heard"


def test_forwarded_decisions_commit_after_failed_transfer() -> None:
    """The only eligible successor has just failed, and followers do not resend their decisions."""
    world = World(3)
    leader = world.elect()
    world.run(0.2)
    gone, follower = (n for n in world.running if n != leader)
    world.isolate(gone)
    world.replica(leader).leave({gone}, world.now + 0.3)
    txid = world.decide(follower, wait=5.0)
    world.run(2.0)
    assert world.leader == leader
    assert world.verdict(txid) is Verdict.COMMIT


def test_only_current_leader_can_resign() -> None:
    resignation = {"type": "resignation", "term": 3, "successor": 1}
    node = make_follower((b"\x00x", 2, 1), term=3)
    node.on_connected(2)
    node.on_connected(3)
    heartbeat = {
        "type": "append_entries",
        "term": 3,
        "prevLogIdx": 2,
        "prevLogTerm": 1,
        "commit_index": 2,
        "entries": [],
    }
    node.receive(2, heartbeat)
    node.receive(3, resignation)
    node.receive(2, {**resignation, "term": 2})
    assert (node.leader, node.term) == (2, 3)
    node.receive(2, {**resignation, "successor": 3})
    assert (node.leader, node.role, node.term) == (None, "follower", 3)
    node.receive(2, heartbeat)
    node.receive(2, resignation)
    assert (node.role, node.term) == ("candidate", 4)
