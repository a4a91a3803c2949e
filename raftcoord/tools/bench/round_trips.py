"""Counts and delays the round trips to a server, with a proxy that works for every driver."""

import select
import socket
import threading
from collections import deque
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Final
from urllib.parse import urlsplit

from raftcoord.config import Address, Config
from raftcoord.databases import drivers
from raftcoord.databases.protocols import Statement

_PROBES: Final = 31


class CountingProxy:
    """A TCP proxy for a local server. It counts round trips, and adds ``delay_ms`` to each one.

    The proxy applies the whole delay to the request. For the client, this has the same effect as half the delay in each
    direction. One delay is more accurate than two, because every timer fires slightly late.
    """

    def __init__(self, url: str, delay_ms: float = 0.0) -> None:
        self.round_trips = 0
        self._delay_s = delay_ms / 1000
        self._upstream = urlsplit(url).port or 0
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.url = url.replace(f":{self._upstream}/", f":{self.port}/")
        threading.Thread(target=self._accept_connections, daemon=True).start()

    def close(self) -> None:
        """Stop accepting connections. Existing connections stay open until their clients close them."""
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept_connections(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._forward_traffic, args=self._listener.accept()[:1], daemon=True).start()

    def _forward_traffic(self, client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection(("127.0.0.1", self._upstream)) as server:
            for each in (client, server):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            last, sources = server, [client, server]
            requests: deque[tuple[float, bytes]] = deque()  # (due time, data)
            while True:
                wait_s = max(0.0, requests[0][0] - perf_counter()) if requests else None
                # poll and epoll would round the timeout up to whole milliseconds.
                for source in select.select(sources, [], [], wait_s)[0][:1]:
                    data = source.recv(1 << 16)
                    if source is client:
                        requests.append((perf_counter() + self._delay_s, data))
                        if not data:
                            sources.remove(client)
                    elif data:
                        self.round_trips += last is client
                        client.sendall(data)
                    else:
                        return
                    last = source
                while requests and requests[0][0] <= perf_counter():
                    if not (data := requests.popleft()[1]):
                        return
                    server.sendall(data)


def proxy_database_url(stack: ExitStack, url: str, delay_ms: float) -> str:
    """Return a URL that reaches the database through a delaying proxy, or ``url`` itself if ``delay_ms`` is 0.

    The proxy is closed when ``stack`` exits.
    """
    return stack.enter_context(closing(CountingProxy(url, delay_ms))).url if delay_ms else url


def write_proxied_config(stack: ExitStack, config: Config, delay_ms: float) -> Path:
    """Write a cluster.yaml that routes clients through delaying proxies, and return its path.

    The proxies are closed when ``stack`` exits. If ``delay_ms`` is 0, return the original file's path.
    """
    assert config.path is not None
    if not delay_ms:
        return config.path
    nodes = []
    for node in config.nodes:
        proxy = stack.enter_context(closing(CountingProxy(f"raftcoord://{node.client}/", delay_ms)))
        nodes.append(replace(node, client=Address("127.0.0.1", proxy.port)))
    path = config.path.with_name("cluster-delayed.yaml")
    path.write_text(replace(config, nodes=tuple(nodes)).to_yaml(), encoding="utf-8")
    return path


def measure_round_trip_ms(*urls: str) -> float:
    """Return the median latency of ``SELECT 1`` across the given databases."""
    took_ms = []
    for url in urls:
        with closing(drivers.connect(url)) as session:
            for _ in range(_PROBES):
                began_s = perf_counter()
                session.execute(Statement("SELECT 1", reads=True, outside=True))
                took_ms.append((perf_counter() - began_s) * 1000)
    return median(took_ms)
