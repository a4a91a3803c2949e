"""After any corruption of its files, a node either starts with intact data or refuses to start.

A refusal raises CorruptionError, ConfigError or StorageError, and leaves the files unchanged.
"""

import shutil
import sqlite3
import tempfile
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

import pytest
from hypothesis import event, given
from hypothesis import strategies as st

from raftcoord.consensus.group import load_ledger
from raftcoord.consensus.snapshot_transfer import SnapshotReceiver
from raftcoord.core.tables.commits import RecordCommit
from raftcoord.core.tables.damages import ChooseOutcome
from raftcoord.core.tables.decisions import Decide
from raftcoord.core.tables.key_times import BindKey
from raftcoord.core.tables.sagas import BeginStep
from raftcoord.core.tables.version import NEWEST, RaiseVersion
from raftcoord.errors import (
    ConfigError,
    CorruptionError,
    RaftcoordError,
    RemoteProtocolError,
    StorageError,
    Unavailable,
)
from raftcoord.storage import watermark
from raftcoord.storage.node_db import NodeDb
from raftcoord.storage.snapshot import SnapshotInfo, _compute_size_and_crc, check_snapshot
from raftcoord.types import Verdict
from tests.judges.fuzz.damaged_files import copy_steps, spoiled, whole
from tests.judges.fuzz.shapes import DIGESTS, damaged, ints, packed, texts
from tests.storage.sample_data import START_MS, contents, decision, files_of, fill, opened, puts, rows, txid, write
from tests.support.effort import examples

REFUSALS: Final = (CorruptionError, ConfigError, StorageError)
COLUMNS: Final = {
    "meta": ("key", "value", "crc"),
    "decisions": ("txid", "flags", "record", "crc"),
    "damages": ("txid", "branch", "record", "crc"),
    "commits": ("branch", "record", "crc"),
    "key_times": ("digest", "created_ms", "crc"),
    "results": ("txid", "record", "crc"),
    "sagas": ("txid", "record", "crc"),
}
TABLES: Final = tuple(COLUMNS)
WITH_RESULTS: Final = (txid(100), txid(101))

sql_ints = st.integers(-(1 << 63), (1 << 63) - 1) | ints.filter(lambda n: -(1 << 63) <= n < 1 << 63)
cells = st.none() | sql_ints | st.floats() | texts | st.binary(max_size=40)


class Places:
    """Template data directories of a cleanly stopped node and of a killed node."""

    def __init__(self, root: Path) -> None:
        self.closed, self.killed, self.copy = root / "closed", root / "killed", root / "copy.snapshot"
        with closing(opened(self.closed)) as db:
            fill(db)
            fill_newest_tables(db)
        running = root / "running"
        with closing(opened(running)) as db:
            db.write(write(append=rows(2, 3)))
            fill_more(db)
            fill_newest_tables(db)
            self.info = db.snapshot_to(self.copy)
            self._cut_wal(running, self.killed)
        self.good: dict[Path, Any] = {}
        for place in (self.closed, self.killed):
            with tempfile.TemporaryDirectory() as scratch:
                shutil.copytree(place, Path(scratch) / "n1")
                with closing(opened(Path(scratch) / "n1")) as db:
                    self.good[place] = read_everything(db)

    @staticmethod
    def _cut_wal(running: Path, killed: Path) -> None:
        """Copy the files as a kill leaves them, without the trailing zeros, because copying 16 MiB is slow."""
        shutil.copytree(running, killed)
        wal = killed / "node.db-wal"
        raw = wal.read_bytes()
        wal.write_bytes(raw.rstrip(b"\0") + bytes(100))


def fill_more(db: Any) -> None:
    db.write(write(append=rows(4, 6), hard_state=(3, 2), changes=puts(decision(1), decision(2)), applied=(5, 1)))
    db.write(write(append=rows(7, 9, term=3), hard_state=(4, None), changes=puts(decision(3)), applied=(8, 3)))


