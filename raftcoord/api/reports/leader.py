"""Finds the leader and the voters from the nodes' reports.

A node names the leader in its answer to a client's hello. If that hello has ``SUBSCRIBE_KEY``, the node also notifies
the client of changes:

    hello          {"leading": [leader, term, is_full], ...}
    notification   "leading" [leader, term, is_full]

The name is "" while the node has no leader.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from raftcoord.errors import NO_LEDGER_ADVICE

LEADER: Final = "leader"

LEADER_HINT_KEY: Final = "leading"
"""The notification name, which is also the corresponding key in a node's hello."""

SUBSCRIBE_KEY: Final = "follows"
"""The key in a client's hello that subscribes to leader notifications."""


class Leader(NamedTuple):
    """The leader's name and its term."""

    name: str
    term: int


class LeaderHint(NamedTuple):
    """A leader hint sent to clients.

    ``leader`` is None if the leader is unknown. ``is_full`` means that the sender is the leader and is overloaded.
    """

    leader: Leader | None
    is_full: bool = False

    def encode(self) -> list[Any]:
        name, term = self.leader or ("", 0)
        return [name, term, self.is_full]


def read_hint(value: object) -> LeaderHint | None:
    """Decode the result of ``LeaderHint.encode``. Return None for malformed values, which clients ignore."""
    match value:
        case [str(name), int(term), bool(is_full), *_]:
            return LeaderHint(Leader(name, term) if name else None, is_full)
    return None


def find_leader(statuses: Mapping[str, Any]) -> Leader | None:
    """Return the leader, given each node's NodeStatus or error.

    If several nodes claim leadership during a partition, the highest term wins.
    """
    leaders = [
        Leader(name, status["term"])
        for name, status in statuses.items()
        if isinstance(status, dict) and status.get("role") == LEADER
    ]
    return max(leaders, key=lambda leader: leader.term, default=None)


def get_current_leader(status: Mapping[str, Any]) -> str | None:
    """Return the leader that a node reports, or None if that may be out of date because the node's disk hangs.

    Only a cluster's sole voter keeps the role of leader during a hang, and no other node can have replaced it.
    """
    is_outdated = status.get("disk_hang_s") and status.get("role") != LEADER
    return None if is_outdated else status.get("leader")


def find_unreachable_leader(statuses: Mapping[str, Any]) -> str | None:
    """Return the name of a node that has not responded, although a responding node follows it."""
    followed = (get_current_leader(status) for status in statuses.values() if isinstance(status, dict))
    return next((name for name in followed if name and not isinstance(statuses.get(name), dict)), None)


def find_non_voting_nodes(statuses: Mapping[str, Any]) -> dict[str, str]:
    """Return the reachable nodes that cannot vote, as a mapping from name to reason.

    ``statuses`` holds each node's NodeStatus or error.
    """
    found, members = find_waiting_nodes(statuses), _latest_membership(statuses)
    for name, status in statuses.items():
        if isinstance(status, dict) and members and name not in found and not members.get(name):
            found[name] = "is catching up and does not vote yet" if name in members else "is not a member"
    return found


def find_voters(statuses: Mapping[str, Any]) -> list[str]:
    """Return the voting members, including unreachable ones. If no node reports the membership, return all nodes."""
    members = _latest_membership(statuses)
    return [name for name, votes in members.items() if votes] if members else list(statuses)


def _latest_membership(statuses: Mapping[str, Any]) -> dict[str, bool]:
    """Return a mapping from each member's name to whether it is a voter.

    If the nodes disagree, the membership with the highest epoch is used.
    """
    sets = (status for status in statuses.values() if isinstance(status, dict) and status.get("members"))
    newest = max(sets, key=lambda status: status["epoch"], default=None)
    return {} if newest is None else {member["name"]: member["voter"] for member in newest["members"]}


def find_waiting_nodes(statuses: Mapping[str, Any]) -> dict[str, str]:
    """Return the nodes that are still waiting for their peers, as a mapping from name to reason."""
    found = {}
    for name, status in statuses.items():
        links = status["peers"] if isinstance(status, dict) else {}
        awaited = [peer for peer, link in links.items() if link.get("awaited")]
        whys = [why for link in links.values() if "raftcoord node" in (why := link.get("why", ""))]
        if isinstance(status, dict) and status.get("awaits_founding"):
            found[name] = whys[0] if whys else NO_LEDGER_ADVICE
        elif awaited:
            found[name] = whys[0] if whys else f"takes no part before it has met {', '.join(awaited)}"
    return found
