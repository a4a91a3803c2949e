"""SQLite blocks that only read do not repeat the cost of an earlier bulk write."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import raftcoord
from tests.support.new_process import NewProcess

UPDATE, READ, CHANGES = "UPDATE items SET price = 2", "SELECT count(*) FROM items", "SELECT changes()"


def run_blocks(*statements: str) -> list[tuple[Any, int, int]]:
    """Run each statement in a block. Return its row, ``changes()`` after the block, and the number of rows written."""
    os.environ.update(RAFTCOORD_URL="none", RAFTCOORD_RESOURCES=f"shop=sqlite:///{Path.cwd()}/shop.db")
    seen = []
    with closing(sqlite3.connect("shop.db")) as db, raftcoord.Client.from_env() as client:
        with db:
            db.execute("CREATE TABLE items (price)")
            db.executemany("INSERT INTO items VALUES (?)", zip(range(500)))
        for sql in statements:
            before = db.total_changes
            with client.transaction() as tx:
                row = tx.enlist(db, "shop").execute(sql).fetchone()
            seen.append((row, db.execute(CHANGES).fetchone()[0], db.total_changes - before))
    return seen


def are_reads_cheap() -> list[bool]:
    _, first, _, _, after_counting = run_blocks(UPDATE, READ, UPDATE, CHANGES, READ)
    return [written < 300 for _, _, written in (first, after_counting)]


def count_changes() -> list[int]:
    first, repeated, next_block, _, read = run_blocks(UPDATE, UPDATE, CHANGES, f"{UPDATE} WHERE rowid <= 100", READ)
    return [first[1], repeated[1], next_block[0][0], read[1]]


def test_reads_after_bulk_write_are_cheap(in_new_process: NewProcess) -> None:
    assert in_new_process(are_reads_cheap) == [True, True]
    assert in_new_process(count_changes) == [500, 500, 500, 100]