def fill_newest_tables(db: NodeDb) -> None:
    """Raise the cluster version, and add rows to the tables that need it."""
    stored = db.load()
    ledger = load_ledger(stored)
    for command in (
        RaiseVersion(NEWEST),
        *(BindKey(digest, START_MS, is_given=True) for digest in DIGESTS),
        *(
            Decide(each, Verdict.COMMIT, ("bank-a",), "", "", START_MS, results=packed({"bank-a": 1}))
            for each in WITH_RESULTS
        ),
        *(RecordCommit(branch, START_MS, txid(100)) for branch in ("bank-a", "bank-b")),
        *(BeginStep(txid(number), "bank-a", 1) for number in (102, 103)),
        ChooseOutcome(txid(104), "bank-a", Verdict.COMMIT, "ops", START_MS),
    ):
        ledger.apply(command, 3, stored.applied_index)
    db.write(write(changes=ledger.take_changes(), applied=(stored.applied_index, stored.applied_term)))


def read_everything(db: NodeDb) -> Any:
    """Return the content of ``db``, including the rows that a node reads only on demand."""
    tables = db.load().tables
    key_times = [tables["key_times"].older(digest) for digest in DIGESTS]
    return contents(db), key_times, [tables["results"].older(each) for each in WITH_RESULTS]


@pytest.fixture(scope="module")
def places(tmp_path_factory: pytest.TempPathFactory) -> Places:
    return Places(tmp_path_factory.mktemp("places"))


def held_after(places: Places, original: Path, damage: Callable[[Path], object]) -> None:
    """Corrupt a copy, and check that it opens intact or is rejected without being modified."""
    with tempfile.TemporaryDirectory() as scratch:
        place = Path(scratch) / "n1"
        shutil.copytree(original, place)
        damage(place)
        before = _decoded(place)
        try:
            db = opened(place)
        except REFUSALS as error:
            event(f"refused: {type(error).__name__}")
            assert _decoded(place) == before
            return
        with closing(db):
            event("opened")
            assert read_everything(db) == places.good[original]


def _decoded(place: Path) -> dict[str, bytes]:
    """Return the files, except LOCK and an empty WAL, which opening alone may change."""
    found = files_of(place)
    found.pop("LOCK", None)
    if not found.get("node.db-wal", b"x"):
        del found["node.db-wal"]
    return found


@examples(140)
@given(st.data())
def test_node_with_corrupt_bytes_is_intact_or_rejected(places: Places, data: st.DataObject) -> None:
    original = data.draw(st.sampled_from([places.closed, places.killed, places.killed]))
    name = data.draw(st.sampled_from(["node.db", "node.db", "node.db-wal", "journal-1", "journal-1", "node.mark"]))
    raw = (original / name).read_bytes() if (original / name).exists() else b"\x37\x7f\x06\x82"
    made = data.draw(spoiled(raw) | st.binary(max_size=40))
    event(name)
    held_after(places, original, lambda place: (place / name).write_bytes(made))


@st.composite
def statements(draw: st.DrawFn, tables: tuple[str, ...]) -> tuple[str, list[Any]]:
    """Generate an SQL statement that modifies one row."""
    table = draw(st.sampled_from(tables))
    columns = COLUMNS[table]
    key = draw(st.sampled_from(columns))
    skip = draw(st.integers(0, 5) if table in ("meta", "decisions") else st.integers(0, 1))
    where = f"WHERE ({columns[0]}) IN (SELECT {columns[0]} FROM {table} LIMIT 1 OFFSET {skip})"
    match draw(st.sampled_from(["set", "set", "set", "cast", "delete", "insert", "swap"])):
        case "set":
            return f"UPDATE {table} SET {key} = ? {where}", [draw(cells)]
        case "cast":
            kind = draw(st.sampled_from(["TEXT", "BLOB", "INTEGER", "REAL"]))
            return f"UPDATE {table} SET {key} = CAST({key} AS {kind}) {where}", []
        case "delete":
            return f"DELETE FROM {table} {where}", []
        case "insert":
            return f"INSERT INTO {table} VALUES(?, ?, ?, ?)", [draw(cells) for _ in columns]
    return f"UPDATE {table} SET {key} = (SELECT {key} FROM {table} LIMIT 1 OFFSET {skip + 1}) {where}", []


