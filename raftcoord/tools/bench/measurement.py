"""The loops that the benchmarks measure with, their options and their report.

In a closed loop the next operation begins as soon as one has ended. The warm-up does not count, neither its operations
nor its CPU time. Every operation must succeed: a rate of refused requests is an error. Time is perf_counter, because
the clock of the event loop may be as coarse as a decision is long.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from time import perf_counter
from typing import Any, Final, TypeVar

from raftcoord._internal.loops import wait_until
from raftcoord.client.transport.leader import LEADER, is_following
from raftcoord.errors import ConfigError, RaftcoordError, Unavailable
from raftcoord.tools.bench.usage import CpuMeter, per_operation_us, used_between
from raftcoord.tools.drills.client_history import percentile
from raftcoord.tools.drills.cluster import ClusterPlan, DrillCluster
from raftcoord.tools.drills.report import rounded
from raftcoord.tools.drills.runner import run_on_cluster

IN_FLIGHT_MAX: Final = 4_096
"""A node's own limit of open requests on one connection."""

WORKERS_MAX: Final = 60
"""One connection each; the PostgreSQL of the drills accepts 64."""

SECONDS_MAX: Final = 3_600.0
DELAY_MS_MAX: Final = 1_000.0
ROUND_TRIP_MS_MAX: Final = 20.0
"""A turn of one second must have room for several transactions."""

RATE_MAX: Final = 100_000.0
PAIRS: Final = ("postgresql", "mariadb", "mixed", "mysql")
WARM_UP_S: Final = 0.5
PACE_S: Final = 0.005
"""How often a load with a fixed rate begins operations (seconds)."""

STALL_S: Final = 15.0
"""How long a measurement waits for its last answers (seconds)."""

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class BenchOptions:
    """The options of all benchmarks. Raises ConfigError for a value out of range.

    ``seconds``: of each measurement; 0.1 to SECONDS_MAX. ``in_flight``: operations at a time, one measurement for each
    number, 1 to IN_FLIGHT_MAX. ``prefer``: see Client. ``tls``: encrypted connections. ``delay_ms``: how long a message
    between two nodes takes, in addition; 0 to DELAY_MS_MAX. ``rate_per_s``: of each of several clusters, up to
    RATE_MAX; 0: as many as possible.

    Of databases: ``pairs``: of PAIRS; ``workers``: threads that transfer, one measurement for each number, 1 to
    WORKERS_MAX; ``processes``: how many processes share the threads; 0: one for each core; ``driver``: its name, or
    "sqlalchemy"; "": the first one of each database; ``round_trip_ms``: added to each round trip between a client and
    a database or node, 0 to ROUND_TRIP_MS_MAX.
    """

    in_flight: tuple[int, ...] = (1, 64, 512)
    seconds: float = 5.0
    nodes: int = 3
    seed: int = 1
    pairs: tuple[str, ...] = PAIRS[:3]
    workers: tuple[int, ...] = (1, 8, 32)
    processes: int = 0
    prefer: str = LEADER
    tls: bool = False
    delay_ms: float = 0.0
    rate_per_s: float = 0.0
    driver: str = ""
    round_trip_ms: float = 0.0

    def __post_init__(self) -> None:
        for what, numbers, most in (
            ("calls in flight", self.in_flight, IN_FLIGHT_MAX),
            ("workers", self.workers, WORKERS_MAX),
        ):
            if not numbers or not all(1 <= number <= most for number in numbers):
                given = ", ".join(map(str, numbers)) or "none"
                raise ConfigError(f"{what} must be from 1 to {most}, got {given}")
        is_following(self.prefer)
        if not self.pairs or not all(pair in PAIRS for pair in self.pairs):
            raise ConfigError(
                f"the pairs must be chosen from {', '.join(PAIRS)}, got {', '.join(self.pairs) or 'none'}"
            )
        if not 0.1 <= self.seconds <= SECONDS_MAX:
            raise ConfigError(
                f"the duration of a measurement must be from 0.1 to {SECONDS_MAX:g} s, got {self.seconds:g}"
            )
        if not 0 <= self.processes <= WORKERS_MAX:
            raise ConfigError(f"the number of processes must be from 1 to {WORKERS_MAX}, got {self.processes}")
        check_delay(self.delay_ms)
        if not 0 <= self.round_trip_ms <= ROUND_TRIP_MS_MAX:
            raise ConfigError(f"--round-trip must be from 0 to {ROUND_TRIP_MS_MAX:g} ms, got {self.round_trip_ms:g}")
        if not 0 <= self.rate_per_s <= RATE_MAX:
            raise ConfigError(
                f"the rate must be from 1 to {RATE_MAX:g} transactions per second, got {self.rate_per_s:g}"
            )
        if self.nodes not in (1, 3, 5, 7):
            raise ConfigError(f"a benchmark cannot run on {self.nodes} nodes; use 1, 3, 5 or 7")


