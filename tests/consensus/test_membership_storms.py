"""Storms from a seed in which the members change as well: nodes are added, promoted at any time, removed and replaced,
by leaders that are deposed in the middle of it, while everything crashes. Election safety, log matching, leader
completeness and the answers are checked by the world after every step.
"""

from typing import Any

import pytest

from raftcoord.consensus.pysyncobj.raft import Raft
from raftcoord.core.tables.members import Members, is_valid_successor
from raftcoord.errors import RaftcoordError, Unavailable
from raftcoord.types import NodeName
from tests.consensus.storms import TINY, Storm, tiny
from tests.consensus.world import Disk, Host, World, founding, identity
from tests.support.memory_store import Shelf

__all__ = ["tiny"]

SEEDS = (*range(15), 684, 796)
"""The last two seeds are regression cases."""
HOSTS_MAX = 12


class GrowingWorld(World):
    """A world whose hosts come and go. Each has its own disk identity, and takes its id from the members."""

    def __init__(self, nodes: int, seed: int) -> None:
        self.ids = {identity(n): n for n in range(1, nodes + 1)}
        super().__init__(nodes, seed, keep=8, bounds=TINY)

    def new_host(self, joined: Members, number: int) -> None:
        """Add a host with an empty disk that joined with these members."""
        self.hosts[number] = Host(number, Disk(joined=joined))
        self.start(number)

    def note(self, members: Members) -> None:
        for member in members.members:
            self.ids[member.identity] = member.id

    def members_at(self, n: int) -> Members | None:
        replica = self.hosts[n].replica
        return None if replica is None else replica.members

    def id_at(self, n: int, host: int) -> int:
        members = self.members_at(n)
        member = None if members is None else members.find_by_identity(identity(host))
        if member is not None:
            return member.id
        number = self.ids[identity(host)]
        taken = members is not None and members.find_by_id(number) is not None
        return 1000 + host if taken else number  # its set was never committed: the id was given to another one

    def host_at(self, n: int, number: int) -> int:
        members = self.members_at(n)
        member = None if members is None else members.find_by_id(number)
        if member is not None:
            return int(member.identity, 16)
        return max((int(known, 16) for known, at in self.ids.items() if at == number), default=0)

    def step(self, n: int) -> None:
        """Step, and relink hosts whose ids have changed, as peers.py does."""
        super().step(n)
        for a, b in [pair for pair in self.queues if pair[0] == n]:
            if self.linked[a, b] != self.id_at(a, b):
                self.unlink(a, b)
                self.link(a, b)

    def in_force(self) -> Members:
        """Return the members that the node which is furthest on has applied.

        A new node has applied none before their first change.
        """
        known = [n for n in self.running if self.replica(n).ledger.members is not None]
        newest = max(known, key=lambda n: self.replica(n).applied_index)
        members = self.replica(newest).ledger.members
        assert members is not None
        return members


class ChangingStorm(Storm):
    """A storm with operator requests and premature learner promotions."""

    def __init__(self, nodes: int, seed: int) -> None:
        super().__init__(nodes, seed)
        self.world: GrowingWorld = GrowingWorld(nodes, seed)
        self.rng = self.world.rng
        self.changes: list[Any] = []

    def use(self) -> None:
        if self.rng.random() < 0.25:
            self.change()
        else:
            super().use()

    def change(self) -> None:
        world, leader = self.world, self.world.leader
        if leader is None:
            return
        world.finish(leader)
        replica = world.replica(leader)
        members = replica.members
        assert members is not None
        if not replica.raft.may_change_members:
            return
        number = max(world.hosts) + 1
        after = self.step(members, number)
        if after is None:
            return
        assert is_valid_successor(members, after)
        try:
            replica.change_members(after, world.now + 1.0, self.changes.append)
        except Unavailable:
            return
        world.note(after)
        if after.find_by_identity(identity(number)) is not None:
            world.new_host(after, number)

    def step(self, members: Members, number: int) -> Members | None:
        rng, learner = self.rng, members.learner
        room = number <= HOSTS_MAX
        match rng.randrange(5):
            case 0 | 1 if learner is not None:
                return members.with_learner_promoted()
            case 2 if room and learner is None and len(members.members) < 6:
                return members.with_learner(NodeName(f"n{number}"), identity(number), "", "")
            case 3 if len(members.voters) > 1 or (learner is not None and rng.random() < 0.3):
                gone = rng.choice([m for m in members.members if len(members.voters) > 1 or not m.voter])
                if room and learner is None and rng.random() < 0.5:
                    return members.with_member_replaced(gone.name, identity(number), "", "")
                return members.without_member(gone.name)
            case _:
                return members.with_new_epoch() if members.epoch == 1 else None
        return None

    def calm(self) -> None:
        """Stop the non-members, restart the members, and run until they agree and all proposals have completed."""
        world = self.world
        world.heal()
        for n in world.hosts:
            if n not in world.running:
                world.start(n)
        world.until(lambda: world.leader is not None and self.members_settled())
        for n in [n for n in world.running if world.in_force().find_by_identity(identity(n)) is None]:
            world.stop(n)
            del world.hosts[n]
        super().calm()
        assert len({world.replica(n).ledger.members for n in world.running}) == 1

    def members_settled(self) -> bool:
        """Return whether all members have applied the newest set, and the voters among them agree."""
        members = self.world.in_force()
        hosts = [int(member.identity, 16) for member in members.members if member.voter]
        return (
            all(n in self.world.running for n in hosts)
            and self.world.settled(hosts)
            and all(self.world.replica(n).members == members for n in hosts)
        )


