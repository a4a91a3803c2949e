"""A cluster that has grown from the shop's local node. It is built once, and each test gets a copy of its files."""

import shutil
from collections.abc import Iterator

import pytest

from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster
from tests.judges.operations.hosts import HOSTS, Hosts, with_shop
from tests.support.until import until


@pytest.fixture(scope="package")
def _saved(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with with_shop(tmp_path_factory.mktemp("grown")) as hosts:
        hosts.start_local_node().succeed()
        assert hosts.call(hosts.directory("host1"), f"backup {hosts.root}/before-growth").code == 0
        hosts.grow()
        assert hosts.call(hosts.directory("host1"), f"backup {hosts.root}/ledger").code == 0
        hosts.buy()
        for host in HOSTS:
            assert hosts.call(hosts.directory(host), "down").code == 0
            shutil.copytree(hosts.root / host, hosts.root / "saved" / host)
        yield hosts


@pytest.fixture
def grown(_saved: Hosts) -> Iterator[Hosts]:
    """The file ``ledger`` in its root is a backup that lacks the newest orders."""
    hosts = _saved
    try:
        for number, host in enumerate(HOSTS, 1):
            shutil.rmtree(hosts.root / host)
            shutil.copytree(hosts.root / "saved" / host, hosts.root / host)
            LocalCluster(Config.load(hosts.directory(host))).start(f"n{number}", wait_ready=False)
        until(hosts.is_whole, "all nodes vote")
        yield hosts
    finally:
        hosts.power_off(*HOSTS)
