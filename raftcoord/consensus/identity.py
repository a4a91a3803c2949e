"""The identities of nodes, and how a node becomes a member: by founding the cluster with the others, or by joining it.

Theory of operation. A vote or an acknowledgement is only worth something while the node remembers it. Each node.db
therefore gets a random identity when it is created, and a node that has lost its node.db has a new identity (hazard
H16). Members are identities with ids (core/tables/members.py), so a node that lost its data is not a member until it is
added as a new one.

Before a node knows the members, it has only cluster.yaml:

    first contact   The node stores a peer's identity, if it has none under that name, in a synced commit. Only then
                    does it use anything else from that peer, or tell the peer that it knows it.
    rejected        A peer whose name has another identity here, or whose cluster.yaml names other nodes.
    founding        The node has met every other node in its cluster.yaml: each had the other's identity on disk and
                    said so. Then it creates the founding set of members by itself, and takes part.
    joining         A peer reports a later set than the founding one, with this node's identity in it. If this node is a
                    voter in it, the set must also be later than the confirmed one.

Why two founding memberships never elect two leaders. A node uses its founding membership only after all nodes in it
have met this node, with the same names. So all nodes that take part in the founding have the same names and ids,
whatever their files say. A node that is wiped before it met all others never took part. A node that is wiped later is
rejected by all others, because they have its former identity on disk. Until the first leader has replicated its set
(epoch 2), nodes can disagree about identities, and two successive leaders could do so. So a voter of the confirmed set
takes part only when it has met all others itself, and a later membership is created only when the confirmed one is
committed.

Why ``--no-founding`` prevents a second ledger. A node that is held stores no identity, so no node can meet it, and a
founding needs all nodes. A stored identity therefore shows that the node was released, and it is not held again after a
restart: the others may have founded the cluster with it. Joining does not use stored identities.

Why joining is safe. A set that another node reports may not be committed. So the new node answers vote requests and
accepts entries, but does not start an election before its own log contains the members. It begins as a learner, so it
counts for no majority before a leader has seen that it has all entries.

Once a node knows the members, it identifies a peer by its identity, in the latest membership of its own log or in the
latest membership that a member has reported. It rejects others. It remembers nodes that are not in its log, rejected or
not, so that they can be added or can replace a member (membership.py): the set with their identity may never have been
committed.

This module has no I/O. The caller stores ``unsaved`` in a synced commit of its own.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from raftcoord import limits
from raftcoord.config import Address
from raftcoord.core.tables.members import Member, Members, from_list, make_initial_members, to_list
from raftcoord.errors import NO_LEDGER_ADVICE, ConfigError, NoMember
from raftcoord.storage.node_db import StoredState
from raftcoord.types import NodeName, is_identity, validate_name

NON_MEMBER_TTL_S: Final = 5.0
"""How long a disconnected non-member still counts as present (s). A running node redials within a second."""

CONFIRMED_EPOCH: Final = 2
"""The epoch at which the first leader confirms the founding members."""


class ConfiguredNode(NamedTuple):
    """A node that is listed in cluster.yaml, with its addresses.

    ``id`` is the id that the node gets if a new cluster is created from this file.
    """

    id: int
    peer: str
    client: str


class NonMember(NamedTuple):
    """The identity and reported addresses of a node that the local log does not list as a member."""

    identity: str
    peer: str
    client: str


class MemberAddresses(NamedTuple):
    """The addresses of a member. ``is_confirmed`` is true if it has reported them since this node started."""

    peer: str
    client: str
    is_confirmed: bool


class Introduction(NamedTuple):
    """The details that a node sends about itself in a hello.

    ``knows`` is the identity that the sender has stored for the receiver, or "".
    """

    name: NodeName
    identity: str
    knows: str
    names: tuple[str, ...]
    members: Members | None
    peer: str
    client: str


def parse_introduction(details: Mapping[str, Any]) -> Introduction:
    """Return the introduction in a hello. Raises ConfigError if a field is missing or malformed."""
    name, identity, knows = (details.get(key) for key in ("node", "identity", "knows"))
    names, addresses, rows = (details.get(key) for key in ("nodes", "addresses", "members"))
    checked = NodeName(validate_name(name, "node"))
    members = None if rows is None else from_list(rows)
    if (
        not is_identity(identity)
        or not isinstance(knows, str)
        or not _is_string_list(names, limits.MEMBERS_MAX, limits.NAME_LENGTH_MAX)
        or not _is_string_list(addresses, 2, limits.ADDRESS_LENGTH_MAX)
        or len(addresses) != 2  # type: ignore[arg-type]
        or (rows is not None and members is None)
    ):
        raise ConfigError(
            f"node {checked} did not send its identity and the members in a form that this release knows; run the same "
            "raftcoord release on every node"
        )
    peer, client = (str(Address.parse(each)) for each in addresses)  # type: ignore[union-attr]
    return Introduction(checked, identity, knows, tuple(names), members, peer, client)  # type: ignore[arg-type]


def _is_string_list(value: object, most: int, length: int) -> bool:
    return (
        isinstance(value, list | tuple)
        and len(value) <= most
        and all(isinstance(each, str) and len(each) <= length for each in value)
    )


def find_legacy_data_conflict(stored: StoredState, own: NodeName, file: Iterable[NodeName]) -> str:
    """Return an error message if cluster.yaml conflicts with data that has no stored membership, otherwise "".

    The members of such data are inferred from the stored peers. ``file`` lists the nodes in
    cluster.yaml, which must be exactly these members. With another set of nodes, a majority could form that lacks
    acknowledged entries.
    """
    took_part = stored.term > 0 or stored.applied_term > 0 or stored.log[-1].term > 0
    then = {own, *stored.peers, *stored.enrolled}
    if stored.members is not None or stored.joined is not None or not took_part or then == set(file):
        return ""
    return (
        f"cluster.yaml names the nodes {', '.join(sorted(file))}, and the data of node {own} has no member list, "
        f"but was written when the nodes were {', '.join(sorted(then))}; nothing was changed: start every node with "
        "exactly these in its file, and change them afterwards, with `raftcoord node add`, `node remove` and "
        "`node replace`"
    )


class Identities:
    """Tracks the identities of this node and its peers, and decides which peers are accepted as members.

    Args:
        own: This node's identity (32 hex digits).
        name: This node's name.
        file: The nodes in cluster.yaml, including this one.
        known: The identities stored in node.db.
        members: The latest membership in the log, else the one that the node joined with, else None.
        joined: The membership that the node joined with, regardless of later log entries.
        on_change: Called when there is data to store, or a new peer was met.
        may_found: False if the cluster is known to exist, so that wiped nodes do not found a second one.
        is_held: True if the node must not take part in a founding before ``allow_founding`` is called.
    """

    def __init__(
        self,
        own: str,
        name: NodeName,
        file: Mapping[NodeName, ConfiguredNode],
        known: Mapping[str, str],
        members: Members | None,
        joined: Members | None = None,
        *,
        on_change: Callable[[], None],
        now: Callable[[], float] = lambda: 0.0,
        may_found: bool = True,
        is_held: bool = False,
    ) -> None:
        self._is_held = is_held and not known
        self._may_found: Final = may_found
        self.own: Final = own
        self.name: Final = name
        self._file: Final = dict(file)
        self._others: Final = frozenset(file) - {name}
        self._known = {other: known[other] for other in sorted(self._others) if other in known}
        self._unsaved: dict[NodeName, str] = {}
        self._non_members: dict[NodeName, tuple[float, NonMember]] = {}
        self.advertised: Mapping[str, MemberAddresses] = {}
        """The addresses in each member's latest hello, keyed by identity. A change replaces the whole mapping."""
        self._now = now
        self._met: set[NodeName] = set()
        self._on_change = on_change
        self.members = members
        """The latest membership in the log, or None before the founding."""
        self.applied: Members | None = None
        """The latest membership that is applied here."""
        self.reported: Members | None = None
        """A membership newer than ``members``, reported by a peer or truncated from the log."""
        self._record_if_newer(joined)

    # -- taking part ----------------------------------------------------------------------------------------------

    @property
    def waiting_for(self) -> list[NodeName]:
        """The peers with which this node must still exchange identities before it can found the cluster."""
        return [] if self.members is not None else sorted(self._others - self._met)

    @property
    def is_held(self) -> bool:
        """Whether this node has no data, and takes part in a founding only after ``allow_founding``."""
        return self._is_held and self.members is None and self.reported is None

    def allow_founding(self) -> None:
        """Let this node take part in a founding."""
        self._is_held = False
        self._on_change()

    @property
    def founding_members(self) -> Members | None:
        """The initial membership, if this node may create it now. Raises ConfigError if there are too many nodes."""
        if self.members is not None or self._is_held or self._met < self._others or self._unsaved:
            return None
        all_known = {**self._known, self.name: self.own}
        return make_initial_members(
            {name: (place.id, all_known[name], place.peer, place.client) for name, place in self._file.items()}
        )

    @property
    def invitation(self) -> Members | None:
        """The peer-reported membership that this node must store in order to join, or None."""
        return self.reported if self.members is None else None

    @property
    def has_pending_changes(self) -> bool:
        """Whether there is data to store, or this node can now found the cluster."""
        can_found = self.members is None and not self._is_held and not self.waiting_for
        return bool(self._unsaved) or self.invitation is not None or can_found

    @property
    def config_conflict(self) -> str:
        """An error message if cluster.yaml was edited to change the members, otherwise "".

        The node does not start with such a conflict.
        """
        newest = self.reported or self.members
        if newest is None or set(newest.names) == set(self._file) or self.is_config_outdated:
            return ""
        return (
            f"cluster.yaml names the nodes {', '.join(sorted(self._file))}, and the members of this cluster are "
            f"{', '.join(newest.names)} (epoch {newest.epoch}, stored in this node's data directory). The file does "
            "not change who the members are: write these names into it; to change them, use `raftcoord node add`, "
            "`node remove` and `node replace` while the cluster runs"
        )

    @property
    def is_config_outdated(self) -> bool:
        """Whether a membership change has made the node list in cluster.yaml out of date.

        An outdated list is used only to look up the addresses of nodes.
        """
        newest = self.reported or self.members
        names = tuple(sorted(self._file))
        return newest is not None and names != newest.names and bool(newest.past)

    def set_members(self, members: Members, applied: Members | None = None) -> None:
        """Record ``members`` as the latest membership in the local log.

        While this node is catching up, the cluster may already have a newer membership.

        ``applied`` is the latest membership that this node has applied. It keeps a node that is being removed connected
        until the removal is committed. That node may be the leader, which needs acknowledgements to commit its own
        removal.
        """
        before, reported = self.members, self.reported
        self.members, self.reported, self.applied = members, None, applied
        for later in (before, reported):
            self._record_if_newer(later)
        for name, (_, non_member) in tuple(self._non_members.items()):
            if members.find_by_identity(non_member.identity) is not None:
                del self._non_members[name]

    def _record_if_newer(self, members: Members | None) -> None:
        newest = self.reported or self.members
        if members is not None and (newest is None or members.epoch > newest.epoch):
            self.reported = members

    def mark_confirmed(self, name: NodeName) -> None:
        """Record that this node and ``name`` have confirmed storing each other's identity."""
        if name not in self._met:
            self._met.add(name)
            self._on_change()

    # -- identities -----------------------------------------------------------------------------------------------

    def build_introduction(self, to: NodeName, identity: str = "") -> dict[str, Any]:
        """Return the fields of a hello to the peer ``to``.

        ``identity`` is the peer's identity, if it has sent its hello already.
        """
        names = self._file if self.members is None else self.members.names
        place = self._file[self.name]
        return {
            "node": self.name,
            "identity": self.own,
            "knows": self.stored_identity(to, identity),
            "nodes": sorted(names),
            "members": None if self.members is None else to_list(self.members),
            "addresses": [place.peer, place.client],
        }

    @property
    def peer_addresses(self) -> dict[NodeName, str]:
        """Each other node's peer address, from cluster.yaml if it is listed there, otherwise from ``addresses_of``."""
        if self.members is None:
            return {name: place.peer for name, place in self._file.items() if name != self.name}
        return {
            member.name: self._file[member.name].peer if member.name in self._file else self.addresses_of(member).peer
            for member in self._iter_members()
            if member.name != self.name
        }

    def addresses_of(self, member: Member) -> MemberAddresses:
        """Return a member's addresses.

        The sources, in order of preference, are its latest hello, cluster.yaml and its membership record.
        """
        place = self._file.get(member.name, member)
        known = MemberAddresses(place.peer, place.client, member.identity == self.own)
        return self.advertised.get(member.identity, known)

    def record_addresses(self, intro: Introduction) -> None:
        """Remember the addresses of a peer that has passed all checks."""
        addresses = MemberAddresses(intro.peer, intro.client, True)
        if self.advertised.get(intro.identity) != addresses:
            kept = {
                key: each for key, each in self.advertised.items() if self.members is None or self._find_member(key)
            }
            self.advertised = {**kept, intro.identity: addresses}
            self._on_change()

    def id_of(self, name: NodeName, identity: str) -> int | None:
        """Return the id of the peer with this name and identity, or None if it is not a member."""
        if self.members is None:
            return self._file[name].id if self._known_identity(name) == identity else None
        member = self._find_member(identity)
        return None if member is None or member.name != name else member.id

    def stored_identity(self, name: NodeName, identity: str = "") -> str:
        """Return the durably stored identity of the peer ``name``, or "" if there is none.

        This node must store an identity before it reports that identity back to the peer. ``identity`` is the identity
        in the peer's hello, or "" if no hello has arrived.
        """
        if self.members is not None:
            if identity and self.id_of(name, identity) is not None:
                return identity
            named = [member for member in self._iter_members() if member.name == name]
            return max(named).identity if named else ""
        return "" if name in self._unsaved else self._known.get(name, "")

    def find_rejected(self, name: str) -> NonMember | None:
        """Return the node ``name`` if it was recently rejected as a non-member, otherwise None.

        A rejection counts for NON_MEMBER_TTL_S. A rejected node retries every second, so it is found for as long as it
        is running.
        """
        non_member = self.non_members().get(NodeName(name))
        return None if non_member is None or self._find_member(non_member.identity) is not None else non_member

    def non_members(self, linked: Collection[str] = ()) -> dict[NodeName, NonMember]:
        """Return the running nodes that the local log does not list as members, keyed by name.

        ``linked`` holds the identities of the connected peers.
        """
        since = self._now() - NON_MEMBER_TTL_S
        return {name: one for name, (at, one) in self._non_members.items() if at >= since or one.identity in linked}

    def check(self, intro: Introduction) -> None:
        """Validate a peer's hello and record its identity. Raises ConfigError if the peer is rejected."""
        if intro.identity == self.own:
            raise ConfigError(
                f"another process uses a copy of the data of node {self.name} ({self.own[:8]}); stop one of the two, "
                "and give each node its own data directory"
            )
        if self.members is None:
            self._check_against_config(intro)
        else:
            self._check_against_members(intro, self.members)

    def _check_against_config(self, intro: Introduction) -> None:
        name = intro.name
        if intro.members is not None and intro.members.epoch > 1:
            own = intro.members.find_by_identity(self.own)
            if own is None:
                raise self._make_exclusion_error(intro.members)
            if intro.members.epoch > CONFIRMED_EPOCH or not own.voter:
                if self.reported is None or intro.members.epoch > self.reported.epoch:
                    self.reported = intro.members
                    self._on_change()
                return
        if not self._may_found:
            raise ConfigError(f"neither node {name} nor node {self.name} has the data of the cluster")
        if self._is_held:
            raise ConfigError(f"node {self.name} {NO_LEDGER_ADVICE}")
        if set(intro.names) != set(self._file) or name not in self._others:
            raise ConfigError(
                f"node {name} was started for the nodes {', '.join(intro.names)}, and node {self.name} for "
                f"{', '.join(sorted(self._file))}; use the same cluster.yaml on every node"
            )
        known = self._known_identity(name)
        if not known:
            self._unsaved[name] = intro.identity
            self._on_change()
        elif known != intro.identity:
            way = (
                "restore its data directory. Only if the cluster has never decided a transaction, move all data "
                "directories away and create the cluster again"
            )
            raise _make_identity_error(name, intro.identity, known, way)

    def _check_against_members(self, intro: Introduction, members: Members) -> None:
        if members.find_by_identity(intro.identity) is None:
            self._remember_non_member(intro)
        if self._find_member(intro.identity) is None and not self._accept_reported_members(intro):
            member = members.find_by_name(intro.name)
            if member is not None:
                raise _make_identity_error(intro.name, intro.identity, member.identity, _suggest_remedy(intro.name))
            raise _make_no_member_error(intro.name, members)
        self._accept_reported_members(intro)
        member = self._find_member(intro.identity)
        if member is None or member.name != intro.name:
            raise ConfigError(
                f"node {intro.name} uses the data of another node ({intro.identity[:8]}); give each node "
                "its own directory"
            )

    def _accept_reported_members(self, intro: Introduction) -> bool:
        """Adopt the membership in a peer's hello if it is newer than this node's. Return whether it was adopted.

        The reported membership is trusted only if it includes the sender. If the sender is not a known member, the
        reported membership must also include this node.
        """
        newest = self.reported or self.members
        later = intro.members is not None and newest is not None and intro.members.epoch > newest.epoch
        if not later or intro.members is None or intro.members.find_by_identity(intro.identity) is None:
            return False
        if intro.members.find_by_identity(self.own) is None and self._find_member(intro.identity) is None:
            return False
        self.reported = intro.members
        self._on_change()
        return True

    def is_mutually_confirmed(self, intro: Introduction, told: str) -> bool:
        """Return whether both nodes have stored and confirmed each other's identity.

        ``told`` is the identity that this node reported for the peer in its own hello.
        """
        return told == intro.identity == self.stored_identity(intro.name, intro.identity) and intro.knows == self.own

    def _make_exclusion_error(self, members: Members) -> ConfigError:
        member = members.find_by_name(self.name)
        if member is not None:
            return _make_identity_error(self.name, self.own, member.identity, _suggest_remedy(self.name))
        return _make_no_member_error(self.name, members)

    def _remember_non_member(self, intro: Introduction) -> None:
        if intro.name not in self._non_members and len(self._non_members) >= limits.MEMBERS_MAX:
            del self._non_members[next(iter(self._non_members))]
        self._non_members[intro.name] = (self._now(), NonMember(intro.identity, intro.peer, intro.client))

    def _known_identity(self, name: NodeName) -> str:
        return self._unsaved.get(name) or self._known.get(name, "")

    def _iter_members(self) -> Iterator[Member]:
        for members in (self.members, self.applied, self.reported):
            if members is not None:
                yield from members.members

    def _find_member(self, identity: str) -> Member | None:
        """Return the member with ``identity``, or None.

        The newest membership is searched first, because an id in the local log may be uncommitted.
        """
        for members in (self.reported, self.members, self.applied):
            if members is not None and (member := members.find_by_identity(identity)):
                return member
        return None

    # -- storing --------------------------------------------------------------------------------------------------

    @property
    def unsaved(self) -> dict[NodeName, str]:
        """The identities that must be stored before they are used."""
        return dict(self._unsaved)

    def mark_saved(self, stored: Mapping[NodeName, str]) -> None:
        """Record that these identities have been stored."""
        for name, identity in stored.items():
            self._known[name] = identity
            if self._unsaved.get(name) == identity:
                del self._unsaved[name]


def _make_identity_error(name: NodeName, identity: str, known: str, way: str) -> ConfigError:
    return ConfigError(
        f"node {name} was wiped or replaced: its identity is {identity[:8]}, and {known[:8]} was expected; {way}"
    )


def _suggest_remedy(name: NodeName) -> str:
    return f"if its data is lost, run `raftcoord node replace {name}`; otherwise restore its data directory"


def _make_no_member_error(name: NodeName, members: Members) -> NoMember:
    gone = "is no longer a member" if any(name in names for names in members.past) else "is no member"
    return NoMember(
        f"node {name} {gone} of this cluster, whose members are {', '.join(members.names)}; to add it, run "
        f"`raftcoord node add {name}`"
    )
