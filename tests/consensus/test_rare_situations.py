"""Situations around membership changes, snapshots and leadership transfers that other Raft libraries have met.

The world checks Raft's safety properties after every step.
"""

import random
from collections.abc import Callable
from typing import NamedTuple

import pytest

from raftcoord.consensus.engine import CurrentMembers, StoredLog
from raftcoord.consensus.pysyncobj.patches import PatchedRaft
from raftcoord.core.tables.members import Members
from raftcoord.limits import NodeBounds
from raftcoord.types import NodeName
from tests.consensus.single_node import entries
from tests.consensus.test_membership_storms import ChangingStorm, GrowingWorld
from tests.consensus.world import ANCHOR, TIMING, founding, identity

SEEDS = range(3)
LEARNER = 4
BEYOND_THE_LOG = 25
"""More entries than a node keeps, so that a follower which misses them needs a snapshot."""


class Cluster(NamedTuple):
    """Three nodes, with the roles that they had at the start."""

    world: GrowingWorld
    leader: int
    first: int
    second: int

    def change(self, make: Callable[[Members], Members]) -> Members:
        """Propose a membership change at the leader."""
        replica = self.world.replica(self.leader)
        self.world.until(lambda: replica.raft.may_change_members)
        self.world.finish(self.leader)
        after = make(replica.members)
        self.world.note(after)
        replica.change_members(after, self.world.now + 5, lambda _: None)
        return after

    def remove(self, node: int) -> None:
        self.change(lambda members: members.without_member(NodeName(f"n{node}")))

    def add_learner(self) -> None:
        joined = self.change(lambda members: members.with_learner(NodeName(f"n{LEARNER}"), identity(LEARNER), "", ""))
        self.world.new_host(joined, LEARNER)
        self.assert_commits(LEARNER)

    def assert_commits(self, node: int, count: int = 1) -> None:
        for _ in range(count):
            txid = self.world.decide(node, wait=10)
            self.world.until(lambda txid=txid: self.world.verdict(txid), 8)


@pytest.fixture(params=SEEDS)
def cluster(request: pytest.FixtureRequest) -> Cluster:
    world = GrowingWorld(3, request.param)
    leader = world.elect()
    made = Cluster(world, leader, *(node for node in world.running if node != leader))
    made.change(Members.with_new_epoch)
    world.elect()
    return made


def test_promoted_learner_votes_before_it_has_received_its_promotion(cluster: Cluster) -> None:
    cluster.add_learner()
    cluster.world.isolate(LEARNER)
    cluster.change(Members.with_learner_promoted)
    cluster.assert_commits(cluster.leader)
    cluster.world.crash(cluster.leader)
    cluster.world.heal()
    cluster.assert_commits(cluster.first)
    cluster.assert_commits(LEARNER)


def test_promotion_can_arrive_in_a_snapshot(cluster: Cluster) -> None:
    cluster.add_learner()
    cluster.world.crash(LEARNER)
    cluster.change(Members.with_learner_promoted)
    cluster.assert_commits(cluster.leader, BEYOND_THE_LOG)
    cluster.world.crash(cluster.leader)
    cluster.world.start(LEARNER)
    cluster.assert_commits(LEARNER)
    assert cluster.world.installs
    assert cluster.world.replica(LEARNER).raft.is_voter


def test_learner_starts_no_election(cluster: Cluster) -> None:
    cluster.add_learner()
    cluster.world.crash(cluster.leader)
    cluster.assert_commits(cluster.first)
    sent = {message["type"] for sender, _, message in cluster.world.sent if sender == LEARNER}
    assert not sent & {"pre_vote", "request_vote"}


@pytest.mark.parametrize("missed", [1, BEYOND_THE_LOG], ids=["truncation", "snapshot"])
def test_lost_removal_is_undone(cluster: Cluster, missed: int) -> None:
    world, leader, first, second = cluster
    world.isolate(leader)
    cluster.remove(first)
    world.turn(leader)
    cluster.assert_commits(first, missed)
    world.heal()
    cluster.assert_commits(leader)
    world.crash(leader)
    world.start(leader)
    assert len(world.replica(leader).raft.voters) == 3
    assert missed == 1 or world.installs
    world.crash(second)
    cluster.assert_commits(leader)


