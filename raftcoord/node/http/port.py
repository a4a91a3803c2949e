"""The HTTP port, for health checks, Prometheus, the dashboard and programs in any language.

The server has its own thread and event loop, so slow, large or invalid requests do not delay decisions. The node's
event loop gets only requests that were read and checked. Without TLS, the port serves only requests from this machine.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from typing import Any, Final, Literal, cast

from starlette.applications import Starlette
from uvicorn import Config, Server
from uvicorn.protocols.http.h11_impl import H11Protocol

from raftcoord import limits
from raftcoord._internal.sanitize import RateLimitedLogger
from raftcoord.config import Address
from raftcoord.errors import ConfigError, NotTrusted
from raftcoord.node.http.app import NodeGate, made_app
from raftcoord.node.http.cluster import ClusterHandlers, ClusterNodes
from raftcoord.node.http.guard import SESSION, AuthenticatedApp
from raftcoord.node.http.metrics import Metrics
from raftcoord.node.node import Node
from raftcoord.node.trust import Trust
from raftcoord.rpc.sockets import to_bind
from raftcoord.rpc.tls_transport import SecuredProtocol, TlsTransport

log: Final = logging.getLogger("raftcoord.http")
_limited_log: Final = RateLimitedLogger(log, lambda: asyncio.get_running_loop().time())


class BoundedProtocol(H11Protocol):
    """A connection that is closed if the client sends no request or does not read the answer.

    If there are more than limits.HTTP_CONNECTIONS_MAX, the oldest idle one is closed. So health checks get through,
    however many silent clients connect.
    """

    _born = 0.0
    _silent: asyncio.TimerHandle | None = None
    _stuck: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.app_state = {**self.app_state, SESSION: transport.get_extra_info("tls")}
        # asyncio does this only for sockets with an explicit protocol. Without it, every answer but the first is 40 ms
        # late.
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._born = self.loop.time()
        self._silent = self.loop.call_later(limits.HTTP_PATIENCE_MS / 1000, self._give_up)
        if len(self.connections) <= limits.HTTP_CONNECTIONS_MAX:
            return
        open_now = [each for each in self.connections if isinstance(each, BoundedProtocol) and each.is_open]
        if len(open_now) > limits.HTTP_CONNECTIONS_MAX:
            idle = [each for each in open_now if each.is_idle and each is not self]
            min(idle, key=lambda each: each._born, default=self).transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        for timer in (self._silent, self._stuck):
            if timer is not None:
                timer.cancel()

    @property
    def is_open(self) -> bool:
        return not self.transport.is_closing()

    @property
    def closed(self) -> bool:
        """See SecuredProtocol."""
        return not self.is_open

    def fault(self, reason: str) -> None:
        """See SecuredProtocol."""
        _limited_log.warning("closed the connection of %s: %s", self.client and self.client[0], reason)
        self.close(reason)

    def close(self, reason: str) -> None:
        """See SecuredProtocol."""
        self.transport.close()

    @property
    def is_idle(self) -> bool:
        """Whether it has no request in progress."""
        return self.cycle is None or self.cycle.response_complete

    def pause_writing(self) -> None:
        """Abort the connection if the client does not continue to read."""
        super().pause_writing()
        self._stuck = self.loop.call_later(limits.HTTP_PATIENCE_MS / 1000, self.transport.abort)

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._stuck is not None:
            self._stuck.cancel()

    def shutdown(self) -> None:
        """Close the connection, even during an answer without an end: a stream."""
        super().shutdown()
        if not self.is_idle and self.cycle.response_started:
            self.transport.close()

    def _give_up(self) -> None:
        if self.cycle is None:
            self.transport.abort()


def _plain_text_answer(error: NotTrusted) -> bytes:
    """The answer to a plain-text request on a port with TLS."""
    text = "this port only speaks HTTPS: write https:// instead of http://\n"
    return f"HTTP/1.1 400 Bad Request\r\nContent-Length: {len(text)}\r\nConnection: close\r\n\r\n{text}".encode()


def bounded_server(app: Starlette, *, lifespan: Literal["auto", "off"], trust: Trust | None = None) -> Server:
    """A server for ``app``. ``lifespan``: see uvicorn. ``trust``: checks callers over TLS; None for plain HTTP."""

    def secured(**options: Any) -> TlsTransport:
        assert trust is not None
        protocol = cast("SecuredProtocol", BoundedProtocol(**options))  # uvicorn narrows the type of the transport
        return TlsTransport(protocol, trust.keyring.accept(), accepts=True, in_plain=_plain_text_answer)

    config = Config(
        app if trust is None else AuthenticatedApp(app, trust),
        http=BoundedProtocol if trust is None else secured,  # type: ignore[arg-type]  # it calls what it is given
        ws="none",
        lifespan=lifespan,
        log_config=None,
        log_level="error",
        access_log=False,
        server_header=False,
        proxy_headers=False,
        timeout_graceful_shutdown=1,
    )
    return Server(config)


class HttpPort:
    """The HTTP port of a node.

    Must be created in the node's event loop. Listens from then on, and serves after ``start``.
    """

    def __init__(self, address: Address, node: Node, cluster: ClusterNodes, trust: Trust | None = None) -> None:
        self._socket = _listening(address)
        self.port: Final[int] = self._socket.getsockname()[1]
        self._nodes = cluster
        self._cluster: ClusterHandlers | None = None
        metrics = Metrics(node.consensus, node.queues, asyncio.get_running_loop().time, node.config.data_dir)
        app = made_app(node.handlers, NodeGate(), metrics, self._cluster_handlers)
        self._server = bounded_server(app, lifespan="off", trust=trust)
        self._thread = threading.Thread(target=self._serve, name="raftcoord-http", daemon=True)

    def start(self) -> None:
        """Start to serve requests."""
        self._thread.start()

    async def stop(self) -> None:
        """End the requests in progress and close the port."""
        self._server.should_exit = True
        if self._thread.is_alive():
            await asyncio.get_running_loop().run_in_executor(None, self._thread.join)
        self._socket.close()

    def _cluster_handlers(self) -> ClusterHandlers:
        """Created on first use, because it must be created in the HTTP server's event loop."""
        if self._cluster is None:
            self._cluster = ClusterHandlers(self._nodes)
        return self._cluster

    async def _serve_until_stopped(self) -> None:
        try:
            await self._server.serve([self._socket])
        finally:
            if self._cluster is not None:
                await self._cluster.close()

    def _serve(self) -> None:
        try:
            asyncio.run(self._serve_until_stopped())
        except BaseException:  # even SystemExit; the node continues without its HTTP port
            log.exception("the HTTP port has stopped because of an error; restart the node to open it again")


def _listening(address: Address) -> socket.socket:
    listener = None
    try:
        family, place = to_bind(address.host, address.port)
        listener = socket.socket(family, socket.SOCK_STREAM)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(place)
        listener.listen(limits.HTTP_CONNECTIONS_MAX)
    except OSError as error:
        if listener is not None:
            listener.close()
        raise ConfigError(
            f"the HTTP port {address} cannot be opened: {error.strerror}; free it, or set another one in cluster.yaml"
        ) from None
    listener.setblocking(False)
    return listener
