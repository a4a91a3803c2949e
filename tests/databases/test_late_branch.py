"""A default timeout limits each wait of a transaction in one database, however late that wait begins."""

import sqlite3
import threading
from contextlib import closing
from pathlib import Path

import pytest

from raftcoord import Client
from raftcoord.api.fields import DefaultTimeout
from tests.databases.banks import SqliteBank


@pytest.mark.slow("the timeout must pass first")
def test_late_branch_waits_for_sqlite_lock(client: Client, other: SqliteBank, tmp_path: Path) -> None:
    with (
        closing(sqlite3.connect(tmp_path / "other.db", check_same_thread=False)) as writer,
        closing(other.connect()) as connection,
        client.transaction(timeout=DefaultTimeout(3)) as tx,
    ):
        writer.execute("BEGIN IMMEDIATE")
        threading.Event().wait(3)
        (release := threading.Timer(0.2, writer.rollback)).start()
        try:
            other.add(tx.enlist(connection, "other"), 1)
        finally:
            release.join()
    assert other.balance() == 101
