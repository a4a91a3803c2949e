"""Services that share the directory of a local node."""

from pathlib import Path

import pytest

from raftcoord import Client, ConfigError
from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster
from tests.support.shell import Shell


@pytest.mark.cluster
@pytest.mark.slow("starts a node, and a resolver for each new resource")
def test_each_service_keeps_its_home_database(tmp_path: Path) -> None:
    def home_of(*names: str, home: str | None = None) -> str:
        for name in names:
            (tmp_path / name).touch()
        urls = {name: f"sqlite:///{tmp_path / name}" for name in names}
        with Client.local(tmp_path / "node", urls, home=home) as client:
            return str(client._settings.home.open().resource.name)

    try:
        assert [home_of("orders"), home_of("stock", home="stock"), home_of("orders")] == ["orders", "stock", "orders"]
        with pytest.raises(
            ConfigError, match=f"are in 'stock'.*: raftcoord resource init depot --home -c {tmp_path}/node$"
        ):
            home_of("stock", "depot", home="depot")
        assert Shell(Config.load(tmp_path / "node")).run("resource", "init", "depot", "--home").code == 0
        assert home_of("stock", "depot", home="depot") == "depot"
    finally:
        LocalCluster(Config.load(tmp_path / "node")).stop_all()
