"""How a ledger grows: the rate of decisions, and the memory and disk space of each node, while a throwaway cluster is
filled. Then a node is restarted, with its data and without it.

A decision counts if it was answered with COMMITTED. Decisions have no branches, so that nothing else grows. A restarted
node is back when it votes and has applied everything that was decided before, not when its process runs; a client looks
for pauses in the meantime.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from time import perf_counter
from typing import Any, Final

from raftcoord._internal.loops import wait_until
from raftcoord.client.asynchronous import AsyncClient
from raftcoord.client.transport.leader import LEADER
from raftcoord.errors import ConfigError, InDoubt, Overloaded, RaftcoordError, Unavailable
from raftcoord.limits import COPY_SPARE_BYTES
from raftcoord.tools.bench.cluster import Request, decision, requests_to
from raftcoord.tools.bench.measurement import STALL_S, ClosedLoop, as_json, measured_on
from raftcoord.tools.bench.usage import disk_bytes, node_pids, resident_bytes
from raftcoord.tools.drills.cluster import READY_TIMEOUT_S, ClusterPlan, DrillCluster
from raftcoord.tools.drills.node_link import LEADER_TIMEOUT_S, NodeLink
from raftcoord.tools.drills.report import Event, EventKind, OnEvent
from raftcoord.types import NodeName, TxId, Verdict

DECISIONS_MIN: Final = 1_000
DECISIONS_MAX: Final = 100_000_000
STEPS: Final = 10

DECISION_BYTES: Final = 100
"""Disk space of a decision without branches in node.db: 79 were measured."""

NODE_BYTES: Final = 160 << 20
"""Other files of a node, at most: the end of its log, and the write-ahead log."""

BACK_TIMEOUT_S: Final = 4 * 3600.0
"""How long a node may take until it has all decisions (seconds): a hundred million are copied in less."""

_IN_FLIGHT: Final = 512
_AGAIN_S: Final = 0.05
"""The pause before the next leader is tried (seconds)."""

_PROGRESS_S: Final = 0.5
_DECIDE_EVERY_S: Final = 0.01
"""The pause between two decisions of the client that looks for pauses (seconds), so that it does not slow the
others down.
"""

_DECIDE_TIMEOUT_S: Final = 5.0
_KILL_AGAIN_S: Final = 0.1
_MILLION: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class GrowthOptions:
    """``decisions``: DECISIONS_MIN to DECISIONS_MAX; ``nodes``: 3, 5 or 7. Raises ConfigError for a value
    out of range.
    """

    decisions: int = _MILLION
    nodes: int = 3

    def __post_init__(self) -> None:
        if not DECISIONS_MIN <= self.decisions <= DECISIONS_MAX:
            raise ConfigError(
                f"the number of decisions must be from {DECISIONS_MIN:,} to {DECISIONS_MAX:,}, got {self.decisions:,}"
            )
        if self.nodes not in (3, 5, 7):
            raise ConfigError(
                f"this benchmark copies a node from the others, so it needs 3, 5 or 7 nodes, got {self.nodes}"
            )

    @property
    def disk_bytes(self) -> int:
        """The disk space that it needs: a ledger on each node and, while one is copied, the copy on both sides."""
        ledgers = self.nodes + 2
        return ledgers * self.decisions * DECISION_BYTES + self.nodes * NODE_BYTES + COPY_SPARE_BYTES


@dataclass(frozen=True, slots=True)
class GrowthStep:
    """The state when the ledger had ``decisions``. ``seconds``, ``rate_per_s``: of the decisions since the step before.

    ``resident_bytes``: the memory of each node, {} if it is not known; ``disk_bytes``: of its files.
    ``..._per_million``: the growth since the ledger was empty, for each million decisions.
    """

    decisions: int
    seconds: float
    rate_per_s: float
    resident_bytes: Mapping[str, int]
    disk_bytes: Mapping[str, int]
    resident_bytes_per_million: Mapping[str, float]
    disk_bytes_per_million: Mapping[str, float]


@dataclass(frozen=True, slots=True)
class Comeback:
    """``node`` was back after ``seconds``. ``longest_pause_s``: between two decisions of a client in the meantime."""

    node: str
    seconds: float
    longest_pause_s: float


@dataclass(slots=True)
class GrowthReport:
    """``restart``: of a node with its data; ``copy``: of one without. None if it was ``interrupted`` before."""

    nodes: int
    steps: list[GrowthStep] = field(default_factory=list)
    restart: Comeback | None = None
    copy: Comeback | None = None
    interrupted: bool = False

    def to_json(self) -> dict[str, Any]:
        return {"benchmark": "growth", **as_json(asdict(self))}


def growth(options: GrowthOptions, on_event: OnEvent = lambda event: None) -> GrowthReport:
    """Measure it; blocks. After Ctrl-C the report has the steps so far; if there are none, KeyboardInterrupt."""
    check_disk(options, Path(tempfile.gettempdir()))
    report = GrowthReport(options.nodes)
    plan = ClusterPlan(options.nodes, seed=1, clients=1, prefer=LEADER)
    try:
        measured_on(plan, lambda cluster: Filling(cluster, options.decisions, report, on_event).run())
    except KeyboardInterrupt:
        if not report.steps:
            raise
        report.interrupted = True
    return report


def check_disk(options: GrowthOptions, directory: Path) -> None:
    """Raise ConfigError if ``directory`` has no room for the cluster."""
    free = shutil.disk_usage(directory).free
    if free < options.disk_bytes:
        raise ConfigError(
            f"{options.decisions:,} decisions on {options.nodes} nodes need {options.disk_bytes / 1000000000.0:,.1f} "
            f"GB in {directory}, but only {free / 1000000000.0:,.1f} GB are free; use fewer decisions, or set TMPDIR "
            "to a directory on another disk"
        )


class Filling:
    """Fills the ledger, then restarts a node, and writes ``report``."""

    def __init__(self, cluster: DrillCluster, decisions: int, report: GrowthReport, on_event: OnEvent) -> None:
        self._cluster = cluster
        self._decisions = decisions
        self._report = report
        self._on_event = on_event
        self._began_s = perf_counter()
        self._empty = self._sizes()

    async def run(self) -> None:
        made = 0
        for number in range(1, STEPS + 1):
            goal, began_s = self._decisions * number // STEPS, perf_counter()
            await self.decide(made, goal)
            self._add_step(goal, goal - made, perf_counter() - began_s)
            made = goal
        leader = await self._cluster.leader()
        follower = next(name for name in self._cluster.nodes if name != leader.name)
        self._report.restart = await self._comeback(follower, emptied=False)
        self._report.copy = await self._comeback(follower, emptied=True)

    def _tell(self, kind: EventKind, text: str) -> None:
        self._on_event(Event(perf_counter() - self._began_s, kind, text))

    @contextlib.asynccontextmanager
    async def _progress(self, text: Callable[[], str]) -> AsyncIterator[None]:
        """Inside, there is a progress event twice a second."""

        async def tell() -> None:
            while True:
                await asyncio.sleep(_PROGRESS_S)
                self._tell("progress", text())

        telling = asyncio.create_task(tell())
        try:
            yield
        finally:
            telling.cancel()

    # -- filling ----------------------------------------------------------------------------------------------------

    async def decide(self, made: int, goal: int) -> None:
        """Make decisions until there are ``goal``, of which there are ``made``. If the leader is lost, the next one
        gets the rest.

        Decisions without an answer do not count, so the ledger may have a few more.
        """
        patient_until_s = perf_counter() + STALL_S
        while made < goal:
            loop = await self._through_leader(made, goal)
            made += loop.answered
            if loop.answered:
                patient_until_s = perf_counter() + STALL_S
            if loop.failed is not None:
                if perf_counter() > patient_until_s or not isinstance(loop.failed, Unavailable | Overloaded | InDoubt):
                    raise loop.failed
                await asyncio.sleep(_AGAIN_S)

    async def _through_leader(self, made: int, goal: int) -> ClosedLoop:
        """Until all are answered, or one has failed."""
        leader = await self._cluster.leader()
        begun = itertools.count(1)

        def request() -> Request:
            loop.stopped = next(begun) >= goal - made
            return decision()

        loop = ClosedLoop(requests_to([self._cluster.links[NodeName(leader.name)]], request))
        for _ in range(min(_IN_FLIGHT, goal - made)):
            loop.begin()
        async with self._progress(lambda: f"{made + loop.answered:,} of {self._decisions:,} decisions"):
            answered = 0
            while not await wait_until(lambda: not loop.open, STALL_S):
                if loop.answered == answered:
                    raise Unavailable(f"no decision was made for {STALL_S:g} s; check the nodes' logs")
                answered = loop.answered
        return loop

    def _add_step(self, decisions: int, more: int, seconds: float) -> None:
        sizes = self._sizes()
        grown = [
            {name: (size - before[name]) * _MILLION / decisions for name, size in now.items() if name in before}
            for now, before in zip(sizes, self._empty, strict=True)
        ]
        self._report.steps.append(GrowthStep(decisions, seconds, more / seconds, *sizes, *grown))
        self._tell("step", f"{decisions:,} decisions, the last {more:,} at {more / seconds:,.0f}/s")

    def _sizes(self) -> tuple[dict[str, int], dict[str, int]]:
        """The memory and the disk space of each node (bytes)."""
        cluster = self._cluster.local
        resident = {name: resident_bytes(pid) for name, pid in node_pids(cluster).items()}
        known = {name: size for name, size in resident.items() if size is not None}
        return known, {node.name: disk_bytes(node.data_dir) for node in cluster.config.nodes}

    # -- a node returns ---------------------------------------------------------------------------------------------

    async def _comeback(self, name: str, *, emptied: bool) -> Comeback:
        """Kill node ``name``, a follower, and start it again. ``emptied``: without its data, so that it must
        be replaced.

        The time counts from the start, or from the replacement.
        """
        cluster = self._cluster
        then = "its data is deleted, and it gets a copy of the ledger" if emptied else "it starts again"
        self._tell("fault", f"kill -9 of {name}, a follower; {then}")
        pauses, watch_s = PauseWatch(cluster.clients[0]), perf_counter()
        watching = asyncio.create_task(pauses.run())
        try:
            async with self._progress(lambda: f"{name} is not back after {perf_counter() - watch_s:.0f} s"):
                index = await self._applied_index()
                await cluster.kill(name)
                if emptied:
                    await cluster.wipe(name)
                    await start_interruptibly(cluster, name)
                    await cluster.refused_by(name)
                    index = await self._applied_index()
                began_s = perf_counter()
                if emptied:
                    await cluster.change_members("replace", name)
                else:
                    await start_interruptibly(cluster, name)
                await self._caught_up(name, index)
                back = Comeback(name, perf_counter() - began_s, pauses.longest_s())
        finally:
            watching.cancel()
        self._tell("heal", f"{name} was back after {back.seconds:,.1f} s; longest pause {back.longest_pause_s:.2f} s")
        return back

    async def _applied_index(self) -> int:
        """How far the leader has applied the log."""
        leader = await self._cluster.leader()
        node = await self._cluster.links[NodeName(leader.name)].ask("node", timeout_s=LEADER_TIMEOUT_S)
        return int(node["applied_index"])

    async def _caught_up(self, name: str, index: int) -> None:
        """Wait until ``name`` votes and has applied the log up to ``index``."""
        link = NodeLink(self._cluster.config.node(name), random.Random(1))

        async def position() -> tuple[str, int]:
            if crashed := self._cluster.crashed():
                raise RaftcoordError(f"node {crashed[0]} exited unexpectedly; check its log")
            with contextlib.suppress(RaftcoordError):  # it does not answer while it reads its copy
                node = await link.ask("node")
                return node["role"], node["applied_index"]
            return "", 0

        async def is_member() -> bool:
            return (await position())[0] not in ("", "waiting")

        async def is_back() -> bool:
            role, applied_index = await position()
            return role in ("leader", "follower") and applied_index >= index

        link.start()
        try:
            if not (await wait_until(is_member, READY_TIMEOUT_S) and await wait_until(is_back, BACK_TIMEOUT_S)):
                raise RaftcoordError(f"node {name} did not restart; check its log")
        finally:
            await link.stop()


async def start_interruptibly(cluster: DrillCluster, name: str) -> None:
    """Start a node, which may read its data for minutes. If this is cancelled, it kills the node instead of waiting."""
    starting = asyncio.ensure_future(cluster.start(name))
    try:
        await asyncio.wait([starting])  # not shield, which logs the error of the killed start in Python 3.14
    except asyncio.CancelledError:
        while not starting.done():
            await cluster.kill(name)
            await asyncio.wait([starting], timeout=_KILL_AGAIN_S)
        starting.exception()  # it was killed, so it did not start
        raise
    starting.result()


class PauseWatch:
    """A client that makes one decision at a time, until it is cancelled."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._longest_s = 0.0
        self._decided_s = perf_counter()

    def longest_s(self) -> float:
        """The longest time from one decision to the next, including the current one."""
        return max(self._longest_s, perf_counter() - self._decided_s)

    async def run(self) -> None:
        while True:
            with contextlib.suppress(Unavailable, Overloaded, InDoubt):
                await self._client.decide(TxId.new(), Verdict.COMMIT, timeout=_DECIDE_TIMEOUT_S)
                self._longest_s, self._decided_s = self.longest_s(), perf_counter()
            await asyncio.sleep(_DECIDE_EVERY_S)
