"""raftcoord bench: measures rates and latencies from a client process over loopback."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from raftcoord_cli.errors import INTERRUPTED
from raftcoord_cli.options import Commands, Function, Number, Output, with_options, with_output
from raftcoord_cli.reports import EventPrinter, show_report
from raftcoord_cli.tables import Column, PrintedTable, table_of

if TYPE_CHECKING:
    from pathlib import Path

    from raftcoord.tools.bench.databases import Compared
    from raftcoord.tools.bench.growth import GrowthReport
    from raftcoord.tools.bench.measurement import BenchOptions, BenchReport, Measured

_DROPPED_FIRST: Final = 10
"""The ``drop`` value of columns that a narrow table leaves out before all others."""

_QUANTITY: Final = re.compile(r"([0-9]{1,18})([kM]?)")
_FACTORS: Final = {"": 1, "k": 1_000, "M": 1_000_000}


def _seconds(what: str) -> Callable[[Function], Function]:
    return click.option("--seconds", "--duration", "seconds", type=Number(0, min_open=True), help=what)


_SECONDS: Final = _seconds("Duration of each measurement. [default: 5]")
_NODES: Final = click.option("--nodes", type=int, help="Number of nodes: 1, 3, 5 or 7. [default: 3]")
_TLS: Final = click.option("--tls", is_flag=True, default=None, help="Use TLS; needs the extra 'tls'.")
_DELAY: Final = click.option(
    "--delay",
    "delay_ms",
    type=Number(0),
    help="Milliseconds that a message between two nodes takes, as if they were far apart. [default: 0]",
)
_with_measurement = with_options(
    click.option(
        "--in-flight", type=int, multiple=True, help="Number of concurrent calls. Repeatable. [default: 1, 64, 512]"
    ),
    _SECONDS,
    _NODES,
    _TLS,
)


@click.group(cls=Commands)
def bench() -> None:
    """Run benchmarks."""


@bench.command()
@click.option(
    "-c",
    "--config",
    type=click.Path(),
    help="Measure this running cluster. Without it: a throwaway cluster on this machine.",
)
@_DELAY
@_with_measurement
@with_output
def decide(config: Path | None, output: Output, **given: Any) -> None:
    """Measure single decisions.

    They go through the leader and, one at a time, through a follower.

    CPU us: the processor time of a decision in microseconds, for all processes together, and then for each kind. For a
    running cluster it is shown if `raftcoord up` or `node start` has started all of its nodes on this machine.
    """
    from raftcoord.config import Config
    from raftcoord.tools.bench import cluster

    if config is not None and any(given[name] is not None for name in ("nodes", "tls", "delay_ms")):
        raise click.UsageError(
            "--nodes, --tls and --delay are for a throwaway cluster: they cannot be combined with -c"
        )
    running = None if config is None else Config.load(config)
    _finish(cluster.decide(_options(given), running, lambda measured: _tell(output, measured)), output)


@bench.command()
@click.option(
    "--rate",
    "rate_per_s",
    type=Number(1),
    help="Transactions per second of each cluster, instead of a number in flight.",
)
@_with_measurement
@with_output
def clusters(output: Output, **given: Any) -> None:
    """Compare 1, 2 and 4 clusters side by side.

    All of them run on this machine. With --rate each cluster does the same work in each case, so that a transaction
    costs the same as long as the machine has enough cores. Without it the same number of transactions is in flight in
    each case, spread over the clusters. Lower concurrency means smaller batches, and therefore a higher cost per
    transaction.

    CPU us: the processor time of a transaction over two databases in microseconds, without that of the databases: for
    all processes together, and then for each kind.
    """
    from raftcoord.tools.bench import cluster

    if given["rate_per_s"] is not None and given["in_flight"]:
        raise click.UsageError("--rate and --in-flight cannot be combined; give one of them")
    _finish(cluster.clusters(_options(given), lambda measured: _tell(output, measured)), output)


@bench.command()
@_with_measurement
@click.option(
    "--prefer",
    type=click.Choice(("leader", "any")),
    help="The node that is asked: the leader, as clients do, or all in turn. [default: leader]",
)
@with_output
def transfer(output: Output, **given: Any) -> None:
    """Measure transactions over two SQLite participants.

    They run on a temporary cluster. CPU us: the processor time of a transaction in microseconds, for all processes
    together, and then for each kind.
    """
    from raftcoord.tools.bench import cluster

    _finish(cluster.transfer(_options(given), lambda measured: _tell(output, measured)), output)


@bench.command()
@_with_measurement
@with_output
def locks(output: Output, **given: Any) -> None:
    """Measure locks.

    The asynchronous client takes and releases them on a temporary cluster. CPU us: the processor time of both in
    microseconds, for all processes together, and then for each kind.
    """
    from raftcoord.tools.bench import cluster

    _finish(cluster.locks(_options(given), lambda measured: _tell(output, measured)), output)


@bench.command()
@with_options(_TLS, _NODES, _SECONDS)
@with_output
def calls(output: Output, **given: Any) -> None:
    """Measure the call of a service inside a transaction.

    It makes one call at a time on a temporary cluster. The service answers over HTTP at once and stores nothing. For
    comparison the same request is sent to it directly, without raftcoord.
    """
    from raftcoord.tools.bench import service_calls

    _finish(service_calls.calls(_options(given), lambda measured: _tell(output, measured)), output)


@bench.command()
@click.option("--nodes", type=int, help="Number of nodes: 3, 5 or 7. [default: 3]")
@_seconds("How long, at most 60. [default: 5]")
@with_output
def hops(output: Output, **given: Any) -> None:
    """Show where the time of a single decision goes.

    It follows decisions, one at a time, from the client to the leader, to a follower, into its journal and back. The
    nodes of the temporary cluster note the times, which makes each decision some microseconds longer.

    p50 us, p90 us: half of the decisions, and 9 of 10, took no longer for this step (microseconds).
    """
    from raftcoord.tools.bench.hops import hops

    report = hops(**_given(given))
    output.result(report.to_json(), lambda: _hops_table(report))


@bench.command()
@click.option(
    "--pairs",
    multiple=True,
    help="postgresql, mariadb, mixed or mysql: two servers each. Repeatable. [default: the first three]",
)
@click.option("--driver", help="Such as psycopg2, asyncpg, mysql-connector or sqlalchemy. [default: psycopg, PyMySQL]")
@click.option(
    "--workers", type=int, multiple=True, help="Threads or tasks that transfer. Repeatable. [default: 1, 8, 32]"
)
@click.option(
    "--processes", type=click.IntRange(1), help="How many processes share the threads. [default: one for each core]"
)
@_seconds("Seconds to measure each kind of transfer. [default: 6]")
@_NODES
@with_output
def databases(output: Output, **given: Any) -> None:
    """Compare coordinated and plain transfers between two databases.

    A transfer is an UPDATE of an account and an INSERT of the payment, in both databases. The servers run in temporary
    directories with their syncs on, next to a temporary cluster.

    plain: these statements, PREPARE in both, then COMMIT PREPARED in both (XA for MariaDB), as raw SQL. No decision is
    recorded.

    coordinated: the same statements in `with client.transaction()`.

    The same threads and connections do both, alternating about every second. Afterwards the
    balances, payments and prepared transactions are checked.

    ratio: coordinated transfers/s divided by plain ones, while the nodes share the cores; the range is that of
    single turns.

    without nodes: the same from the processor time of clients and databases only, as if the nodes ran on
    other machines.

    round trips: to one database for one transfer, including the UPDATE and the INSERT.
    """
    from raftcoord.tools.bench import databases

    options = _options({"seconds": 6.0} | _given(given))
    report = databases.databases(options, lambda compared: output.progress(_sentence(compared)))
    output.result(report.to_json(), lambda: _databases_table(report))


@bench.command()
@click.option("--kills", type=click.IntRange(1), help="Number of leader kills. [default: 20]")
@click.option("--nodes", type=int, help="3, 5 or 7. [default: 3]")
@click.option("--seed", type=int, help="Chooses the orders and the times of the kills. [default: 1]")
@_DELAY
@with_output
def failover(output: Output, **given: Any) -> int:
    """Measure how long clients wait after the leader was killed.

    It is the time from the kill to the first commit of the next leader, under load. In the end all outcomes are
    checked. Exit code 6: a promise was broken.
    """
    from raftcoord.tools.bench import cluster

    with EventPrinter(output) as printer:
        report = cluster.failover(**_given(given), on_event=printer)
    return show_report(report, output)


def _quantity(ctx: click.Context, parameter: click.Parameter, value: str | None) -> int | None:
    if value is None:
        return None
    found = _QUANTITY.fullmatch(value)
    if found is None:
        raise click.BadParameter(f"{value!r} is not a whole number; write it as 50000, 50k or 10M", ctx, parameter)
    return int(found[1]) * _FACTORS[found[2]]


@bench.command()
@click.option("--decisions", metavar="NUMBER", callback=_quantity, help="How many: 1k to 100M. [default: 1M]")
@click.option("--nodes", type=int, help="3, 5 or 7. [default: 3]")
@with_output
def growth(output: Output, **given: Any) -> int:
    """Fill a ledger, restart a node, copy the ledger to an emptied one.

    The temporary cluster is in the temporary directory (TMPDIR chooses the disk). At ten points during the run, the
    command shows the rate, and the memory and disk space of each node: one figure for n1, one for n2, and so on. per
    million: the growth since the ledger was empty, for each million decisions.

    Then one node is killed and started again. Finally it is killed and started without its data, which it gets from the
    leader. A client makes decisions all the time and reports its longest pause.

    Ctrl-C shows the figures so far, and removes all processes and files. Exit code 130.
    """
    from raftcoord.tools.bench.growth import GrowthOptions, growth

    options = GrowthOptions(**_given(given))
    with EventPrinter(output) as printer:
        report = growth(options, printer)
    output.result(report.to_json(), lambda: _growth_table(report))
    for line in _after_growth(report):
        output.progress(line)
    return INTERRUPTED if report.interrupted else 0


@bench.command()
@click.option(
    "--to",
    "targets",
    metavar="URL",
    multiple=True,
    help="A broker for tests, such as kafka://127.0.0.1:9092. Repeatable. [default: a throwaway Redis and NATS]",
)
@click.option(
    "--messages",
    metavar="NUMBER",
    multiple=True,
    callback=lambda ctx, parameter, values: tuple(_quantity(ctx, parameter, each) for each in values),
    help="Waiting messages, at most 1M. Repeatable. [default: 20k]",
)
@click.option("--keys", type=click.IntRange(1), help="Different keys. [default: one per message]")
@click.option("--pairs", type=click.IntRange(1, 100), help="Pairs of measurements. [default: 3]")
@with_output
def outbox(output: Output, **given: Any) -> None:
    """Compare the outbox relay with a plain loop that sends batches.

    Both send 200-byte messages from a temporary PostgreSQL server to a temporary topic, in alternating order.

    batched: the same client library reads 500 messages, sends them, waits for all and deletes them. It handles no
    failures.

    ratio: the relay's rate divided by that rate, as the median of the pairs.
    """
    from raftcoord.tools.bench.outbox import RelayRate, outbox

    def tell(rate: RelayRate) -> None:
        output.progress(f"{rate.broker}, {rate.messages:,} messages: ratio {rate.ratio:.2f}")

    report = outbox(**_given(given), on_result=tell)
    output.result(report.to_json(), lambda: _outbox_table(report))


def _outbox_table(report: BenchReport) -> PrintedTable:
    drops = {"messages": 0, "keys": 3, "relay/s": 0, "batched/s": 1, "ratio": 0, "of single pairs": 2}
    table = PrintedTable([Column("broker"), *_figures(drops)])
    for each in report.results:
        figures = (f"{figure:,.0f}" for figure in (each.messages, each.keys, each.relay_per_s, each.batched_per_s))
        table.add(each.broker, *figures, _ratio(each.ratio), f"{each.ratio_min:.2f} to {each.ratio_max:.2f}")
    return table


def _hops_table(report: BenchReport) -> PrintedTable:
    table = PrintedTable([Column("step", wrap=True), *_figures({"p50 us": 0, "p90 us": 0})])
    for hop in report.results:
        table.add(hop.what, f"{hop.us_p50:,.0f}", f"{hop.us_p90:,.0f}")
    table.add("all steps", f"{sum(hop.us_p50 for hop in report.results):,.0f}", "")
    return table


def _growth_table(report: GrowthReport) -> PrintedTable:
    drops = {"rate/s": 0, "memory MB": 2, "memory per million": 4, "disk MB": 1, "disk per million": 3}
    rows = []
    for step in report.steps:
        sizes = (step.resident_bytes, step.resident_bytes_per_million, step.disk_bytes, step.disk_bytes_per_million)
        megabytes = (" ".join(f"{size / 1e6:,.0f}" for size in each.values()) for each in sizes)
        rows.append((f"{step.decisions:,}", f"{step.rate_per_s:,.0f}", *megabytes))
    return _known(_figures({"decisions": 0, **drops}), rows)


def _after_growth(report: GrowthReport) -> Iterator[str]:
    for back, what in ((report.restart, "started again"), (report.copy, "emptied and replaced")):
        if back is not None:
            pause = f"the longest pause of a client was {back.longest_pause_s:.2f} s"
            yield f"{back.node}, {what}, took part after {back.seconds:,.1f} s; {pause}"
    if report.interrupted:
        yield "interrupted; what was started is stopped, and its files are removed"


def _given(options: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value not in (None, ())}


def _options(options: dict[str, Any]) -> BenchOptions:
    from raftcoord.tools.bench.measurement import BenchOptions

    return BenchOptions(**_given(options))


def _tell(output: Output, measured: Measured) -> None:
    load = f", {measured.in_flight} in flight" if measured.in_flight else ""
    output.progress(f"{measured.what}{load}: {measured.rate_per_s:,.0f}/s")


def _finish(report: BenchReport, output: Output) -> None:
    output.result(report.to_json(), lambda: _table(report))


def _table(report: BenchReport) -> PrintedTable:
    roles = ("leader", "followers", "clients", "participants")
    drops = {"in flight": 0, "rate/s": 0, "p50 ms": 1, "p99 ms": 3, "max ms": 4, "CPU us": 2}
    rows = []
    for each in report.results:
        latencies = (f"{ms:.2f}" for ms in (each.latency_ms_p50, each.latency_ms_p99, each.latency_ms_max))
        cpu = _cpu_cells(each.cpu_us_per_operation, roles)
        rows.append((each.what, str(each.in_flight or ""), f"{each.rate_per_s:,.0f}", *latencies, *cpu))
    return _known([Column("what", wrap=True), *_figures(drops), *_cpu_columns(roles)], rows)


def _figures(drops: Mapping[str, int]) -> list[Column]:
    return [Column(name, drop, right=True) for name, drop in drops.items()]


def _cpu_columns(roles: Sequence[str]) -> list[Column]:
    """The columns for the parts of ``CPU us``. A narrow screen leaves them out first."""
    return _figures({f"{role} us": _DROPPED_FIRST + number for number, role in enumerate(roles)})


def _cpu_cells(cpu_us: Mapping[str, float], roles: Sequence[str]) -> list[str]:
    """The CPU time of an operation, in total and for each role; "" if it is not known."""
    return [f"{us:,.0f}" if us else "" for us in (sum(cpu_us.values()), *(cpu_us.get(role) for role in roles))]


def _known(columns: Sequence[Column], rows: Sequence[Sequence[str]]) -> PrintedTable:
    """A table without empty columns."""
    known = [number for number in range(len(columns)) if any(row[number] for row in rows)]
    return table_of([columns[number] for number in known], ([row[number] for number in known] for row in rows))


def _sentence(compared: Compared) -> str:
    plain, coordinated = compared.plain.rate_per_s, compared.coordinated.rate_per_s
    without_nodes = _ratio(compared.ratio_without_nodes)
    return (
        f"{compared.pair}, {compared.workers} workers: coordinated {coordinated:,.0f}/s, plain {plain:,.0f}/s, "
        f"ratio {compared.ratio:.2f}{without_nodes and f', without nodes {without_nodes}'}"
    )


def _ratio(ratio: float) -> str:
    return "" if math.isnan(ratio) else f"{ratio:.2f}"


def _databases_table(report: BenchReport) -> PrintedTable:
    roles = ("clients", "databases", "nodes")
    drops = {
        "transfers/s": 0,
        "ratio": 1,
        "of single turns": 6,
        "without nodes": 2,
        "round trips": 3,
        "p50 ms": 3,
        "p99 ms": 5,
        "CPU us": 4,
    }
    columns = [Column("pair"), Column("workers", right=True), Column("kind"), *_figures(drops), *_cpu_columns(roles)]
    rows = []
    for each in report.results:
        turns = f"{each.ratio_min:.2f} to {each.ratio_max:.2f}"
        ratios = (_ratio(each.ratio), turns, _ratio(each.ratio_without_nodes))
        for kind, rate, beside in (("plain", each.plain, ("", "", "")), ("coordinated", each.coordinated, ratios)):
            latencies = (f"{rate.latency_ms_p50:.2f}", f"{rate.latency_ms_p99:.2f}")
            trips = str(each.round_trips.get(kind, ""))
            cpu = _cpu_cells(rate.cpu_us_per_operation, roles)
            rows.append(
                (each.pair, str(each.workers), kind, f"{rate.rate_per_s:,.0f}", *beside, trips, *latencies, *cpu)
            )
    return _known(columns, rows)
