"""The tests of the resolver use the node and the banks of tests/databases."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.databases.banks import Bank
from tests.databases.conftest import bank, driver, my, other, pg, pytest_pyfunc_call
from tests.databases.nodes import Nodes, running
from tests.resolver.sweeps import ManualResolver

__all__ = ["bank", "driver", "my", "other", "pg", "pytest_pyfunc_call"]


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    with running() as made:
        yield made


@pytest.fixture
def looking(nodes: Nodes) -> Iterator[Callable[..., ManualResolver]]:
    made: list[ManualResolver] = []

    def make(bank: Bank, name: str, **options: Any) -> ManualResolver:
        made.append(ManualResolver(bank, options.pop("nodes", nodes.client), name, **options))
        return made[-1]

    yield make
    for each in made:
        each.resource.close()
