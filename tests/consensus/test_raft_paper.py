"""The rules of the Raft paper (Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm", extended
version), one by one, against the node that runs here: PySyncObj, corrected. Each test says its rule in a sentence, with
the section.

A node under test is node 1; what it says is shown as lines of text.
"""

from typing import Any

import pytest

from raftcoord.consensus import engine
from raftcoord.errors import Halt
from raftcoord.types import State, Verdict
from tests.consensus.single_node import Node
from tests.consensus.world import TIMING, World

# -- 5.1 terms --------------------------------------------------------------------------------------------------------


def test_term_from_snapshot_is_persisted_without_vote() -> None:
    """A node can crash after installing a snapshot, before it has received any other message from that leader."""
    node = Node([4], term=3, vote=2)
    assert (node.raft.term, node.raft.vote) == (4, None)
    assert node.log.take_changes().hard_state == (4, None)


def test_newer_term_in_any_message_is_adopted() -> None:
    """5.1: a server that sees a larger term than its own takes that term."""
    node = Node(term=1)
    node.append(2, 3, 1, 0)
    assert node.raft.term == 3
    node.asked(3, 3)
    node.now += 1.0
    node.asked(3, 5)
    assert node.raft.term == 5


@pytest.mark.parametrize("kind", ["next_node_idx", "pre_vote_reply", "append_entries"])
def test_leader_of_older_term_becomes_follower(kind: str) -> None:
    """5.1: a candidate or leader whose term is out of date goes back to being a follower at once."""
    node = Node().lead()
    fields: dict[str, Any] = {
        "next_node_idx": {"next_node_idx": 2, "reset": False, "success": False},
        "pre_vote_reply": {"asked": 9, "granted": False},
        "append_entries": {"prevLogIdx": 1, "prevLogTerm": 0, "entries": [], "commit_index": 1},
    }[kind]
    node.hear(2, kind, term=9, **fields)
    assert (node.raft.role, node.raft.term) == ("follower", 9)


def test_stale_message_is_rejected_with_current_term() -> None:
    """5.1: a request that carries an older term is rejected; the answer lets its sender find out."""
    node = Node([1], term=4)
    assert node.append(2, 3, 2, 1, 3) == ["to 2: my term is 4"]
    assert (node.terms, node.raft.term, node.raft.leader) == ([1], 4, None)
    assert node.asked(2, 3) == []


# -- 5.2 elections ----------------------------------------------------------------------------------------------------


def test_only_first_candidate_gets_vote_in_term() -> None:
    """5.2: each server votes for at most one candidate in a term."""
    node = Node(term=1)
    assert node.asked(2, 2) == ["to 2: my vote in term 2"]
    assert node.asked(3, 2) == []
    assert node.asked(3, 3) == ["to 3: my vote in term 3"]


def test_vote_survives_restart() -> None:
    """5.2 with figure 2: the term and the vote are persistent, so that a restart is no second vote."""
    node = Node(term=1)
    node.asked(2, 2)
    staged = node.log.take_changes()
    assert staged.hard_state == (2, 2)
    term, vote = staged.hard_state
    assert Node(term=term, vote=vote).asked(3, 2) == []


def test_second_vote_in_one_term_halts() -> None:
    """5.2: the log asserts this when it stages a vote, so no bug can send two votes in one term."""
    node = Node(term=2, vote=2)
    with pytest.raises(Halt, match="a second vote in term 2"):
        node.log.setCurrentTerm(2, 3)
    with pytest.raises(Halt, match="the term moved backwards"):
        node.log.setCurrentTerm(1, None)


def test_election_requires_majority() -> None:
    """5.2: a candidate wins with the votes of a majority of the full cluster."""
    node = Node(size=5)
    node.raft._start_election()
    node.tick()
    assert not node.raft.is_leader
    node.hear(2, "response_vote", term=2)
    assert not node.raft.is_leader
    said = node.hear(3, "response_vote", term=2)
    assert node.raft.is_leader
    assert said == [f"to {peer}: append term 2 after 1/0: 2/2" for peer in (2, 3, 4, 5)]


