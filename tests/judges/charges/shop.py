"""A cluster with the shop's participants. Nodes, participants and callers can each run another release."""

import itertools
import json
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

import pytest

from raftcoord.config import Address
from raftcoord.processes.local_cluster import write_local_config
from raftcoord.processes.local_process import LocalProcess
from raftcoord.processes.ports import find_free_ports
from tests.judges.charges.provider import Action, Provider, Statement
from tests.judges.participants.replicated.topologies import query
from tests.support.paths import ROOT
from tests.support.until import until

Payment = Literal["step", "gateway"]
"""The participant that pays: a RemoteStep, or an HTTP participant."""
Caller = Literal["python", "http"]

_PROGRAMS: Final = "tests.judges.charges.programs"
_SERVICES: Final = ("orders", "shipping")
_CALL_S: Final = 120.0
_SETTLE_S: Final = 30.0


class Sources(NamedTuple):
    """The folder of the release that each kind of process runs."""

    nodes: Path = ROOT
    participants: Path = ROOT
    clients: Path = ROOT


class Call(NamedTuple):
    """How an order is sent. Without a ``timeout``, it has raftcoord's default."""

    payment: Payment = "step"
    caller: Caller = "python"
    method: Literal["saga", "submit"] = "saga"
    timeout: float | None = None


class Event(NamedTuple):
    """The faults of one order, and the result that it must have.

    Attributes:
        expected: The provider's calls, distinct keys and refunds.
        payment, shipping: The actions of these services.
        disturb: It is called during the first call of the provider. The order's gate is opened after it.
        http_timeout: After how many seconds an HTTP caller resends. The default is that of the manual's example.
    """

    name: str
    expected: str
    ending: str = "committed"
    payment: tuple[Action, ...] = ("work",)
    shipping: tuple[Action, ...] = ("work",)
    disturb: Callable[[Shop], None] | None = None
    has_key: bool = True
    payment_instances: int = 1
    http_timeout: float = 15.0


class Result(NamedTuple):
    """The effects of an order. ``wrong_data`` lists what contradicts the caller's ``ending``, or is left unfinished."""

    statement: Statement
    ending: str
    reason: str
    took_s: float
    wrong_data: list[str]

    def __str__(self) -> str:
        wrong = f" WRONG DATA: {'; '.join(self.wrong_data)}" if self.wrong_data else ""
        return f"{self.statement} {self.ending} {self.took_s:.1f} s{wrong}"


