"""Release compatibility: which nodes can share a cluster, and when its version may be raised.

Each node sends its release in its hello:

    release   [name, oldest, newest, version]    it can run in clusters of the versions ``oldest`` to ``newest``
                                                 (tables/version.py). ``version``: the cluster's, as far as the node has
                                                 applied the log; 0: it belongs to no cluster yet
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from raftcoord import limits
from raftcoord._internal.releases import describe_refusal, is_too_old
from raftcoord.core.ledger import Ledger
from raftcoord.core.outcome_queries import AppliedState, Propose, Query
from raftcoord.core.tables.version import NEWEST, OLDEST, RaiseVersion
from raftcoord.errors import ConfigError, NotKnown, NotYet, Unavailable
from raftcoord.types import NodeName


class NodeRelease(NamedTuple):
    """The release information that a node reports to its peers.

    The release ``name`` supports the cluster versions ``oldest`` to ``newest``. ``version`` is the cluster version that
    the node has applied, or 0 if it has no cluster yet.
    """

    name: str
    oldest: int
    newest: int
    version: int

    def __str__(self) -> str:
        return f"release {self.name}"


def make_own_release(name: str, ledger: Ledger) -> NodeRelease:
    """Return the release information that this node reports, under the release name ``name``."""
    return NodeRelease(name, OLDEST, NEWEST, ledger.version if ledger.cluster else 0)


def parse_release(node: str, value: object) -> NodeRelease:
    """Parse the release in the hello of the peer ``node``. Raises ConfigError if it is malformed or too old."""
    match value:
        case None:
            raise ConfigError(describe_refusal(f"node {node}"))
        case [str(name), int(oldest), int(newest), int(version)] if len(name) <= limits.NAME_LENGTH_MAX:
            if is_too_old(name):
                raise ConfigError(describe_refusal(f"node {node}", name))
            return NodeRelease(name, oldest, newest, version)
    raise ConfigError("it does not report which release it runs; install the same raftcoord release on every node")


def check_release_compatible(node: str, theirs: NodeRelease, own: NodeRelease) -> None:
    """Raise ConfigError if ``node`` and this node cannot run in the same cluster.

    Both releases must support the cluster version. If the nodes report different cluster versions, the higher version
    is used, because one node may not have applied the latest upgrade yet. If the cluster does not exist yet, the
    releases only need to have one version in common.
    """
    version = max(theirs.version, own.version) or min(max(theirs.oldest, own.oldest), own.newest)
    for who, release in ((f"node {node}", theirs), ("this node", own)):
        if release.newest < version:
            raise ConfigError(
                f"{who} runs {release}, which is too old: it can read cluster version {release.newest}, but this "
                f"cluster has version {version}; install the release of the other nodes there"
            )
        if release.oldest > version:
            raise ConfigError(
                f"{who} runs {release}, which is too new: it needs cluster version {release.oldest}, but this cluster "
                f"has version {version}; start it with the release of the other nodes, and continue one release at a "
                "time, with `raftcoord upgrade` after each"
            )


def highest_common_version(others: Iterable[NodeRelease | None]) -> int:
    """Return the highest version that this node and all ``others`` can read.

    A peer that has not reported its release (None) counts as OLDEST.
    """
    return min([NEWEST, *(OLDEST if each is None else each.newest for each in others)])


def raise_version(applied: AppliedState, others: Mapping[NodeName, NodeRelease | None]) -> Query[dict[str, int]]:
    """Raise the cluster to this release's newest version, and return the old and new versions. Leader only.

    ``others`` holds the other members' releases. If one of them cannot read the new version, NotYet is raised and
    nothing changes.
    """
    was = applied.ledger.version
    for name, release in sorted(others.items()):
        if release is None:
            raise NotYet(
                f"node {name} has not been in contact since this one started, so its release is unknown; nothing was "
                f"changed; start its service (without one: raftcoord node start {name}), or take it out "
                f"(raftcoord node remove {name})"
            )
        if release.newest < NEWEST:
            raise NotYet(
                f"node {name} runs {release}, which does not read version {NEWEST}, and nothing was changed; install "
                "the release of the leader there, restart it, and run `raftcoord upgrade` again"
            )
    if was < NEWEST:
        try:
            yield Propose(RaiseVersion(NEWEST))
        except NotKnown:
            raise Unavailable(
                "no majority has confirmed the new version in time; it is safe to run `raftcoord upgrade` again"
            ) from None
    return {"was": was, "version": applied.ledger.version}
