"""The examples in the docstrings of the main entry points run against a cluster."""

import ast
import asyncio
import inspect
import sqlite3
import textwrap
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import raftcoord
import raftcoord.testing
from raftcoord import ABORT, AsyncClient, Client, Config, TxId, WatchedOutcome
from raftcoord.participants.steps import DatabaseStep
from raftcoord.processes.local_cluster import LocalCluster
from raftcoord.testing.one_node import OneNodeCluster
from tests.support.until import until

METHODS = ("submit", "saga", "submit_many", "transaction", "snapshot", "run", "lock")
EXAMPLES = (
    *("Client", "AsyncClient", "Admin", "Transaction", "transactional", "txid_for", "testing.cluster"),
    *(f"{client}.{method}" for client in ("Client", "AsyncClient") for method in METHODS),
)
SCHEMAS = {
    "shop": "CREATE TABLE orders (parcel); CREATE TABLE stock (item, amount); INSERT INTO stock VALUES ('tea', 9)",
    "billing": "CREATE TABLE invoices (cents)",
}


class Service(DatabaseStep):
    def do(self, connection: Any, payload: Any) -> Any:
        return {"number": 1}

    def undo(self, connection: Any, payload: Any, result: Any) -> None:
        pass


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("examples")


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[OneNodeCluster]:
    for name, schema in SCHEMAS.items():
        with closing(sqlite3.connect(directory / name)) as connection:
            connection.executescript(schema)
    with raftcoord.testing.cluster({name: f"sqlite:///{directory / name}" for name in SCHEMAS}) as made:
        for name in ("stock", "payments", "warehouse", "trips", "flights"):
            made.serve(Service(name, f"sqlite:///{directory / name}"), name)
        made.client().decide(TxId.new(), ABORT, timeout=60)  # a row for the listing
        yield made


def example_of(name: str) -> str:
    example = (inspect.getdoc(attrgetter(name)(raftcoord)) or "").partition("\nExample:\n")[2]
    assert example, f"{name} has no example"
    return textwrap.dedent(example)


def run_example(name: str, cluster: OneNodeCluster, **names: Any) -> dict[str, Any]:
    """Run the example with a ``client``, and return its variables."""
    code = compile(example_of(name), name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    names |= {each: getattr(raftcoord, each) for each in raftcoord.__all__} | {"raftcoord": raftcoord}

    async def run_async() -> None:
        async with cluster.async_client() as names["client"]:
            await eval(code, names)

    if name.startswith("Async"):
        asyncio.run(run_async())
    else:
        with cluster.client() as names["client"]:
            assert eval(code, names) is None
    return names


def sync_buy(shop: sqlite3.Connection, tx: Any) -> Any:
    return tx.enlist(shop, "shop").execute("INSERT INTO orders VALUES (1)").lastrowid


async def async_buy(shop: sqlite3.Connection, tx: Any) -> Any:
    return (await tx.enlist(shop, "shop")).execute("INSERT INTO orders VALUES (1)").lastrowid


@pytest.mark.parametrize("name", EXAMPLES)
def test_docstring_example_runs(
    name: str, cluster: OneNodeCluster, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert cluster.config.path is not None
    monkeypatch.chdir(cluster.config.path.parent)
    monkeypatch.setenv("RAFTCOORD_CONFIG", "cluster.yaml")
    cluster.reset()
    payment = SimpleNamespace(id=1, requested_ms=TxId.new().ms)
    with closing(sqlite3.connect(directory / "shop")) as shop, closing(sqlite3.connect(directory / "billing")) as other:
        buy = partial(async_buy if name.startswith("Async") else sync_buy, shop)
        names = run_example(name, cluster, shop=shop, billing=other, payment=payment, buy=buy)
    outcomes = [names[each] for each in ("outcome", "result") if each in names and names[each] is not raftcoord.result]
    assert all(each.committed for each in outcomes)


@pytest.mark.parametrize("name", ["Client.watch", "AsyncClient.watch"])
def test_watch_example_prints_an_outcome(name: str, cluster: OneNodeCluster) -> None:
    def stop(event: object) -> None:
        raise EOFError(event)

    with ThreadPoolExecutor(1) as pool, cluster.client() as client:
        watcher = pool.submit(run_example, name, cluster, print=stop)
        until(lambda: not client.decide(TxId.new(), ABORT) and watcher.done(), "the example has printed an event")
    with pytest.raises(EOFError) as stopped:
        watcher.result()
    assert isinstance(stopped.value.args[0], WatchedOutcome)


@pytest.mark.cluster
def test_local_example_starts_a_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    names: dict[str, Any] = {"Client": Client}
    try:
        exec(example_of("Client.local"), names)
        with names["client"] as client:
            assert client.resources == {"shop"}
    finally:
        LocalCluster(Config.load(tmp_path / "raftcoord-data")).stop_all()


@pytest.mark.parametrize("name", [*METHODS, "watch", "from_config", "status", "resolve", "decide"])
def test_both_clients_have_the_same_docstring(name: str) -> None:
    text = getattr(AsyncClient, name).__doc__
    assert text.replace("await ", "").replace("async ", "") == getattr(Client, name).__doc__
