"""A wallet in two versions that differ by a fee, run as a process by test_deploys.py.

Each function appends a row to ``moves``. The rows of an order add up to zero only if one version has run both of its
functions. The arguments are the kind of participant and the way to run it, and the variable FEE has the fee. While the
file ``fail.FEE`` or ``outage.FEE`` exists, that version cannot confirm.
"""

import logging
import os
import signal
import sqlite3
import sys
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from raftcoord import StorageError, TxId, Vote
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Participant
from raftcoord.participants.serve import serve, serve_in_thread

FILE = "wallet.db"
SCHEMA = (
    "CREATE TABLE IF NOT EXISTS moves (name TEXT, function TEXT, fee INTEGER, cents INTEGER)",
    "CREATE TABLE IF NOT EXISTS branches (txid BLOB PRIMARY KEY, name TEXT, is_prepared INTEGER)",
)
PRICE = 500


def move(db: Any, name: str, function: str) -> None:
    fee = int(os.environ["FEE"])
    if function == "confirm" and Path(f"fail.{fee}").exists():
        raise RuntimeError("this version cannot confirm")
    cents = -(PRICE + fee) if function == "reserve" else PRICE + fee
    db.execute("INSERT INTO moves VALUES (?, ?, ?, ?)", [name, function, fee, cents])


class SqlWallet(DatabaseParticipant):
    def __init__(self) -> None:
        super().__init__("wallet", f"sqlite:///{FILE}")

    def reserve(self, db: Any, name: str) -> None:
        move(db, name, "reserve")

    def confirm(self, db: Any, name: str) -> None:
        move(db, name, "confirm")

    def cancel(self, db: Any, name: str) -> None:
        move(db, name, "cancel")


class ThreadedWallet(SqlWallet):
    concurrency = 2


class CustomWallet(Participant):
    """Answers a repeated prepare like a new one, as an HTTP service does."""

    def identity(self) -> str:
        return "ab" * 16

    def join(self, cluster: str) -> None:
        pass

    def prepare(self, txid: TxId, payload: Any) -> Vote:
        with self._transaction() as db:
            found = db.execute("SELECT is_prepared FROM branches WHERE txid = ?", [bytes(txid)]).fetchone()
            if found is None:
                db.execute("INSERT INTO branches VALUES (?, ?, 1)", [bytes(txid), payload])
                move(db, payload, "reserve")
        return Vote.yes() if found in (None, (1,)) else Vote.no("the transaction is finished")

    def commit(self, txid: TxId) -> None:
        self._finish(txid, "confirm")

    def abort(self, txid: TxId) -> None:
        self._finish(txid, "cancel")

    def prepared(self) -> Collection[TxId]:
        with self._transaction() as db:
            return [TxId(txid) for (txid,) in db.execute("SELECT txid FROM branches WHERE is_prepared")]

    def _finish(self, txid: TxId, function: str) -> None:
        with self._transaction() as db:
            found = db.execute("SELECT name FROM branches WHERE txid = ? AND is_prepared", [bytes(txid)]).fetchone()
            db.execute("REPLACE INTO branches VALUES (?, '', 0)", [bytes(txid)])
            if found is not None:
                move(db, found[0], function)

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        if Path(f"outage.{os.environ['FEE']}").exists():
            raise StorageError("no route to the store")
        with closing(sqlite3.connect(FILE, timeout=30)) as db, db:
            db.execute("BEGIN IMMEDIATE")
            yield db


KINDS = {"sql": SqlWallet, "threads": ThreadedWallet, "custom": CustomWallet}

if __name__ == "__main__":
    kind, runner = sys.argv[1:]
    logging.basicConfig(level=logging.INFO)
    if runner == "serve":
        serve(lambda: KINDS[kind](), "wallet")
    else:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        serve_in_thread(lambda: KINDS[kind](), "wallet")
        signal.pause()
