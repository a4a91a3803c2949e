"""A node detects each kind of journal corruption that the drills inject."""

import random
from collections.abc import Callable
from pathlib import Path

import pytest

from raftcoord.errors import CorruptionError
from raftcoord.storage.node_db import NodeDb
from raftcoord.tools.drills.faults import storage
from tests.storage.journals import lived


@pytest.mark.parametrize(
    ("harm", "says"),
    [
        (storage._truncate_journal, "is damaged"),
        (storage._flip_bit, "is damaged"),
        (storage._lose_batches, "were acknowledged"),
    ],
)
@pytest.mark.parametrize("empty_segment", [False, True])
def test_corrupted_journal_is_rejected(
    tmp_path: Path, harm: Callable[[Path, random.Random], str], says: str, empty_segment: bool
) -> None:
    directory = lived(tmp_path / "n1")
    if empty_segment:  # the node was killed before the first batch of a new segment
        newest = max(int(path.name.removeprefix("journal-")) for path in directory.glob("journal-*"))
        (directory / f"journal-{newest + 1}").write_bytes(bytes(4096))
    assert harm(directory, random.Random(1)).startswith(("its journal-", "one bit"))
    with pytest.raises(CorruptionError, match=says):
        NodeDb.open(directory, cluster_name="demo", node="n1")
