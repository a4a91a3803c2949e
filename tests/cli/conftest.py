"""One cluster of real processes for all tests of this directory that leave it unchanged."""

import asyncio
import threading
from collections.abc import Iterator

import pytest

from raftcoord.client.synchronous import Client
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from tests.client.scripted_node import ScriptedNode, committed
from tests.support.shell import Site


@pytest.fixture(scope="package")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """Three nodes, bank-a with the accounts alice and anna (30 each), and bank-b with bob (0).

    A test that uses it is marked ``cluster``. One that stops a node starts it again, and calls ``settle``.
    """
    directory = tmp_path_factory.mktemp("cluster")
    cluster = LocalCluster(write_local_config(directory), throwaway=True)
    try:
        cluster.start_all()
        cluster.start_participant("bank-a", directory / "a.db", arguments=["--open", "alice=30", "--open", "anna=30"])
        cluster.start_participant("bank-b", directory / "b.db", arguments=["--open", "bob=0"])
        with Client.from_config(cluster.config, name="test") as client:
            site = Site(cluster, client, ["bank-a", "bank-b"])
            site.settle()
            yield site
    finally:
        cluster.stop_all()


@pytest.fixture
def node() -> Iterator[ScriptedNode]:
    """A node that commits every transaction."""
    made = ScriptedNode("n1")
    made.answers["submit"] = committed()
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    asyncio.run_coroutine_threadsafe(made.start(), loop).result(5)
    yield made
    asyncio.run_coroutine_threadsafe(made.stop(), loop).result(5)
    loop.call_soon_threadsafe(loop.stop)
    thread.join(5)
    loop.close()
