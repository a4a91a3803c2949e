"""A snapshot either reproduces the ledger exactly, or is refused without changing anything."""

import random
import sqlite3
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord.core.tables.table import TableChange
from raftcoord.core.tables.version import NEWEST
from raftcoord.errors import ConfigError, CorruptionError, Halt, StorageError
from raftcoord.storage import snapshot
from raftcoord.storage.node_db import Entry, NodeDb, SnapshotInfo
from raftcoord.storage.schema import PAGE_BYTES
from tests.storage.sample_data import contents, decision, files_of, fill, info_of, items, opened, puts, rows, write


@pytest.fixture
def leader(tmp_path: Path) -> NodeDb:
    db = opened(tmp_path / "n1")
    fill(db)
    return db


@pytest.fixture
def follower(tmp_path: Path) -> NodeDb:
    """Create a follower with different decisions, its own log, a vote and a known peer."""
    db = opened(tmp_path / "n2", node="n2")
    stale = puts(*(decision(n, commit=False, outstanding=()) for n in range(200, 230)))
    db.write(write(append=rows(2, 9), hard_state=(7, 1), changes=stale, applied=(5, 1), peers={"n1": "11" * 16}))
    return db


def assert_refused(follower: NodeDb, path: Path, info: SnapshotInfo, why: str) -> None:
    before, files = contents(follower), files_of(follower.directory)
    with pytest.raises(CorruptionError, match=why):
        follower.install(path, info)
    assert contents(follower) == before
    assert files_of(follower.directory) == files
    follower.write(write())  # and it lives


def test_installed_snapshot_matches_source_ledger(tmp_path: Path, leader: NodeDb, follower: NodeDb) -> None:
    info = leader.snapshot_to(tmp_path / "copy-1.tmp")
    assert (info.index, info.term) == (12, 1)
    assert info == info_of(tmp_path / "copy-1.tmp", info)
    follower.install(tmp_path / "copy-1.tmp", info)
    (theirs, their_lists), (ours, our_lists) = contents(leader), contents(follower)
    assert our_lists == their_lists
    own = {"term": 7, "vote": 1, "node_uuid": ours.node_uuid, "peers": {"n1": "11" * 16}}
    assert ours == theirs._replace(log=[Entry(b"\x01", 12, 1)], **own)
    assert ours.enrolled == {"n3": "33" * 16}
    assert ours.node_uuid != theirs.node_uuid
    follower.write(write(append=rows(13, 14), applied=(13, 1)))
    again = contents(follower)
    follower.close()
    follower = opened(tmp_path / "n2", node="n2")
    assert contents(follower) == again
    follower.close()
    leader.close()


def test_snapshot_excludes_log(tmp_path: Path, leader: NodeDb) -> None:
    leader.write(write(append=[Entry(b"never to be copied" * 10_000, 21, 2)]))
    info = leader.snapshot_to(tmp_path / "copy-1.tmp")
    assert info.bytes < 100_000
    assert b"never to be copied" not in (tmp_path / "copy-1.tmp").read_bytes()
    leader.close()


def test_snapshot_is_consistent_during_writes(tmp_path: Path, leader: NodeDb, follower: NodeDb) -> None:
    """Each write stores a decision with its index, so the two must agree in every snapshot."""
    stop, written = threading.Event(), threading.Semaphore(0)

    def write_on() -> None:
        index = 13
        while not stop.is_set():
            made = puts(decision(1000 + index, index=index))
            leader.write(write(append=rows(index + 8, index + 8), changes=made, applied=(index, 1)))
            written.release()
            index += 1

    infos: list[SnapshotInfo] = []
    writer = threading.Thread(target=write_on)
    writer.start()
    try:
        for n in range(15):
            assert written.acquire(timeout=30)  # the writer does not wait for the copy: its next write goes on
            infos.append(leader.snapshot_to(tmp_path / f"copy-{n}.tmp"))
    finally:
        stop.set()
        writer.join()
    for n, info in enumerate(infos):
        assert info.index >= 13 + n
        follower.install(tmp_path / f"copy-{n}.tmp", info)
        last = max(items(follower.load()))
        assert last.index == info.index
    follower.close()
    leader.close()


