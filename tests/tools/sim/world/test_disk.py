"""The faults of the simulated disk."""

import random
from pathlib import Path

import pytest

from raftcoord.tools.sim.world.disk import flip_journal_bit


@pytest.mark.parametrize(("name", "content"), [("journal-2", bytes(64)), ("journal.new", b"")])
def test_bit_flip_skips_empty_segment(tmp_path: Path, name: str, content: bytes) -> None:
    """A node leaves such a file if it dies before the first batch of a new segment."""
    (tmp_path / name).write_bytes(content)
    assert flip_journal_bit(tmp_path, random.Random(0)) == ""
    for seed in range(10):
        (tmp_path / "journal-1").write_bytes(b"batch")
        assert flip_journal_bit(tmp_path, random.Random(seed)).endswith(" of journal-1")
        assert (tmp_path / "journal-1").read_bytes() != b"batch"
    assert (tmp_path / name).read_bytes() == content
