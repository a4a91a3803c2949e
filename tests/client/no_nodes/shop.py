"""A shop with one database, for the cluster URL "none"."""

import sqlite3
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any

import psycopg

import raftcoord
from raftcoord.testing import FakeProvider

provider = FakeProvider()


@raftcoord.step(name="no_nodes.charge")
def charge(key: str, cents: int) -> str | None:
    return provider.charge("visa", cents, key)


@charge.undo
def refund(key: str, charge_id: str | None) -> None:
    provider.refund(str(charge_id), key)


@raftcoord.task(name="no_nodes.confirm")
def confirm(key: str, name: str) -> None:
    provider.mail(name, key)


@dataclass
class Shop:
    url: str
    connections: list[Any] = field(default_factory=list)

    @property
    def engine_url(self) -> str:
        return self.url.replace("postgresql:", "postgresql+psycopg:")

    def connect(self) -> Any:
        is_file = self.url.startswith("sqlite")
        self.connections.append(
            sqlite3.connect(self.url.removeprefix("sqlite:///")) if is_file else psycopg.connect(self.url)
        )
        return self.connections[-1]

    def query(self, sql: str) -> list[Any]:
        with closing(self.connect()) as connection:
            cursor = connection.execute(sql)
            rows = [value for (value,) in cursor.fetchall()] if cursor.description else []
            connection.commit()
            return rows

    @property
    def orders(self) -> list[str]:
        return self.query("SELECT name FROM orders ORDER BY name")

    def order(self, tx: Any, name: str = "tea") -> str:
        tx.enlist(self.connect(), "shop").execute(f"INSERT INTO orders VALUES ('{name}')")
        tx.after_commit(confirm, name)
        return str(tx.step(charge, 950))
