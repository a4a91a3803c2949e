"""Measure three real nodes that serve many participant instances and clients.

    .venv/bin/python scripts/fleet.py --instances 2000 --clients 6000 --tls

The instances keep their branches as empty files, and the clients take turns to submit at a fixed total rate. Several
host processes run all of them, so that one machine is enough. One client in ten is synchronous.

To measure another commit, put its source on PYTHONPATH. The CPU and memory figures need Linux.
"""

import asyncio
import gc
import itertools
import json
import logging
import multiprocessing
import os
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Iterator
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import click
import uvloop

from raftcoord import AsyncClient, Client, RaftcoordError
from raftcoord._internal.env import Env
from raftcoord.config import Config
from raftcoord.limits import ConnectionBounds
from raftcoord.node.main import raise_open_file_limit
from raftcoord.participants.interface import Participant
from raftcoord.participants.worker import Worker
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.tls.authority import Authority
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.principals import Principal
from raftcoord.tools.bench.usage import NODES, CpuMeter, node_pids, peak_resident_bytes
from raftcoord.types import Payload, TxId, Vote

PARTICIPANTS = ("stock", "payments")
INSTANCES_PER_HOST = 250
"""With more, a process needs so long for the handshakes with a restarted node that it misses its own timeouts."""
CLIENTS_PER_HOST = 3_000
"""A client has up to three sockets, and a process can often open only 20,000."""
STARTED_TOGETHER = 20
SYNCHRONOUS_EVERY = 10
WAIT_S = 120.0


class FileParticipant(Participant):
    """Always votes yes. The instances of a name share the directory ``store``, which has a file for each branch."""

    def __init__(self, store: Path) -> None:
        self._store = store

    def identity(self) -> str:
        return "0123456789abcdef" * 2

    def join(self, cluster: str) -> None:
        """Do nothing, because the store ends with the cluster."""

    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        (self._store / txid.hex()).touch()
        return Vote.yes()

    def commit(self, txid: TxId) -> None:
        (self._store / txid.hex()).unlink(missing_ok=True)

    def abort(self, txid: TxId) -> None:
        (self._store / txid.hex()).unlink(missing_ok=True)

    def prepared(self) -> Collection[TxId]:
        return [TxId(bytes.fromhex(file.name)) for file in self._store.iterdir()]


class Load(NamedTuple):
    """The monotonic time of each commit, and the number of other results of each kind."""

    committed_at: list[float]
    failures: Counter[str]

    @property
    def longest_pause_s(self) -> float:
        pauses = (later - earlier for earlier, later in itertools.pairwise(sorted(self.committed_at)))
        return max(pauses, default=float("inf"))


