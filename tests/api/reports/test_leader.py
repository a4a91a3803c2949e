"""Which nodes count for a majority."""

from typing import Any

from raftcoord import Unavailable
from raftcoord.api.reports.leader import find_non_voting_nodes, find_voters


def node(members: dict[str, bool], epoch: int = 1, **awaits: str) -> dict[str, Any]:
    """Build a node status. ``members`` holds the voter flags, and ``awaits`` maps uncontacted peers to reasons."""
    shown = [{"name": name, "voter": votes} for name, votes in members.items()]
    return {
        "epoch": epoch,
        "members": shown,
        "peers": {name: {"awaited": True, "why": why} for name, why in awaits.items()},
    }


def test_learner_removed_and_wiped_nodes_do_not_vote() -> None:
    members = {"n1": True, "n2": True, "n3": True, "n4": False}
    told = {
        "n1": node(members, epoch=2),
        "n2": Unavailable("connection refused"),
        "n3": node({}, epoch=0, n1="n3 was wiped: `raftcoord node replace n3`"),
        "n4": node(members, epoch=2),
        "n5": node({**members, "n5": True}, epoch=1),
    }
    assert find_non_voting_nodes(told) == {
        "n3": "n3 was wiped: `raftcoord node replace n3`",
        "n4": "is catching up and does not vote yet",
        "n5": "is not a member",
    }
    assert find_voters(told) == ["n1", "n2", "n3"], "n2 still counts for the majority"


def test_all_nodes_count_as_voters_before_bootstrap() -> None:
    told = {"n1": node({}, n2="connection refused"), "n2": Unavailable("connection refused")}
    assert find_non_voting_nodes(told) == {"n1": "takes no part before it has met n2"}
    assert find_voters(told) == ["n1", "n2"]