def test_candidate_follows_leader_of_same_term() -> None:
    """5.2: a candidate that hears from a leader of its own term or a newer one follows it."""
    node = Node()
    node.raft._start_election()
    assert node.raft.role == "candidate"
    assert node.append(3, 2, 1, 0, 2)[-1] == "to 3: have up to 2 in term 2"
    assert (node.raft.role, node.raft.leader) == ("follower", 3)
    assert not node.hear(2, "response_vote", term=2)
    assert not node.raft.is_leader


def test_election_starts_only_after_timeout() -> None:
    """5.2: a follower that hears nothing for an election timeout begins an election (here: asks first, thesis 9.6)."""
    node = Node(term=1)
    node.append(2, 1, 1, 0)
    assert node.tick(TIMING.election_min - 0.01) == []
    assert node.tick(TIMING.election_max) == ["to 2: pre_vote for term 2", "to 3: pre_vote for term 2"]
    assert node.raft.term == 1, "asking costs no term"
    said = node.hear(3, "pre_vote_reply", term=1, asked=2, granted=True)
    assert said == ["to 2: request_vote for term 2", "to 3: request_vote for term 2"]


def test_election_timeouts_are_randomized() -> None:
    """5.2: randomized timeouts keep split votes from repeating."""
    node = Node()
    drawn = {node.raft._SyncObj__generateRaftTimeout() for _ in range(100)}
    assert len(drawn) == 100
    assert all(TIMING.election_min <= timeout <= TIMING.election_max for timeout in drawn)


# -- 5.3 log replication ----------------------------------------------------------------------------------------------


def test_leader_log_is_append_only() -> None:
    """5.3, leader append-only: a leader appends, and neither overwrites nor deletes."""
    node = Node([1, 1]).lead()
    before = list(node.log[0:])
    node.raft.propose(b"\x01mine")
    node.hear(2, "next_node_idx", term=2, next_node_idx=1, reset=True, success=False)
    node.acknowledged(3, 4)
    assert node.log[: len(before)] == before
    with pytest.raises(Halt, match="two leaders in term 2"):
        node.append(3, 2, 1, 0, 1)


def test_append_requires_matching_previous_entry() -> None:
    """5.3, the consistency check: without an entry of that index and term the new ones are refused."""
    node = Node([1, 1])
    assert node.append(2, 2, 9, 1, 2) == ["to 2: do not have that, begin at 4 in term 2"]
    assert node.append(2, 2, 3, 2, 2) == ["to 2: do not have that, begin at 2 in term 2"]
    assert node.terms == [1, 1]
    assert node.append(2, 2, 3, 1, 2) == ["to 2: have up to 4 in term 2"]
    assert node.terms == [1, 1, 2]


def test_conflict_truncates_following_entries() -> None:
    """5.3: an entry that conflicts with a new one (same index, another term) is deleted with everything
    that follows.
    """
    node = Node([1, 2, 2, 2], term=2)
    assert node.append(3, 3, 2, 1, 3) == ["to 3: have up to 3 in term 3"]
    assert node.terms == [1, 3]


def test_repeated_append_keeps_matching_entries() -> None:
    """5.3 with figure 2: only a conflict deletes; entries that are there already are left alone with what
    follows them.
    """
    node = Node([1, 1, 1])
    node.append(2, 1, 1, 0, 1)
    node.append(2, 1, 1, 0)
    assert node.terms == [1, 1, 1]


def test_leader_backtracks_until_logs_match() -> None:
    """5.3: after a refusal the leader tries again further back, and then brings the follower's log up to its own."""
    node = Node([1, 1, 1]).lead()
    assert node.hear(2, "next_node_idx", term=2, next_node_idx=3, reset=True, success=False) == [
        "to 2: append term 2 after 2/1: 3/1 4/1 5/2"
    ]


