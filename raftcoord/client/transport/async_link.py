"""The asynchronous client's link to one node. Requests that wait for a connection share one attempt to connect."""

from __future__ import annotations

import asyncio
from typing import Any

from raftcoord import limits
from raftcoord.client.transport.deadlines import Deadlines
from raftcoord.client.transport.link import CONNECT_S_MAX, PING_TIMEOUT_S, LeaderListener, Link
from raftcoord.client.transport.settings import ClientSettings, NodeAddress
from raftcoord.errors import RaftcoordError
from raftcoord.rpc import codes, dial
from raftcoord.rpc.codes import SILENT
from raftcoord.rpc.connection import Connection
from raftcoord.rpc.keepalive import MustLeave


class AsyncLink(Link):
    """An asyncio Link, which also acts as its connection's Handler."""

    def __init__(
        self,
        endpoint: NodeAddress,
        settings: ClientSettings,
        listener: LeaderListener | None,
        deadlines: Deadlines,
    ) -> None:
        super().__init__(endpoint, settings, listener)
        self._deadlines = deadlines
        self._dialing: asyncio.Task[None] | None = None

    async def send_request(
        self,
        conn: Connection,
        method: str,
        params: tuple[Any, ...],
        until: float,
        mute_s: float = PING_TIMEOUT_S,
        must_leave: MustLeave | None = None,
    ) -> Any:
        exchange = self._deadlines.register_call(conn, until, mute_s)
        exchange.must_leave = must_leave
        try:
            conn.call(method, params, exchange)
            reply = await exchange.future
            self.silent = reply is SILENT
            return reply
        finally:
            self._deadlines.discard(exchange)

    def poll_input(self) -> None:
        """Do nothing, because the event loop reads the connection."""

    async def dial(self, until: float) -> None:
        if self.conn is not None or self.closed:
            return
        loop = asyncio.get_running_loop()
        if self._dialing is None:
            self._dialing = loop.create_task(self._dial(), name=f"dial {self}")
            self._dialing.add_done_callback(self._on_dial_done)
        await asyncio.wait((self._dialing,), timeout=max(0.0, until - loop.time()))

    async def close(self) -> None:
        """Close the connection, and do not connect again."""
        self.closed = True
        self.why = "the client is closed"
        if self._dialing is not None:
            self._dialing.cancel()
            await asyncio.gather(self._dialing, return_exceptions=True)
        if self.conn is not None:
            self.conn.close("the client is closed")
            self.conn = self.ready = None

    async def _dial(self) -> None:
        conn: Connection | None = None
        try:
            conn, hello = await dial.connect(
                self.endpoint.host,
                self.endpoint.port,
                self,
                role="client",
                details=self.build_hello(),
                max_frame_bytes=limits.CLIENT_FRAME_BYTES_MAX,
                label=f"node {self}",
                timeout=CONNECT_S_MAX,
                tls=self.tls,
            )
            self.on_handshake(conn, hello, asyncio.get_running_loop().time())
        except RaftcoordError as error:
            self.why = str(error)
            if conn is not None:
                conn.close(self.why)

    def _on_dial_done(self, _task: asyncio.Task[None]) -> None:
        self._dialing = None

    # -- the handler of its connection ----------------------------------------------------------------------------

    def on_open(self, conn: Connection) -> None:
        """Do nothing, because the connection cannot be used until the handshake is complete."""

    def on_hello(self, conn: Connection, role: str, details: dict[str, Any]) -> dict[str, Any]:
        """Reject the hello, because only the connecting side sends one."""
        raise codes.unknown_method_error("hello")

    def on_request(self, conn: Connection, request_id: int, method: str, params: list[Any]) -> None:
        """Reject the request, because nodes do not send requests to clients."""
        raise codes.unknown_method_error(method)

    def on_closed(self, conn: Connection, reason: str) -> None:
        self.on_disconnect(conn, reason)