def check_delay(delay_ms: float) -> None:
    """Raise ConfigError for a delay between nodes that no network has."""
    if not 0 <= delay_ms <= DELAY_MS_MAX:
        raise ConfigError(f"the delay between the nodes must be from 0 to {DELAY_MS_MAX:g} ms, got {delay_ms:g}")


@dataclass(frozen=True, slots=True)
class BenchReport:
    """``results``: a dataclass for each measurement, in their order."""

    benchmark: str
    nodes: int
    results: Sequence[Any]

    def to_json(self) -> dict[str, Any]:
        results = [asdict(result) for result in self.results]
        return {"benchmark": self.benchmark, "nodes": self.nodes, "results": as_json(results)}


def as_json(value: Any) -> Any:
    """``value`` with rounded numbers, and None for NaN."""
    match value:
        case dict():
            return {name: as_json(each) for name, each in value.items()}
        case list():
            return [as_json(each) for each in value]
        case _:
            return rounded(value)


@dataclass(frozen=True, slots=True)
class Measured:
    """One measurement. ``through``: the nodes or the client that were called. Latencies are in ms.

    ``cpu_us_per_operation``: CPU time of an operation by role (usage.py); {} if it is not known.
    """

    what: str
    through: str
    in_flight: int
    seconds: float
    answers: int
    rate_per_s: float
    latency_ms_p50: float
    latency_ms_p99: float
    latency_ms_max: float
    cpu_us_per_operation: Mapping[str, float] = field(default_factory=dict)

    @classmethod
    def of(
        cls,
        what: str,
        through: str,
        in_flight: int,
        seconds: float,
        took_ms: Sequence[float],
        used_s: Mapping[str, float] | None = None,
    ) -> Measured:
        """``took_ms``: of each operation; ``used_s``: CPU time by role."""
        count = len(took_ms)
        latencies = percentile(took_ms, 50), percentile(took_ms, 99), max(took_ms, default=math.nan)
        return cls(
            what, through, in_flight, seconds, count, count / seconds, *latencies, per_operation_us(used_s or {}, count)
        )


Done = Callable[[RaftcoordError | None], None]
Operation = Callable[[Done], None]
"""Begins an operation. It must call its argument when the operation has ended, with the error if it failed."""


class ClosedLoop:
    """Begins an operation whenever one has ended, until ``stopped`` or the first error.

    It needs no futures or tasks, whose cost would be a part of the result. ``calls``: if it is a list, it gets the time
    when each operation began and ended (perf_counter). ``answered``: how many have succeeded.
    """

    def __init__(self, operation: Operation) -> None:
        self.calls: list[tuple[float, float]] | None = None
        self.failed: RaftcoordError | None = None
        self.stopped = False
        self.open = 0
        self.answered = 0
        self._operation = operation

    def start(self, in_flight: int) -> None:
        """Keep ``in_flight`` operations open."""
        for _ in range(in_flight):
            self.begin()

    def begin(self) -> None:
        """Begin an operation."""
        self.open += 1
        began_s = perf_counter()

        def done(error: RaftcoordError | None) -> None:
            self.open -= 1
            if error is not None:
                self.failed = self.failed or error
                return
            self.answered += 1
            if self.calls is not None:
                self.calls.append((began_s, perf_counter()))
            if not self.stopped and self.failed is None:
                self._continue()

        self._operation(done)

    def _continue(self) -> None:
        self.begin()


