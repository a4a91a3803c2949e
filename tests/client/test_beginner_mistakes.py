"""Common mistakes in a first program raise an error that names the correction."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from raftcoord import Client, LocalProtocolError, testing, transactional


def test_decorated_function_needs_a_client() -> None:
    with pytest.raises(LocalProtocolError, match="must be a Client or AsyncClient, got str"):
        transactional(lambda tx, item: item)("tea")


def test_client_local_rejects_resources_passed_as_directory() -> None:
    with pytest.raises(LocalProtocolError, match="must be a directory"):
        Client.local({"orders": "sqlite:///orders.db"})


def test_enlist_rejects_cursor_but_accepts_connection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with closing(sqlite3.connect("orders.db")) as orders, testing.cluster({"orders": "sqlite:///orders.db"}) as cluster:
        orders.execute("CREATE TABLE orders (item)")
        with pytest.raises(LocalProtocolError, match="not its cursor"):
            cluster.client().run(lambda tx: tx.enlist(orders.cursor(), "orders"))
        cluster.client().run(lambda tx: tx.enlist(orders, "orders").execute("INSERT INTO orders VALUES ('tea')"))
        assert orders.execute("SELECT item FROM orders").fetchall() == [("tea",)]
