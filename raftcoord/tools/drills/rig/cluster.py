"""Manages the nodes, banks, databases, resolver and clients of a drill, demo or benchmark.

The nodes are either a throwaway local cluster or a user's running cluster (user_nodes.py). Faults address processes by
name. ``kill``, ``start``, ``pause`` and ``resume`` accept a node, a participant process or a program. ``kill`` and
``start`` also accept a kind of database server, or RESOLVER. Processes that the drill did not start are controlled only
through the user's hook commands.
"""

import asyncio
import contextlib
import dataclasses
import itertools
import random
import shutil
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Self

from raftcoord._internal.concurrency.loops import wait_until
from raftcoord.api import operations
from raftcoord.client.asynchronous import AsyncClient
from raftcoord.client.transport.leader import ANY
from raftcoord.config import Config
from raftcoord.databases.protocols import ConnectionLost
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.errors import ConfigError, RaftcoordError, Unavailable
from raftcoord.processes.certificates import enable_tls, ensure_certificates
from raftcoord.processes.commands import NODE, python
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.processes.local_process import LocalProcess
from raftcoord.processes.process_group import ProcessGroup
from raftcoord.rpc.codes import RpcError
from raftcoord.tools.drills.faults.record import Leader
from raftcoord.tools.drills.rig.audit import Books, LedgerRow
from raftcoord.tools.drills.rig.banks import create_bank_databases, list_prepared_txids, read_books
from raftcoord.tools.drills.rig.database_banks import DrillDatabases, PlannedDatabase
from raftcoord.tools.drills.rig.failpoints import NodeCrashPoint
from raftcoord.tools.drills.rig.network import BreakableNetwork
from raftcoord.tools.drills.rig.node_link import create_links, fetch_statuses, is_active_member, wait_for_leader
from raftcoord.tools.drills.rig.orders import OpeningBalances, Order
from raftcoord.tools.drills.rig.user_nodes import UserNodes
from raftcoord.types import Branch, NodeName, TxId, Verdict

RESOLVER: Final = "resolver"

_LISTING_TIMEOUT_S: Final = 10.0
_OUTAGE_PROBE_S: Final = 0.3
"""How long to wait for a response from a participant that a fault should have stopped."""

READY_TIMEOUT_S: Final = 30.0
"""Timeout for electing a leader and connecting every bank to every node."""

DECIDE_TIMEOUT_S: Final = 0.4
"""Timeout for the probe that checks whether a node can decide. A decision normally takes far less."""

REFUSED_TIMEOUT_S: Final = 10.0
"""Timeout for a wiped node to be refused by its peers, which dial it at least once a second."""

LEDGER_TIMEOUT_S: Final = 60.0
"""Timeout for reading the ledgers of all nodes."""

LOCKS_TIMEOUT_S: Final = 30.0
"""How long a branch may stay prepared once the process that can finish it has restarted. Longer is a violation."""


@dataclass(frozen=True, slots=True)
class ClusterPlan:
    """Describes the cluster to start.

    Attributes:
        opening: The opening balances of the SQLite participants.
        participants: The banks that run in each process, keyed by process name.
        databases: Databases, keyed by resource name. If there are any, a resolver is started too.
        clients: The number of clients. The default is enough to give every node some.
        prefer: "any" spreads the clients so that every node coordinates. "leader" is the client library's default.
        node_module: The module that node processes run.
        breakable_links: Whether peer traffic passes through the proxy in network.py.
        delay_s: Extra one-way latency between nodes.
        user_nodes: Running nodes to use instead of starting new ones.
    """

    nodes: int
    seed: int
    opening: OpeningBalances = field(default_factory=dict)
    participants: Mapping[str, tuple[Branch, ...]] = field(default_factory=dict)
    databases: Mapping[Branch, PlannedDatabase] = field(default_factory=dict)
    clients: int = 12
    prefer: str = ANY
    node_module: str = NODE
    breakable_links: bool = False
    delay_s: float = 0.0
    tls: bool = False
    user_nodes: UserNodes | None = None

    @property
    def accounts(self) -> OpeningBalances:
        """The opening balances of all banks, whether they are participants or stored in a database."""
        in_databases = (database.opening for database in self.databases.values())
        return {bank: accounts for opening in (self.opening, *in_databases) for bank, accounts in opening.items()}


