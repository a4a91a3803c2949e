"""With ``--dist each``, each worker collects and runs only its own files.

Otherwise every worker imports all test modules before it runs a part of them. The files are divided so that the workers
end at about the same time, by the durations in tests/durations.txt. A file that is not listed counts as one second.
``RAFTCOORD_WRITE_DURATIONS=1 scripts/test`` rewrites that list.
"""

from __future__ import annotations

import os
import re
from collections import Counter, defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support.paths import ROOT

DURATIONS: Final = ROOT / "tests" / "durations.txt"
LISTED_S_MIN: Final = 3
_GROUP: Final = re.compile(r'mark\.(cluster\b|xdist_group\("\w+"\))')
_OTHERS_KEY: Final = pytest.StashKey[frozenset[Path]]()


def divide(texts: Mapping[str, str], seconds: Mapping[str, float], count: int) -> list[list[str]]:
    """Divide the files, which are the keys of ``texts``, into ``count`` parts. A group of tests stays in one part."""
    groups = defaultdict(list)
    for name, text in sorted(texts.items()):
        groups[found[1] if (found := _GROUP.search(text)) else name].append(name)

    def total_s(names: list[str]) -> float:
        return sum(seconds.get(name, 1.0) for name in names)

    parts: list[list[str]] = [[] for _ in range(count)]
    for names in sorted(groups.values(), key=total_s, reverse=True):
        min(parts, key=total_s).extend(names)
    return parts


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    node.workerinput["is_shard"] = node.config.getoption("dist") == "each"


def pytest_configure(config: pytest.Config) -> None:
    worker = getattr(config, "workerinput", {})
    if worker.get("is_shard"):
        texts = {str(path.relative_to(ROOT)): path.read_text("utf-8") for path in (ROOT / "tests").rglob("test_*.py")}
        seconds = {name: float(value) for name, value in map(str.split, DURATIONS.read_text().splitlines())}
        own = divide(texts, seconds, worker["workercount"])[int(worker["workerid"].removeprefix("gw"))]
        config.stash[_OTHERS_KEY] = frozenset(ROOT / name for name in texts.keys() - own)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return collection_path in config.stash.get(_OTHERS_KEY, ()) or None


def pytest_terminal_summary(terminalreporter: Any) -> None:
    if os.environ.get("RAFTCOORD_WRITE_DURATIONS") == "1" and not hasattr(terminalreporter.config, "workerinput"):
        seconds: Counter[str] = Counter()
        for report in (*terminalreporter.stats.get("passed", ()), *terminalreporter.stats.get("", ())):
            if report.when != "teardown":  # a worker's last one waits for the other workers
                seconds[report.fspath] += report.duration
        listed = sorted(name for name, value in seconds.items() if value >= LISTED_S_MIN)
        DURATIONS.write_text("".join(f"{name} {seconds[name]:.0f}\n" for name in listed))
