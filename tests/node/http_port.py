"""A node with an HTTP port, and an HTTP client for it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import httpx

from raftcoord.client.transport.settings import NodeAddress
from raftcoord.config import Address
from raftcoord.node.http.cluster import ClusterNodes
from raftcoord.node.http.port import HttpPort
from tests.node.local_consensus import Log
from tests.node.world import Served, serving


class World(NamedTuple):
    served: Served
    log: Log
    http: httpx.AsyncClient
    port: HttpPort

    async def post(self, operation: str, **given: Any) -> httpx.Response:
        return await self.http.post(f"/v1/{operation}", json=given)


@asynccontextmanager
async def served_over_http() -> AsyncIterator[World]:
    log = Log("n1", "n2")
    async with serving(log) as (served, other):
        endpoints = [NodeAddress("127.0.0.1", each.node.client_port, each.node.config.name) for each in (served, other)]
        nodes = ClusterNodes("test", endpoints, {"n2": "127.0.0.1:7602"})
        port = HttpPort(Address("127.0.0.1", 0), served.node, nodes)
        port.start()
        try:
            async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port.port}", timeout=10) as http:
                yield World(served, log, http, port)
        finally:
            await port.stop()
