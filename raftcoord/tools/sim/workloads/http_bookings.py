"""The booking workload with callers that send their keys over HTTP, and only resend after a failure.

A request enters the HTTP port's real application in a random node's process, as if through a load balancer without
health checks. It therefore reaches isolated nodes too. Sockets and the port's thread are not simulated.
"""

import asyncio
import json
import random
from dataclasses import replace
from typing import Any, Final, NoReturn

from starlette.types import ASGIApp, Message

from raftcoord.client.asynchronous import AsyncClient
from raftcoord.errors import AbortCause, ForgottenTxid, FutureTxid, KeyReused, NotYet, Unavailable
from raftcoord.node.http.app import NodeLoopBridge, create_app
from raftcoord.node.http.metrics import Metrics
from raftcoord.node.node import Node
from raftcoord.tools.sim.workloads.booking_workload import BookingWorkload, Order
from raftcoord.types import Outcome, TxId

_PYTHON_SHARE: Final = 0.2
"""The share of the calls that use the Python client, which must get the same outcomes."""
_POLL_S: Final = 0.005


class _Exchange:
    """One POST and its response, as ASGI messages."""

    def __init__(self, operation: str, parameters: dict[str, Any]) -> None:
        self._path = f"/v1/{operation}"
        self._unread = [json.dumps(parameters).encode()]
        self.disconnected = asyncio.Event()
        self.status = 0
        self.body = b""

    async def run(self, app: ASGIApp) -> None:
        headers = [(b"content-type", b"application/json")]
        scope = {"type": "http", "scheme": "http", "method": "POST", "path": self._path, "headers": headers}
        await app(scope, self._receive, self._send)

    async def _receive(self) -> Message:
        if self._unread:
            return {"type": "http.request", "body": self._unread.pop()}
        await self.disconnected.wait()
        return {"type": "http.disconnect"}

    async def _send(self, message: Message) -> None:
        self.status = message.get("status", self.status)
        self.body += message.get("body", b"")


class HttpBookingWorkload(BookingWorkload):
    """A booking workload in which every order has a key, and most calls use HTTP."""

    order_kinds = ("key",)

    def start(self) -> None:
        """Start the clients."""
        self._apps: dict[Node, ASGIApp] = {}
        super().start()

    async def _send_order(
        self, client: AsyncClient, order: Order, timeout: float, wait: str, rng: random.Random
    ) -> Outcome:
        if rng.random() < _PYTHON_SHARE:
            return await super()._send_order(client, order, timeout, wait, rng)
        parameters = {**order.options, "timeout_ms": round(timeout * 1000), "wait": wait}
        if self.sagas:
            steps = [{name: payload} for name, payload in order.payloads.items()]
            exchange = _Exchange("saga", {**parameters, "steps": steps})
        else:
            fenced = [name for name, payload in order.payloads.items() if "token" in payload]
            payloads = {**order.payloads, **{name: {**order.payloads[name], "token": None} for name in fenced}}
            references = {f"/{name}/token": "fencing_token" for name in fenced}
            exchange = _Exchange("submit", {**parameters, "payloads": payloads, "references": references})
        await self._post(rng.choice(self._world.nodes), exchange)
        return self._read_outcome(exchange.status, json.loads(exchange.body))

    async def _post(self, name: str, exchange: _Exchange) -> None:
        """Wait for the response of node ``name``. Raises Unavailable for a network error."""
        machine = self._world.machines[name]
        process = machine.process
        if process is None or machine.node is None:
            raise Unavailable(f"{name} has refused the connection")
        self._world.loop.current.on_kill.append(lambda: process.call(exchange.disconnected.set))
        serving = process.spawn(self._serve(machine.node, exchange), "http")
        while process.alive and not serving.done():  # noqa: ASYNC110 - it is another process
            await asyncio.sleep(_POLL_S)
        if process.alive:
            serving.result()
        if not exchange.body:
            raise Unavailable(f"{name} has reset the connection")

    async def _serve(self, node: Node, exchange: _Exchange) -> None:
        if node not in self._apps:
            metrics = Metrics(node.consensus, node.queue_usage, self._world.loop.time, node.config.data_dir)
            rng = self._world.rng(f"http port {len(self._apps)}")
            self._apps[node] = create_app(node.handlers, NodeLoopBridge(), metrics, _refuse_cluster_query, rng)
        await self._report_errors(exchange.run(self._apps[node]))
        self._count(f"http {exchange.status}")

    def _read_outcome(self, status: int, body: dict[str, Any]) -> Outcome:
        """Return the outcome in a response, or raise the error that a Python caller would get."""
        if status >= 500:
            raise Unavailable(body["message"])
        if status == 410:
            raise ForgottenTxid(body["message"])
        if status == 409 and body["error"] == "key_reused":
            raise KeyReused(body["message"])
        if status == 409 and body["error"] == "unavailable":
            raise NotYet(body["message"])
        has_wrong_clocks = any(self._world.machines[name].were_ms for name in self._world.nodes)
        if status == 409 and body["error"] == "bad_request" and has_wrong_clocks:
            raise FutureTxid(body["message"])
        self._invariants.require(status == 200, "not declined", f"a valid request received {status} {body}")
        cause = AbortCause(body["cause"]) if "cause" in body else None
        is_committed = body["state"] == "COMMITTED"
        outcome = Outcome(TxId.parse(body["txid"]), is_committed, body["reason"], body["term"], body["index"])
        return replace(
            outcome, cause=cause, outstanding=tuple(body.get("outstanding", ())), results=body.get("results")
        )


def _refuse_cluster_query() -> NoReturn:
    raise AssertionError("a submit must not use the dashboard's client")
