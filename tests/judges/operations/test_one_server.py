"""The advice for a local node keeps the orders in its two databases."""

import dataclasses
import json
import os
import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import chdir, closing
from pathlib import Path

import pytest

from raftcoord import Client, State, TxId
from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster
from tests.judges.operations.manual import blocks, commands
from tests.support.shell import Ended, raftcoord
from tests.support.until import until

pytestmark = pytest.mark.slow("it starts a node and a resolver several times")

NAMES = ("orders", "stock")


class Shop:
    def __init__(self, root: Path) -> None:
        self.root, self.data = root, root / "raftcoord-data"
        for name in NAMES:
            with closing(sqlite3.connect(root / f"{name}.db")) as database:
                database.execute("CREATE TABLE rows (txid)")

    def call(self, words: str) -> Ended:
        return raftcoord(*words.split(), "-c", str(self.data))

    def client(self) -> Client:
        return Client.local(self.data, {name: f"sqlite:///{self.root / name}.db" for name in NAMES})

    def order(self, key: str | None = None) -> TxId:
        with self.client() as client, closing(self._open("orders")) as orders, closing(self._open("stock")) as stock:

            def buy(tx) -> str:
                for database, name in ((orders, "orders"), (stock, "stock")):
                    tx.enlist(database, name).execute("INSERT INTO rows VALUES (?)", [str(tx.txid)])
                return str(tx.txid)

            return TxId.parse(client.run(buy, key=key, timeout=60))

    def rows(self) -> list[list[TxId]]:
        """Return the orders that each database has."""
        found = []
        for name in NAMES:
            with closing(self._open(name)) as database:
                found.append([TxId.parse(txid) for (txid,) in database.execute("SELECT txid FROM rows")])
        return found

    def _open(self, name: str) -> sqlite3.Connection:
        return sqlite3.connect(self.root / f"{name}.db", timeout=60)


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    made = Shop(tmp_path)
    try:
        yield made
    finally:
        made.call("down")


def test_advice_after_rollback_to_snapshot_keeps_committed_orders(shop: Shop) -> None:
    orders = [shop.order()]
    shop.call("down")
    shutil.copytree(shop.data, shop.root / "snapshot")
    orders += [shop.order(), shop.order("order-3")]
    shop.call("down")
    shutil.rmtree(shop.data)
    shutil.copytree(shop.root / "snapshot", shop.data)
    assert shop.call("up -d").code == 0

    *findings, _ = map(json.loads, shop.call("doctor --audit -o json").stdout.splitlines())
    assert {each["txid"] for each in findings} == set(map(str, orders[1:]))
    advice = [each["fix"] for each in findings]
    for txid in orders[1:]:
        resolved = shop.call(f"txn resolve {txid}")
        assert (resolved.code, json.loads(shop.call(f"txn show {txid} -o json").stdout)["state"]) == (2, "UNDECIDED")
        advice += [resolved.stderr, json.loads(shop.call(f"txn why {txid} -o json").stdout)["why"]]
    for text in advice:
        assert re.findall(r"raftcoord (recover|txn \w+)", text) == ["recover"], text

    elsewhere = ["-c", str(shop.data / "without-resources.yaml")]
    Path(elsewhere[1]).write_text(dataclasses.replace(Config.load(shop.data), resources=()).to_yaml())
    why = ["txn", "why", str(orders[1]), "-o", "json", *elsewhere]
    until(lambda: any(each.startswith("stock ") for each in json.loads(raftcoord(*why).stdout)["unknown"]), "it warns")
    assert "do not abort" in json.loads(raftcoord(*why).stdout)["why"]
    assert raftcoord("txn", "resolve", str(orders[2]), *elsewhere).code == 2

    with chdir(shop.root):
        lines = [line for _, line in commands("Nodes that were restored from snapshots")]
        down, recovered, up = (raftcoord(*line.replace("--ahead 5", "--ahead 0").split()[1:]) for line in lines)
    assert (down.code, recovered.code, up.code, "snapshot" in recovered.stderr) == (0, 0, 0, True)
    orders.append(shop.order())
    assert shop.order("order-3") == orders[2]
    assert shop.call("doctor --audit").code == 0
    assert shop.rows() == [orders, orders]


def test_pasted_removal_of_local_node_keeps_only_ledger(shop: Shop) -> None:
    """An interactive shell continues after an error, here after the refusal to remove the only member."""
    txid = shop.order()
    (_, block), *_ = blocks("Replace the local node")
    variables = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(shop.root)}
    block = block.replace("node invite", "node invite --minutes 0.01").replace("host1", "127.0.0.1")
    subprocess.run(["bash", "-c", block], cwd=shop.root, env=os.environ | variables, check=False, timeout=120)
    if (moved := shop.root / "raftcoord-admin").exists():
        LocalCluster(Config.load(moved)).stop_all()
    assert not moved.exists()
    with shop.client() as client:
        assert client.status(txid).state is State.COMMITTED
