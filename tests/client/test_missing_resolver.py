"""A program that commits in several databases without a resolver gets one warning."""

import logging
import sqlite3
from contextlib import ExitStack
from logging.handlers import BufferingHandler
from pathlib import Path

import pytest

import raftcoord
from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from tests.support.new_process import NewProcess
from tests.support.until import until

pytestmark = pytest.mark.cluster

URLS = {"bank": "sqlite:///bank.db", "orders": "sqlite:///orders.db"}


def commit_twice(resolver: str, names: list[str]) -> dict[str, int]:
    """Write to the databases ``names``. The resolver starts "before" or "after" the client connects, or "never"."""
    logging.getLogger("raftcoord.client").addHandler(log := BufferingHandler(100))
    databases = {name: sqlite3.connect(f"{name}.db") for name in URLS}
    for each in databases.values():
        each.execute("CREATE TABLE rows (n)")
    with ExitStack() as stack:
        cluster = LocalCluster(write_local_config(Path.cwd(), nodes=1), throwaway=True)
        stack.callback(cluster.stop_all)
        cluster.start_all()
        client = stack.enter_context(raftcoord.Client.from_config("cluster.yaml", resources=URLS))
        if resolver != "before":
            client.cluster_id(timeout=30)
        if resolver != "never":
            with Path("cluster.yaml").open("a") as file:
                file.write(f"resources: {[{'name': name, 'url': url} for name, url in URLS.items()]}\n")
            edited = LocalCluster(Config.load("cluster.yaml"), throwaway=True)
            stack.callback(edited.stop_all)
            edited.start_resolver()
            with raftcoord.Client.from_config("cluster.yaml") as other:
                until(lambda: len(other.admin.nodes()["n1"]["reports"]) == 2, "the resolver has reported")
        for _ in range(2):
            with client.transaction() as tx:
                for name in names:
                    tx.enlist(databases[name], name).execute("INSERT INTO rows VALUES (1)")
    rows = sum(each.execute("SELECT count(*) FROM rows").fetchone()[0] for each in databases.values())
    assert all("for bank, orders" in each.getMessage() and "up -d" in each.getMessage() for each in log.buffer)
    return {"rows": rows, "warnings": len(log.buffer)}


@pytest.mark.slow("it starts a node")
def test_missing_resolver_gives_one_warning(in_new_process: NewProcess) -> None:
    assert in_new_process(commit_twice, "never", [*URLS]) == {"rows": 4, "warnings": 1}


@pytest.mark.slow("it starts a node")
@pytest.mark.parametrize(("resolver", "names"), [("before", [*URLS]), ("after", [*URLS]), ("never", ["bank"])])
def test_correct_setups_give_no_warning(in_new_process: NewProcess, resolver: str, names: list[str]) -> None:
    assert in_new_process(commit_twice, resolver, names) == {"rows": 2 * len(names), "warnings": 0}
