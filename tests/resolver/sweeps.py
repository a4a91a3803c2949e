"""A resolver whose sweeps are started by the test."""

import time
from collections.abc import Callable
from typing import Any

from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.limits import ResolverBounds
from raftcoord.resolver.resource import Resource
from raftcoord.resolver.results import SweepReport
from raftcoord.types import Branch
from tests.databases.banks import Bank
from tests.support.until import Stopwatch

QUICK = ResolverBounds(settle_ms=20, every_ms=20, open_ms=20, retry_ms_max=40, damage_ms=100)


class ManualResolver:
    """A resolver for one bank that sweeps when the test says so."""

    def __init__(
        self,
        bank: Bank,
        nodes: Any,
        name: str,
        *,
        safety_s: float = 0.0,
        url: str = "",
        named: tuple[str, ...] = (),
        bounds: ResolverBounds = QUICK,
    ) -> None:
        config = ResourceConfig(Branch(name), url or bank.url)
        self.resource = Resource(config, frozenset({name, *named}), nodes, safety_s=safety_s, bounds=bounds)
        self.total = SweepReport()

    def look(self) -> SweepReport:
        seen = self.resource.look(thorough=True)
        assert seen is not None, self.resource.status.trouble
        self.total.add(seen)
        return seen

    def until(self, condition: Callable[[], object]) -> SweepReport:
        """Sweep until the condition holds."""
        watch = Stopwatch()
        while True:
            seen = self.look()
            if condition():
                return seen
            assert watch.seconds() < 30, f"it did not come about: {self.total}"
            time.sleep(0.02)


Look = Callable[..., ManualResolver]