def survive(nodes: int, seed: int, rounds: int = 40) -> ChangingStorm:
    storm = ChangingStorm(nodes, seed)
    storm.rage(rounds)
    storm.calm()
    storm.world.check_answers()
    return storm


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("nodes", [1, 3])
def test_outcomes_agree_during_membership_changes(nodes: int, seed: int) -> None:
    survive(nodes, seed)


@pytest.mark.nightly
@pytest.mark.parametrize("nodes", [1, 3])
def test_cluster_survives_membership_changes_for_1000_seeds(nodes: int) -> None:
    for seed in range(1000):
        survive(nodes, seed)


def test_cluster_survives_leader_crash_during_self_removal() -> None:
    """Only that leader has the entry, so it cannot vote for the other node. It must lead until the entry commits."""
    world = GrowingWorld(3, seed=1)
    leader = world.elect()
    replica = world.replica(leader)
    follower, gone = (n for n in world.running if n != leader)

    def change(after: Members) -> None:
        world.until(lambda: replica.raft.may_change_members)
        world.finish(leader)
        replica.change_members(after, world.now + 1.0, lambda _: None)

    change(founding(3).with_new_epoch())
    change(founding(3).with_new_epoch().without_member(NodeName(f"n{gone}")))
    world.until(lambda: world.in_force().voters == {leader, follower} and world.settled([leader, follower]))
    world.stop(gone)
    world.isolate(leader)
    change(world.in_force().without_member(NodeName(f"n{leader}")))
    world.turn(leader)
    for n in (leader, follower):
        world.crash(n)
        world.start(n)
    world.heal()
    world.until(lambda: world.in_force().voters == {follower} and world.leader == follower)


def test_random_runs_exercise_membership_changes() -> None:
    epochs = [survive(3, seed).world.in_force().epoch for seed in range(6)]
    assert min(epochs) >= 2
    assert max(epochs) > 5


PLANTS = {
    "a majority is counted over the founding set": ("majority", lambda raft: min(2, max(1, len(raft.voters)))),
    "half of the voters is a majority": ("majority", lambda raft: max(1, len(raft.voters) // 2)),
}


@pytest.mark.parametrize("plant", PLANTS)
def test_random_runs_detect_membership_bug(plant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    name, what = PLANTS[plant]
    monkeypatch.setattr(Raft, name, property(what, lambda raft, value: None), raising=False)  # it is an attribute

    def storms() -> None:
        for seed in range(120):
            survive(3, seed)

    with pytest.raises((AssertionError, RaftcoordError)):
        storms()


def test_proposal_made_before_node_has_id_completes() -> None:
    world = GrowingWorld(3, 0)
    leader = world.elect()
    group = world.replica(leader)
    four = founding(3).with_new_epoch().with_learner(NodeName("n4"), identity(4), "", "")
    for members in (founding(3).with_new_epoch(), four):
        group.change_members(members, world.now + 9, lambda _: None)
        world.decide(leader)
        world.until(lambda: group.raft.may_change_members)
    world.note(four)
    # After a restart, the new node has an earlier set of members. The entry that adds it is in a later message.
    world.hosts[4] = Host(4, Disk(tables=Shelf(members=founding(3))))
    world.start(4)
    joining, txid = world.replica(4), world.decide(4)
    world.turn(leader)
    world.deliver(leader, 4)
    world.turn(4)
    assert joining.proposals.flying
    assert joining.node == 0

    world.until(lambda: world.answer(txid) is not None)
    assert joining.node == 4
    assert not isinstance(world.answer(txid), RaftcoordError)
