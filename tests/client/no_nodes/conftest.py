"""Fixtures for programs without nodes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.client.no_nodes.shop import Shop, provider
from tests.databases.banks import new_database


@pytest.fixture(params=["postgresql", "sqlite"])
def shop(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    """An empty shop, which the environment names as the only database of a program without nodes."""
    if request.param == "sqlite":
        made = Shop(f"sqlite:///{tmp_path / 'shop.db'}")
    else:
        made = Shop(request.getfixturevalue("postgresql").create_database(new_database()))
    made.query("CREATE TABLE orders (name text)")
    monkeypatch.setenv("RAFTCOORD_URL", "none")
    monkeypatch.setenv("RAFTCOORD_RESOURCES", f"shop={made.url}")
    provider.reset()
    yield made
    for connection in made.connections:
        connection.close()
