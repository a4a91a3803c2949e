"""A node forgets decisions at a constant cost, and its start grows no faster than its ledger."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.judges.ageing.reads import check_growth
from tests.storage.sample_data import START_MS, decision, moved, opened, puts, txid, write

DECISIONS = 4_000
FORGOTTEN = 500


def test_forgetting_does_not_read_the_kept_decisions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ticks: list[None] = []
    connect = sqlite3.connect

    def connect_and_count(*args: Any, **options: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = connect(*args, **options)
        connection.set_progress_handler(lambda: ticks.append(None), 10)
        return connection

    def measure(scale: int) -> dict[str, int]:
        directory = tmp_path / str(scale)
        with closing(opened(directory)) as db:
            db.write(write(changes=puts(*(decision(number, outstanding=()) for number in range(DECISIONS * scale)))))
        ticks.clear()
        with closing(opened(directory)) as db:
            db.load()
            counts = {"start": len(ticks)}
            ticks.clear()
            db.write(write(changes=moved(START_MS + FORGOTTEN)))
            counts["forget"] = len(ticks)
            assert db.decisions(None, DECISIONS * scale, None)[-1].txid == txid(FORGOTTEN)
        return counts

    monkeypatch.setattr(sqlite3, "connect", connect_and_count)
    check_growth(measure, linear=("start",))  # a start verifies the whole file
