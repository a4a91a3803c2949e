"""A SQLite branch does not silently skip the statement methods of a connection's subclass."""

import sqlite3
from contextlib import closing
from typing import Any

import aiosqlite
import pytest

from raftcoord import AsyncClient, Client, LocalProtocolError
from raftcoord.config import Config
from tests.databases.banks import SqliteBank

REWARD = "UPDATE accounts SET amount = amount + ?"


class Audited(sqlite3.Connection):
    def execute(self, *arguments: Any) -> Any:
        return super().execute(*arguments)

    def executemany(self, *arguments: Any) -> Any:
        return super().executemany(*arguments)


@pytest.mark.parametrize(("name", "parameters"), [("execute", (5,)), ("executemany", [(5,)])])
def test_overridden_method_is_refused(client: Client, other: SqliteBank, name: str, parameters: Any) -> None:
    with closing(sqlite3.connect(other.path, factory=Audited)) as db, client.transaction() as tx:
        lite = tx.enlist(db, "shop")
        with pytest.raises(LocalProtocolError, match=rf"Audited\.{name}\(\)"):
            getattr(lite, name)(REWARD, parameters)
        getattr(lite.cursor(), name)(REWARD, parameters)
    assert other.balance() == 105


async def test_overridden_method_is_refused_through_aiosqlite(config: Config, other: SqliteBank) -> None:
    async with (
        AsyncClient.from_config(config) as client,
        aiosqlite.connect(other.path, factory=Audited) as db,
        client.transaction() as tx,
    ):
        await tx.enlist(db, "shop")
        with pytest.raises(LocalProtocolError, match=r"Audited\.execute\(\)"):
            await db.execute(REWARD, (5,))
    assert other.balance() == 100
