"""Planted bugs that no simulation can reach: each has a test that sees it, and here that test fails with the bug in."""

from __future__ import annotations

import importlib

import pytest

from tests.tools.sim.injected_bugs import PLANTS
from tests.tools.sim.missed_bugs import UNSEEN


@pytest.mark.parametrize("name", UNSEEN)
def test_bug_that_no_simulation_reaches_fails_its_own_test(name: str) -> None:
    path, test = UNSEEN[name].test.split("::")
    claim = getattr(importlib.import_module(path.removesuffix(".py").replace("/", ".")), test)
    claim()
    with UNSEEN[name].plant(), pytest.raises(AssertionError):
        claim()


def test_a_bug_is_hunted_or_unseen_and_not_both() -> None:
    assert not UNSEEN.keys() & PLANTS.keys()
