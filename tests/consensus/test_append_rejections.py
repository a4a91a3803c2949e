"""How a leader finds where a follower's log agrees with its own, when messages in flight are refused one by one."""

from typing import Any

from tests.consensus.single_node import make_follower
from tests.consensus.world import TIMING, ManualClockEngine


def make_leader(*terms: int, term: int) -> ManualClockEngine:
    """Return the leader of three in ``term`` whose log has an entry of each of these terms, from index 2 on."""
    node = make_follower(*[(b"\x00x", index, at) for index, at in enumerate(terms, 2)], term=term - 1)
    node.on_connected(2)
    node._start_election()
    node.receive(2, {"type": "response_vote", "term": term})
    assert node.is_leader
    node.tick()
    node.take_messages()
    return node


def refusal(following: int, term: int) -> dict[str, Any]:
    return {"type": "next_node_idx", "term": term, "next_node_idx": following, "reset": True, "success": False}


def sent_to(node: ManualClockEngine, peer: int) -> list[int]:
    """Return the prevLogIdx of each batch of entries sent to the peer."""
    node.tick()
    return [message["prevLogIdx"] for to, message in node.take_messages() if to == peer]


def test_later_rejection_does_not_undo_backtracking() -> None:
    """Found by the simulator: each round ended where it had begun, and the follower never caught up."""
    leader = make_leader(1, 1, 1, 1, term=3)
    for following in (
        3,
        5,
        5,
        5,
    ):  # the first is refused for a conflict, those behind it because they have nothing before them
        leader.receive(2, refusal(following, 3))
    assert min(sent_to(leader, 2)) == 2


def test_rejection_never_advances_next_index() -> None:
    """Found by the simulator: nextIndex oscillated indefinitely where a snapshot was needed."""
    leader = make_leader(1, 1, 1, 1, term=3)
    leader.log.deleteEntriesTo(2)
    first = leader.log.first_index
    for following in (first, first + 1, first + 1):
        leader.receive(2, refusal(following, 3))
    leader.now += TIMING.heartbeat
    assert sent_to(leader, 2) == [first]
    assert leader.behind == {2}


def test_replication_resumes_after_installed_snapshot() -> None:
    follower = make_follower((b"\x00x", 2, 1), term=3)
    follower.on_connected(2)
    follower.on_snapshot_installed(9, 1)
    before_the_copy = {"prevLogIdx": 4, "prevLogTerm": 1, "commit_index": 9, "entries": []}
    follower.receive(2, {"type": "append_entries", "term": 3, **before_the_copy})
    ((_, answer),) = follower.take_messages()
    assert (answer["success"], answer["reset"], answer["next_node_idx"]) == (True, False, 10)


def test_replaced_entries_are_not_acked_to_old_leader() -> None:
    """Messages from both leaders arrive before the sync that releases the acknowledgements."""
    follower = make_follower((b"\x00x", 2, 1), term=3)
    after = {"prevLogIdx": 2, "prevLogTerm": 1, "commit_index": 2}
    for leader, term in ((2, 3), (3, 4)):
        follower.on_connected(leader)
        follower.receive(leader, {"type": "append_entries", "term": term, **after, "entries": [(b"\x00y", 3, term)]})
    _, _, after_sync = follower.step(follower.now, ())
    assert [(to, message["term"]) for to, message in after_sync if message["type"] == "next_node_idx"] == [(3, 4)]
