"""The subprocesses of ``bench transfer --database``. The arguments are a function name and a JSON list."""

import json
import random
import sqlite3
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from time import perf_counter
from typing import Any, Final

from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.serve import serve
from raftcoord.processes import daemon

AMOUNTS: Final = {"payer": -1, "payee": 1}
"""The amount that one transfer adds to an account, keyed by bank."""

_RESERVE: Final = "UPDATE accounts SET held = held + ? WHERE balance + held + ? >= 0 AND id = ?"
_CONFIRM: Final = "UPDATE accounts SET balance = balance + ?, held = held - ? WHERE id = ?"
_CANCEL: Final = "UPDATE accounts SET held = held - ? WHERE id = ?"


@dataclass
class Move:
    account: int
    amount: int


class Bank(DatabaseParticipant):
    """A participant written like the one in the participants guide."""

    payload = Move

    def reserve(self, connection: Any, move: Move) -> None:
        if not _execute(connection, _RESERVE, move.amount, move.amount, move.account).rowcount:
            raise VoteNo("not enough money")

    def confirm(self, connection: Any, move: Move) -> None:
        _execute(connection, _CONFIRM, move.amount, move.amount, move.account)

    def cancel(self, connection: Any, move: Move) -> None:
        _execute(connection, _CANCEL, move.amount, move.account)


def _execute(connection: Any, sql: str, *values: int) -> Any:
    cursor = connection.cursor()
    cursor.execute(sql if isinstance(connection, sqlite3.Connection) else sql.replace("?", "%s"), values)
    return cursor


def serve_bank(
    name: str, url: str, config: str, concurrency: int, share_transactions: bool | None, locks_rows: bool
) -> None:
    Bank.concurrency = concurrency
    Bank.share_transactions = share_transactions
    Bank.locks_rows = locks_rows
    serve(Bank(name, url), name, Config.load(config))


def run_plain(urls: list[str], accounts: int, threads: int, seconds: float, report: str) -> None:
    """Run the bank's statements in autocommit mode. Write the latencies in ms and the duration in s to ``report``."""
    # A mutex is faster than SQLite's busy handler, which sleeps.
    locks: list[Any] = [threading.Lock() if url.startswith("sqlite:") else nullcontext() for url in urls]
    sessions = [[drivers.connect(url) for url in urls] for _ in range(threads)]
    took_ms, began_s = list[float](), perf_counter()

    def run_transfers(thread: int) -> None:
        while (started_s := perf_counter()) < began_s + seconds or not took_ms:
            moves = [Move(random.randrange(accounts), amount) for amount in AMOUNTS.values()]
            for sql in (_RESERVE, _CONFIRM):
                for session, lock, move in zip(sessions[thread], locks, moves, strict=True):
                    with lock:
                        _execute(session.connection, sql, move.amount, move.amount, move.account)
            took_ms.append((perf_counter() - started_s) * 1000)

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(run_transfers, range(threads)))
    Path(report).write_text(json.dumps([took_ms, perf_counter() - began_s]), encoding="utf-8")


if __name__ == "__main__":
    daemon.exit_with_parent()
    globals()[sys.argv[1]](*json.loads(sys.argv[2]))
