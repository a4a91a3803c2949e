"""The choice of followers for new entries, and elections after the leader disconnects, on a single-stepped node."""

import pytest

from raftcoord.consensus.pysyncobj.recipients import FOLLOWER_WAIT_S_MIN, LAG_ENTRIES_MAX, Recipients
from tests.consensus.single_node import Node
from tests.consensus.world import TIMING

HEARTBEAT = TIMING.heartbeat


def make_leader(size: int = 3) -> Node:
    """Return a leader whose first entry is replicated to all followers."""
    node = Node(size=size).lead()
    for peer in range(2, size + 1):
        node.acknowledged(peer, 2)
    node.tick()
    assert node.raft.commit_index == 2
    return node


def get_recipients(lines: list[str]) -> list[int]:
    """Return the ids of the peers that were sent entries."""
    return [int(line[3]) for line in lines if not line.endswith(":")]


@pytest.mark.parametrize(("size", "first"), [(3, [2]), (5, [2, 3])])
def test_new_entries_go_to_minimal_majority(size: int, first: list[int]) -> None:
    node = make_leader(size)
    node.raft.propose(b"\x01x")
    assert get_recipients(node.tick()) == first


def test_other_followers_get_entries_with_heartbeat() -> None:
    node = make_leader()
    for index in (3, 4):
        node.raft.propose(b"\x01x")
        assert get_recipients(node.tick()) == [2]
        node.sync()
        node.acknowledged(2, index)
    assert node.tick(HEARTBEAT) == [
        "to 2: append term 2 after 4/2:",
        "to 3: append term 2 after 2/2: 3/2 4/2",
    ]


def test_unresponsive_follower_is_deprioritized() -> None:
    node = make_leader()
    node.raft.propose(b"\x01x")
    assert get_recipients(node.tick()) == [2]
    node.sync()
    assert node.raft.due_at == pytest.approx(node.now + FOLLOWER_WAIT_S_MIN)
    assert get_recipients(node.tick(FOLLOWER_WAIT_S_MIN / 2)) == []
    assert get_recipients(node.tick(FOLLOWER_WAIT_S_MIN)) == [3]
    node.acknowledged(3, 3)
    assert node.raft.commit_index == 3
    assert node.raft.due_at > node.now + FOLLOWER_WAIT_S_MIN, "only a heartbeat is due"
    node.raft.propose(b"\x01x")
    assert get_recipients(node.tick()) == [3]


def test_slow_follower_completing_majority_keeps_priority() -> None:
    """Otherwise one that hangs would be chosen again, and hold up every second entry."""
    node = make_leader()
    node.raft.propose(b"\x01x")
    assert get_recipients(node.tick()) == [2]
    node.sync()
    node.tick(FOLLOWER_WAIT_S_MIN)
    node.acknowledged(3, 3)
    for index in range(4, 9):
        node.raft.propose(b"\x01x")
        assert get_recipients(node.tick()) == [3]
        node.sync()
        node.tick(HEARTBEAT * 0.6)
        node.acknowledged(3, index)


def test_lagging_follower_does_not_wait_for_heartbeat() -> None:
    node = make_leader()
    first = []
    for index in range(3, 2 * LAG_ENTRIES_MAX):
        node.raft.propose(b"\x01x")
        if 3 in get_recipients(node.tick()):
            first.append(index)
        node.sync()
        node.acknowledged(2, index)
    assert len(first) == 1
    assert first[0] - 2 == pytest.approx(LAG_ENTRIES_MAX, abs=2)


def test_forwarding_follower_gets_its_entry_first() -> None:
    node = make_leader()
    node.raft.propose(b"\x01x", forwarded_by=3)
    assert get_recipients(node.tick()) == [3]


def test_disconnected_or_congested_follower_is_skipped() -> None:
    node = make_leader()
    node.raft.on_disconnected(2)
    node.raft.propose(b"\x01x")
    assert get_recipients(node.tick()) == [3]
    node.raft.on_connected(2)
    node.tick()
    node.raft.propose(b"\x01x")
    node.raft.tick(congested={2})
    assert [peer for peer, message in node.raft.take_messages() if message["entries"]] == [3]


def test_mid_round_heartbeat_deprioritizes_no_follower() -> None:
    node = make_leader()
    node.raft.propose(b"\x01x")
    node.tick(HEARTBEAT - 0.0001)
    node.raft.propose(b"\x01x")
    assert get_recipients(node.tick(0.0002)) == [2, 3]
    node.raft.propose(b"\x01x")
    assert get_recipients(node.tick()) == [2]


def test_unresponsive_forwarder_does_not_delay_commit() -> None:
    node = make_leader()
    node.raft.propose(b"\x01x")
    node.tick()
    node.sync()
    node.tick(FOLLOWER_WAIT_S_MIN)
    node.acknowledged(3, 3)
    node.raft.propose(b"\x01x", forwarded_by=2)
    assert get_recipients(node.tick()) == [2, 3]


def test_follower_timeout_adapts_to_round_time() -> None:
    recipients = Recipients(silence_s_max=0.025)
    for index in range(2, 60):
        recipients.update_round(index * 0.005, index - 1, index, {})
    assert recipients.due_at - 59 * 0.005 == pytest.approx(0.015, rel=0.05)
    for index in range(60, 90):
        recipients.update_round(index * 0.1, index - 1, index, {})
    assert recipients.due_at - 89 * 0.1 == pytest.approx(0.025)


def make_disconnected_follower() -> Node:
    """Return a follower whose leader, node 2, disconnected right after a heartbeat."""
    node = Node()
    node.append(2, 1, 1, 0)
    node.raft.on_disconnected(2)
    return node


ASKED = {"term": 2, "last_log_index": 9, "last_log_term": 1}


def test_leader_disconnect_triggers_early_election() -> None:
    """A process that was killed closes its links. The shortest election timeout is six heartbeats here."""
    node = make_disconnected_follower()
    assert node.tick(1.5 * HEARTBEAT) == []
    assert "to 3: pre_vote for term 2" in node.tick(3.6 * HEARTBEAT)


def test_pre_vote_is_granted_after_reconnect_delay() -> None:
    node = make_disconnected_follower()
    assert node.hear(3, "pre_vote", **ASKED) == ["to 3: would not vote, my term is 1"]
    node.now += 2 * HEARTBEAT + 0.001
    assert "to 3: would vote, my term is 1" in node.hear(3, "pre_vote", **ASKED)


def test_live_leader_survives_broken_link() -> None:
    """Its next heartbeat arrives over the other connection before any node campaigns."""
    node = make_disconnected_follower()
    node.now += HEARTBEAT
    node.append(2, 1, 1, 0)
    assert node.tick(5 * HEARTBEAT) == []
    assert node.hear(3, "pre_vote", **ASKED) == ["to 3: would not vote, my term is 1"]
