"""The state that a client keeps for one node: its address, its connection, its clock, and its cluster.

A link is ``ready`` only if the node belongs to the same cluster as all others. Otherwise a transaction that one cluster
has committed could be resolved at another one, which would record an abort.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

from raftcoord import limits
from raftcoord._internal.sanitize import sanitize
from raftcoord.api import leader
from raftcoord.api.operations import NODE
from raftcoord.api.roster import RESOLVES, ROSTER
from raftcoord.client.transport.settings import ClientSettings, NodeAddress
from raftcoord.core.tables.version import NEWEST, OLDEST
from raftcoord.errors import ConfigError
from raftcoord.rpc import codes
from raftcoord.rpc.codes import SILENT, RpcError
from raftcoord.rpc.destination import destination
from raftcoord.types import TxId

NOT_TRIED: Final = "not tried"

CONNECT_S_MAX = 1.0
MUTE_S: Final = limits.CLIENT_MUTE_MS / 1000
SUSPECT_S = 2.0
"""How long a node that did not answer is tried after all others (s)."""


class LeaderListener(Protocol):
    """Receives what the nodes report about the leader."""

    def leader_reported(self, link: Link, report: object) -> None:
        """The node at ``link`` has reported a leader."""

    def reconsider(self) -> None:
        """A connection was lost, or the members have changed."""


class Link(ABC):
    """``conn``: the open connection. ``ready``: the same, once the node is known to belong to our cluster.

    ``why``: the reason if there is no connection. ``closed``: the client is closed. A connection has ``closed`` and
    ``close(reason)``.
    """

    def __init__(
        self,
        endpoint: NodeAddress,
        settings: ClientSettings,
        listener: LeaderListener | None,
    ) -> None:
        self.endpoint = endpoint
        self.destination: Final = destination(endpoint.host, endpoint.port)
        self._keyring = keyring = settings.keyring
        self._client_name = settings.name
        self.tls: Final = None if keyring is None else keyring.dialer(endpoint.node)
        """Starts a TLS session with the node; None: plain text."""
        self.node = endpoint.node
        self.conn: Any = None
        self.ready: Any = None
        self.closed = False
        self.why = NOT_TRIED
        self.suspect_until = 0.0
        self.silent = False
        """Whether it did not answer the last request."""
        self.is_full = False
        """Whether its node leads and is overloaded."""
        self.clocks = settings.env.clocks
        self._listener = listener
        self._early: tuple[Any, list[Any]] | None = None
        """A connection, and a notification that arrived before ``greeted``."""
        self.lost_until_ms = 0
        """Transactions with an older txid are refused, because the cluster was recovered (admin/backup/). 0:
        it never was.
        """
        self.version = OLDEST
        """The newest cluster version that its node supports."""
        self._clock: tuple[float, int, int] | None = None  # the time of its hello, and its clock and horizon in it (ms)
        self._is_unfounded = False  # whether ``why`` comes from a node that has no cluster yet
        self._cluster = settings.cluster
        self._settings = settings
        self._early_roster: tuple[Any, object] | None = None
        """A connection, and a roster that arrived before its node was known to belong to our cluster."""
        self._offer: tuple[Any, dict[str, Any], float] | None = None
        """The arguments of ``greeted``, while the client has not chosen its cluster."""
        self.choose_cluster: Callable[[], Callable[[float], Awaitable[None]] | None] = lambda: None
        """A weak reference to the function that asks the client's other addresses for their cluster id."""

    @property
    def offered(self) -> str:
        """The cluster id in a hello that is neither accepted nor rejected yet, or ""."""
        offer = self._offer
        return str(offer[1]["cluster"]) if offer is not None and not offer[0].closed else ""

    @property
    def offered_members(self) -> int:
        """The number of members in that hello, or the largest possible number if it lists none."""
        match self._offer:
            case (_, {"roster": [_, _, list(rows), *_]}, _):
                return len(rows)
        return limits.MEMBERS_MAX

    def reject(self, why: str) -> None:
        """Close the connection, because its node may belong to another cluster."""
        if (conn := self.conn) is not None:
            self.ended(conn, why)
            conn.close(why)

    def __str__(self) -> str:
        return str(self.endpoint)

    def introduction(self) -> dict[str, Any]:
        """The details in the hello of a client."""
        hello = {
            "name": self._client_name,
            "cluster": self._cluster.id,
            leader.FOLLOWS: self._listener is not None,
            "newest_version": NEWEST,
            ROSTER: self._settings.learns_members,
        }
        if self._settings.resolves:
            hello[RESOLVES] = list(self._settings.resolves)
        return hello if self._keyring is None else hello | self._keyring.introduction

    def greeted(self, conn: Any, hello: dict[str, Any], now: float) -> None:
        """The node has answered the hello on ``conn``. Raises ConfigError if it is another node than expected."""
        node = hello.get("node")
        if self.endpoint.node and node != self.endpoint.node:
            raise ConfigError(
                f"this address belongs to node {node!r}, not {self.endpoint.node!r}; check the addresses in "
                "cluster.yaml"
            )
        if not self._cluster.id and hello.get("cluster") and isinstance(hello["cluster"], str):
            self._cluster.check(hello.get("cluster_name"), "")
            if not conn.closed:
                self._offer, self.conn = (conn, hello, now), conn
            return
        self._cluster.check(hello.get("cluster_name"), hello.get("cluster"))
        if conn.closed:
            return
        self.node = node if isinstance(node, str) else ""
        self.conn = conn
        self.learn_clock(hello, now)
        newest = hello.get("newest_version")
        self.version = newest if type(newest) is int else OLDEST
        self._learn_lost(hello)
        if hello["cluster"]:
            self._settings.learned.update(hello.get(ROSTER), self.endpoint.host)
            self._set_ready(conn)
        elif self._early_roster is None or self._early_roster[0] is not conn:
            self._early_roster = conn, hello.get(ROSTER)
        if self._listener is not None:
            self._listener.leader_reported(self, hello.get(leader.LEADING))
            early, self._early = self._early, None
            if early is not None and early[0] is conn:
                self._listener.leader_reported(self, early[1])

    def _set_ready(self, conn: Any) -> None:
        self.ready = conn
        early, self._early_roster = self._early_roster, None
        if early is not None and early[0] is conn:
            self._roster_reported(*early)

    def _roster_reported(self, conn: Any, roster: object) -> None:
        if conn is not self.ready:
            self._early_roster = conn, roster
            return
        self._settings.learned.update(roster, self.endpoint.host)
        if self._listener is not None:
            self._listener.reconsider()

    def on_notify(self, conn: Any, method: str, params: list[Any]) -> None:
        """A notification about the leader or the members. No other is expected."""
        if method == ROSTER:
            self._roster_reported(conn, params)
            return
        if method != leader.LEADING or self._listener is None:
            raise codes.unknown_method(method)
        if self.conn is None or self.offered:  # it arrived before the hello was accepted, and is not repeated
            self._early = conn, params
        elif conn is self.conn:
            self._listener.leader_reported(self, params)

    def ended(self, conn: Any, why: str) -> None:
        """``conn`` is closed. The next request dials again."""
        if conn is self.conn:
            self.conn = self.ready = None
            self.why = why
            if self._listener is not None:
                self._listener.reconsider()

    def _learn_lost(self, status: dict[str, Any]) -> None:
        lost_until_ms = status.get("lost_until_ms")
        self.lost_until_ms = lost_until_ms if type(lost_until_ms) is int else 0

    def learn_clock(self, status: dict[str, Any], now: float) -> None:
        """Remember the clock and the horizon that its node has just reported."""
        match status:
            case {"wall_ms": int(wall_ms), "horizon_ms": int(horizon_ms)}:
                self._clock = now, wall_ms, horizon_ms
            case _:  # an earlier release
                self._clock = None

    def accepts_txid(self, txid: TxId, now: float) -> bool:
        """Whether the node would accept the txid, by its clock and its horizon at the hello."""
        if self._clock is None:
            return False
        at, wall_ms, horizon_ms = self._clock
        passed_ms = int((now - at) * 1000)
        earliest_ms = horizon_ms + passed_ms if horizon_ms else 0
        return max(earliest_ms, self.lost_until_ms) <= txid.ms <= wall_ms + passed_ms + self.clocks.future_ms_max

    def suspect(self, now: float, why: str) -> None:
        """Remember that it did not answer."""
        self.suspect_until = now + SUSPECT_S
        self.why = why

    @abstractmethod
    async def put(self, conn: Any, method: str, params: tuple[Any, ...], until: float, mute_s: float = MUTE_S) -> Any:
        """Send a request over ``conn``. Returns the result, or an RpcError.

        Returns SILENT at ``until``, or earlier if the node does not even answer a ping for ``mute_s``.
        """

    @abstractmethod
    async def dial(self, until: float) -> None:
        """Connect by ``until``. Sets ``conn``, or ``why`` if that fails."""

    async def open(self, until: float, *, any_cluster: bool = False) -> Any:
        """The connection. Connects by ``until`` if there is none. Returns None if that fails, and sets ``why``.

        ``any_cluster``: accept a node whose cluster has no id yet.
        """
        if self.conn is None:
            await self.dial(until)
            if self.conn is None and self._settings.reload is not None:
                self._settings.reload(self._settings)
            # the reason of an earlier try is more useful than that of an unfinished one
            if self.conn is None and self.why == NOT_TRIED:
                self.why = (
                    "the host name has not been resolved yet; check this machine's name server"
                    if self.destination.is_looking_up
                    else "the connection attempt timed out"
                )
        if self._keyring is not None:
            self._keyring.warn_daily()
        if (offer := self._offer) is not None:
            await self._settle(offer, until)
        conn = self.conn
        if self.offered and not self._cluster.id and not any_cluster:
            self.why = "the client waits for its other addresses, which may belong to a larger cluster"
            return None
        if conn is not None and self.ready is None and not any_cluster:
            reply = await self.put(conn, NODE.method, (), until)
            if not self._cluster.id and isinstance(reply, dict) and reply.get("cluster"):
                self.reject("the cluster has just formed")  # the next hello has the id, which is then compared
                return None
            self._learn_cluster(conn, reply)
            return self.ready
        return conn

    async def _settle(self, offer: tuple[Any, dict[str, Any], float], until: float) -> None:
        """Accept or reject a hello that arrived before the client had chosen its cluster."""
        if self.offered and not self._cluster.id and (choose := self.choose_cluster()) is not None:
            await choose(until)
        if self._cluster.id and self._offer is offer:
            try:
                self.greeted(*offer)
            except ConfigError as error:
                self.reject(str(error))
            self._offer = None

    def _learn_cluster(self, conn: Any, reply: Any) -> None:
        """Evaluate the answer to NODE, which was sent because the hello had no cluster id."""
        if (
            reply is SILENT and self._is_unfounded
        ):  # the reason of an earlier try is more useful than that of an unfinished one
            return
        if isinstance(reply, RpcError) or not isinstance(reply, dict):
            self.why = reply.message if isinstance(reply, RpcError) else "the node did not report a cluster id"
            return
        try:
            self._cluster.check(reply.get("cluster_name"), reply.get("cluster"))
        except ConfigError as error:
            self.why = str(error)
            conn.close(self.why)
            return
        if reply["cluster"] and self.conn is conn:
            self._learn_lost(reply)  # the node had no ledger when it said hello, so its horizon was wrong, too
            self._clock = None
            self._set_ready(conn)
        else:
            self.why, self._is_unfounded = of_no_cluster(reply), True


def of_no_cluster(status: dict[str, Any]) -> str:
    """Why the node does not know the id of its cluster: it waits to be added, or the nodes have not all met yet."""
    peers = status.get("peers")
    links = (
        {sanitize(name): link for name, link in peers.items() if isinstance(link, dict)}
        if isinstance(peers, dict)
        else {}
    )
    for link in links.values():
        if link.get("expelled") is True:
            return sanitize(link.get("why"))
    if awaited := ", ".join(name for name, link in links.items() if link.get("awaited")):
        return (
            f"the cluster has not formed yet: this node is waiting for {awaited}, because all nodes must connect to "
            "each other on first start"
        )
    return (
        "the cluster has not formed yet: no leader has been elected; run `raftcoord status` to see which nodes are "
        "missing"
    )
