"""A node with an HTTP port, and an HTTP client for it."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import httpx
import pytest

from raftcoord.client.transport.settings import NodeAddress
from raftcoord.config import Address
from raftcoord.node.http.app import NodeLoopBridge
from raftcoord.node.http.cluster import ClusterNodes
from raftcoord.node.http.port import HttpPort
from tests.node.local_consensus import Log
from tests.node.world import Served, serving

PATIENCE_S = 60
"""A timeout that must not expire, even on a busy machine."""


class PatientGate(NodeLoopBridge):
    async def call(self, query: Callable[[Any], None], patience_s: float) -> Any:
        return await super().call(query, patience_s + PATIENCE_S)


class World(NamedTuple):
    served: Served
    log: Log
    http: httpx.AsyncClient
    port: HttpPort

    def watchers(self) -> int:
        """Return the number of requests that wait for an outcome in the node."""
        return self.served.node.queue_usage()["watchers"][0]

    async def post(self, operation: str, **given: Any) -> httpx.Response:
        return await self.http.post(f"/v1/{operation}", json=given)


@asynccontextmanager
async def served_over_http(*, short_timeouts: bool = False) -> AsyncIterator[World]:
    """With ``short_timeouts``, the port waits for the node only as long as it does in production."""
    log = Log("n1", "n2")
    async with serving(log) as (served, other):
        endpoints = [NodeAddress("127.0.0.1", each.node.client_port, each.node.config.name) for each in (served, other)]
        nodes = ClusterNodes("test", endpoints, {"n2": "127.0.0.1:7602"})
        patch = pytest.MonkeyPatch()
        if not short_timeouts:
            patch.setattr("raftcoord.node.http.port.NodeLoopBridge", PatientGate)
            patch.setattr("raftcoord.node.http.cluster._STATUS_TIMEOUT_S", PATIENCE_S)
            patch.setattr("raftcoord.node.http.cluster._WHY_TIMEOUT_S", PATIENCE_S)
        port = HttpPort(Address("127.0.0.1", 0), served.node, nodes)
        port.start()
        try:
            async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port.port}", timeout=PATIENCE_S) as http:
                yield World(served, log, http, port)
        finally:
            patch.undo()
            await port.stop()
