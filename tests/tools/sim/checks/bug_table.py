"""Reports how many seeds the simulator needs to find each injected bug, and which invariant catches it.

    python -m tests.tools.sim.checks.bug_table [--plant NAME]... [--starts 5] [--limit 2000] [--nodes 3]
        [--jobs 2] [--json FILE]

Run it from the root of the repository. A seed counts only if it holds without the plant. The exit code is 1 if a plant
was not found.
"""

import argparse
import gc
import json
import random
import re
import signal
import statistics
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftcoord.tools.sim.faults.fault import Fault
from raftcoord.tools.sim.faults.kinds import draw_cluster_faults
from raftcoord.tools.sim.runs.simulation import Settings, Simulation
from tests.tools.sim.checks import resolver_bugs
from tests.tools.sim.checks.injected_bugs import FAULTS, NODES, PLANTS, Plant

START_GAP: Final = 1_000_003
"""Distance between two starting seeds, far more than one search covers."""

CPU_S_MAX: Final = 60
"""CPU time limit of one simulation (s). CPU time is used because the machine may be shared."""

RUNAWAY: Final = "runaway"

_SLIP: Final = re.compile(r"(AttributeError|NameError|UnboundLocalError)\(.*|TypeError\(.* arguments?\b.*")
"""Matches errors in the injected code itself, which fail immediately and prove nothing."""


class Found(NamedTuple):
    """The result of one search. ``seeds`` is the number tried, or None if the bug was not found.

    ``seed`` and ``invariant`` identify the violation. ``alarms`` lists seeds that also fail without the bug.
    """

    seeds: int | None
    seed: int
    invariant: str
    what: str
    wall_s: float
    alarms: tuple[int, ...] = ()


class _Runaway(BaseException):
    """Aborts a simulation that exceeds its CPU limit. ``except Exception`` does not catch it."""


@contextmanager
def bounded(seconds: int) -> Iterator[None]:
    """Raise _Runaway in the main thread once the CPU time limit is exceeded."""

    def ring(*_: Any) -> None:
        raise _Runaway

    before = signal.signal(signal.SIGPROF, ring)
    signal.setitimer(signal.ITIMER_PROF, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)


def run(plant: Plant, seed: int, settings: Settings, plan: Sequence[Fault] | None = None) -> tuple[str, str]:
    """Run a seed with an injected bug. Return the violation as (invariant, message), or ("", "")."""
    try:
        with bounded(CPU_S_MAX), plant():
            violation = Simulation(seed, settings, plan=plan).run().violation
    except _Runaway:
        return RUNAWAY, f"seed {seed} did not end within {CPU_S_MAX} s of the processor"
    if violation is None:
        return "", ""
    if slip := _SLIP.search(violation.what):
        raise AssertionError(f"this plant no longer fits what it is planted in: {slip[0]}")
    return violation.invariant, violation.what


def has_every_fault(seed: int, settings: Settings) -> bool:
    """Return whether the seed draws each of the allowed kinds. This is much quicker than its simulation."""
    nodes = [f"n{number}" for number in range(1, settings.nodes + 1)]
    rng = random.Random(f"{seed}/plan")
    plan = draw_cluster_faults(rng, nodes, settings.machines, settings.duration_s, settings.kinds)
    return {fault.kind for fault in plan} == set(settings.kinds)


def hunt(name: str, start: int, limit: int, nodes: int | None = None, end: float = float("inf")) -> Found:
    """Try seeds from ``start`` until one fails with the injected bug and passes without it.

    No seed begins after ``end`` (Unix, s).
    """
    began = time.perf_counter()
    settings = Settings(nodes=nodes or NODES.get(name, 3), kinds=FAULTS.get(name, Settings.kinds))
    if name in resolver_bugs.RESOLVING:
        settings = replace(settings, databases=1.0)
    alarms: list[int] = []
    for seed in range(start, start + limit):
        if time.time() > end:
            break
        if name in FAULTS and not has_every_fault(seed, settings):
            continue
        invariant, what = run(PLANTS[name], seed, settings)
        if invariant and run(nullcontext, seed, settings)[0]:
            alarms.append(seed)
        elif invariant:
            return Found(seed - start + 1, seed, invariant, what, time.perf_counter() - began, tuple(alarms))
        gc.collect()
    return Found(None, 0, "", "", time.perf_counter() - began, tuple(alarms))


def row(name: str, found: list[Found], limit: int) -> dict[str, Any]:
    """Summarise the searches for one injected bug as a table row."""
    median = statistics.median(limit + 1 if each.seeds is None else each.seeds for each in found)
    caught = Counter(each.invariant for each in found if each.seeds is not None)
    return {
        "plant": name,
        "seeds": [each.seeds for each in found],
        "median": median,
        "invariants": dict(caught.most_common()),
        "found_by": [each.seed for each in found if each.seeds is not None],
        "examples": sorted({f"{each.invariant}: {each.what}" for each in found if each.seeds is not None}),
        "alarms": sorted({seed for each in found for seed in each.alarms}),
        "wall_s": round(sum(each.wall_s for each in found), 1),
    }


def show(made: dict[str, Any], limit: int) -> str:
    seeds = " ".join(f"{'-' if seeds is None else seeds:>5}" for seeds in made["seeds"])
    median = f"{made['median']:g}" if made["median"] <= limit else "not found"
    caught = ", ".join(f"{name} {count}x" if count > 1 else name for name, count in made["invariants"].items())
    return f"{made['plant']:52} {seeds}  {median:>9}  {caught}; seeds {made['found_by']}"


def main() -> int:
    parser = argparse.ArgumentParser(description="How soon the simulator finds each planted bug.")
    parser.add_argument("--plant", action="append", help="this plant alone (a part of its name; may be repeated)")
    parser.add_argument("--starts", type=int, default=5, help="from how many seeds on (default: 5)")
    parser.add_argument("--limit", type=int, default=2_000, help="seeds from each start at most (default: 2000)")
    parser.add_argument("--nodes", type=int, help="of each cluster (default: 3, or what the plant needs)")
    parser.add_argument("--jobs", type=int, default=2, help="processes (default: 2)")
    parser.add_argument("--json", type=Path, help="write the table there, too")
    options = parser.parse_args()
    wanted = [name for name in PLANTS if not options.plant or any(part in name for part in options.plant)]
    if not wanted:
        parser.error(f"no plant is called so; the plants: {', '.join(PLANTS)}")
    rows = []
    print(f"{'plant':52} {'seeds until found':{6 * options.starts - 1}}  {'median':>9}  caught by", flush=True)
    with ProcessPoolExecutor(options.jobs, mp_context=get_context("spawn")) as pool:
        starts = [1 + at * START_GAP for at in range(options.starts)]
        hunts = {
            name: [pool.submit(hunt, name, start, options.limit, options.nodes) for start in starts] for name in wanted
        }
        try:
            for name, futures in hunts.items():
                rows.append(row(name, [future.result() for future in futures], options.limit))
                print(show(rows[-1], options.limit), flush=True)
                if options.json:  # save as we go, because a full run takes hours
                    options.json.write_text(json.dumps(rows, indent=2) + "\n")
        except BaseException:
            pool.shutdown(cancel_futures=True)
            raise
    if alarms := sorted({seed for made in rows for seed in made["alarms"]}):
        print(f"these seeds break a promise without any plant: {', '.join(map(str, alarms))}")
    missed = [made["plant"] for made in rows if made["median"] > options.limit]
    print(f"{len(rows) - len(missed)} of {len(rows)} found" + (f"; not found: {', '.join(missed)}" if missed else ""))
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
