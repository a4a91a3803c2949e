"""The two ends of a connection between nodes. The dialing node sends messages, and the accepting node receives them.

A node processes no message from a peer until both have stored each other's identity on disk. A malformed message closes
the connection.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final, Protocol

from raftcoord import limits
from raftcoord.consensus.identity import Introduction
from raftcoord.errors import ConfigError, NotTrusted, RaftcoordError, RemoteProtocolError
from raftcoord.rpc.connection import Connection
from raftcoord.tls.principals import Role
from raftcoord.types import NodeName

ROLE: Final = "peer"
ALIVE: Final = "alive"
"""A liveness probe, which is the only request that the accepting end sends."""


class InboundOwner(Protocol):
    """Handles what arrives on the accepted connections. ``Peers`` (peers.py) implements and describes the methods."""

    def check_hello(self, inbound: Inbound, details: dict[str, Any]) -> tuple[Introduction, bool]: ...
    def build_hello_fields(self, to: NodeName, identity: str) -> dict[str, Any]: ...
    def receive(self, inbound: Inbound, rows: list[Any], wall_ms: int) -> None: ...
    def on_inbound_closed(self, inbound: Inbound) -> None: ...
    def forward_snapshot_request(
        self, inbound: Inbound, step: str, params: list[Any], reply: Callable[[Any], None]
    ) -> None: ...


class Inbound:
    """A connection that a peer dialed. It carries the peer's Raft messages and snapshot transfers."""

    def __init__(self, owner: InboundOwner) -> None:
        self._owner = owner
        self.name = NodeName("")
        self.identity = ""
        self.boot: object = None
        self.token: object = None
        """The local secret that the peer has presented."""
        self.asked = False
        """Whether an ``ALIVE`` request is open."""
        self.is_alive = False
        """Whether the peer has answered the last ``ALIVE`` request."""
        self._is_confirmed = False
        self._conn: Connection | None = None

    def on_open(self, conn: Connection) -> None:
        """Do nothing until the hello arrives."""

    def on_hello(self, conn: Connection, role: str, details: dict[str, Any]) -> dict[str, Any]:
        """Accept the hello only from a node of this cluster."""
        if role != ROLE:
            raise ConfigError(f"this is the peer port, which is for nodes; a {role[:20]} uses the client port")
        if conn.is_secured:
            _check_certificate(conn, details.get("node"))
        intro, self._is_confirmed = self._owner.check_hello(self, details)
        self.name, self.identity, self._conn = intro.name, intro.identity, conn
        return self._owner.build_hello_fields(intro.name, intro.identity)

    @property
    def is_open(self) -> bool:
        """Whether the peer's hello was accepted and the connection is still open."""
        return self._conn is not None and not self._conn.closed

    def fault(self, why: str) -> None:
        """Close the connection and log ``why``, because the peer broke the protocol."""
        if self._conn is not None:
            self._conn.close_on_violation(why)

    async def probe(self, within_s: float) -> bool:
        """Probe the dialing node, and return whether it responds within ``within_s``."""
        if self._conn is None:
            return False
        try:
            async with asyncio.timeout(within_s):
                return await self._conn.request(ALIVE, []) is True
        except TimeoutError, RaftcoordError:
            return False

    def disconnect(self, why: str) -> None:
        """Close the connection, and process nothing more from it."""
        self._is_confirmed = False
        if self._conn is not None:
            self._conn.close(why)

    def on_request(self, conn: Connection, request_id: int, method: str, params: list[Any]) -> None:
        """Handle a snapshot transfer request."""
        self._check_confirmed()
        if method not in ("copy_begin", "copy_chunk", "copy_end"):
            raise RemoteProtocolError(f"the request {method[:60]!r} on the peer port")
        self._owner.forward_snapshot_request(
            self, method, params, lambda ok: None if conn.closed else conn.reply(request_id, ok)
        )

    def on_notify(self, conn: Connection, method: str, params: list[Any]) -> None:
        """Handle a batch of Raft messages."""
        self._check_confirmed()
        match method, params:
            case "raft", [list(rows), int(wall_ms)] if type(wall_ms) is int and abs(wall_ms) <= limits.TIME_MS_MAX:
                self._owner.receive(self, rows, wall_ms)
            case _:
                raise RemoteProtocolError(f"a malformed notification {method[:60]!r} on the peer port")

    def on_closed(self, conn: Connection, reason: str) -> None:
        """Unregister this connection from its owner."""
        self._owner.on_inbound_closed(self)

    def _check_confirmed(self) -> None:
        if not self._is_confirmed:
            raise RemoteProtocolError("a message of a peer before both ends have each other's identity on disk")


def _check_certificate(conn: Connection, name: object) -> None:
    """Raise NotTrusted unless the certificate belongs to the node ``name``."""
    principal = conn.principal
    if principal != (Role.NODE, name):
        raise NotTrusted(
            f"it says that it is node {str(name)[: limits.NAME_LENGTH_MAX]!r}, and its certificate is of {principal}; "
            "give each node its own: raftcoord certs issue node:NAME"
        )


class Outbound:
    """The handler for a connection that this node dialed. The peer may send only responses and liveness probes."""

    def on_open(self, conn: Connection) -> None:
        """Do nothing, because the dialer sends the hello."""

    def on_hello(self, conn: Connection, role: str, details: dict[str, Any]) -> dict[str, Any]:
        """Reject the hello, because only the dialing end may send one."""
        raise RemoteProtocolError("a hello from the accepting end")

    def on_request(self, conn: Connection, request_id: int, method: str, params: list[Any]) -> None:
        """Reply to ``ALIVE``, the only request that the accepting end may send."""
        if method != ALIVE:
            raise RemoteProtocolError("a request from the accepting end")
        conn.reply(request_id, True)

    def on_notify(self, conn: Connection, method: str, params: list[Any]) -> None:
        """Reject the notification, because the accepting end must not send any."""
        raise RemoteProtocolError("a notification from the accepting end")

    def on_closed(self, conn: Connection, reason: str) -> None:
        """Do nothing, because the dialer reports the disconnect."""
