"""A node whose node.db is damaged while it runs gives the right answer or an error, and never copies the damage."""

import random
import shutil
import sqlite3
import tarfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from raftcoord.core.tables.decision import Decision, decode_decisions
from raftcoord.core.tables.table import TableChange
from raftcoord.core.tables.version import NEWEST
from raftcoord.errors import CorruptionError
from raftcoord.storage import files, groups
from raftcoord.storage.node_db import NodeDb
from raftcoord.storage.schema import PAGE_BYTES
from raftcoord.storage.snapshot import check_snapshot
from raftcoord.tools.drills.pages import hide_last_row, iter_pages
from raftcoord.types import TxId
from tests.storage.damage import WAY_OUT, flip
from tests.storage.dated_ledgers import DATINGS, FILE_MS, fill_dated, list_all
from tests.storage.sample_data import MEMBERS, START_MS, decision, moved, opened, puts, rows, write

TABLE, INDEX = "decisions", "decisions_by_flags"
WRITES = 150
PER_WRITE = 3


class Sample(NamedTuple):
    """A stopped node's directory, its decisions, and earlier versions of its node.db."""

    directory: Path
    decisions: list[Decision]
    earlier: list[bytes]


@pytest.fixture(scope="module", params=["single rows", "groups"])
def sample(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Sample:
    made = Sample(tmp_path_factory.mktemp("sample"), [], [])
    outstanding = () if request.param == "groups" else ("bank-a",)  # only finished decisions are grouped
    rng = random.Random(1)
    with closing(opened(made.directory)) as db:
        db.write(write(append=rows(2, WRITES + 1), changes={"version": TableChange(fields={"version": NEWEST})}))
    for first in range(2, WRITES + 2, 10):
        made.earlier.append((made.directory / "node.db").read_bytes())
        with closing(opened(made.directory)) as db:
            for index in range(first, first + 10):
                txids = [TxId.new(START_MS + 100 * index + n, rng.randbytes(10)) for n in range(PER_WRITE)]
                pattern = decision(index, commit=index % 7 > 0, outstanding=outstanding, index=index)
                batch = [pattern._replace(txid=txid) for txid in txids]
                db.write(write(changes=puts(*batch), applied=(index, 1), synced=False))
                made.decisions.extend(batch)
    return made


def flip_in_content(page: bytes, earlier: list[bytes], rng: random.Random) -> bytes:
    return _with_flipped_bit(page, rng.choice([at for at, byte in enumerate(page) if byte]), rng)


def flip_in_header(page: bytes, earlier: list[bytes], rng: random.Random) -> bytes:
    return _with_flipped_bit(page, rng.randrange(8), rng)


def flip_in_row_count(page: bytes, earlier: list[bytes], rng: random.Random) -> bytes:
    return _with_flipped_bit(page, 4, rng)


def zero(page: bytes, earlier: list[bytes], rng: random.Random) -> bytes:
    return bytes(PAGE_BYTES)


def lose_write(page: bytes, earlier: list[bytes], rng: random.Random) -> bytes:
    return rng.choice([each.ljust(PAGE_BYTES, b"\0") for each in earlier if each != page][-2:])


def _with_flipped_bit(page: bytes, at: int, rng: random.Random) -> bytes:
    changed = bytearray(page)
    changed[at] ^= 1 << rng.randrange(8)
    return bytes(changed)


def is_detected(read: Callable[[], object], expected: object, what: str) -> bool:
    """Return whether ``read`` reports damage. Otherwise, it must return ``expected``."""
    try:
        found = read()
    except CorruptionError:
        return True
    assert found == expected, what
    return False


def read_copy(db: NodeDb) -> list[Decision]:
    """Return the decisions that a follower would install."""
    path = db.directory / "copy-1.tmp"
    check_snapshot(path, db.snapshot_to(path), cluster_name="demo", cluster="")
    with closing(sqlite3.connect(path)) as copy:
        copy.text_factory = bytes  # as a node does; a flipped bit can mark the same bytes as text
        return sorted(each for row in copy.execute("SELECT * FROM decisions") for each in decode_decisions(*row))


def read_after_start(directory: Path) -> list[Decision]:
    with closing(opened(directory)) as db:
        return sorted(list_all(db))


@pytest.mark.parametrize("trials", [5, pytest.param(100, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("harm", [flip_in_content, flip_in_header, flip_in_row_count, zero, lose_write])
@pytest.mark.parametrize("tree", [TABLE, INDEX])
def test_damaged_page_never_gives_a_wrong_result(
    sample: Sample, tmp_path: Path, tree: str, harm: Callable[[bytes, list[bytes], random.Random], bytes], trials: int
) -> None:
    pages = list(iter_pages(sample.directory / "node.db", tree))
    content = (sample.directory / "node.db").read_bytes()
    detected = 0
    for seed in range(trials):
        rng = random.Random(seed)
        at = rng.choice(pages)
        page = slice(at, at + PAGE_BYTES)
        directory = shutil.copytree(sample.directory, tmp_path / "n1")
        with closing(opened(directory)) as db:
            with (directory / "node.db").open("r+b") as file:
                file.seek(at)
                file.write(harm(content[page], [each[page] for each in sample.earlier], rng))
            for each in sample.decisions:
                detected += is_detected(partial(db.decision, each.txid), each, f"a lookup, with seed {seed}")
            detected += is_detected(partial(read_copy, db), sample.decisions, f"the copy, with seed {seed}")
        detected += is_detected(partial(read_after_start, directory), sample.decisions, f"the start, with seed {seed}")
        shutil.rmtree(directory)
    assert detected


def test_failed_copy_names_the_node_and_leaves_no_file(sample: Sample, tmp_path: Path) -> None:
    directory = shutil.copytree(sample.directory, tmp_path / "n1")
    with closing(opened(directory)) as db:
        db.write(write(changes={"members": TableChange(fields={"members": MEMBERS})}))
        hide_last_row(directory / "node.db", TABLE)
        with pytest.raises(CorruptionError, match=f"node replace n1`: {WAY_OUT}"):
            read_copy(db)
        assert db.is_corrupt
        assert not list(directory.glob("*.tmp"))


def test_only_voter_copies_what_it_can_read(sample: Sample, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    directory = shutil.copytree(sample.directory, tmp_path / "n1")
    voter, other = MEMBERS.members
    members = MEMBERS._replace(members=(voter, other._replace(voter=False)))
    with closing(opened(directory)) as db:
        db.write(write(changes={"members": TableChange(fields={"members": members})}))
        hide_last_row(directory / "node.db", INDEX)
        assert read_copy(db) == sample.decisions
        assert db.is_corrupt
    assert "may lack decisions" in caplog.text


def test_changed_key_in_the_index_does_not_prevent_a_copy(sample: Sample, tmp_path: Path) -> None:
    """The rows are intact, and the node may be the only one that is up to date."""
    directory = shutil.copytree(sample.directory, tmp_path / "n1")
    with closing(opened(directory)) as db:
        flip(directory / "node.db", next(iter_pages(directory / "node.db", INDEX)) + PAGE_BYTES - 1, 0)
        assert read_copy(db) == sample.decisions


def test_lost_write_that_keeps_the_number_of_rows_is_detected(tmp_path: Path) -> None:
    with closing(opened(tmp_path)) as db:
        db.write(write(changes=puts(decision(1, outstanding=()))))
    [at] = iter_pages(tmp_path / "node.db", TABLE)
    stale = (tmp_path / "node.db").read_bytes()[at : at + PAGE_BYTES]
    with closing(opened(tmp_path)) as db:
        db.write(write(changes=moved(START_MS + 2, **puts(decision(3, outstanding=())))))
    with closing(opened(tmp_path)) as db, (tmp_path / "node.db").open("r+b", buffering=0) as file:
        file.seek(at)
        file.write(stale)
        with pytest.raises(CorruptionError, match="different decisions"):
            read_copy(db)


def test_failed_lookups_are_logged_once(sample: Sample, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    directory = shutil.copytree(sample.directory, tmp_path / "n1")
    with closing(opened(directory)) as db:
        hide_last_row(directory / "node.db", TABLE)
        assert not db.is_corrupt
        assert sum(is_detected(partial(db.decision, each.txid), each, "") for each in 2 * sample.decisions) >= 2
        assert db.is_corrupt
    assert caplog.text.count("node.db is damaged") == 1


def test_checkpoint_by_another_program_is_not_damage(tmp_path: Path) -> None:
    with closing(opened(tmp_path)) as db, closing(sqlite3.connect(tmp_path / "node.db")) as other:
        db.write(write(changes=puts(decision(1))))
        other.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        db.write(write(changes=puts(decision(2))))
        db._checkpoint("PASSIVE")
        assert not db.is_corrupt


@pytest.mark.parametrize("dating", DATINGS)
def test_writes_pruning_and_regrouping_cause_no_false_alarm(
    tmp_path: Path, dating: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(groups, "OVERLAP_MAX", 1_000)  # groups overlap as they did up to release 0.9

    def change(db: NodeDb) -> None:
        made = fill_dated(db, dating)
        path = tmp_path / "copy-2.tmp"
        db.install(path, db.snapshot_to(path))  # regroups
        for each in made[::50]:
            db.write(write(changes=puts(each._replace(outstanding=())), synced=False))
        for horizon_ms in range(FILE_MS, FILE_MS + 3_000, 70):
            db.write(write(changes=moved(horizon_ms), synced=False))

    rng = random.Random(1)
    with closing(opened(tmp_path)) as db, ThreadPoolExecutor(1) as thread:
        changing = thread.submit(change, db)
        while not changing.done():
            for _ in range(50):
                assert db.decision(TxId.new(DATINGS[dating](rng.randrange(3_000)), rng.randbytes(10))) is None
            db.snapshot_to(tmp_path / "copy-1.tmp")
            db.check_rows()
        changing.result()
        assert not db.is_corrupt


@pytest.mark.parametrize(
    "archive", sorted(Path(__file__).parents[1].glob("stored_data/data-of-*.tar.gz")), ids=lambda path: path.name
)
def test_ledgers_of_all_releases_cause_no_false_alarm(tmp_path: Path, archive: Path) -> None:
    with tarfile.open(archive) as packed:
        packed.extraction_filter = getattr(tarfile, "data_filter", None)
        packed.extractall(tmp_path)
    directory = min(tmp_path.rglob("node.db")).parent
    owner = files.read_owner(directory)
    with closing(opened(directory, owner.node, owner.cluster_name)) as db:
        stored = list_all(db)
        assert stored
        for each in stored:
            assert db.decision(each.txid) == each
            assert db.decision(TxId.new(each.txid.ms, bytes(10))) is None
            assert db.decision(TxId.new(each.txid.ms, b"\xff" * 10)) is None
        db.snapshot_to(tmp_path / "copy")
        db.check_rows()
        assert not db.is_corrupt
