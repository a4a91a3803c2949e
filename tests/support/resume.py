"""``--resume FILE`` divides a long run into pieces.

Each finished test appends a line with its outcome, seconds, name and reason for a skip, separated by tabs. A later run
leaves out the tests whose last outcome is "passed".
"""

import os
import time
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--resume", type=Path, metavar="FILE", help="record outcomes, and omit the tests that have passed")
    parser.addoption("--minutes", type=float, help="start no test after this time")


def pytest_configure(config: pytest.Config) -> None:
    is_worker = hasattr(config, "workerinput")
    if config.option.minutes is not None and not is_worker:
        os.environ["RAFTCOORD_TESTS_END"] = str(time.time() + 60 * config.option.minutes)  # see markers.py
    if config.option.resume and not is_worker:
        config.pluginmanager.register(_Recorder(config.option.resume.absolute()))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (path := config.option.resume) and path.exists():
        rows = (line.split("\t") for line in path.read_text().splitlines())
        outcomes = {name: outcome for outcome, _, name, _ in rows}
        items[:] = [item for item in items if outcomes.get(_name_of(item)) != "passed"]


def _name_of(test: pytest.Item | pytest.TestReport) -> str:
    """Return the test's id without the group that pytest-xdist appends."""
    return f"{test.nodeid.partition('::')[0]}::{test.location[2]}"


class _Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            reason = " ".join(report.longrepr[2].split()) if isinstance(report.longrepr, tuple) else ""
            with self._path.open("a") as file:
                print(report.outcome, f"{report.duration:.1f}", _name_of(report), reason, sep="\t", file=file)
