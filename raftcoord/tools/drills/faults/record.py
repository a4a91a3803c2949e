"""A fault as a record, and the steps that carry it out."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from raftcoord.api.leader import Leader as Leader
from raftcoord.errors import RaftcoordError
from raftcoord.types import TxId

if TYPE_CHECKING:
    from raftcoord.tools.drills.cluster import DrillCluster


class PromiseBroken(RaftcoordError):
    """A fault found a broken promise.

    ``kind``: of the violation. ``txid``: the transaction that shows it, if there is one.
    """

    def __init__(self, kind: str, what: str, txid: TxId | None = None) -> None:
        super().__init__(what)
        self.kind = kind
        self.txid = txid


class HookFailed(RaftcoordError):
    """A command of the user failed. That proves nothing about the cluster."""


class FaultStep(NamedTuple):
    """``what`` was done, in words. ``deposed``: the leader, if the step took it away from a majority that can
    elect another.
    """

    what: str
    deposed: Leader | None = None


FaultSteps = AsyncGenerator[FaultStep, None]
Act = Callable[["DrillCluster"], FaultSteps]
"""Injects a fault and yields, then heals it and yields again.

It may check promises about the cluster (PromiseBroken), but never the outcome of a transaction: that is for the audit.
Every process that it kills runs again afterwards.
"""


@dataclass(frozen=True, slots=True)
class DrillFault:
    """``name``: in drills and in the files of users. ``what``: the fault in words.

    What it needs:

    ``hooks``: the commands for the nodes of a running cluster (user_nodes.py); None: it needs a throwaway cluster.
    ``alone``: it checks something that another fault at the same time would disturb.
    ``breaks_links``: the nodes are connected through network.py. Only one such fault can be active.
    ``needs_running_node``: it cannot begin while all nodes are down.
    ``needs_peers``: it is not possible with one node. Faults that break links need not say so.
    ``rigged``: the nodes carry out wishes (drills/failpoints.py).
    ``lacks``: returns why it is not possible on this machine, or "".
    """

    name: str
    what: str
    act: Act
    hooks: tuple[str, ...] | None = None
    alone: bool = False
    breaks_links: bool = False
    needs_running_node: bool = True
    needs_peers: bool = False
    rigged: bool = False
    lacks: Callable[[], str] = lambda: ""
