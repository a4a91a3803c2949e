"""``bench orders``: orders with a key, a step and a task, alternating with the same orders in hand-written SQL."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from time import perf_counter
from typing import Final

from raftcoord.databases.session import execute
from raftcoord.errors import ConfigError, RaftcoordError, Unavailable
from raftcoord.tools.bench.measurement import STALL_TIMEOUT_S, WARM_UP_S, BenchOptions, BenchReport, check_interrupt
from raftcoord.tools.bench.processes import spread_threads
from raftcoord.tools.bench.rounds import RoundResult, Throughput, compare_rounds, run_alternately
from raftcoord.tools.bench.shops import CHARGE_FIRST, DISTINCT, STOCK_FIRST, ShopDatabase, run_on_databases
from raftcoord.tools.bench.transfer_process import COORDINATED, PLAIN
from raftcoord.tools.bench.usage import CLIENTS, DATABASES, NODES, CpuMeter, cpu_time_between, node_pids

PROVIDER_MS_MAX: Final = 500.0
_TASK_GRACE_S: Final = 0.25
"""Grace period for tasks after the last order. Any further lag is added to the round's duration."""


@dataclass(frozen=True, slots=True)
class OrderRates:
    """Plain and coordinated order throughput. ``failed`` and ``refunds`` count only coordinated orders."""

    database: str
    case: str
    workers: int
    provider_ms: float
    plain: Throughput
    coordinated: Throughput
    ratio: float
    ratio_min: float
    ratio_max: float
    failed: int
    refunds: int
    round_trip_ms: float
    """Client-side latency of ``SELECT 1``, measured before the load starts."""


def bench_orders(
    options: BenchOptions,
    databases: Sequence[str],
    provider_ms: float = 0.0,
    *,
    popular: bool = False,
    on_result: Callable[[OrderRates], None] = lambda rates: None,
) -> BenchReport:
    """Compare coordinated orders with hand-written SQL. Raises ConfigError if a server is not installed.

    With ``popular``, all buyers order the same item.
    """
    if not 0 <= provider_ms <= PROVIDER_MS_MAX:
        raise ConfigError(f"--provider must be from 0 to {PROVIDER_MS_MAX:g} ms")

    def measure(site: ShopDatabase) -> Iterator[OrderRates]:
        for workers in options.workers:
            for case in (STOCK_FIRST, CHARGE_FIRST) if popular else (DISTINCT,):
                yield _compare_variants(site, options, workers, provider_ms, case)

    return run_on_databases("orders", databases, options.round_trip_ms, measure, on_result)


class _BuyerProcesses:
    """The shop processes that place orders for one benchmark variant.

    Each process also runs a task worker. ``threads`` gives the number of buyer threads in each process.
    """

    def __init__(self, stack: ExitStack, site: ShopDatabase, kind: str, threads: Sequence[int]) -> None:
        self._site = site
        self._shops = {stack.enter_context(site.start_process(kind)): count for count in threads}
        self.placed = self.failed = self.refunds = 0
        nodes = [] if kind == PLAIN else list(node_pids(site.cluster.local).values())
        clients = [shop.pid for shop in self._shops]
        self._meter = CpuMeter({CLIENTS: clients, DATABASES: site.pids, NODES: nodes}, forking=(DATABASES,))
        for shop in self._shops:
            shop.call("open")

    def run_round(self, seconds: float, provider_ms: float, case: str) -> RoundResult:
        cpu_before_s, began_s, took_ms = self._meter.read(), perf_counter(), []
        for shop, threads in self._shops.items():
            shop.send("orders", threads, seconds, provider_ms / 1000, case)
        for shop in self._shops:
            took, failed, refunds = shop.receive()
            took_ms += took
            self.failed += failed
            self.refunds += refunds
        self.placed += len(took_ms)
        ended_s = perf_counter()
        while sum(shop.call("started") for shop in self._shops) < self.placed:
            if perf_counter() > ended_s + STALL_TIMEOUT_S + seconds:
                raise Unavailable("the tasks do not keep up with the orders; measure with fewer --workers")
            check_interrupt(self._site.stop, 0.02)
        ran_s = max(ended_s, perf_counter() - _TASK_GRACE_S) - began_s
        return RoundResult(took_ms, ran_s, cpu_time_between(cpu_before_s, self._meter.read()))


def _compare_variants(
    site: ShopDatabase, options: BenchOptions, workers: int, provider_ms: float, case: str
) -> OrderRates:
    threads = spread_threads(workers, options.processes)
    rounds = max(1, round(options.seconds / max(1.0, provider_ms / 50)))  # fit 20 sequential calls into a round
    execute(site.session, "DELETE FROM orders", "UPDATE items SET sold = 0 WHERE sold > 0")
    with ExitStack() as stack:
        plain, ours = (_BuyerProcesses(stack, site, kind, threads) for kind in (PLAIN, COORDINATED))
        for buyers in (plain, ours):
            buyers.run_round(min(WARM_UP_S, options.seconds), 0, DISTINCT)
        seconds = options.seconds / rounds
        results = run_alternately(rounds, plain, ours, lambda buyers: buyers.run_round(seconds, provider_ms, case))
    counts = "SELECT (SELECT count(*) FROM orders), sum(sold) FROM items"
    ((stored, sold),) = execute(site.session, counts, reads=True).rows
    if not stored == sold == plain.placed + ours.placed:
        raise RaftcoordError(
            "the orders in the database differ from the orders that were counted. This is a bug in raftcoord; please "
            "report it"
        )
    compared = compare_rounds(*results)
    return OrderRates(site.name, case, workers, provider_ms, *compared, ours.failed, ours.refunds, site.round_trip_ms)
