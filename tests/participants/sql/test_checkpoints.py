"""An idle participant moves its commits from SQLite's -wal file into the main file, so that a plain copy has them."""

import shutil
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from raftcoord import testing
from raftcoord.participants import database
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.types import TxId
from tests.participants.sqlalchemy.stacks import STACKS
from tests.support.until import until


class Sales(DatabaseParticipant):
    schema = ("CREATE TABLE IF NOT EXISTS sales (id INT)",)

    def reserve(self, db: Any, payload: Any) -> None: ...

    def confirm(self, db: Any, payload: Any) -> None:
        sql = "INSERT INTO sales VALUES (1)"
        db.execute(sql if isinstance(db, sqlite3.Connection) else sa.text(sql))

    cancel = reserve


def read_copy(file: Path, table: str = "sales") -> list[Any]:
    copy = shutil.copy(file, file.with_name(f"{TxId.new()}.db"))
    with closing(sqlite3.connect(copy)) as db, suppress(sqlite3.DatabaseError):
        return db.execute(f"SELECT * FROM {table}").fetchall()
    return []


def test_participant_checkpoints_after_its_last_request(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database, "_CHECKPOINT_DELAY_MS", 20)
    threaded = type("Threaded", (Sales,), {"concurrency": 2})
    stack = STACKS["async"]()
    stack.connect(f"sqlite:///{tmp_path}/orm.db")
    with testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(lambda: Sales("plain", f"sqlite:///{tmp_path}/plain.db"), "plain")
        cluster.serve(lambda: threaded("threads", f"sqlite:///{tmp_path}/threads.db"), "threads")
        cluster.serve(lambda: stack.adapt(Sales)("orm", stack.make_adapter()), "orm")
        order = {"plain": 1, "threads": 1, "orm": 1}
        assert client.submit(order, wait="completed")
        until(lambda: all(read_copy(tmp_path / f"{name}.db") == [(1,)] for name in order), "the checkpoints")


def test_sweep_checkpoints_the_applications_commits(tmp_path: Path) -> None:
    file = tmp_path / "shop.db"
    with closing(Sales("sales", f"sqlite:///{file}")) as sales:
        with closing(sqlite3.connect(file, autocommit=True)) as application:
            application.execute("INSERT INTO sales VALUES (2)")
        sales.prepared()
        assert read_copy(file) == [(2,)]


def test_sweep_checkpoints_the_accounts(tmp_path: Path) -> None:
    with closing(SqliteParticipant(file := tmp_path / "bank.db")) as bank:
        bank.open_accounts({"alice": 5})
        bank.prepared()
        assert read_copy(file, "accounts") == [("alice", 5)]