def test_entry_commits_when_majority_has_synced() -> None:
    """5.3: an entry of the leader's term is committed once a majority of the servers has stored it."""
    node = Node(size=5).lead()
    node.raft.propose(b"\x01x")
    node.sync()
    node.tick()
    node.acknowledged(2, 3)
    assert node.raft.commit_index == 1
    node.acknowledged(3, 3)
    assert node.raft.commit_index == 3


def test_leader_counts_only_its_synced_entries() -> None:
    """5.3 and 10.2.1 of the thesis: the leader may send before it has written, if it counts itself only afterwards."""
    node = Node().lead()
    node.acknowledged(2, 2)
    node.raft.propose(b"\x01x")
    assert node.tick() == ["to 2: append term 2 after 2/2: 3/2"]
    node.acknowledged(2, 3)
    assert node.raft.commit_index == 2, "its own copy is not on disk"
    node.sync()
    node.tick()
    assert node.raft.commit_index == 3


def test_follower_commits_only_verified_entries() -> None:
    """5.3 with figure 2: the commit index of a follower is the leader's, but never beyond the last entry
    just verified.
    """
    node = Node()
    node.append(2, 1, 1, 0, 1, 1, 1, commit=3)
    assert node.raft.commit_index == 3
    node.append(2, 1, 2, 1, commit=4)
    assert node.raft.commit_index == 3
    node.append(2, 1, 4, 1, commit=9)
    assert node.raft.commit_index == 4


def test_entries_are_applied_once_in_order() -> None:
    """5.3 with figure 2: committed entries are applied in the order of the log."""
    node = Node()
    node.append(2, 1, 1, 0, 1, 1, 1, commit=3)
    assert [index for _, index, _ in node.raft.take_committed()] == [2, 3]
    node.append(2, 1, 1, 0, 1, 1, 1, commit=4)
    assert [index for _, index, _ in node.raft.take_committed()] == [4]
    assert node.raft.take_committed() == []


# -- 5.4 safety -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("last", "last_term", "granted"),
    [(4, 2, True), (5, 2, True), (2, 3, True), (3, 2, False), (9, 1, False)],
    ids=["the same", "longer", "newer though shorter", "shorter", "older though longer"],
)
def test_vote_requires_up_to_date_log(last: int, last_term: int, granted: bool) -> None:
    """5.4.1: a vote goes only to a log whose last term is newer, or the same with at least the same length."""
    assert Node([1, 2, 2], term=2).asked(2, 3, last, last_term) == (["to 2: my vote in term 3"] if granted else [])
    node = Node([1, 2, 2], term=2)
    said = node.hear(2, "pre_vote", term=3, last_log_index=last, last_log_term=last_term)
    assert said == [f"to 2: {'would' if granted else 'would not'} vote, my term is 2"]


def test_old_term_entries_are_not_committed_by_counting_replicas() -> None:
    """5.4.2, figure 8: only an entry of the leader's own term is committed by counting; earlier ones come with it."""
    node = Node([1, 1])
    node.raft._start_election()
    for peer in (2, 3):
        node.raft.receive(peer, {"type": "response_vote", "term": 2})
    node.tick()
    node.log.mark_synced(3)
    node.acknowledged(2, 3)
    node.acknowledged(3, 3)
    assert node.raft.commit_index == 1, "everybody has 2 and 3, and a later leader could still replace them"
    node.sync()
    node.acknowledged(2, 4)
    assert node.raft.commit_index == 4