def assign_banks_to_processes(opening: OpeningBalances, processes: int) -> dict[str, tuple[Branch, ...]]:
    """Assign banks to processes, and return the banks keyed by process name.

    The first bank is the home bank, which gets its own process. The others share at most ``processes`` processes.
    """
    home, *others = opening
    groups: dict[str, tuple[Branch, ...]] = {str(home): (home,)}
    for number in range(min(processes, len(others))):
        banks = tuple(others[number::processes])
        groups[str(banks[0]) if len(banks) == 1 else f"banks-{number + 1}"] = banks
    return groups


class DrillCluster:
    """Starts, breaks and inspects the processes of a drill.

    The constructor only writes files. ``running`` starts the processes, and the caller must then call ``shut_down``.
    ``locks_held_s`` records how long database locks stayed held after each kill.
    """

    def __init__(self, directory: Path, plan: ClusterPlan) -> None:
        self.directory = directory
        self.plan = plan
        self.rng = random.Random(plan.seed)
        self.files = create_bank_databases(directory, plan.opening)
        self.databases = DrillDatabases(plan.databases, directory)
        self.clients: list[AsyncClient] = []
        self.programs: dict[str, LocalProcess] = {}
        """Client programs started by faults and benchmarks. ``shut_down`` kills any that are still running."""
        self.locks_held_s: list[float] = []
        self.points_hit: Counter[NodeCrashPoint] = Counter()
        self.on_attempt: Callable[[TxId, Order], None] = lambda txid, order: None
        """Callback that registers transactions started by a fault's own programs with the audit."""
        self._certificates: list[Path] = []
        """Certificate files written to the user's directory, which ``shut_down`` removes."""
        self._network: BreakableNetwork | None = None
        self._processes: LocalCluster | UserNodes
        if plan.user_nodes is not None:
            self._processes = plan.user_nodes
            if plan.user_nodes.config.tls is not None:
                self._certificates = ensure_certificates(plan.user_nodes.config, plan.opening)
        else:
            config = write_local_config(directory, plan.nodes)
            if plan.tls:
                config = enable_tls(config)
                ensure_certificates(config, plan.opening)
            if plan.breakable_links or plan.delay_s:
                self._network = BreakableNetwork(config, random.Random(plan.seed))
            self._processes = self._make_local_cluster(config)
        self.nodes: Sequence[str] = tuple(node.name for node in self.config.nodes)
        self.links = create_links(self.config, plan.seed)
        self.participants: dict[str, LocalProcess | ProcessGroup] = {
            name: self._make_bank_process(name, banks) for name, banks in plan.participants.items()
        }
        """The processes of the SQLite participants, or the commands of a user's workload."""
        self.participant_faults: Counter[str] = Counter()
        """How often ``choose_participant`` has returned each name."""
        self.missed_participants: set[str] = set()
        """The participants that still responded while their command was killed or paused."""
        self._command_exits: list[str] = []
        self._listing_problems: dict[str, str] = {}
        self._running: set[str] = set()
        self._paused: set[str] = set()

    @property
    def config(self) -> Config:
        return self._processes.config

    @property
    def config_path(self) -> Path:
        assert self.config.path is not None
        return self.config.path

    @property
    def local(self) -> LocalCluster:
        """The node processes of a throwaway cluster."""
        assert isinstance(self._processes, LocalCluster)
        return self._processes

    @property
    def network(self) -> BreakableNetwork:
        """The proxy network between the nodes. It exists only if the plan has breakable or delayed links."""
        assert self._network is not None
        return self._network

    def _make_local_cluster(self, config: Config) -> LocalCluster:
        files: dict[str, Path] = {}
        if self._network is not None:
            for node in config.nodes:
                files[node.name] = self.directory / f"cluster-{node.name}.yaml"
                files[node.name].write_text(self._network.config_for(node.name).to_yaml(), encoding="utf-8")
        return LocalCluster(config, throwaway=True, node_module=self.plan.node_module, files=files)

    def _make_bank_process(self, name: str, banks: Iterable[Branch]) -> LocalProcess:
        files = (f"{bank}={self.files[bank]}" for bank in banks)
        command = python("raftcoord.tools.drills.rig.banks", "--config", str(self.config_path), "--name", name, *files)
        return self._make_process(f"participant {name}", name, command)

    def add_program(self, name: str, command: Sequence[str] = ()) -> LocalProcess:
        """Register a program in ``programs`` without starting it."""
        self.programs[name] = self._make_process(name, name, command)
        return self.programs[name]

    def _find_process(self, name: str) -> LocalProcess | ProcessGroup:
        """Look up a participant process or program by name."""
        return self.participants.get(name) or self.programs[name]

    def _make_process(self, what: str, name: str, command: Sequence[str]) -> LocalProcess:
        log, pid = (self.directory / f"{name}.{ending}" for ending in ("log", "pid"))
        return LocalProcess(what, command, log, pid, throwaway=True)

    # -- starting and ending ----------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Self]:
        """Start all processes and connect the clients.

        On exit, the clients are disconnected and the database servers are stopped.
        """
        async with contextlib.AsyncExitStack() as stack:
            if self.plan.databases:
                # Use the loop's thread pool, because a server dies with the thread that started it.
                stack.push_async_callback(asyncio.to_thread, self.databases.stop)
                await asyncio.to_thread(self._start_databases)
            if self._network is not None:
                await self._network.start()
                stack.push_async_callback(self._network.stop)
                for one, other in itertools.combinations(self.nodes, 2):
                    self._network.set_delay(one, other, self.plan.delay_s)
            await asyncio.gather(asyncio.to_thread(self._processes.start_all), *map(self.start, self.participants))
            self._running.update(self.nodes)
            for link in self.links.values():
                link.start()
                stack.push_async_callback(link.stop)
            await self._wait_until_connected()
            for _ in range(self.plan.clients):
                client = AsyncClient.from_config(str(self.config_path), prefer=self.plan.prefer)
                self.clients.append(await stack.enter_async_context(client))
            await self.start(RESOLVER)
            yield self

    def _start_databases(self) -> None:
        """Start the database servers, and add their databases to cluster.yaml as resources."""
        self.databases.start()
        resources = tuple(ResourceConfig(Branch(name), bank.url) for name, bank in self.databases.banks.items())
        path = self.config_path
        path.write_text(dataclasses.replace(self.config, resources=resources).to_yaml(), encoding="utf-8")
        config = Config.load(path)
        if config.tls is not None:
            ensure_certificates(config)
        self._processes = self._make_local_cluster(config)

    async def _wait_until_connected(self) -> None:
        banks = set(self.plan.opening)

        async def is_connected() -> bool:
            statuses = await self.fetch_node_statuses()
            return len(statuses) == len(self.nodes) and all(
                node["leader"] is not None and banks <= set(node["participants"]) for node in statuses.values()
            )

        if not await wait_until(is_connected, READY_TIMEOUT_S):
            raise RaftcoordError(
                f"the cluster was not ready within {READY_TIMEOUT_S:g} s; check the logs in {self.directory}"
            )

    def shut_down(self) -> None:
        """Kill all remaining processes that the drill started.

        If the drill ran on a user's cluster, restart or resume the nodes that it took down.
        """
        for path in self._certificates:
            path.unlink(missing_ok=True)
        with contextlib.ExitStack() as stack:
            stack.callback(self.databases.stop)
            if isinstance(self._processes, LocalCluster):
                for name in self.nodes:
                    stack.callback(self._processes.kill, name)
                stack.callback(self._processes.resolver.kill)
            else:
                stack.callback(self._processes.restore)
            for process in (*self.participants.values(), *self.programs.values()):
                stack.callback(process.kill)

    # -- breaking and repairing -------------------------------------------------------------------------------------

    async def kill(self, name: str) -> None:
        """Kill the named process with SIGKILL."""
        self._running.discard(name)
        if name in self.nodes:
            await asyncio.to_thread(self._processes.kill, name)
        elif name in self.databases.servers:
            await asyncio.to_thread(self.databases.servers[name].kill)
        elif name in self._commands:
            self._command_exits += self._describe_exits([name])
            await asyncio.to_thread(self._commands[name].kill)
            await self._check_outage(name)
        else:
            await asyncio.to_thread((self.local.resolver if name == RESOLVER else self._find_process(name)).kill)

    async def _check_outage(self, name: str) -> None:
        """Record whether a user's participant still responds, for example because it runs in a container."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_OUTAGE_PROBE_S):
                if await self._ask_prepared_count(name) is not None:
                    self.missed_participants.add(name)

    async def start(self, name: str, *, wait_ready: bool = True) -> None:
        """Start or restart the named process, keeping its data.

        With ``wait_ready=False``, do not wait for a node, participant or program to become ready.
        """

        def start() -> None:
            if name in self.nodes:
                self._processes.start(name, wait_ready=wait_ready)
            elif name in self.databases.servers:
                self.databases.start_server(name)
            elif name == RESOLVER:
                self._processes.start_resolver()
            else:
                process = self._find_process(name)
                process.start()
                if wait_ready and isinstance(process, LocalProcess):
                    process.wait_ready()

        await asyncio.to_thread(start)
        if name in self.nodes:
            self._running.add(name)
        elif wait_ready and name in self._commands:
            await self._wait_until_serving(name)

    @property
    def _commands(self) -> dict[str, ProcessGroup]:
        """The participants that a user's commands serve."""
        return {name: each for name, each in self.participants.items() if isinstance(each, ProcessGroup)}

    async def _wait_until_serving(self, name: str) -> None:
        """Wait until a user's participant is connected, which its output need not show. Raises ConfigError."""
        command = self._commands[name]
        connected: set[str] = set()

        async def is_over() -> bool:
            for status in (await self.fetch_node_statuses()).values():
                connected.update(status["participants"])
            has_majority = 2 * len(self.up) > len(self.nodes)  # without one, the nodes cannot admit it
            return name in connected or not has_majority or command.pid is None

        if not await wait_until(is_over, READY_TIMEOUT_S):
            others = ", ".join(sorted(connected - self.participants.keys()))
            hint = (
                f"The keys of COMMANDS must be participant names, and these are connected: {others}. " if others else ""
            )
            raise ConfigError(
                f"participant {name} has not connected within {READY_TIMEOUT_S:g} s. {hint}{command.describe_output()}"
            )
        if ending := command.describe_exit():
            raise ConfigError(
                f"participant {name} did not start: its command {ending}. A command must stay in the foreground, and "
                f"needs absolute paths, because it runs in a new directory. {command.describe_output()}"
            )

    async def stop(self, name: str) -> float:
        """Stop a node with SIGTERM and return the seconds it took to exit."""
        began_s = asyncio.get_running_loop().time()
        self._running.discard(name)
        await asyncio.to_thread(self._processes.stop, name)
        return asyncio.get_running_loop().time() - began_s

    async def pause(self, name: str) -> None:
        """Suspend a node, participant process or program with SIGSTOP."""
        if name in self.nodes:
            self._paused.add(name)
            await asyncio.to_thread(self._processes.pause, name)
        else:
            await asyncio.to_thread(self._find_process(name).pause)

    async def resume(self, name: str) -> None:
        """Resume a suspended process with SIGCONT."""
        if name in self.nodes:
            await asyncio.to_thread(self._processes.resume, name)
            self._paused.discard(name)
        else:
            if name in self._commands:
                await self._check_outage(name)
            await asyncio.to_thread(self._find_process(name).resume)

    async def refuses_to_start(self, name: str, because: str) -> bool:
        """Try to restart a node, and return whether it failed with a message containing ``because``.

        Any other startup error is raised.
        """
        try:
            await self.start(name)
        except RaftcoordError as error:
            if because in str(error):
                return True
            raise
        return False

    def data_dir(self, name: str) -> Path:
        return self.config.node(name).data_dir

    async def wipe(self, name: str) -> None:
        """Delete the data directory of a killed node."""
        await asyncio.to_thread(shutil.rmtree, self.data_dir(name))

    def swap_data_dirs(self, one: str, other: str) -> None:
        """Exchange the data directories of two killed nodes."""
        aside = self.directory / "swapped"
        self.data_dir(one).rename(aside)
        self.data_dir(other).rename(self.data_dir(one))
        aside.rename(self.data_dir(other))

    async def change_members(self, step: str, name: str) -> bool:
        """Apply ``step`` ("add", "remove" or "replace") to node ``name``.

        Return whether a leader confirmed the change within READY_TIMEOUT_S.
        """

        async def try_change() -> bool:
            for node, link in self.links.items():
                # The request fails if this node is not the leader, or is not yet connected to the new node.
                with contextlib.suppress(RaftcoordError, RpcError):
                    if node != name or step == "remove":  # the node being removed may itself be the leader
                        await link.request("change_members", [step, name], timeout_s=REFUSED_TIMEOUT_S)
                        return True
            return False

        return await wait_until(try_change, READY_TIMEOUT_S)

    # -- observing --------------------------------------------------------------------------------------------------

    def choose(self, names: Sequence[str]) -> str:
        """Pick a name with the seeded random generator."""
        return self.rng.choice(names)

    def choose_participant(self) -> str:
        """Pick one of the participant processes that were picked least often, so that a short drill reaches each."""
        least = min(self.participant_faults[name] for name in self.participants)
        name = self.choose([name for name in self.participants if self.participant_faults[name] == least])
        self.participant_faults[name] += 1
        return name

    @property
    def up(self) -> Sequence[str]:
        """The nodes that no fault has killed or paused."""
        return [name for name in self.nodes if name in self._running - self._paused]

    def pid(self, name: str) -> int | None:
        """Return a node's process ID, or None if it is not running."""
        return self._processes.pid(name)

    def crashed_nodes(self) -> list[str]:
        """Return the nodes that exited without being killed by a fault."""
        return sorted(name for name in self._running if self.pid(name) is None)

    def describe_exited_commands(self) -> list[str]:
        """Return a message for each of a user's commands that has ended without being killed by a fault."""
        return [*self._command_exits, *self._describe_exits(self._commands)]

    def _describe_exits(self, names: Iterable[str]) -> list[str]:
        return [
            f"the command of {name} {ending}. {self._commands[name].describe_output()}"
            for name in names
            if (ending := self._commands[name].describe_exit())
        ]

    async def wait_for_exit(self, name: str, seconds: float) -> bool:
        """Wait up to ``seconds`` for an expected node exit, and return whether it happened."""
        self._running.discard(name)
        if await wait_until(lambda: self.pid(name) is None, seconds):
            return True
        self._running.add(name)
        return False

    async def fetch_node_statuses(self) -> dict[str, dict[str, Any]]:
        """Return the status of each responsive node, keyed by name."""
        return await fetch_statuses(self.links.values())

    async def find_leader(self) -> Leader:
        """Return the leader of the latest term. Raises Unavailable if none is elected in time."""
        return await wait_for_leader(self.links.values())

    async def find_busiest_node(self) -> str:
        """Return the node that is coordinating the most transactions."""
        statuses = await self.fetch_node_statuses()
        return max(self.nodes, key=lambda name: statuses[name]["running"] if name in statuses else -1)

    async def wait_until_active(self, name: str) -> bool:
        """Return whether the node becomes a leader or an active follower within READY_TIMEOUT_S."""

        async def is_member() -> bool:
            return is_active_member((await self.fetch_node_statuses()).get(name))

        return await wait_until(is_member, READY_TIMEOUT_S)

    async def wait_for_refusal(self, name: str) -> str:
        """Wait until a peer refuses node ``name`` as wiped or replaced, and return the peer's name.

        Return "" if the node is accepted or REFUSED_TIMEOUT_S expires.
        """

        async def find_refusing_peers() -> list[str]:
            statuses = await self.fetch_node_statuses()
            others = [other for other in statuses if other != name and statuses[other]["peers"][name]["refused"]]
            return others or ([""] if is_active_member(statuses.get(name)) else [])

        return next(iter(await wait_until(find_refusing_peers, REFUSED_TIMEOUT_S)), "")

    async def can_decide(self, name: str, timeout_s: float = DECIDE_TIMEOUT_S) -> bool:
        """Check whether the node can commit an empty test transaction within ``timeout_s``."""
        params = [TxId.new(), int(Verdict.COMMIT), [], "", round(1000 * timeout_s)]
        try:
            await self.links[NodeName(name)].request("decide", params, timeout_s=2 * timeout_s)
        except RaftcoordError:
            return False
        return True

    async def wait_for_decision(self, names: Sequence[str]) -> bool:
        """Return whether any of the given nodes acknowledges a new COMMIT within READY_TIMEOUT_S."""

        async def any_can_decide() -> bool:
            return any(await asyncio.gather(*map(self.can_decide, names)))

        return await wait_until(any_can_decide, READY_TIMEOUT_S)

    async def submit_probes(self) -> None:
        """Submit a transaction with a long timeout through each client. Any node with a majority aborts it."""
        probes = (client.submit({"no-such-participant": None}, timeout=120) for client in self.clients)
        await asyncio.gather(*probes, return_exceptions=True)

    async def count_prepared(self) -> int | None:
        """Return the number of prepared branches, or None if a database or a user's participant is unreachable."""
        if self._commands:
            counts = await asyncio.gather(*map(self._ask_prepared_count, self._commands))
            return None if None in counts else sum(filter(None, counts))
        try:
            return len(list_prepared_txids(self.files)) + len(await asyncio.to_thread(self.databases.list_prepared))
        except ConnectionLost:
            return None

    async def _ask_prepared_count(self, name: str) -> int | None:
        """Return how many branches a running participant has prepared, or None if it does not respond."""
        operation = operations.LIST_PREPARED
        request = operation.encode(operation.build_request(name, 0, None))
        for node in self.up:
            with contextlib.suppress(RaftcoordError):
                response = await self.links[NodeName(node)].request(operation.method, request)
                if "total" in response:
                    return int(response["total"])
                if "problem" in response:
                    self._listing_problems[name] = response["problem"]
        return None

    async def check_branches_are_listed(self, name: str) -> None:
        """Raise ConfigError unless a user's participant lists its prepared branches, which the audit waits for."""

        async def is_listed() -> bool:
            return await self._ask_prepared_count(name) is not None

        if not await wait_until(is_listed, _LISTING_TIMEOUT_S):
            problem = self._listing_problems.get(name, "it does not respond")
            raise ConfigError(f"the drill cannot list the prepared branches of participant {name}: {problem}")

    async def wait_until_unlocked(self, txids: Iterable[TxId], since_s: float) -> float:
        """Wait until none of ``txids`` is prepared in any database.

        Return the seconds elapsed since ``since_s``, which is an event loop time. The result is also appended to
        ``locks_held_s``. Raises RaftcoordError after LOCKS_TIMEOUT_S.
        """
        waiting = set(txids)

        async def is_free() -> bool:
            try:
                return not waiting.intersection(await asyncio.to_thread(self.databases.list_prepared))
            except ConnectionLost:
                return False

        if not await wait_until(is_free, LOCKS_TIMEOUT_S):
            raise RaftcoordError(f"{len(waiting)} transactions are still prepared after {LOCKS_TIMEOUT_S:g} s")
        held_s = asyncio.get_running_loop().time() - since_s
        self.locks_held_s.append(held_s)
        return held_s

    async def wait_until_settled(self, seconds: float) -> str:
        """Wait until no transaction is running, outstanding or prepared.

        Return "" on success, or a description of the unfinished work after ``seconds``.
        """
        left = ["the nodes were not asked"]

        async def is_settled() -> bool:
            left[:] = await self._list_unfinished_work()
            return not left

        await wait_until(is_settled, seconds)
        return "; ".join(left)

    async def _list_unfinished_work(self) -> list[str]:
        statuses = await self.fetch_node_statuses()
        left = [f"node {name} does not answer" for name in self.nodes if name not in statuses]
        if self.plan.user_nodes is not None:  # transactions of other programs do not count
            banks = set(self.plan.opening)
            for node, link in self.links.items():
                with contextlib.suppress(Unavailable):
                    if any(not banks.isdisjoint(row["outstanding"]) for row in await link.fetch_open_decisions()):
                        left.append(f"open transactions at node {node}")
        else:
            for name, status in statuses.items():
                left += [f"{status[what]} {what} at node {name}" for what in ("running", "open") if status[what]]
            if len({node["applied_index"] for node in statuses.values()}) > 1:
                left.append("the nodes have not applied the same entries")
        prepared = await self.count_prepared()
        if prepared is None:
            return [*left, f"a {'participant' if self._commands else 'database'} does not answer"]
        return [*left, f"{prepared} branches prepared"] if prepared else left

    async def fetch_ledgers(self, txids: Iterable[TxId]) -> dict[str, dict[TxId, LedgerRow]]:
        """Fetch the ledger rows for ``txids`` from every node. Raises Unavailable if a node does not respond."""
        asked = tuple(txids)
        until_s = asyncio.get_running_loop().time() + LEDGER_TIMEOUT_S
        rows = await asyncio.gather(*(link.fetch_ledger_rows(asked, until_s) for link in self.links.values()))
        return dict(zip(self.links, rows, strict=True))

    def read_all_books(self) -> dict[str, Books]:
        """Read the current books of every bank, whether it is a participant or a database."""
        return {bank: read_books(path) for bank, path in self.files.items()} | self.databases.read_books()
