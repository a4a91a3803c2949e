"""The health of a node's disk, peers and leader."""

import asyncio
from collections import deque
from typing import Any, Final, NamedTuple

from raftcoord.consensus.host import Host
from raftcoord.consensus.identity import Identities, MemberAddresses
from raftcoord.consensus.inbox import Inbox
from raftcoord.consensus.peers import Peers
from raftcoord.core.releases import NodeRelease
from raftcoord.core.tables.members import Member
from raftcoord.storage.node_db import NodeDb
from raftcoord.types import NodeName

_RECENT_S: Final = 60.0
"""How long an election counts as recent (s)."""

_RECENT_ELECTIONS_MAX: Final = 1_000


class RaftStatus(NamedTuple):
    """A node's Raft state, for ``raftcoord status``.

    ``role`` is leader, follower or candidate for a voter, and otherwise waiting, learner or removed (identity.py).
    ``leader`` is the currently reachable leader, or None. ``log_first`` and ``log_last`` are the bounds of the local
    log, including uncommitted entries.
    """

    role: str
    leader: NodeName | None
    term: int
    commit_index: int
    applied_index: int
    log_first: int
    log_last: int


class ConsensusStatus:
    """Reports the state of the host's group and of the peer connections, without changing them."""

    def __init__(self, host: Host, inbox: Inbox, peers: Peers, identities: Identities, db: NodeDb) -> None:
        self._loop = asyncio.get_running_loop()
        self._host = host
        self._inbox = inbox
        self._peers = peers
        self._identities = identities
        self._db = db
        self._recorded_term = 0
        self._terms_began_at = deque[float](maxlen=_RECENT_ELECTIONS_MAX)

    @property
    def is_corrupt(self) -> bool:
        """Whether this node has found damage in its node.db since it started."""
        return self._db.is_corrupt

    @property
    def leader(self) -> NodeName | None:
        """The leader's name if it is this node or is connected, otherwise None.

        A stalled node has no leader while another node leads, so that it refuses submits and its clients go there.
        If no other node leads, a refused submit would only lose the time for its votes.
        """
        if self._is_stalled and self._inbox.has_other_leader():
            return None
        leader = self._host.group.reachable_leader
        return None if leader is None else self._peers.name_of(leader)

    @property
    def disk_hang_s(self) -> float:
        """How long the current write has been hanging (s), or 0."""
        return self._host.hang_s

    @property
    def sync_s(self) -> float:
        """The shorter of the last two syncs (s). One slow sync does not show that a disk is slow."""
        return min(self._host.group.recent_syncs_s)

    def record_term(self, term: int) -> None:
        """Count an election if ``term`` differs from the last recorded term."""
        if term != self._recorded_term:
            self._recorded_term = term
            self._terms_began_at.append(self._loop.time())

    @property
    def recent_elections(self) -> int:
        """How often this node's term has changed in the last minute."""
        since = self._loop.time() - _RECENT_S
        return sum(began_at > since for began_at in self._terms_began_at)

    @property
    def _is_stalled(self) -> bool:
        """Whether the group cannot step, while other voters may have elected a new leader."""
        return self._host.hang_s > 0 and self._host.group.has_other_voters

    def position(self) -> RaftStatus:
        """Return this node's current Raft state."""
        group = self._host.group
        return RaftStatus(
            self._role,
            self.leader,  # a client begins no transaction without it, so it must agree with the rule for submits
            group.raft.term,
            group.raft.commit_index,
            group.applied_index,
            group.log.first_index,
            group.log.last_index,
        )

    @property
    def _role(self) -> str:
        group = self._host.group
        if not group.raft.admitted:
            return "waiting"
        if self._peers.rejected_by and not self._peers.reachable_ids:
            return "removed"
        if not group.raft.is_voter and group.members is not None:
            return "learner" if group.raft.is_member else "removed"
        return "follower" if self._is_stalled else group.raft.role

    @property
    def is_config_outdated(self) -> bool:
        """Whether a membership change has made the node list in cluster.yaml out of date."""
        return self._identities.is_config_outdated

    def addresses_of(self, member: Member) -> MemberAddresses:
        """Return the current addresses of a member, as far as they are known here."""
        return self._identities.addresses_of(member)

    def peers_status(self) -> dict[NodeName, dict[str, Any]]:
        """Return each peer's status, with these keys:

        - ``up``: whether the peer is connected; ``why`` has the reason if it is not.
        - ``match``: its last replicated log index (leader only).
        - ``voter``: whether it counts towards a majority.
        - ``awaited``: whether this node must connect to it before participating.
        - ``expelled``: whether it rejects this node as a non-member.
        - ``refused``: the hex identity last rejected under its name, or "".
        """
        raft, members = self._host.group.raft, self._host.group.members
        awaited, rejected_by = self._identities.waiting_for, self._peers.rejected_by
        told: dict[NodeName, dict[str, Any]] = {}
        for name, why in self._peers.link_errors().items():
            member = None if members is None else members.find_by_name(name)
            rejected = self._identities.find_rejected(name)
            told[name] = {
                "up": not why,
                "why": why,
                "match": raft.match_index(member.id) if raft.is_leader and member is not None else None,
                "voter": member is not None and member.voter,
                "awaited": name in awaited,
                "expelled": name in rejected_by,
                "refused": "" if rejected is None else rejected.identity,
            }
        return told

    def releases(self) -> dict[NodeName, NodeRelease | None]:
        """Return each peer's release, or None if it has not reported one since this node started."""
        latest = self._host.group.members
        members = () if latest is None else latest.members
        own = self._identities.own
        return {each.name: self._peers.release_of(each.identity) for each in members if each.identity != own}

    def clock_offsets(self) -> dict[NodeName, int | None]:
        """Return how far each other voter's clock is ahead of ours (ms).

        The value is None if the clock was not measured within the last election timeout.
        """
        members, heard, own = self._host.group.members, self._peers.clock_offsets(), self._identities.name
        voters = [] if members is None else [member.name for member in members.members if member.voter]
        # Include voters that this node cannot dial: they have no measurement.
        return {name: heard.get(name) for name in voters if name != own}
