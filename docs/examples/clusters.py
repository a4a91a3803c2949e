"""Shard orders across the clusters east and west, which share a database and a participant."""

import sqlite3
from functools import partial

import raftcoord

orders = sqlite3.connect("orders.db")
orders.execute("CREATE TABLE IF NOT EXISTS orders (number INTEGER PRIMARY KEY, cluster TEXT, txid TEXT)")


def pay(number: int, cluster: str, tx: raftcoord.Transaction) -> None:
    tx.call("bank", [{"op": "add", "key": "alice", "amount": -100, "min": 0}])
    # Only this cluster has the outcome, so its name is stored with the txid.
    tx.enlist(orders, "orders").execute("INSERT INTO orders VALUES (?, ?, ?)", [number, cluster, str(tx.txid)])


with raftcoord.Clusters(["east", "west"]) as clusters:
    for number in range(4711, 4719):
        cluster = clusters.name_for(f"order-{number}")
        clusters.named(cluster).run(partial(pay, number, cluster), timeout=10)

    for number, cluster, txid in orders.execute("SELECT * FROM orders").fetchall():
        print("order", number, "was", clusters.named(cluster).status(txid).state, "by", cluster)
