"""After kill -9 at any point, acknowledged writes are present and no write is partial."""

import random
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.storage.sample_data import items, opened
from tests.storage.writer_program import DECISIONS_PER_ENTRY, data_of, decisions_of, term_of
from tests.support.paths import program_environment

PROGRAM = "tests.storage.writer_program"


def killed_writer(directory: Path, seed: int, acknowledgements: int) -> int:
    """Run a writer, kill it after some acknowledgements, and return the last acknowledged index (0 if none)."""
    environment = program_environment()
    with subprocess.Popen(
        [sys.executable, "-m", PROGRAM, str(directory), str(seed)], stdout=subprocess.PIPE, env=environment
    ) as writer:
        assert writer.stdout is not None
        heard = b"".join(writer.stdout.readline() for _ in range(acknowledgements))
        writer.kill()
        heard += writer.stdout.read()
    whole = heard[: heard.rfind(b"\n") + 1].split()
    return int(whole[-1]) if whole else 0


def assert_whole(directory: Path, acknowledged: int) -> int:
    """Assert that everything up to ``acknowledged`` is stored, and return the last log index.

    Log, term and vote are of one write, and so are the ledger and the applied index; the log may be one write ahead.
    """
    with closing(opened(directory)) as db:
        stored = db.load()
    last, applied = stored.log[-1].index, stored.applied_index
    assert acknowledged <= applied <= last
    assert [row.index for row in stored.log] == list(range(stored.log[0].index, last + 1))
    assert stored.log[0].index <= applied, "a log entry that is still to be applied is missing"
    if last > 1:
        assert (stored.term, stored.vote) == (term_of(last), term_of(last) % 5)
    for row in stored.log:
        assert row.index == 1 or row == (data_of(row.index), row.index, term_of(row.index))
    assert stored.applied_term == term_of(applied)
    decided = {d.txid: d for d in items(stored)}
    assert len(decided) == DECISIONS_PER_ENTRY * (applied - 1)
    for index in range(2, applied + 1):
        for expected in decisions_of(index, complete=False):
            found = decided[expected.txid]
            assert found._replace(outstanding=expected.outstanding) == expected
    assert all(decided[d.txid] == d for d in decisions_of(applied, complete=False)) or applied == 1
    return last


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 20))])
def test_acknowledged_writes_survive_kill_9(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    last = 1
    for _ in range(4):
        acknowledged = killed_writer(tmp_path / "n1", rng.randrange(1 << 30), rng.randrange(1, 60))
        assert acknowledged > last
        last = assert_whole(tmp_path / "n1", acknowledged)


def test_first_write_survives_immediate_kill(tmp_path: Path) -> None:
    for seed in range(3):
        acknowledged = killed_writer(tmp_path / f"n{seed}", seed, 1)
        assert acknowledged > 1
        assert_whole(tmp_path / f"n{seed}", acknowledged)
