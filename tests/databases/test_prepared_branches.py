"""The helper that prepares branches works while a resolver uses the same database."""

import sqlite3
import threading
from contextlib import closing
from pathlib import Path

from raftcoord import TxId
from raftcoord.databases.gid import make
from tests.databases.banks import CLUSTER, SqliteBank
from tests.databases.prepared_branches import leave


def test_leave_waits_for_sqlite_write_lock(tmp_path: Path) -> None:
    with (
        closing(SqliteBank(tmp_path / "bank.db")) as bank,
        closing(sqlite3.connect(bank.path, check_same_thread=False)) as writer,
    ):
        writer.execute("BEGIN IMMEDIATE")
        (release := threading.Timer(0.1, writer.rollback)).start()
        try:
            gid = leave(bank, make(CLUSTER, TxId.new(), "bank"))
        finally:
            release.join()
        assert bank.prepared("bank") == [gid.txid]
