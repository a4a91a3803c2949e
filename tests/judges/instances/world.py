"""The shared parts of all stories: three nodes, their clients, one server, and the control.

The control is a participant with one healthy instance, on the same nodes and the same server. While its orders are
slow, the machine is too busy for the rules about time.
"""

import itertools
import json
import threading
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from raftcoord import Client, InDoubt, RaftcoordError
from raftcoord.config import Address, Config
from raftcoord.errors import AbortCause
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.processes.ports import find_free_ports
from raftcoord.tools.database_servers import _fast_temp_directory
from tests.judges.instances.application import Payload
from tests.judges.instances.fleet import Fleet
from tests.judges.instances.history import Result, Span
from tests.judges.instances.stores import start_server

_CONTROL_EVERY_S: Final = 0.4
_CONTROL_SLOW_S: Final = 0.5


class World:
    """``stack`` stops it. ``kind`` is one of the KINDS in stores.py."""

    def __init__(self, stack: ExitStack, kind: str) -> None:
        self.directory = Path(stack.enter_context(TemporaryDirectory(prefix="instances", dir=_fast_temp_directory())))
        self.is_closed = threading.Event()
        self.create_store = start_server(kind, stack, self.directory)
        self.config = self._start_nodes(stack)
        self.url = "raftcoord://" + ",".join(str(node.client) for node in self.config.nodes)
        self.operator = stack.enter_context(Client.from_config(self.config))
        self.operator.cluster_id(timeout=60)
        others = [stack.enter_context(Client.from_config(self.config, prefer="any")) for _ in range(4)]
        self._clients = itertools.cycle([self.operator, *others])
        self.elections: list[float] = []
        self._term = 0
        self._busy: list[Span] = []
        self._control_began = time.monotonic()
        self._start_control(stack)

    def _start_nodes(self, stack: ExitStack) -> Config:
        config = write_local_config(self.directory)
        assert config.path is not None
        used = {address.port for node in config.nodes for address in (node.peer, node.client)}
        ports = (port for port in find_free_ports(9) if port not in used)
        nodes = tuple(replace(node, http=Address("127.0.0.1", next(ports))) for node in config.nodes)
        config.path.write_text(Config(config.cluster, nodes).to_yaml())
        cluster = LocalCluster(Config.load(config.path), throwaway=True)
        for node in nodes:
            stack.callback(cluster.kill, node.name)
        cluster.start_all()
        return cluster.config

    def _start_control(self, stack: ExitStack) -> None:
        store = self.create_store(stack, "control")
        stack.enter_context(closing(Fleet("control", store.url, self.url, self.directory))).start()
        thread = threading.Thread(target=self._send_control_orders)
        thread.start()
        stack.callback(thread.join)
        stack.callback(self.is_closed.set)

    def _send_control_orders(self) -> None:
        self._control_began = time.monotonic()
        while not self.is_closed.wait(_CONTROL_EVERY_S):
            result, _ = self.submit({"control": Payload(number=0, seats=0, fault=None)})
            now = time.monotonic()
            if result != "committed" or now - self._control_began > _CONTROL_EVERY_S + _CONTROL_SLOW_S:
                self._busy.append(Span(self._control_began, now))
            self._control_began = now

    def list_busy(self) -> list[Span]:
        """Return the spans in which the control was slow. Its running order counts as slow."""
        return [*self._busy, Span(self._control_began, time.monotonic())]

    def submit(self, payloads: Mapping[str, Any], **options: Any) -> tuple[Result, str]:
        """Send an order through the next client, and return its result with the reason."""
        client = next(self._clients)
        try:
            outcome = client.submit(payloads, **options)
        except InDoubt as error:
            return "unknown", str(error)
        except RaftcoordError as error:
            return "failed", str(error)
        if outcome.term > self._term:
            self._term = outcome.term
            self.elections.append(time.monotonic())
        if outcome:
            return "committed", ""
        return "refused" if outcome.cause is AbortCause.VOTED_NO else "failed", outcome.reason

    def post(self, node: int, key: str, payloads: Mapping[str, Any]) -> tuple[Result, str]:
        """Send an order with a key to one node's HTTP port, as a load balancer does."""
        body = json.dumps({"key": key, "payloads": payloads, "wait": "completed"})
        try:
            with closing(HTTPConnection(str(self.config.nodes[node].http), timeout=60)) as connection:
                connection.request("POST", "/v1/submit", body, {"Content-Type": "application/json"})
                response = connection.getresponse()
                text = response.read().decode()
        except OSError as error:
            return "unknown", str(error)
        if response.status != 200:
            return "unknown", text
        return ("committed", "") if json.loads(text)["state"] == "COMMITTED" else ("refused", text)

    def forget(self, name: str) -> None:
        """Remove an ended participant, so that a long run does not reach the limit of names."""
        with suppress(RaftcoordError):
            self.operator.admin.forget_participant(name, "judge")