def changed(path: Path, changes: list[tuple[str, list[Any]]]) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        for sql, parameters in changes:
            with suppress(sqlite3.IntegrityError, sqlite3.OperationalError, OverflowError):
                db.execute(sql.replace("?, ?, ?, ?", ", ".join("?" * len(parameters))), parameters)
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()


@examples(140)
@given(st.lists(statements(TABLES), min_size=1, max_size=2))
def test_node_db_with_modified_row_is_intact_or_rejected(places: Places, changes: list[tuple[str, list[Any]]]) -> None:
    def damage(place: Path) -> None:
        changed(place / "node.db", changes)

    # A deleted damage or decision row is undetectable, and so is a key whose type alone was changed.
    if any(sql.startswith("DELETE") or "CAST" in sql for sql, _ in changes):
        opens_or_refuses(places.closed, damage)
    else:
        held_after(places, places.closed, damage)


def opens_or_refuses(original: Path, damage: Callable[[Path], object]) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        place = Path(scratch) / "n1"
        shutil.copytree(original, place)
        damage(place)
        try:
            db = opened(place)
        except REFUSALS:
            return
        with closing(db):
            read_everything(db)


@examples(150)
@given(st.binary(max_size=24) | damaged(st.just(watermark._encode(watermark.SyncPosition(3, 9)))))
def test_any_watermark_is_parsed_or_rejected(data: bytes) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        (Path(scratch) / watermark.MARK_FILE).write_bytes(data)
        with suppress(ValueError):
            assert watermark._encode(watermark.read_watermark(Path(scratch)) or watermark.INITIAL_POSITION) == data


# -- copies of the ledger ----------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def scratch(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("copies")


def judged(path: Path, info: SnapshotInfo) -> Any:
    """Return the snapshot's metadata, or None if it was rejected."""
    try:
        return check_snapshot(path, info, cluster_name="demo", cluster="")
    except (CorruptionError, ConfigError) as error:
        event(type(error).__name__)
        return None


@examples(100)
@given(st.data())
def test_corrupt_snapshot_is_intact_or_rejected(places: Places, scratch: Path, data: st.DataObject) -> None:
    """The announced size and checksum match, as when the corruption happened at the sender."""
    good = judged(places.copy, places.info)
    assert good is not None
    path = scratch / "copy-incoming.tmp"
    path.write_bytes(data.draw(spoiled(places.copy.read_bytes()) | st.binary(max_size=200)))
    size, crc = _compute_size_and_crc(path)
    found = judged(path, places.info._replace(bytes=size, crc32=crc))
    assert found in (None, good)


@examples(160)
@given(changes=st.lists(statements(TABLES), min_size=1, max_size=2))
def test_snapshot_with_modified_row_is_intact_or_rejected(
    places: Places, scratch: Path, changes: list[tuple[str, list[Any]]]
) -> None:
    path = scratch / "copy-incoming.tmp"
    shutil.copy(places.copy, path)
    changed(path, changes)
    size, crc = _compute_size_and_crc(path)
    assert judged(path, places.info._replace(bytes=size, crc32=crc)) in (None, judged(places.copy, places.info))


@examples(200)
@given(
    st.sampled_from([[], whole, whole[:-1], whole[:-2]]),
    st.lists(st.tuples(st.sampled_from([2, 2, 3]), copy_steps), max_size=9),
)
def test_reordered_snapshot_messages_never_produce_incomplete_file(
    scratch: Path, before: list[Any], more: list[Any]
) -> None:
    incoming = SnapshotReceiver(scratch)
    incoming.drop()
    for sender, (step, params) in [*before, *more]:
        try:
            match step:
                case "begin":
                    incoming.begin(sender, params, lambda *_: None)
                case "chunk":
                    incoming.write_chunk(sender, params)
                case "end":
                    path, info = incoming.end(sender)
                    event("whole")
                    assert path.stat().st_size == info.bytes
                case "drop":
                    incoming.drop()
        except RemoteProtocolError:
            continue
        except Unavailable:  # no disk has room for the largest
            assert step == "begin" or sender != incoming._sender, f"{step} {params} of the one who has begun it"
        except RaftcoordError as error:
            raise AssertionError(f"{type(error).__name__} for {step} {params}") from error
