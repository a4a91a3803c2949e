"""The settings and the state that the parts of a resolver share."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from raftcoord.api.answers import DamagePage, NodeStatus, Row
from raftcoord.api.operations import Operation
from raftcoord.databases import gid as gids
from raftcoord.databases.gid import Gid
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import DriverSession
from raftcoord.limits import ResolverBounds
from raftcoord.resolver.failover import FailoverDetector
from raftcoord.resolver.namesakes import NameConflictDetector
from raftcoord.resolver.rules import BranchTracker
from raftcoord.types import Answer, TxId


class ResolverAdmin(Protocol):
    """The methods of ``Admin`` that the resolver uses."""

    def report_damage(self, txid: TxId, branch: str, what: str, /) -> None: ...
    def damages(self, txid: TxId | None = None, /, *, limit: int = 100) -> DamagePage: ...
    def transactions(self, state: str, /, *, limit: int, before: TxId | None = None) -> list[Row]: ...
    def node_info(self) -> NodeStatus: ...


class ResolverLedger(Protocol):
    """The methods of ``Client`` that the resolver uses."""

    def status(self, txid: TxId, /) -> Answer: ...
    def resolve(self, txid: TxId, /, *, branch: str | None = None) -> Answer: ...
    def complete(self, txid: TxId, branches: list[str], /) -> None: ...
    @property
    def admin(self) -> ResolverAdmin: ...
    def ask[R: tuple[Any, ...], A](self, operation: Operation[R, A], /, *given: Any) -> A: ...


@dataclass(frozen=True, kw_only=True)
class ResolverSettings:
    """The settings of one resource's resolver. ``Resource`` describes them."""

    config: ResourceConfig
    name: str
    label: str
    where: str
    """A description of the database, for messages."""
    resources: frozenset[str]
    elsewhere: frozenset[str]
    ledger: ResolverLedger
    bounds: ResolverBounds
    safety_s: float
    now: Callable[[], float]
    chance: Callable[[], float]
    wall_ms: Callable[[], int]


@dataclass(frozen=True, kw_only=True)
class SweepContext(ResolverSettings):
    """The settings, and what the sweeps on one connection share."""

    session: DriverSession
    cluster: str
    tracker: BranchTracker
    """The retry state, which outlives the session."""
    namesakes: NameConflictDetector
    other_hosts: FailoverDetector

    def make_gid(self, txid: TxId) -> Gid:
        return gids.make(self.cluster, txid, self.name)
