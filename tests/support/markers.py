"""The markers `slow` and `cluster`.

A default test that takes over 3 s needs the marker `slow` with a reason. The summary of a run lists the unmarked tests
that are clearly over that limit. The time is estimated for an idle machine: it excludes waiting for a processor, and
allows for a slow one. Nothing is listed on a system that does not measure that waiting.

With several workers (pytest -n), default tests that are marked `cluster` run one at a time. Every other file stays in
one piece, and files that share an expensive fixture can name one `xdist_group`. The groups that take longest start
first, so that the last ones are short.
"""

import os
from collections import Counter
from collections.abc import Iterator
from time import process_time, thread_time, time
from typing import Any, Final

import pytest

from tests.support.parts import is_brief
from tests.support.until import Stopwatch, stalled_s

NIGHTLY: Final = {"RAFTCOORD_TESTS_END", "RAFTCOORD_FUZZ"}
"""Where scripts/nightly has set one of these, every test may take long."""

LIMIT_S = 3.0
GRACE_S = 3.0
"""How much longer a test may take before it is listed, because times vary."""
PIECE_S: Final = 0.008
"""How long `piece_s` takes on an idle core of the machine for which LIMIT_S was chosen."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Sort the tests, and give each the group in which one worker runs it."""
    slow: Counter[str] = Counter()
    groups: dict[pytest.Item, str] = {}
    for item in items:
        if named := item.get_closest_marker("xdist_group"):
            groups[item] = named.args[0]
        else:
            is_serial = item.get_closest_marker("cluster") and not item.get_closest_marker("nightly")
            groups[item] = "cluster" if is_serial else item.nodeid.partition("::")[0]
            item.add_marker(pytest.mark.xdist_group(groups[item]))
        if marker := item.get_closest_marker("slow"):
            slow[groups[item]] += 1
            if not (marker.args and isinstance(marker.args[0], str) and marker.args[0].strip()):
                raise pytest.UsageError(f'{item.nodeid}: say why it is slow: @pytest.mark.slow("reason")')
    items.sort(key=lambda item: (groups[item] != "cluster", -slow[groups[item]]))


def end_of_tests() -> float:
    """The time that scripts/nightly has set (Unix, s)."""
    return float(os.environ.get("RAFTCOORD_TESTS_END", "inf"))


def pytest_runtest_setup() -> None:
    """Start no test after that time."""
    skip_after_the_end()


def skip_after_the_end() -> None:
    """Skip this test if the time is over."""
    if time() > end_of_tests():
        pytest.skip("NOT TESTED: some tests, because no time was left for them")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[Any]:
    """Record the time of a slow test without the marker. The time of its fixtures does not count."""
    marked = item.get_closest_marker("slow") or item.get_closest_marker("nightly")
    if marked or any(name in os.environ for name in NIGHTLY):
        return (yield)
    watch, worked_s = Stopwatch(), process_time()
    result = yield
    if watch.real_s() < LIMIT_S or not stalled_s():
        return result
    took_s = idle_s(watch.real_s(), watch.undisturbed_s(), process_time() - worked_s)
    if took_s > LIMIT_S + GRACE_S:
        item.user_properties.append(("slow_s", took_s))  # reaches the main process in the report
    return result


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """List the slow tests that have no marker."""
    if is_brief(terminalreporter.config):
        return
    passed = terminalreporter.stats.get("passed", ())
    slow = [(value, report.nodeid) for report in passed for key, value in report.user_properties if key == "slow_s"]
    for took_s, name in sorted(slow, reverse=True):
        terminalreporter.write_line(f"SLOW: {name} took {took_s:.1f} s", yellow=True)
    if slow:
        terminalreporter.write_line(
            f"The limit is {LIMIT_S:g} s. Make these tests faster, or mark them:"
            ' @pytest.mark.slow("reason") if every run needs them, else @pytest.mark.nightly'
        )


def idle_s(real_s: float, undisturbed_s: float, worked_s: float) -> float:
    """How long a test would take at most on an idle machine, if it took ``real_s`` here.

    ``undisturbed_s``: the part in which no program waited. ``worked_s``: processor time.
    """
    took_s = max(undisturbed_s, worked_s)
    if undisturbed_s < 0.9 * real_s:
        took_s /= 2  # next to other programs, the same work also takes more processor time
    return took_s if took_s <= LIMIT_S else took_s / max(1.0, piece_s() / PIECE_S)


def piece_s() -> float:
    """How long a fixed piece of work takes now (s of processor time)."""
    began = thread_time()
    for _ in range(10):
        total = 0
        for number in range(200_000):
            total += number % 7
    return (thread_time() - began) / 10
