"""Damage the files of a node, and check that they are refused."""

import random
from pathlib import Path

from raftcoord.errors import ConfigError, CorruptionError, RaftcoordError
from tests.storage.sample_data import files_of, opened

WAY_OUT = "it then copies the ledger from the others"


def flip(path: Path, offset: int, bit: int) -> None:
    """Flip a bit in place, because some file systems sync a file that is rewritten."""
    with path.open("r+b") as file:
        file.seek(offset)
        [byte] = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 1 << bit]))


def refused(directory: Path) -> RaftcoordError | None:
    """Return the error from opening the directory, which must be unchanged, or None if it opens."""
    before = files_of(directory)
    error: RaftcoordError | None = None
    try:
        opened(directory).close()
    except (CorruptionError, ConfigError) as caught:
        error = caught
    if error is not None:
        after = files_of(directory)
        # LOCK names the process that looked. An empty log holds nothing; SQLite may make it or not.
        for files in (before, after):
            files.pop("LOCK", None)
            if not files.get("node.db-wal", b"x"):
                del files["node.db-wal"]
        assert after == before, f"changed although refused: {error}"
    return error


def sample(size: int, count: int, seed: int) -> list[tuple[int, int]]:
    rng = random.Random(seed)
    return [(rng.randrange(size), rng.randrange(8)) for _ in range(count)]
