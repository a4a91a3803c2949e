"""Data directories whose journal has several segments."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

from raftcoord.limits import NodeBounds
from raftcoord.storage.node_db import Entry, NodeDb
from tests.storage.sample_data import decision, opened, puts, write

TINY: Final = NodeBounds(segment_bytes=2048)


def write_entries(db: NodeDb, last: int, until: int, apply: bool = True) -> Iterator[int]:
    """Append, apply and compact multi-sector entries, yielding each acknowledged index."""
    for index in range(last + 1, until + 1):
        votes = (index, index % 3) if index % 2 else None
        db.write(write(append=[Entry(b"%d" % index * 400, index, index)], hard_state=votes))
        yield index
        if apply and index % 3 == 0:
            dropped = index - 4 if index > 5 else None
            applied = (index - 1, index - 1)
            db.write(write(changes=puts(decision(index)), applied=applied, drop_log_before=dropped, synced=False))


def lived(directory: Path, votes: int = 5, apply: bool = True) -> Path:
    """Create a stopped node with at least three segments, whose journal ends with ``votes`` elections."""
    with closing(opened(directory, bounds=TINY)) as db:
        assert list(write_entries(db, 1, 11, apply))
        for term in range(12, 12 + votes):
            db.write(write(hard_state=(term, 1)))
    return directory