class Host:
    """The instances or the clients of one process."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._workers: dict[Worker, asyncio.Task[None]] = {}
        self._clients: list[AsyncClient | Client] = []
        self._threads = ThreadPoolExecutor(64)
        self._committed_at: list[float] = []
        self._failures = Counter[str]()
        self._is_loading = False
        self._loading: asyncio.Task[None] | None = None

    async def start_instances(self, names: list[str], stores: Path) -> None:
        """Start an instance for each of ``names``."""
        addresses = [node.client for node in self._config.nodes]
        keyrings = {
            name: self._config.tls and Keyring(self._config.tls / f"participant.{name}.pem") for name in PARTICIPANTS
        }
        executor = ThreadPoolExecutor(1)
        for name in names:
            participant = FileParticipant(stores / name)
            worker = Worker(participant, name, addresses, Env.real(), executor=executor, keyring=keyrings[name])
            self._workers[worker] = asyncio.create_task(worker.run())
            if len(self._workers) % STARTED_TOGETHER == 0:
                async with asyncio.timeout(WAIT_S):
                    await worker.ready.wait()

    async def wait_for_instances(self) -> None:
        """Wait until every instance is connected to every node."""
        deadline = time.monotonic() + WAIT_S
        while missing := sum(worker.tally.nodes() < len(self._config.nodes) for worker in self._workers):
            if time.monotonic() > deadline:
                raise click.ClickException(f"{missing} instances are not connected to every node after {WAIT_S:g} s")
            await asyncio.sleep(0.1)

    async def start_clients(self, count: int) -> None:
        """Create the clients, and connect each with a first submit."""
        credentials = self._config.tls and self._config.tls / "client.web.pem"
        for number in range(1, count + 1):
            kind = AsyncClient if number % SYNCHRONOUS_EVERY else Client
            self._clients.append(kind.from_config(self._config, credentials=credentials))
        for first in range(0, count, STARTED_TOGETHER):
            await asyncio.gather(*map(self._submit, self._clients[first : first + STARTED_TOGETHER]))

    async def start_load(self, rate_per_s: float) -> None:
        self._committed_at = []
        self._failures = Counter()
        self._is_loading = True
        self._loading = asyncio.create_task(self._submit_at_rate(rate_per_s))

    async def stop_load(self) -> Load:
        assert self._loading is not None
        self._is_loading = False
        await self._loading
        return Load(self._committed_at, self._failures)

    async def _submit_at_rate(self, rate_per_s: float) -> None:
        began = time.monotonic()
        async with asyncio.TaskGroup() as group:
            for number, client in enumerate(itertools.cycle(self._clients)):
                await asyncio.sleep(began + number / rate_per_s - time.monotonic())
                if not self._is_loading:
                    break
                group.create_task(self._submit(client))

    async def _submit(self, client: AsyncClient | Client) -> None:
        payloads = dict.fromkeys(PARTICIPANTS, 1)
        try:
            if isinstance(client, AsyncClient):
                outcome = await client.submit(payloads, attempts=5, wait="decided")
            else:
                call = self._threads.submit(client.submit, payloads, attempts=5, wait="decided")
                outcome = await asyncio.wrap_future(call)
        except RaftcoordError as error:
            self._failures[type(error).__name__] += 1
            return
        if outcome.committed:
            self._committed_at.append(time.monotonic())
        else:
            self._failures[str(outcome.cause)] += 1


class HostProcess:
    """Runs a Host in a child process, where the class attributes are set."""

    _host: Host
    _loop: asyncio.AbstractEventLoop

    def __init__(self, config: Config) -> None:
        context = multiprocessing.get_context("spawn")
        self._pool = ProcessPoolExecutor(1, context, initializer=self._set_up, initargs=(config.path,))
        self._pid = self._pool.submit(os.getpid).result()

    def begin[T](self, method: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> Future[T]:
        """Call a method of the Host."""
        return self._pool.submit(self._call, method, *arguments)

    def kill(self) -> None:
        for child in multiprocessing.active_children():
            if child.pid == self._pid:
                child.kill()
        self._pool.shutdown()

    @classmethod
    def _set_up(cls, path: Path) -> None:
        os.setsid()  # Ctrl-C is handled by the parent
        threading.Thread(target=cls._exit_with_parent, daemon=True).start()
        raise_open_file_limit()
        logging.disable(logging.WARNING)
        gc.disable()  # separate processes would not all pause at the same moment
        cls._host = Host(Config.load(path))
        cls._loop = uvloop.new_event_loop()
        threading.Thread(target=cls._loop.run_forever, daemon=True).start()

    @staticmethod
    def _exit_with_parent() -> None:
        parent = multiprocessing.parent_process()
        assert parent is not None
        parent.join()
        os._exit(1)

    @classmethod
    def _call[T](cls, method: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> T:
        return asyncio.run_coroutine_threadsafe(method(cls._host, *arguments), cls._loop).result()


def write_config(directory: Path, instances: int, clients: int, tls: bool) -> Config:
    """Write a cluster.yaml whose nodes have room for the fleet, and issue the certificates."""
    config = write_local_config(directory)
    assert config.path is not None
    text = config.path.read_text()
    needed = max(2 * instances, instances + clients + 1)
    if needed > ConnectionBounds.connections_max:
        text += f"max_connections: {needed}\n"
    if tls:
        authority = Authority.init(directory / "certs", config.cluster)
        holders = [f"node:{node.name}" for node in config.nodes] + [f"participant:{name}" for name in PARTICIPANTS]
        for holder in (*holders, "client:web", "operator:bench"):
            authority.issue(Principal.parse(holder))
        text += "tls: certs\n"
    config.path.write_text(text)
    return Config.load(config.path)


class Fleet:
    """A running cluster with its host processes."""

    def __init__(self, config: Config, stack: ExitStack, rate_per_s: float) -> None:
        self._config = config
        self._stack = stack
        self._rate_per_s = rate_per_s
        self._peak_bytes = 0
        self._cluster = LocalCluster(config, throwaway=True)
        stack.callback(self._cluster.stop_all)
        self._cluster.start_all()
        credentials = config.tls and config.tls / "operator.bench.pem"
        self._operator = stack.enter_context(Client.from_config(config, credentials=credentials))
        self._services: list[HostProcess] = []
        self._callers: list[HostProcess] = []

    def start_instances(self, count: int, per_host: int, stores: Path) -> None:
        for name in PARTICIPANTS:
            (stores / name).mkdir(parents=True)
        names = list(itertools.islice(itertools.cycle(PARTICIPANTS), count))
        for first in range(0, count, per_host):
            host = self._start_host()
            host.begin(Host.start_instances, names[first : first + per_host], stores).result()
            self._services.append(host)
        self._wait_for_instances()

    def start_clients(self, count: int) -> None:
        for first in range(0, count, CLIENTS_PER_HOST):
            host = self._start_host()
            host.begin(Host.start_clients, min(CLIENTS_PER_HOST, count - first)).result()
            self._callers.append(host)

    @property
    def instance_hosts(self) -> int:
        return len(self._services)

    def measure_cpu(self, seconds: float) -> dict[str, object]:
        meter = CpuMeter({NODES: node_pids(self._cluster).values()})
        with self._under_load():
            time.sleep(3)  # the last clients switch to the leader
        before = meter.read()[NODES]
        with self._under_load() as load:
            time.sleep(seconds)
        used_ms = 1000 * (meter.read()[NODES] - before)
        return {
            "node_cpu_ms_per_transaction": round(used_ms / max(1, len(load.committed_at)), 2),
            "failed_without_fault": dict(load.failures),
        }

    def measure_failover(self, seconds: float) -> dict[str, object]:
        leader, term = self._find_leader()
        with self._under_load() as load:
            time.sleep(1)
            self._record_memory()
            self._cluster.kill(leader)
            time.sleep(seconds)
        elections = self._find_leader()[1] - term
        with self._under_load():
            reconnect_s = self._start_node(leader)
        return {
            "elections_after_kill": elections,
            "pause_after_kill_s": round(load.longest_pause_s, 2),
            "failed_during_kill": dict(load.failures),
            "instances_reconnected_s": round(reconnect_s, 1),
        }

    def measure_rolling_restart(self) -> dict[str, object]:
        leader, _ = self._find_leader()
        with self._under_load() as load:
            for name in sorted(node_pids(self._cluster), key=lambda name: name == leader):
                self._record_memory()
                self._cluster.stop(name)
                self._start_node(name)
        self._record_memory()
        return {
            "committed_during_restarts": len(load.committed_at),
            "failed_during_restarts": dict(load.failures),
            "node_peak_mb": round(self._peak_bytes / 1e6),
        }

    def _start_node(self, name: str) -> float:
        """Start a node, and return the seconds from its readiness until all instances are connected to it."""
        self._cluster.start(name)
        began = time.monotonic()
        self._wait_for_instances()
        return time.monotonic() - began

    def _start_host(self) -> HostProcess:
        host = HostProcess(self._config)
        self._stack.callback(host.kill)
        return host

    def _wait_for_instances(self) -> None:
        for waiting in [host.begin(Host.wait_for_instances) for host in self._services]:
            waiting.result()

    @contextmanager
    def _under_load(self) -> Iterator[Load]:
        """Submit during the block. The results are filled in afterwards."""
        for host in self._callers:
            host.begin(Host.start_load, self._rate_per_s / len(self._callers)).result()
        total = Load([], Counter())
        yield total
        for stopping in [host.begin(Host.stop_load) for host in self._callers]:
            load = stopping.result()
            total.committed_at.extend(load.committed_at)
            total.failures.update(load.failures)

    def _find_leader(self) -> tuple[str, int]:
        """Return the leader's name and term."""
        for name, status in self._operator.admin.nodes().items():
            if isinstance(status, dict) and status["role"] == "leader":
                return name, status["term"]
        raise click.ClickException("no leader responds; this machine may be too small for this fleet")

    def _record_memory(self) -> None:
        for pid in node_pids(self._cluster).values():
            self._peak_bytes = max(self._peak_bytes, peak_resident_bytes(pid) or 0)


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--instances", type=click.IntRange(2, 6_000), default=20, help="Instances of two participants in all.")
@click.option(
    "--instances-per-host", type=click.IntRange(1), default=INSTANCES_PER_HOST, help="Instances in each host process."
)
@click.option("--clients", type=click.IntRange(1, 15_000), default=60, help="Clients in all.")
@click.option("--tls", is_flag=True, help="Use TLS. All clients share one certificate.")
@click.option("--rate", type=click.IntRange(1, 5_000), default=100, help="Submits per second.")
@click.option("--seconds", type=click.FloatRange(1, 600), default=10, help="Duration of each measurement.")
def main(instances: int, instances_per_host: int, clients: int, tls: bool, rate: int, seconds: float) -> None:
    for name in [name for name in os.environ if name.startswith("RAFTCOORD_")]:
        del os.environ[name]  # it could select other credentials
    results: dict[str, object] = {"instances": instances, "clients": clients, "tls": tls}
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        try:
            click.echo("starting the fleet", err=True)
            fleet = Fleet(write_config(Path(directory), instances, clients, tls), stack, rate)
            fleet.start_instances(instances, instances_per_host, Path(directory) / "stores")
            fleet.start_clients(clients)
            results["instance_hosts"] = fleet.instance_hosts
            click.echo("measuring the CPU time", err=True)
            results |= fleet.measure_cpu(seconds)
            click.echo("killing the leader", err=True)
            results |= fleet.measure_failover(seconds)
            click.echo("restarting each node", err=True)
            results |= fleet.measure_rolling_restart()
        except RaftcoordError as error:
            raise click.ClickException(str(error)) from None
    click.echo(json.dumps(results, indent=2))


if __name__ == "__main__":
    main()