def test_figure_8_old_term_entry_can_be_overwritten() -> None:
    """5.4.2, figure 8: an entry on a majority, of an old term, may still be lost; one that was answered may not."""
    world = World(5, seed=8)
    first = world.elect()
    reached, *others = [n for n in world.running if n != first]
    for n in others:
        world.sever(first, n)
    lonely = world.decide(first, wait=60.0)
    world.turn(first)
    world.deliver_all(first, reached)
    world.turn(reached)
    world.crash(first)
    world.crash(reached)
    world.until(lambda: world.leader in others)
    leader = world.leader
    assert leader is not None
    stands = world.decide(leader, Verdict.ABORT, lonely)
    world.until(lambda: world.answer(stands) is not None)
    world.cut.clear()
    for n in (first, reached):
        world.start(n)
    world.until(lambda: world.settled(world.running))
    assert {world.replica(n).ledger.state(lonely) for n in world.running} == {State.ABORTED}


def test_conflict_with_committed_entry_halts() -> None:
    """5.4.3, state machine safety: a message that contradicts what is committed is proof of a bug, and
    stops the node.
    """
    node = Node()
    node.append(2, 1, 1, 0, 1, 1, commit=3)
    with pytest.raises(Halt, match="contradicts the committed entry 3"):
        node.append(3, 2, 2, 1, 2)
    assert node.terms == [1, 1]


# -- 5.5, 7, 8 --------------------------------------------------------------------------------------------------------


def test_duplicate_requests_are_idempotent() -> None:
    """5.5: requests are idempotent, so that a repeated one does no harm."""
    node = Node()
    for _ in range(3):
        said = node.append(2, 1, 1, 0, 1, 1, commit=2)
        assert said in ([], ["to 2: have up to 3 in term 1"])
    assert (node.terms, node.raft.commit_index) == ([1, 1], 2)


def test_append_can_follow_snapshot() -> None:
    """7: a snapshot names its last entry by index and term, so that the consistency check of the next one
    still works.
    """
    node = Node([1, 1])
    node.raft.on_snapshot_installed(9, 4)
    assert node.append(2, 5, 9, 3, 5) == ["to 2: do not have that, begin at 10 in term 5"]
    assert node.append(2, 5, 9, 4, 5) == ["to 2: have up to 10 in term 5"]
    assert (node.log.first_index, node.terms) == (9, [5])


def test_leader_steps_down_after_newer_term_snapshot() -> None:
    """7, 5.1: what it appended then would be of an older term than the entry before, and make its log look
    less complete.
    """
    node = Node([1, 1]).lead()
    node.raft.on_snapshot_installed(9, 4)
    assert (node.raft.role, node.raft.term) == ("follower", 4)
    assert node.log.take_changes().hard_state == (4, None)


def test_follower_awaiting_snapshot_gets_heartbeats() -> None:
    """7: a leader that has discarded what a follower needs sends it a snapshot, and its heartbeats go on."""
    node = Node([1, 1, 1]).lead()
    node.log.deleteEntriesTo(2)
    said = node.hear(2, "next_node_idx", term=2, next_node_idx=2, reset=True, success=False)
    assert said == []
    assert node.tick(TIMING.heartbeat)[0] == "to 2: append term 2 after 3/1:"
    assert node.raft.behind == {2}


def test_new_leader_appends_no_op() -> None:
    """8: a leader commits an empty entry at the start of its term, to learn what is committed."""
    node = Node([1]).lead()
    data, index, term = node.log[-1]
    assert (data, index, term) == (engine.NO_OP, 3, 2)


def test_deposed_leader_cannot_serve_read() -> None:
    """8: a leader that was deposed unnoticed must not answer a read; a barrier goes through the log."""
    world = World(3, seed=8)
    deposed = world.elect()
    world.isolate(deposed)
    stale = world.barrier(deposed, wait=60.0)
    world.until(lambda: world.leader not in (None, deposed))
    leader = world.leader
    assert leader is not None
    txid = world.decide(leader)
    world.until(lambda: world.answer(txid) is not None)
    assert stale.answer is None
    world.heal()
    world.until(lambda: stale.answer is not None)
    assert world.replica(deposed).ledger.state(txid) is State.COMMITTED
