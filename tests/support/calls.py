"""Counts Python calls, as a measure of cost that does not depend on the machine or its load."""

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from types import CodeType
from typing import Final

GROWTH_MAX: Final = 1.1

_TOOL: Final = 4  # Python assigns 0, 1, 2 and 5 to debuggers, coverage tools, profilers and optimizers
_PACKAGES: Final = ("raftcoord", "pysyncobj")


class Calls(Counter[str]):
    """The number of calls of each function, keyed like "raftcoord/core/ledger.py:Ledger.apply"."""

    def check(self, expected: float, *, per: int = 1) -> None:
        """Fail unless each of ``per`` operations made about ``expected`` calls.

        Far fewer calls fail too, so that a gain is recorded before it can be lost again.
        """
        found = self.total() / per
        functions = "\n".join(f"{count / per:8.1f} {name}" for name, count in self.most_common(40))
        advice = "remove the new calls, or raise the number" if found > expected else "lower the number"
        assert expected / GROWTH_MAX <= found <= expected * GROWTH_MAX, (
            f"{found:.0f} calls instead of {expected}; {advice}. The most frequent:\n{functions}"
        )


@contextmanager
def count_calls(*, without: tuple[str, ...] = ()) -> Iterator[Calls]:
    """Count the calls of raftcoord's and PySyncObj's functions in all threads. The result is filled after the block.

    Each resumption of a generator or coroutine counts as a call. ``without`` has prefixes of keys to omit, such as
    "raftcoord/tools/".
    """
    monitoring, events = sys.monitoring, sys.monitoring.events
    started: list[CodeType] = []  # unlike an increment, an append is atomic
    calls = Calls()
    monitoring.use_tool_id(_TOOL, "calls")
    try:
        for event in (events.PY_START, events.PY_RESUME):
            monitoring.register_callback(_TOOL, event, lambda code, _: started.append(code))
        monitoring.set_events(_TOOL, events.PY_START | events.PY_RESUME)
        yield calls
    finally:
        monitoring.free_tool_id(_TOOL)

    folders = [_find_folder(package) for package in _PACKAGES]
    for (file, function), count in Counter((code.co_filename, code.co_qualname) for code in started).items():
        for folder in filter(Path(file).is_relative_to, folders):
            name = f"{Path(file).relative_to(folder.parent).as_posix()}:{function}"
            if not name.startswith(without):
                calls[name] += count


def _find_folder(package: str) -> Path:
    spec = find_spec(package)
    assert spec is not None, f"{package} is not installed"
    assert spec.origin is not None
    return Path(spec.origin).parent
