"""Writes to the data directory in argv[1] until it is killed, printing the last log index after each write.

All data is derived from the log index, so a test can tell what must be stored. argv[2] seeds the write sizes.
"""

import os
import random
import sys
from pathlib import Path

from raftcoord.core.tables.decision import Decision
from raftcoord.core.tables.table import TableChange
from raftcoord.limits import NodeBounds
from raftcoord.storage.node_db import Entry, NodeDb, Write
from raftcoord.types import TxId, Verdict

DECISIONS_PER_ENTRY = 3


def decisions_of(index: int, *, complete: bool) -> list[Decision]:
    """Return the decisions that log entry ``index`` makes."""
    outstanding = () if complete else ("bank-a",)
    return [
        Decision(
            TxId.new(1_700_000_000_000 + index, bytes([number]) * 10),
            Verdict.COMMIT,
            ("bank-a",),
            outstanding,
            "",
            "",
            index,
            term_of(index),
            index,
        )
        for number in range(DECISIONS_PER_ENTRY)
    ]


def term_of(index: int) -> int:
    """Terms grow with the log."""
    return index // 10


def data_of(index: int) -> bytes:
    """Return the content of log entry ``index``: from nothing to some pages."""
    return random.Random(index).randbytes(index * 7919 % 9000)


def step(applied: int, last: int, count: int) -> Write:
    """Return the write that appends ``count`` entries after ``last`` and applies all after ``applied``.

    The decisions of entry ``applied`` are complete then.
    """
    end = last + count
    puts = {d.txid: d for index in range(applied + 1, end + 1) for d in decisions_of(index, complete=False)}
    if applied > 1:
        puts |= {d.txid: d for d in decisions_of(applied, complete=True)}
    return Write(
        None,
        [Entry(data_of(index), index, term_of(index)) for index in range(last + 1, end + 1)],
        (term_of(end), term_of(end) % 5),
        {"decisions": TableChange(puts=puts)},
        (end, term_of(end)),
        end - 20 if end > 40 and end % 3 == 0 else None,
        synced=end % 4 > 0,
    )


def main() -> None:
    """Write until killed."""
    rng = random.Random(int(sys.argv[2]))
    bounds = NodeBounds(
        wal_pages=40, segment_bytes=1 << 15
    )  # so that kills fall into checkpoints and new segments as well
    db = NodeDb.open(Path(sys.argv[1]), cluster_name="demo", node="n1", bounds=bounds)
    stored = db.load()
    applied, last = stored.applied_index, stored.log[-1].index
    while True:
        w = step(applied, last, rng.choice((1, 1, 2, 5)))
        db.write(w)
        applied = last = w.append[-1].index
        os.write(1, b"%d\n" % last)


if __name__ == "__main__":
    main()
