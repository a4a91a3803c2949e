"""The leader and the voters, as the nodes report them.

A node names the leader in its answer to a client's hello. If that hello has ``FOLLOWS``, the node also notifies the
client of changes:

    hello          {"leading": [leader, term, is_full], ...}
    notification   "leading" [leader, term, is_full]

Nodes of earlier releases send neither.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

LEADER: Final = "leader"

LEADING: Final = "leading"
"""The key in a node's hello, and the name of the notification."""

FOLLOWS: Final = "follows"
"""The key in a client's hello that asks for notifications."""


class Leader(NamedTuple):
    """The leader's name and its term."""

    name: str
    term: int


class Hint(NamedTuple):
    """The leader as a node reports it to clients. ``leader`` None: unknown; ``is_full``: this node leads, but has no
    room for clients.
    """

    leader: Leader | None
    is_full: bool = False

    def write(self) -> list[Any]:
        name, term = self.leader or ("", 0)
        return [name, term, self.is_full]


def read_hint(said: object) -> Hint | None:
    """The inverse of ``write``; None for other values, which clients ignore."""
    match said:
        case [str(name), int(term), bool(is_full), *_]:
            return Hint(Leader(name, term) if name else None, is_full)
    return None


def leader_among(said: Mapping[str, Any]) -> Leader | None:
    """The node that reports that it leads. If several do, because one is cut off, it is the one with the latest term.

    ``said``: node name -> its NodeStatus, or the error instead.
    """
    leaders = [
        Leader(name, status["term"])
        for name, status in said.items()
        if isinstance(status, dict) and status.get("role") == LEADER
    ]
    return max(leaders, key=lambda leader: leader.term, default=None)


def not_voting(told: Mapping[str, Any]) -> dict[str, str]:
    """Node name -> why it does not vote, for each node that answers. ``told``: node name -> its NodeStatus, or the
    error instead.
    """
    found, members = waiting(told), _members(told)
    for name, said in told.items():
        if isinstance(said, dict) and members and name not in found and not members.get(name):
            found[name] = "is catching up and does not vote yet" if name in members else "is not a member"
    return found


def voters(told: Mapping[str, Any]) -> list[str]:
    """The voting members, whether they answer or not. If no node knows the members: all nodes in ``told``."""
    members = _members(told)
    return [name for name, votes in members.items() if votes] if members else list(told)


def _members(told: Mapping[str, Any]) -> dict[str, bool]:
    """Member name -> whether it votes, from the newest set that a node knows."""
    sets = (said for said in told.values() if isinstance(said, dict) and said.get("members"))
    newest = max(sets, key=lambda said: said["epoch"], default=None)
    return {} if newest is None else {member["name"]: member["voter"] for member in newest["members"]}


def waiting(told: Mapping[str, Any]) -> dict[str, str]:
    """Node name -> why it does not take part yet."""
    found = {}
    for name, said in told.items():
        links = said["peers"] if isinstance(said, dict) else {}
        awaited = [peer for peer, link in links.items() if link.get("awaited")]
        whys = [why for link in links.values() if "raftcoord node" in (why := link.get("why", ""))]
        if awaited:
            found[name] = whys[0] if whys else f"takes no part before it has met {', '.join(awaited)}"
    return found