def test_snapshot_with_wrong_checksum_changes_nothing(tmp_path: Path, leader: NodeDb, follower: NodeDb) -> None:
    path = tmp_path / "copy-1.tmp"
    info = leader.snapshot_to(path)
    whole = path.read_bytes()
    rng = random.Random(1)
    for offset in [0, len(whole) - 1, *(rng.randrange(len(whole)) for _ in range(20))]:
        raw = bytearray(whole)
        raw[offset] ^= 1 << rng.randrange(8)
        path.write_bytes(raw)
        assert_refused(follower, path, info, "checksum")
    for cut in (0, 1, len(whole) // 2, len(whole) - 1):
        path.write_bytes(whole[:cut])
        assert_refused(follower, path, info, f"{cut} bytes")
    path.write_bytes(whole + b"\0")
    assert_refused(follower, path, info, "checksum")
    path.unlink()
    assert_refused(follower, path, info, "No such file")
    follower.close()
    leader.close()


def list_used_offsets(database: bytes) -> list[int]:
    """Return the offsets of the nonzero bytes, except in the free middle of a page, which can hold stale rows."""
    offsets: list[int] = []
    for page in range(0, len(database), PAGE_BYTES):
        header = page or 100  # the first page begins with the file's header
        kind, _, cell_count, cells_at = struct.unpack_from(">BHHH", database, header)
        is_leaf = kind & 8
        pointers_end = header + (8 if is_leaf else 12) + 2 * cell_count
        offsets += [*range(page, pointers_end), *range(page + cells_at, page + PAGE_BYTES)]
    return [offset for offset in offsets if database[offset]]


@pytest.mark.parametrize("count", [40, pytest.param(2000, marks=pytest.mark.nightly)])
def test_snapshot_damaged_at_source_is_refused_or_harmless(
    tmp_path: Path, leader: NodeDb, follower: NodeDb, count: int
) -> None:
    """The file checksum covers only the transfer, so each row is verified too."""
    path = tmp_path / "copy-1.tmp"
    info = leader.snapshot_to(path)
    whole = path.read_bytes()
    good = contents(leader)[1]
    used = list_used_offsets(whole)
    rng = random.Random(2)
    refused = 0
    for _ in range(count):
        raw = bytearray(whole)
        raw[rng.choice(used)] ^= 1 << rng.randrange(8)
        path.write_bytes(raw)
        before = contents(follower)
        try:
            follower.install(path, info_of(path, info))
        except CorruptionError, ConfigError:
            assert contents(follower) == before
            refused += 1
        else:
            assert contents(follower)[1] == good
    assert refused > 0.9 * count
    follower.close()
    leader.close()


def test_snapshot_with_blob_table_name_is_refused(tmp_path: Path, leader: NodeDb, follower: NodeDb) -> None:
    """One flipped bit causes this, and installation would silently skip the decisions."""
    path = tmp_path / "copy-1.tmp"
    info = leader.snapshot_to(path)
    raw = bytearray(path.read_bytes())
    raw[raw.index(b"\x1f\x1f\x01")] ^= 1  # in the row of `decisions`: its name becomes a blob of the same length
    path.write_bytes(raw)
    assert_refused(follower, path, info_of(path, info), "its tables are not those that raftcoord makes")


def edited(path: Path, sql: str) -> None:
    with closing(sqlite3.connect(path)) as db, db:
        db.execute(sql)


@pytest.mark.parametrize(
    ("sql", "why"),
    [
        ("UPDATE decisions SET crc = crc + 1", "the decision of transaction"),
        ("UPDATE damages SET crc = crc + 1", "the damage recorded"),
        ("UPDATE meta SET crc = crc + 1", "'snapshot'"),
        ("DELETE FROM meta", "'snapshot'"),
        ("CREATE TABLE log(idx)", "its tables"),
        ("PRAGMA application_id=7", "its header"),
    ],
)
def test_edited_snapshot_is_refused(tmp_path: Path, leader: NodeDb, follower: NodeDb, sql: str, why: str) -> None:
    path = tmp_path / "copy-1.tmp"
    info = leader.snapshot_to(path)
    edited(path, sql)
    assert_refused(follower, path, info_of(path, info), why)
    follower.close()
    leader.close()


def test_snapshot_that_lost_row_is_refused(tmp_path: Path, leader: NodeDb, follower: NodeDb) -> None:
    """The remaining rows are valid. Only the page structure shows that one is missing."""
    path = tmp_path / "copy-1.tmp"
    info = leader.snapshot_to(path)
    whole = path.read_bytes()
    tried = 0
    for page in range(4096, len(whole), 4096):
        cells = int.from_bytes(whole[page + 3 : page + 5], "big")  # https://sqlite.org/fileformat2.html section 1.6
        if whole[page] == 10 and cells > 1:
            raw = bytearray(whole)
            raw[page + 3 : page + 5] = (cells - 1).to_bytes(2, "big")
            path.write_bytes(raw)
            assert_refused(follower, path, info_of(path, info), "integrity_check")
            tried += 1
    assert tried
    follower.close()
    leader.close()


@pytest.mark.parametrize("sql", ["UPDATE meta SET crc = crc + 1", "UPDATE meta SET value = 5", "DELETE FROM meta"])
def test_damaged_node_cannot_create_snapshot(tmp_path: Path, leader: NodeDb, sql: str) -> None:
    edited(tmp_path / "n1" / "node.db", sql)
    with pytest.raises(CorruptionError, match="'state'"):
        leader.snapshot_to(tmp_path / "copy-1.tmp")
    leader.close()


def test_newer_snapshot_format_requires_newer_release(tmp_path: Path, leader: NodeDb, follower: NodeDb) -> None:
    path = tmp_path / "copy-1.tmp"
    info = leader.snapshot_to(path)
    edited(path, f"PRAGMA user_version={NEWEST + 1}")
    before = contents(follower)
    with pytest.raises(ConfigError, match="newer release"):
        follower.install(path, info_of(path, info))
    assert contents(follower) == before
    follower.close()
    leader.close()


def test_snapshot_with_wrong_index_or_term_is_refused(tmp_path: Path, leader: NodeDb, follower: NodeDb) -> None:
    path = tmp_path / "copy-1.tmp"
    info = leader.snapshot_to(path)
    assert_refused(follower, path, info._replace(index=13), "announced as 13")
    assert_refused(follower, path, info._replace(term=2), "announced as 12 of 2")
    follower.close()
    leader.close()


def test_snapshot_with_other_cluster_name_is_refused(tmp_path: Path, follower: NodeDb) -> None:
    other = opened(tmp_path / "other", cluster_name="other")
    other.write(write(append=rows(2, 20), applied=(20, 1)))
    info = other.snapshot_to(tmp_path / "copy-1.tmp")
    assert_refused(follower, tmp_path / "copy-1.tmp", info, "'other'")
    other.close()
    follower.close()


def test_snapshot_with_other_cluster_id_is_refused(tmp_path: Path, leader: NodeDb, follower: NodeDb) -> None:
    """Two clusters may both be called demo; the id minted at founding tells them apart."""
    follower.write(write(changes={"founding": TableChange(fields={"cluster": "fedcba9876543210"})}))
    info = leader.snapshot_to(tmp_path / "copy-1.tmp")
    assert_refused(follower, tmp_path / "copy-1.tmp", info, "0123456789abcdef")
    follower.close()
    leader.close()


def test_snapshot_without_cluster_id_is_refused(tmp_path: Path, follower: NodeDb) -> None:
    unfounded = opened(tmp_path / "n3", node="n3")
    unfounded.write(write(append=rows(2, 20), applied=(20, 1)))
    info = unfounded.snapshot_to(tmp_path / "copy-1.tmp")
    follower.write(write(changes={"founding": TableChange(fields={"cluster": "fedcba9876543210"})}))
    assert_refused(follower, tmp_path / "copy-1.tmp", info, "not founded")
    unfounded.close()
    follower.close()


def test_installing_snapshot_older_than_ledger_raises_halt(tmp_path: Path, leader: NodeDb, follower: NodeDb) -> None:
    info = leader.snapshot_to(tmp_path / "copy-1.tmp")
    follower.write(write(append=rows(10, 13), applied=(12, 1)))
    follower.install(tmp_path / "copy-1.tmp", info)  # as old as the ledger here: the same ledger
    follower.write(write(append=rows(13, 13), applied=(13, 1)))
    before = contents(follower)
    with pytest.raises(Halt, match="older"):
        follower.install(tmp_path / "copy-1.tmp", info)
    assert contents(follower) == before
    follower.close()
    leader.close()


def test_snapshot_write_error_does_not_stop_node(tmp_path: Path, leader: NodeDb) -> None:
    with pytest.raises(StorageError, match="The node continues without it"):
        leader.snapshot_to(tmp_path / "missing" / "copy-1.tmp")
    leader.write(write(append=rows(21, 21)))
    leader.close()


def test_snapshot_overwrites_existing_file(tmp_path: Path, leader: NodeDb) -> None:
    path = tmp_path / "copy-1.tmp"
    path.write_bytes(b"of an older attempt" * 10_000)
    info = leader.snapshot_to(path)
    assert info == info_of(path, info)
    leader.close()


def test_close_cancels_running_snapshot(tmp_path: Path, leader: NodeDb, monkeypatch: pytest.MonkeyPatch) -> None:
    """Copying a large ledger could outlast the grace period before the node is killed."""
    monkeypatch.setattr(snapshot, "_CANCEL_CHECK_INSTRUCTIONS", 50)
    begun, read = threading.Event(), snapshot._read_meta

    def held(*given: Any) -> Any:
        begun.set()
        while not leader._is_ending:
            time.sleep(0.001)
        return read(*given)

    monkeypatch.setattr(snapshot, "_read_meta", held)
    path = tmp_path / "copy-1.tmp"
    with ThreadPoolExecutor(1) as executor:
        copying = executor.submit(leader.snapshot_to, path)
        begun.wait()
        leader.close()
        with pytest.raises(StorageError, match="interrupted"):
            copying.result()
    assert not path.exists()
