"""The special cases of elections, commits and snapshots, each on both sides of its boundary, on a single engine."""

import random

import pytest

from raftcoord.consensus.engine import MEMBERS, REGULAR, CurrentMembers, StoredLog
from raftcoord.consensus.pysyncobj.patches import PatchedRaft
from raftcoord.limits import NodeBounds
from raftcoord.storage.records import Entry
from raftcoord.types import NodeName
from tests.consensus.world import ANCHOR, TIMING, founding, identity

TERM = 5
NOW = 10.0
FOUR = founding(5).without_member(NodeName("n5"))
VOTER = CurrentMembers(founding(3), 2)
REMOVED = CurrentMembers(FOUR.without_member(NodeName("n1")), 2)
WITH_LEARNER = CurrentMembers(founding(3).with_learner(NodeName("n4"), identity(4), "", ""), 2)

MAJORITIES = pytest.mark.parametrize(
    ("members", "too_few"),
    [
        pytest.param(REMOVED, [2], id="removed node"),
        pytest.param(WITH_LEARNER, [4], id="learner"),
        pytest.param(VOTER, [9], id="non-member"),
        pytest.param(CurrentMembers(FOUR, 2), [2, 2], id="duplicate"),
    ],
)
"""Replies that leave node 1 one short of a majority. Node 3 completes it."""


def make_timed_out_node(members: CurrentMembers = VOTER, committed: int = 1) -> PatchedRaft:
    """Return node 1 after its election timeout. Its last entry, at index 2, holds ``members``."""
    stored = StoredLog([ANCHOR, Entry(MEMBERS, 2, TERM)], TERM, 2, committed)
    raft = PatchedRaft(identity(1), stored, TIMING, random.Random(1), 0.0, NodeBounds())
    raft.set_members(CurrentMembers(FOUR, 1))
    raft.set_members(members)
    for node in (2, 3, 4):
        raft.on_connected(node, 0.0)
    raft.tick(NOW)
    return raft


def grant_pre_votes(raft: PatchedRaft, *nodes: int) -> None:
    for node in nodes:
        raft.receive(node, {"type": "pre_vote_reply", "term": TERM, "asked": TERM + 1, "granted": True}, NOW)


def grant_votes(raft: PatchedRaft, *nodes: int, term: int = TERM + 1, now: float = NOW) -> None:
    for node in nodes:
        raft.receive(node, {"type": "response_vote", "term": term}, now)


def acknowledge(raft: PatchedRaft, index: int, *nodes: int) -> None:
    message = {"type": "next_node_idx", "term": raft.term, "next_node_idx": index + 1, "reset": False, "success": True}
    for node in nodes:
        raft.receive(node, message, NOW)
    raft.tick(NOW)


def append(raft: PatchedRaft, term: int) -> None:
    last = raft.log.last_index
    message = {"type": "append_entries", "term": term, "commit_index": 1, "entries": [Entry(REGULAR, last + 1, term)]}
    raft.receive(2, {**message, "prevLogIdx": last, "prevLogTerm": raft.log.term_at(last)}, NOW)


def make_leader(members: CurrentMembers) -> PatchedRaft:
    """Return node 1 as the leader. It has synced the first entry of its term, at index 3."""
    raft = make_timed_out_node(members)
    grant_pre_votes(raft, 2, 3)
    grant_votes(raft, 2, 3)
    raft.step(NOW, ())
    raft.on_synced(3)
    return raft


@MAJORITIES
def test_election_needs_majority_of_current_voters(members: CurrentMembers, too_few: list[int]) -> None:
    raft = make_timed_out_node(members)
    grant_pre_votes(raft, *too_few)
    assert raft.term == TERM
    grant_pre_votes(raft, 3)
    grant_votes(raft, *too_few)
    assert (raft.role, raft.term) == ("candidate", TERM + 1)
    grant_votes(raft, 3)
    assert raft.is_leader


@MAJORITIES
def test_commit_needs_majority_of_current_voters(members: CurrentMembers, too_few: list[int]) -> None:
    raft = make_leader(members)
    acknowledge(raft, 3, *too_few)
    assert (raft.commit_index, raft.is_leader) == (1, True)
    acknowledge(raft, 3, 3)
    assert (raft.commit_index, raft.is_leader) == (3, members is not REMOVED)


def test_old_term_entry_commits_only_with_current_one() -> None:
    raft = make_leader(VOTER)
    acknowledge(raft, 2, 2, 3)
    assert raft.commit_index == 1
    acknowledge(raft, 3, 2)
    assert raft.commit_index == 3


def test_removed_node_campaigns_until_removal_commits() -> None:
    assert make_timed_out_node(REMOVED, committed=1).take_messages()
    assert not make_timed_out_node(REMOVED, committed=2).take_messages()


def test_node_does_not_campaign_if_membership_was_reported_by_peer() -> None:
    assert make_timed_out_node(VOTER).take_messages()
    assert not make_timed_out_node(VOTER._replace(from_peer=True)).take_messages()


@pytest.mark.parametrize(("term", "wins"), [(TERM, False), (TERM + 1, True), (TERM + 2, False)])
def test_late_vote_counts_only_in_its_term(term: int, wins: bool) -> None:
    raft = make_timed_out_node()
    grant_pre_votes(raft, 2)
    raft.tick(2 * NOW)
    grant_votes(raft, 2, term=term, now=2 * NOW)
    assert raft.is_leader is wins


@pytest.mark.parametrize(("timeouts", "granted"), [(0.99, False), (1.01, True)])
def test_heartbeat_blocks_votes_for_election_timeout(timeouts: float, granted: bool) -> None:
    raft = make_timed_out_node()
    append(raft, TERM)
    request, now = {"term": TERM + 1, "last_log_term": TERM, "last_log_index": 3}, NOW + timeouts * TIMING.election_min
    raft.receive(3, {"type": "pre_vote", **request}, now)
    assert raft.take_messages()[-1][1]["granted"] is granted
    raft.receive(3, {"type": "request_vote", **request}, now)
    assert (raft.term, raft.vote) == ((TERM + 1, 3) if granted else (TERM, 2))


@pytest.mark.parametrize(("term", "expected"), [(TERM - 1, (TERM, 2)), (TERM, (TERM, 2)), (TERM + 1, (TERM + 1, None))])
def test_snapshot_of_newer_term_raises_term(term: int, expected: tuple[int, int | None]) -> None:
    raft = make_timed_out_node()
    raft.on_snapshot_installed(10, term)
    assert (raft.term, raft.vote) == expected
    append(raft, raft.term - 1)
    assert raft.log.last_index == 10
    append(raft, raft.term)
    assert raft.log.last_index == 11
