"""A shop whose home is each kind of database, with a SQLite file as the second resource."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftcoord.config import Config
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord_cli.main import main
from tests.databases.banks import Bank, SqliteBank
from tests.databases.conftest import bank, driver, my, other, pg, pytest_pyfunc_call
from tests.databases.connections import Made
from tests.steps import provider as providers
from tests.steps.shop import Cli, Shop
from tests.steps.workers import Gate

__all__ = ["bank", "driver", "my", "other", "pg", "pytest_pyfunc_call"]


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch) -> providers.Provider:
    monkeypatch.setattr(providers, "current", providers.Provider())
    return providers.current


@pytest.fixture
def shop(config: Config, driver: Made, bank: Bank, other: SqliteBank) -> Iterator[Shop]:
    with Shop(config, driver, bank, other) as made:
        yield made


@pytest.fixture
def gate(shop: Shop) -> Iterator[Gate]:
    yield (made := Gate())
    made.set()


@pytest.fixture
def cli(shop: Shop, config: Config, tmp_path: Path) -> Cli:
    resources = tuple(ResourceConfig.from_url(*each) for each in shop.resources.items())
    (tmp_path / "cluster.yaml").write_text(replace(config, resources=resources).to_yaml())

    def run(*arguments: str, code: int = 0) -> str:
        result = CliRunner().invoke(main, [*arguments, "-c", str(tmp_path / "cluster.yaml")])
        assert result.exit_code == code, result.output
        return result.output

    return run
