"""Fills ledgers whose txids are dated in different ways, and counts decoded rows."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import sha256
from typing import Any
from unittest.mock import patch

import msgpack

from raftcoord.core.tables import decision as codec
from raftcoord.core.tables.decision import GROUPED_ROWS_VERSION, SPAN_MS, Decision
from raftcoord.core.tables.table import TableChange
from raftcoord.storage.node_db import NodeDb
from raftcoord.types import TxId
from tests.storage.sample_data import START_MS, decision, puts, rows, write

FILE_MS = START_MS - START_MS % SPAN_MS
DAY_MS = 86_400_000
COUNT = 3_000
PER_WRITE = 30
PAGE = 100

DATINGS: dict[str, Callable[[int], int]] = {
    "in order": lambda number: FILE_MS + number,
    "one time": lambda number: FILE_MS,
    "shuffled in a second": lambda number: FILE_MS + number * 617 % 1_000,
    "old backlog between new requests": lambda number: FILE_MS + number + number % 2 * DAY_MS,
    "old file between new requests": lambda number: FILE_MS + number % 2 * (DAY_MS + number),
}
"""Functions that return the time of a decision's txid, given its position in the log."""


def fill_dated(db: NodeDb, dating: str) -> list[Decision]:
    """Store COUNT decisions, including aborts and open commits, and return them newest first."""
    version = {"version": TableChange(fields={"version": GROUPED_ROWS_VERSION})}
    db.write(write(append=rows(2, COUNT // PER_WRITE + 1), changes=version))
    made = []
    for index, first in enumerate(range(0, COUNT, PER_WRITE), 2):
        batch = [_make_decision(number, DATINGS[dating](number), index) for number in range(first, first + PER_WRITE)]
        db.write(write(changes=puts(*batch), applied=(index, 1), synced=False))
        made += batch
    return sorted(made, reverse=True)


def _make_decision(number: int, ms: int, index: int) -> Decision:
    digest = sha256(b"%d" % number)
    made = decision(number, commit=number % 3 > 0, outstanding=() if number % 100 else ("bank-a",), index=index)
    return made._replace(txid=TxId.new(ms, digest.digest()[:10]), digest=digest.hexdigest()[:16])


def list_all(db: NodeDb, state: str | None = None) -> list[Decision]:
    """Read all pages, as listings, the dashboard's search and the audit do."""
    found: list[Decision] = []
    while page := db.decisions(state, PAGE, found[-1].txid if found else None):
        found += page
    return found


@dataclass
class Decoded:
    """How many grouped rows were unpacked, and how many decisions were built."""

    groups: int = 0
    decisions: int = 0


@contextmanager
def count_decoded() -> Iterator[Decoded]:
    counts = Decoded()
    make_decision = codec.make_decision

    def unpack(record: bytes, **options: Any) -> Any:
        fields = msgpack.unpackb(record, **options)
        counts.groups += isinstance(fields[0], bytes)
        return fields

    def make(fields: Any) -> Decision:
        counts.decisions += 1
        return make_decision(fields)

    with patch.object(codec, "_unpackb", unpack), patch.object(codec, "make_decision", make):
        yield counts
