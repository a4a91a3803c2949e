"""A shop whose home is each kind of database, with a SQLite file as the second resource."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftcoord.config import Config
from raftcoord.integrations.sqlalchemy.atomic import Atomic
from tests.databases.banks import Bank, SqliteBank
from tests.databases.conftest import bank, config, driver, my, other, pg, pytest_pyfunc_call
from tests.databases.connections import Made
from tests.steps import provider as providers
from tests.steps.shop import Shop

__all__ = ["bank", "config", "driver", "my", "other", "pg", "pytest_pyfunc_call"]


@pytest.fixture(autouse=True)
def _forget_endpoints() -> Iterator[None]:
    yield
    Atomic.expects_keys = False


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch) -> providers.Provider:
    monkeypatch.setattr(providers, "current", providers.Provider())
    return providers.current


@pytest.fixture
def shop(config: Config, driver: Made, bank: Bank, other: SqliteBank) -> Iterator[Shop]:
    with Shop(config, driver, bank, other) as made:
        yield made
