"""Each injected bug that no simulation can reach has a dedicated test, which must fail when the bug is active."""

import importlib

import pytest

from tests.tools.sim.checks.injected_bugs import PLANTS
from tests.tools.sim.checks.missed_bugs import UNSEEN


@pytest.mark.parametrize("name", UNSEEN)
def test_unreachable_bug_fails_its_dedicated_test(name: str) -> None:
    path, test = UNSEEN[name].test.split("::")
    claim = getattr(importlib.import_module(path.removesuffix(".py").replace("/", ".")), test)
    claim()
    with UNSEEN[name].plant(), pytest.raises(AssertionError):
        claim()


def test_reachable_and_unreachable_bugs_are_disjoint() -> None:
    assert not UNSEEN.keys() & PLANTS.keys()
