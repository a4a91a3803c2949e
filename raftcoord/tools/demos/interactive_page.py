"""The dashboard for ``demo --hold``, with buttons that inject faults.

The demo process serves it on loopback, so it works even when every node is down. It uses the same cross-origin
protection as a node's HTTP port (node/http/guard.py). Nodes do not serve ``apply_action``, so their dashboards lack the
buttons.
"""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Mapping
from typing import Annotated, Any, Final, NamedTuple

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from raftcoord.api import answers, fields, operations
from raftcoord.api.operations import Operation
from raftcoord.node.http import dashboard
from raftcoord.node.http.app import EXCEPTION_HANDLERS, parse_operation
from raftcoord.node.http.as_json import build_request, response_to_json
from raftcoord.node.http.cluster import CLUSTER, CLUSTER_OPERATIONS, ClusterHandlers, ClusterNodes
from raftcoord.node.http.port import create_bounded_server
from raftcoord.tls.principals import Role
from raftcoord.tools.demos.interactive import FaultControls


class ActionRequest(NamedTuple):
    """An action on a node or a participant of the demo."""

    what: Annotated[str, fields.DESCRIPTION]
    name: Annotated[str, fields.PARTICIPANT]


ACT: Final = Operation("act", ActionRequest, answers.RECORD, [Role.OPERATOR], repeatable=False)
_FORWARDED_OPERATIONS: Final = (operations.DAMAGES, operations.ACKNOWLEDGE, operations.PARTICIPANTS)
_OPERATIONS_BY_NAME: Final[Mapping[str, Operation[Any, Any]]] = {
    each.name: each for each in (*CLUSTER_OPERATIONS, *_FORWARDED_OPERATIONS, ACT)
}


class _DashboardHandler:
    """Handles dashboard requests on the web server's event loop, and runs ``controls`` actions on ``loop``."""

    def __init__(self, nodes: ClusterNodes, controls: FaultControls, loop: asyncio.AbstractEventLoop) -> None:
        self._nodes = nodes
        self._controls = controls
        self._loop = loop
        self._cluster: ClusterHandlers

    @contextlib.asynccontextmanager
    async def open(self, app: Starlette) -> AsyncIterator[None]:
        self._cluster = ClusterHandlers(self._nodes)
        try:
            yield
        finally:
            await self._cluster.close()

    async def handle_request(self, request: Request) -> JSONResponse:
        operation, given = await parse_operation(request, _OPERATIONS_BY_NAME)
        asked = build_request(operation, given)
        if operation is ACT:
            acting = asyncio.run_coroutine_threadsafe(self._controls.apply_action(*asked), self._loop)
            await asyncio.wrap_future(acting)
            answer: Any = {"done": True}
        elif operation in CLUSTER_OPERATIONS:
            answer = await self._cluster.served[operation](asked)
        else:
            is_bare = asked == tuple(operation.request._field_defaults.values())
            answer = await self._cluster.client.ask(operation, *(() if is_bare else asked))
        if operation is CLUSTER:
            answer["acts"] = self._controls.available_actions()
        return JSONResponse(response_to_json(operation, asked, answer))


@contextlib.asynccontextmanager
async def serve_dashboard(nodes: ClusterNodes, controls: FaultControls) -> AsyncIterator[str]:
    """Serve the dashboard for the duration of the block, and yield its URL."""
    handler = _DashboardHandler(nodes, controls, asyncio.get_running_loop())
    routes = [*dashboard.build_routes(), Route("/v1/{name}", handler.handle_request, methods=["GET", "POST"])]
    app = Starlette(routes=routes, exception_handlers=EXCEPTION_HANDLERS, lifespan=handler.open)
    server = create_bounded_server(app, lifespan="auto")
    with socket.create_server(("127.0.0.1", 0)) as listening:
        serving = asyncio.create_task(asyncio.to_thread(server.run, [listening]))  # a thread gets no signals
        try:
            yield f"http://127.0.0.1:{listening.getsockname()[1]}/"
        finally:
            server.should_exit = True
            await serving
