"""With ``--dist each``, each worker collects and runs only its own files.

Otherwise every worker imports all test modules before it runs a part of them. The files are divided so that the workers
end at about the same time, by the durations in tests/durations.txt. A file that is not listed counts as one second.
The list has one column for the quick part and one for the rest. With ``RAFTCOORD_WRITE_DURATIONS=1``, a run of a part
rewrites its column.

The real durations depend on which servers are installed. Some files are therefore spare: all workers collect them, and
each is run by the first worker that reaches it after its own files.
"""

import os
import re
from collections import Counter, defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support.parts import PARTS, get_part
from tests.support.paths import ROOT

DURATIONS: Final = ROOT / "tests" / "durations.txt"
LISTED_S_MIN: Final = 3
SPARE_S: Final = range(12, 45)
"""The durations of the spare files. Longer ones must start early, and shorter ones are too many to collect."""
QUICK_SPARE_S: Final = range(6, 12)
"""The same for the quick part, which a long file at its end would delay by a fifth."""
_GROUP: Final = re.compile(r'mark\.(cluster\b|xdist_group\("\w+"\))')
_OTHERS_KEY: Final = pytest.StashKey[frozenset[Path]]()
_SPARE_KEY: Final = pytest.StashKey[list[Path]]()
_CLAIMED_KEY: Final = pytest.StashKey[dict[Path, bool]]()


def read_durations(part: str | None) -> dict[str, float]:
    """Return the seconds that each listed file takes in one part, or in both."""
    rows = map(str.split, DURATIONS.read_text().splitlines())
    return {name: float(values[PARTS.index(part)]) if part else sum(map(float, values)) for name, *values in rows}


def find_spare(texts: Mapping[str, str], seconds: Mapping[str, float], spare_s: range = SPARE_S) -> list[str]:
    """Return the spare files among the keys of ``texts``, the longest first."""
    spare = [name for name, text in texts.items() if int(seconds.get(name, 1)) in spare_s and not _GROUP.search(text)]
    return sorted(spare, key=lambda name: (-seconds[name], name))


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
        seconds = read_durations(get_part(config))
        spare = find_spare(texts, seconds, QUICK_SPARE_S if get_part(config) == "quick" else SPARE_S)
        config.stash[_SPARE_KEY], config.stash[_CLAIMED_KEY] = [ROOT / name for name in spare], {}
        texts = {name: text for name, text in texts.items() if name not in spare}
        own = divide(texts, seconds, worker["workercount"])[int(worker["workerid"].removeprefix("gw"))]
        config.stash[_OTHERS_KEY] = frozenset(ROOT / name for name in texts.keys() - own)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return collection_path in config.stash.get(_OTHERS_KEY, ()) or None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Put the spare files after the worker's own, except for one test, which ends the session's fixtures."""
    places = {path: place for place, path in enumerate(config.stash.get(_SPARE_KEY, ()))}
    own = [item for item in items if item.path not in places]
    spare = sorted((item for item in items if item.path in places), key=lambda item: places[item.path])
    items[:] = [*own[:-1], *spare, *own[-1:]]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """Pass over a spare file that another worker has claimed."""
    if item.path not in item.config.stash.get(_SPARE_KEY, ()) or _claim(item.config, item.path):
        return None
    item.session._setupstate.teardown_exact(nextitem)  # the package of the test before, which may differ from the next
    return True


def _claim(config: pytest.Config, path: Path) -> bool:
    """Return whether this worker was the first to create a file for ``path`` in the directory of the run."""
    claimed = config.stash[_CLAIMED_KEY]
    if path not in claimed:
        try:
            Path(config.option.basetemp).with_name("-".join(path.relative_to(ROOT).parts)).touch(exist_ok=False)
            claimed[path] = True
        except FileExistsError:
            claimed[path] = False
    return claimed[path]


class _Progress:
    """In the main process, counts the tests of all workers. xdist would take the number of one worker."""

    def __init__(self, session: pytest.Session) -> None:
        self._session, self._collected = session, set[str]()

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: list[str]) -> None:
        self._collected.update(ids)

    def pytest_runtest_logstart(self) -> None:
        self._session.testscollected = len(self._collected)


def pytest_sessionstart(session: pytest.Session) -> None:
    if session.config.getoption("dist") == "each":
        session.config.pluginmanager.register(_Progress(session))


def pytest_terminal_summary(terminalreporter: Any) -> None:
    config = terminalreporter.config
    if os.environ.get("RAFTCOORD_WRITE_DURATIONS") == "1" and get_part(config) and not hasattr(config, "workerinput"):
        seconds: Counter[str] = Counter()
        for report in (*terminalreporter.stats.get("passed", ()), *terminalreporter.stats.get("", ())):
            if report.when != "teardown":  # a worker's last one waits for the other workers
                seconds[report.fspath] += report.duration
        quick, rest = (seconds if part == get_part(config) else Counter(read_durations(part)) for part in PARTS)
        listed = sorted(name for name in quick | rest if quick[name] + rest[name] >= LISTED_S_MIN)
        DURATIONS.write_text("".join(f"{name} {quick[name]:.0f} {rest[name]:.0f}\n" for name in listed))