class Shop:
    """Places one order at a time. ``make_url`` returns the URL of a participant's new database.

    Attributes:
        processes: The nodes, participants and callers, by name.
        call: How the current order was sent.
    """

    def __init__(self, directory: Path, nodes: int, sources: Sources, make_url: Callable[[str], str] | None) -> None:
        self.processes: dict[str, LocalProcess] = {}
        self.call = Call()
        self._directory = directory
        self._sources = sources
        self._provider = Provider(directory)
        self._provider.create()
        self._numbers = itertools.count(1)
        self._number = 0

        config = write_local_config(directory, nodes)
        gateway_port, *ports = find_free_ports(1 + nodes)
        self._addresses = {node.name: Address("127.0.0.1", ports.pop()) for node in config.nodes}
        members = tuple(replace(node, http=self._addresses[node.name]) for node in config.nodes)
        path = directory / "cluster.yaml"
        path.write_text(replace(config, nodes=members).to_yaml())
        for name in self._addresses:
            self._add(name, sources.nodes, "raftcoord.node", str(path), name)

        make_url = make_url or (lambda name: f"sqlite:///{directory}/{name}.db")
        self._urls = {name: make_url(name) for name in (*_SERVICES, "step")}
        arguments = {**self._urls, "gateway": str(gateway_port), "adapter": f"http://127.0.0.1:{gateway_port}"}
        for role, argument in arguments.items():
            self._add(role, sources.participants, _PROGRAMS, str(directory), role, argument)
        for role in ("step", "adapter"):
            self._add(f"{role}-2", sources.participants, _PROGRAMS, str(directory), role, arguments[role])

    def _add(self, name: str, source: Path, module: str, *arguments: str) -> None:
        command = [sys.executable, "-P", "-m", module, *arguments]
        if source != ROOT:
            command = ["env", f"PYTHONPATH={source}{os.pathsep}{ROOT}", *command]
        stem = self._directory / name
        log, pid = stem.with_suffix(".log"), stem.with_suffix(".pid")
        self.processes[name] = LocalProcess(name, command, log, pid, throwaway=True)

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()

    def post_to_each_node(self, operation: str, request: Callable[[str], dict[str, Any]]) -> dict[str, Any]:
        """Return each node's response to ``request(node)``."""
        self._restore(payment_instances=1)
        return {node: self._ask(node, operation, request(node)) for node in self._addresses}

    # -- for the events ----------------------------------------------------------------------------------------------

    def start(self, *names: str) -> None:
        """Start those of the processes that are not running, and wait until they are ready."""
        missing = [self.processes[name] for name in names if self.processes[name].pid is None]
        for process in missing:
            process.start()
        for process in missing:
            process.wait_ready()

    def open_gate(self) -> None:
        self._provider.open_gate(self._number)

    def find_coordinator(self) -> LocalProcess | None:
        """Return the node that runs the order, or None if no node does."""
        nodes = (name for name in self._addresses if self.processes[name].pid is not None)
        return next((self.processes[name] for name in nodes if self._ask(name, "node")["running"]), None)

    # -- one order ---------------------------------------------------------------------------------------------------

    def place_order(self, event: Event, call: Call) -> Result:
        """Send one order, let the event happen, and audit the order after everything has finished."""
        self.call = call
        self._number = next(self._numbers)
        self._restore(event.payment_instances)
        result_path = self._directory / f"order-{self._number}.json"
        self._send(event, result_path)
        try:
            until(lambda: self._is_provider_called() or self._has_call_ended(), "the provider's first call")
            if event.disturb is not None and not self._has_call_ended():
                event.disturb(self)
            self.open_gate()
            until(self._has_call_ended, "the end of the call", _CALL_S)
        finally:
            self.open_gate()
            self.processes["caller"].kill()
        assert result_path.exists(), self.processes["caller"].log_path.read_text()
        ending, reason, took_s = json.loads(result_path.read_text())

        self._restore(event.payment_instances)
        try:
            until(lambda: self._is_idle() and not self._audit(ending), "the order's end", _SETTLE_S)
        except AssertionError:
            wrong_data = self._audit(ending) or ["a node still has an open transaction"]
        else:
            wrong_data = []
        return Result(self._provider.read_statement(self._number), ending, reason, took_s, wrong_data)

    def _restore(self, payment_instances: int) -> None:
        """Run the nodes and the order's participants, and wait until all of them are connected to each other."""
        payment = self.call.payment
        first, second = ("step", "step-2") if payment == "step" else ("adapter", "adapter-2")
        for name in self._addresses:
            self.processes[name].resume()
        self.start(*self._addresses, *_SERVICES, payment, *([first] if first != payment else []))
        if payment_instances == 2:
            self.start(second)
        else:
            self.processes[second].stop()
        expected = dict.fromkeys(_SERVICES, 1) | {payment: payment_instances}

        def is_connected(node: str) -> bool:
            sessions = {row["name"]: row["sessions"] for row in self._ask(node, "participants")["rows"]}
            return expected.items() <= sessions.items() and self._ask(node, "node")["leader"] is not None

        until(lambda: all(map(is_connected, self._addresses)), "the participants' connections")

    def _send(self, event: Event, result_path: Path) -> None:
        call = self.call
        actions = {"orders": ("work",), call.payment: event.payment, "shipping": event.shipping}
        order = {
            "method": call.method,
            "parts": {name: {"order": self._number, "actions": each} for name, each in actions.items()},
            "key": f"order {self._number}" if event.has_key else None,
            "timeout": call.timeout,
            "http_timeout": event.http_timeout,
            "leader": self._ask("n1", "node")["leader"],
            "result": str(result_path),
        }
        self._add("caller", self._sources.clients, _PROGRAMS, str(self._directory), call.caller, json.dumps(order))
        self.processes["caller"].start()

    def _is_provider_called(self) -> bool:
        return self._provider.read_statement(self._number).calls > 0

    def _has_call_ended(self) -> bool:
        return self.processes["caller"].poll_exit()[0]

    def _is_idle(self) -> bool:
        statuses = [self._ask(node, "node") for node in self._addresses]
        return not any(status["running"] or status["open"] for status in statuses)

    def _audit(self, ending: str) -> list[str]:
        """Compare the charges and the services' data with each other, and with the caller's result."""
        kept = self._provider.read_statement(self._number).kept
        allowed = {"committed": (1,), "in doubt": (0, 1)}.get(ending, (0,))
        wrong = [] if kept in allowed else [f"{kept} charges are kept, and the caller got '{ending}'"]
        for name in _SERVICES:
            rows = query(self._urls[name], f"SELECT what FROM journal WHERE number = {self._number}")
            calls = Counter(what for (what,) in rows)
            if calls["confirm"] != kept or calls["reserve"] != calls["confirm"] + calls["cancel"]:
                wrong.append(f"{name} has committed {dict(calls)}, and {kept} charges are kept")
        return wrong

    def _ask(self, node: str, operation: str, request: Mapping[str, Any] = frozendict()) -> Any:
        with closing(HTTPConnection(str(self._addresses[node]), timeout=40)) as connection:
            body = json.dumps(dict(request))
            connection.request("POST", f"/v1/{operation}", body, {"Content-Type": "application/json"})
            return json.load(connection.getresponse())


@contextmanager
def open_shop(
    directory: Path, nodes: int, sources: Sources | None = None, make_url: Callable[[str], str] | None = None
) -> Iterator[Shop]:
    """Yield a shop, and kill its processes afterwards. By default, it runs this release on SQLite."""
    with pytest.MonkeyPatch.context() as patch, closing(Shop(directory, nodes, sources or Sources(), make_url)) as shop:
        patch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
        yield shop


class Table:
    """Collects the cells of a table, for a test run with ``-s``."""

    def __init__(self, title: str) -> None:
        self._title = title
        self._rows: dict[str, dict[str, str]] = {}

    def add(self, row: str, column: str, cell: str) -> None:
        self._rows.setdefault(row, {})[column] = cell

    def __str__(self) -> str:
        columns = list(dict.fromkeys(column for cells in self._rows.values() for column in cells))
        lines = [["", *columns]]
        lines += [[row, *(cells.get(column, "-") for column in columns)] for row, cells in self._rows.items()]
        widths = [max(map(len, cells)) for cells in zip(*lines, strict=True)]
        padded = (" | ".join(map(str.ljust, line, widths)).rstrip() for line in lines)
        return "\n".join(["", self._title, *padded])
