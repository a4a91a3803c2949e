"""``python -m tests.judges.participants.store_events [CASE]...`` prints the table of stores and events."""

import logging
import signal
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from fnmatch import fnmatchcase
from typing import Final

import click

from raftcoord.databases.database import ServerNotInstalled
from tests.judges.participants.store_events.judge import CASES, EVENTS, Case, judge
from tests.judges.participants.store_events.stores import STORES

_RIGHT: Final = "right"
_WRONG: Final = "WRONG"
_IMPOSSIBLE: Final = "impossible"
_NOT_TESTED: Final = "not tested"
_LINE: Final = "{:12}" * (2 + len(EVENTS))


def select_cases(patterns: Sequence[str]) -> list[Case]:
    selected: set[Case] = set()
    for pattern in patterns or ("*",):
        found = {case for case in CASES if fnmatchcase(case.name, pattern)}
        if not found:
            raise click.UsageError(f"no case matches {pattern!r}; a name is like {CASES[0].name}")
        selected |= found
    return [case for case in CASES if case in selected]


def run_store(cases: Sequence[Case], stopping: threading.Event, *, shows_log: bool) -> dict[Case, str]:
    """Run the cases of one store, print a line for each to stderr, and return their results."""
    results = {case: _IMPOSSIBLE for case in cases if case.why_impossible}
    with ExitStack() as stack:
        try:
            store = STORES[cases[0].store](stack)
        except ServerNotInstalled as error:
            print(f"NOT TESTED: {error}", file=sys.stderr)
            return dict.fromkeys(cases, _NOT_TESTED) | results
        for case in (each for each in cases if not each.why_impossible):
            if stopping.is_set():
                break
            began = time.monotonic()
            detail = ""
            try:
                judge(store, case)
                results[case] = _RIGHT
            except Exception as error:
                results[case] = _WRONG
                notes = getattr(error, "__notes__", ()) if shows_log else ()
                detail = "\n".join([f": {type(error).__name__}: {error}", *notes])
            sys.stderr.write(f"{case.name} ({time.monotonic() - began:.1f} s) {results[case]}{detail}\n")
    return results


def print_table(results: Mapping[Case, str]) -> None:
    """Print one row for each store and way. A cell is right if all of its cases are."""
    rows: dict[tuple[str, str], dict[str, str]] = {}
    for case in (each for each in CASES if each in results):
        row = rows.setdefault((case.store, case.way), {})
        if row.get(case.event) != _WRONG:
            row[case.event] = results[case]
    print(_LINE.format("store", "way", *EVENTS).rstrip())
    for (store, way), row in rows.items():
        print(_LINE.format(store, way, *(row.get(event, "-") for event in EVENTS)).rstrip())
    reasons = (f"{case.store}, {case.event}: {case.why_impossible}" for case in results if case.why_impossible)
    for reason in dict.fromkeys(reasons):
        print(reason)


@click.command(context_settings={"show_default": True})
@click.argument("patterns", metavar="[CASE]...", nargs=-1)
@click.option("--jobs", type=click.IntRange(1), default=4, help="How many stores are tested at a time.")
@click.option("--log", "shows_log", is_flag=True, help="Print the participant's log after a failure.")
def main(patterns: tuple[str, ...], jobs: int, shows_log: bool) -> None:
    """Judge each store's participant while its data or its settings change.

    CASE is STORE/EVENT/WAY/FIRST, or a pattern such as 'redis/older/*'. The default is all cases. In the way
    "reconnect" the instance's connections break, in "proxy" they stay open, and in "restart" the instance restarts.
    FIRST is the first request after the event: "order" or "outcome".
    """
    cases = select_cases(patterns)
    logging.disable()  # the client would warn of each failed request
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    by_store = [[case for case in cases if case.store == name] for name in STORES]
    results: dict[Case, str] = {}
    with ExitStack() as stack:
        threads = stack.enter_context(ThreadPoolExecutor(jobs))
        stopping = threading.Event()
        stack.callback(stopping.set)  # after Ctrl-C, only the running cases finish
        for found in threads.map(lambda its: run_store(its, stopping, shows_log=shows_log), filter(None, by_store)):
            results |= found
    print_table(results)
    if failed := [case for case, result in results.items() if result == _WRONG]:
        sys.exit(f"{len(failed)} of {len(results)} cases have failed")


if __name__ == "__main__":
    main()