class PacedLoop(ClosedLoop):
    """Begins ``rate_per_s`` operations per second, whether or not earlier ones have ended."""

    def __init__(self, operation: Operation, rate_per_s: float) -> None:
        super().__init__(operation)
        self._rate_per_s = rate_per_s
        self._began_s = perf_counter()
        self._begun = 0

    def start(self, in_flight: int) -> None:
        """Begin the operations that are due, now and every PACE_S."""
        if self.stopped or self.failed is not None:
            return
        due = int((perf_counter() - self._began_s) * self._rate_per_s)
        for _ in range(self._begun, due):
            self.begin()
        self._begun = due
        if self.open > IN_FLIGHT_MAX:
            self.failed = Unavailable(
                f"this machine cannot run {self._rate_per_s:,.0f} transactions per second; use a lower --rate"
            )
        asyncio.get_running_loop().call_later(PACE_S, self.start, in_flight)

    def _continue(self) -> None:
        """The next operation begins on time."""


def coroutine(work: Callable[[], Coroutine[Any, Any, None]]) -> Operation:
    """The operation that runs ``work()`` in a task."""
    running: set[asyncio.Task[None]] = set()  # the event loop has only weak references

    def begin(done: Done) -> None:
        def ended(task: asyncio.Task[None]) -> None:
            running.discard(task)
            if not task.cancelled():
                error = task.exception()
                done(error if error is None or isinstance(error, RaftcoordError) else RaftcoordError(repr(error)))

        task = asyncio.get_running_loop().create_task(work())
        running.add(task)
        task.add_done_callback(ended)

    return begin


async def measure(
    what: str,
    through: str,
    operation: Operation,
    in_flight: int,
    seconds: float,
    meter: CpuMeter | None = None,
    calls: list[tuple[float, float]] | None = None,
    rate_per_s: float = 0.0,
) -> Measured:
    """Keep ``in_flight`` operations open for ``seconds`` after a warm-up, and until at least one has ended.

    ``calls``: see ClosedLoop. ``rate_per_s``: the number that begins per second instead; ``in_flight`` is then 0.

    Raises the first error of an operation, or Unavailable if some do not end.
    """
    calls = [] if calls is None else calls
    meter = meter or CpuMeter({})
    loop = PacedLoop(operation, rate_per_s) if rate_per_s else ClosedLoop(operation)
    loop.start(in_flight)
    await wait_until(lambda: loop.failed is not None, WARM_UP_S)
    loop.calls = calls
    cpu_before_s, began_s = meter.read(), perf_counter()
    await wait_until(lambda: loop.failed is not None, seconds)
    await wait_until(lambda: bool(calls) or loop.failed is not None, STALL_S)
    loop.calls = None
    ran_s, used_s = perf_counter() - began_s, used_between(cpu_before_s, meter.read())
    loop.stopped = True
    if not await wait_until(lambda: loop.open == 0 or loop.failed is not None, STALL_S):
        raise Unavailable(
            f"{loop.open} calls have had no response for {STALL_S:g} s; run `raftcoord status` to check the nodes"
        )
    if loop.failed is not None:
        raise loop.failed
    return Measured.of(what, through, in_flight, ran_s, [(ended - began) * 1000 for began, ended in calls], used_s)


def measured_on(plan: ClusterPlan, work: Callable[[DrillCluster], Coroutine[Any, Any, _T]]) -> _T:
    """Run ``work`` on a throwaway cluster whose files are removed, with the fastest event loop; blocks."""
    return run_on_cluster(plan, work, fast=True)