def test_removal_of_a_dead_node_lets_waiting_entries_commit(cluster: Cluster) -> None:
    world, leader, first, second = cluster
    cluster.remove(second)
    cluster.assert_commits(leader)
    world.crash(second)
    world.crash(first)
    txid = world.decide(leader)
    world.turn(leader)
    assert world.verdict(txid) is None
    cluster.remove(first)
    world.until(lambda: world.verdict(txid), 2)


def test_node_with_short_log_and_higher_term_blocks_no_election(cluster: Cluster) -> None:
    world, leader, _, second = cluster
    world.crash(second)
    cluster.assert_commits(leader, 2)
    world.crash(leader)
    world.hosts[second].disk.term += 5
    world.start(second)
    cluster.assert_commits(second)


def test_candidate_with_higher_term_rejoins(cluster: Cluster) -> None:
    world, leader, first, second = cluster
    world.replica(leader).leave([second], world.now + 0.2)
    world.until(lambda: world.replica(second).raft.term > world.replica(first).raft.term)
    world.isolate(second)
    cluster.assert_commits(leader)
    world.heal()
    cluster.assert_commits(second)


def test_cluster_continues_if_the_successor_dies_during_a_transfer(cluster: Cluster) -> None:
    world, leader, first, _ = cluster
    world.replica(leader).leave([first], world.now + 0.3)
    world.turn(leader)
    world.crash(first)
    cluster.assert_commits(leader)


def test_leadership_moves_to_a_node_that_needs_a_snapshot(cluster: Cluster) -> None:
    world, leader, first, second = cluster
    world.isolate(second)
    cluster.assert_commits(leader, BEYOND_THE_LOG)
    world.heal()
    world.replica(leader).leave([second])
    world.until(lambda: world.leader == second)
    cluster.assert_commits(first)


def test_idle_follower_receives_a_commit_that_it_has_missed(cluster: Cluster) -> None:
    world, leader, _, second = cluster
    txid = world.decide(leader)
    world.turn(leader)
    world.deliver_all(leader, second)
    world.unlink(leader, second)
    world.run(0.1)
    world.link(leader, second)
    world.until(lambda: world.settled(world.running), 0.5)
    assert txid in world.table(second)


@pytest.mark.parametrize("seed", SEEDS)
def test_indexes_do_not_fall_and_matched_entries_are_on_disk(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    storm = ChangingStorm(5, seed)
    world = storm.world
    check_safety = world.check
    highest: dict[object, int] = {}

    def assert_not_lower(key: object, index: int) -> None:
        assert index >= highest.get(key, 0), key
        highest[key] = index

    def check(node: int) -> None:
        check_safety(node)
        replica = world.replica(node)
        raft = replica.raft
        assert_not_lower(replica, raft.commit_index)
        for member in replica.members.members if raft.is_leader else ():
            matched = raft.match_index(member.id)
            assert_not_lower((replica, raft.term, member.id), matched)
            if matched:
                disk = world.hosts[world.host_at(node, member.id)].disk
                assert disk.term != raft.term or disk.log[-1].index >= matched

    monkeypatch.setattr(world, "check", check)
    storm.rage(40)
    storm.calm()
    world.check_answers()


def test_non_member_starts_no_election_with_an_id_that_belongs_to_a_voter() -> None:
    """A change that was lost gave this node an id. A later change has given the same id to another node."""
    five = founding(5).with_new_epoch()
    lost = five.with_member_replaced(NodeName("n4"), identity(6), "", "")
    real = five.with_member_replaced(NodeName("n5"), identity(7), "", "").with_learner_promoted()
    stored = StoredLog([ANCHOR, *entries(2, 1, 2, 2)], 2, None, 1)
    raft = PatchedRaft(identity(6), stored, TIMING, random.Random(0), 0.0, NodeBounds())
    raft.set_members(CurrentMembers(lost, 1, from_peer=True))
    raft.set_members(CurrentMembers(real, 4))
    assert raft.id in raft.voters
    raft.on_connected(1, 0.0)
    raft.tick(2 * TIMING.election_max)
    assert raft.take_messages() == []
