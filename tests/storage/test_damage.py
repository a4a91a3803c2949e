"""Corruption is either harmless, or is rejected with recovery advice and without modifying the files."""

import random
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord.core.tables.damages import Damages
from raftcoord.core.tables.decisions import Decisions
from raftcoord.core.tables.version import NEWEST
from raftcoord.errors import ConfigError, CorruptionError
from raftcoord.storage.node_db import NodeDb
from raftcoord.storage.records import NO_EPOCHS, field_row, read_state, state_row
from raftcoord.types import Verdict
from tests.storage.damage import WAY_OUT, flip, refused, sample
from tests.storage.sample_data import (
    MEMBERS,
    contents,
    decision,
    files_of,
    fill,
    items,
    opened,
    puts,
    rows,
    txid,
    write,
)


@pytest.fixture(scope="module")
def closed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a node that was stopped."""
    directory = tmp_path_factory.mktemp("closed")
    db = opened(directory)
    fill(db)
    db.write(write(joined=MEMBERS._replace(epoch=4)))
    db.close()
    return directory


@pytest.fixture(scope="module")
def killed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a node that was killed: its last writes are in node.db-wal only."""
    running, directory = tmp_path_factory.mktemp("running"), tmp_path_factory.mktemp("killed")
    db = opened(running)
    db.write(write(append=rows(2, 3)))
    db._writer.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    fill_after(db)
    shutil.copytree(running, directory, dirs_exist_ok=True)
    db.close()
    return directory


def fill_after(db: NodeDb) -> None:
    for number in range(6):
        changes = puts(*(decision(10 * number + n) for n in range(10)))
        db.write(write(append=rows(4 + number, 4 + number), changes=changes, hard_state=(number + 1, 2)))


@pytest.fixture
def place(tmp_path: Path) -> Path:
    return tmp_path / "n1"


def assert_harmless_or_refused(original: Path, place: Path, name: str, flips: list[tuple[int, int]]) -> int:
    """Try each flip of (offset, bit) in file ``name``; return how many were refused."""
    shutil.copytree(original, place)
    db = opened(place)
    good = contents(db)
    db.close()
    found = 0
    for offset, bit in flips:
        shutil.rmtree(place)
        shutil.copytree(original, place)
        flip(place / name, offset, bit)
        if refused(place) is not None:
            found += 1
            continue
        db = opened(place)
        assert contents(db) == good, f"bit {bit} of byte {offset} of {name} changed what is read"
        db.close()
    return found


MANY = pytest.param(3000, marks=pytest.mark.nightly)
"""The number of corruptions that a test tries in a nightly run."""


@pytest.mark.parametrize("count", [80, MANY])
def test_flipped_bit_in_node_db_is_refused_or_harmless(closed: Path, place: Path, count: int) -> None:
    size = (closed / "node.db").stat().st_size
    used = [offset for offset, byte in enumerate((closed / "node.db").read_bytes()) if byte]
    rng = random.Random(1)
    flips = sample(size, count // 2, seed=2) + [(rng.choice(used), rng.randrange(8)) for _ in range(count // 2)]
    assert assert_harmless_or_refused(closed, place, "node.db", flips) > count // 3


def test_flipped_bit_in_header_is_refused_or_harmless(closed: Path, place: Path) -> None:
    flips = [(offset, offset % 8) for offset in range(120)]
    assert assert_harmless_or_refused(closed, place, "node.db", flips) > 60


@pytest.mark.parametrize("count", [50, MANY])
def test_flipped_bit_in_wal_is_refused_or_harmless(killed: Path, place: Path, count: int) -> None:
    """SQLite treats the damage as the end of the WAL. The watermark shows that commits are missing."""
    size = (killed / "node.db-wal").stat().st_size
    assert size > 50_000
    flips = sample(size, count, seed=3) + [(offset, 0) for offset in range(0, 56, 3)]
    assert assert_harmless_or_refused(killed, place, "node.db-wal", flips) > count * 0.8


def test_flipped_bit_in_watermark_is_refused(killed: Path, place: Path) -> None:
    size = (killed / "node.mark").stat().st_size
    assert assert_harmless_or_refused(killed, place, "node.mark", [(n, n % 8) for n in range(size)]) == size


@pytest.mark.parametrize("part", [0, 1, 50, 99, 100, 511, 4095, 4096, 0.5, -4096, -1])
def test_truncated_node_db_is_refused(closed: Path, place: Path, part: float) -> None:
    shutil.copytree(closed, place)
    raw = (place / "node.db").read_bytes()
    (place / "node.db").write_bytes(raw[: int(part * len(raw)) if isinstance(part, float) else part])
    error = refused(place)
    assert isinstance(error, CorruptionError)
    assert WAY_OUT in str(error)
    assert str(place / "node.db") in str(error)


@pytest.mark.parametrize("part", [0, 1, 31, 32, 33, 5000, 0.5, -4120, -1])
def test_truncated_wal_is_refused(killed: Path, place: Path, part: float) -> None:
    shutil.copytree(killed, place)
    raw = (place / "node.db-wal").read_bytes()
    (place / "node.db-wal").write_bytes(raw[: int(part * len(raw)) if isinstance(part, float) else part])
    error = refused(place)
    assert isinstance(error, CorruptionError)
    assert "node.db-wal or the journal was cut, damaged or removed" in str(error)
    assert WAY_OUT in str(error)


@pytest.mark.parametrize("name", ["node.db", "node.db-wal", "node.mark"])
def test_deleted_file_is_detected(killed: Path, place: Path, name: str) -> None:
    """Without node.db the node would be new and could vote a second time in the same term."""
    shutil.copytree(killed, place)
    (place / name).unlink()
    assert isinstance(refused(place), CorruptionError)


def test_missing_node_db_raises_corruption_error(closed: Path, place: Path) -> None:
    shutil.copytree(closed, place)
    (place / "node.db").unlink()
    error = refused(place)
    assert isinstance(error, CorruptionError)
    assert "the file is missing" in str(error)


@pytest.mark.parametrize("name", ["node.db", "journal-1"])
def test_restored_old_copy_is_refused(tmp_path: Path, name: str) -> None:
    """A node that forgets a vote, an acknowledged entry or an identity breaks what the others rely on."""
    for term in (1, 2):
        old = (tmp_path / name).read_bytes() if term == 2 else b""
        with closing(opened(tmp_path)) as db:
            db.write(write(hard_state=(term, term), peers={"n2": f"{term:02}" * 16}))
    (tmp_path / name).write_bytes(old)
    error = refused(tmp_path)
    assert isinstance(error, CorruptionError)
    assert "an old copy was put back" in str(error)


def test_unacknowledged_torn_tail_is_discarded(killed: Path, place: Path) -> None:
    """A power failure during a commit leaves such a tail, which does not count as damage."""
    shutil.copytree(killed, place)
    db = opened(place)
    good = contents(db)
    db.close()
    shutil.rmtree(place)
    shutil.copytree(killed, place)
    with (place / "node.db-wal").open("ab") as wal:
        wal.write(random.Random(1).randbytes(9000))
    db = opened(place)
    assert contents(db) == good
    assert not any((place / "node.db-wal").read_bytes()), "only zeros, in which no frame can be found"
    db.close()


@pytest.mark.parametrize("content", [b"", b"hello", b"SQLite format 3\0" + bytes(4080), bytes(8192)])
def test_invalid_node_db_is_refused(closed: Path, place: Path, content: bytes) -> None:
    shutil.copytree(closed, place)
    (place / "node.db").write_bytes(content)
    assert isinstance(refused(place), CorruptionError)


def test_foreign_sqlite_database_is_refused(closed: Path, place: Path) -> None:
    shutil.copytree(closed, place)
    (place / "node.db").unlink()
    with closing(sqlite3.connect(place / "node.db")) as other:
        other.execute("PRAGMA journal_mode=WAL").fetchall()
        other.execute("CREATE TABLE accounts(name, amount)")
    assert isinstance(refused(place), CorruptionError)


def edited(directory: Path, *statements: tuple[str, tuple[Any, ...]]) -> None:
    with closing(sqlite3.connect(directory / "node.db")) as db, db:
        for sql, parameters in statements:
            db.execute(sql, parameters)


def test_newer_format_requires_newer_release(closed: Path, place: Path) -> None:
    shutil.copytree(closed, place)
    edited(place, (f"PRAGMA user_version={NEWEST + 1}", ()))
    error = refused(place)
    assert isinstance(error, ConfigError)
    assert "start the node with that release" in str(error)


_VICTIM = txid(7)
_LONGER = b"\x98\x01" + b"x" * 30
_BEFORE = field_row("members", MEMBERS._replace(epoch=2))

EDITS: dict[str, tuple[str, str, tuple[Any, ...]]] = {
    "decision record": (_VICTIM.hex(), "UPDATE decisions SET record = ? WHERE txid = ?", (_LONGER, _VICTIM)),
    "decision record type": (_VICTIM.hex(), "UPDATE decisions SET record = 5 WHERE txid = ?", (_VICTIM,)),
    "decision flags": (_VICTIM.hex(), "UPDATE decisions SET flags = 1 WHERE txid = ?", (_VICTIM,)),
    "decision flags range": (_VICTIM.hex(), "UPDATE decisions SET flags = 7 WHERE txid = ?", (_VICTIM,)),
    "decision txid": (
        (_VICTIM[:7] + b"x").hex(),
        "UPDATE decisions SET txid = ? WHERE txid = ?",
        (_VICTIM[:7] + b"x", _VICTIM),
    ),
    "decision txid type": (repr(b"not bytes"), "UPDATE decisions SET txid = 'not bytes' WHERE txid = ?", (_VICTIM,)),
    "decision checksum": (_VICTIM.hex(), "UPDATE decisions SET crc = crc + 1 WHERE txid = ?", (_VICTIM,)),
    "decision txid as text": (
        "a key in its table decisions",
        "UPDATE decisions SET txid = CAST(txid AS TEXT) WHERE txid = (SELECT min(txid) FROM decisions)",
        (),
    ),
    "damage txid as text": ("a key in its table damages", "UPDATE damages SET txid = CAST(txid AS TEXT)", ()),
    "damage record": (txid(1).hex(), "UPDATE damages SET record = ?", (_LONGER,)),
    "damage branch": (txid(1).hex(), "UPDATE damages SET branch = ?", (b"bank-b",)),
    "damage checksum": (txid(1).hex(), "UPDATE damages SET crc = crc + 1", ()),
    "participant record": ("bank-a", "UPDATE participants SET record = ? WHERE name = ?", (_LONGER, b"bank-a")),
    "participant name": ("bank-c", "UPDATE participants SET name = ? WHERE name = ?", (b"bank-c", b"bank-a")),
    "participant name type": ("bank-a", "UPDATE participants SET name = 'bank-a' WHERE name = ?", (b"bank-a",)),
    "participant checksum": ("bank-b", "UPDATE participants SET crc = crc + 1 WHERE name = ?", (b"bank-b",)),
    "a row of meta more": ("b'more'", "INSERT INTO meta SELECT 'more', value, crc FROM meta LIMIT 1", ()),
    "no participants": ("its tables", "DROP TABLE participants", ()),
    "state": ("'state'", "UPDATE meta SET value = replace(value, ' 3', ' 4') WHERE key = 'state'", ()),
    "state checksum": ("'state'", "UPDATE meta SET crc = crc + 1 WHERE key = 'state'", ()),
    "state missing": ("'state'", "DELETE FROM meta WHERE key = 'state'", ()),
    "members missing": ("'members'", "DELETE FROM meta WHERE key = 'members'", ()),
    "joined missing": ("'joined'", "DELETE FROM meta WHERE key = 'joined'", ()),
    "members": ("'members'", "UPDATE meta SET value = replace(value, 'n1', 'n2') WHERE key = 'members'", ()),
    "members of before": ("epoch 2", "UPDATE meta SET value = ?, crc = ? WHERE key = 'members'", _BEFORE[1:]),
    "identity": ("'identity'", "UPDATE meta SET value = replace(value, 'n1', 'n2') WHERE key = 'identity'", ()),
    "a table more": ("its tables", "CREATE TABLE more(a)", ()),
    "no index": ("its tables", "DROP INDEX decisions_by_flags", ()),
}


@pytest.mark.parametrize("edit", EDITS)
def test_error_names_externally_modified_row(closed: Path, place: Path, edit: str) -> None:
    """The row is changed with SQL, so only raftcoord's own checks can detect it."""
    named, sql, parameters = EDITS[edit]
    shutil.copytree(closed, place)
    edited(place, (sql, parameters))
    error = refused(place)
    assert isinstance(error, CorruptionError), f"{edit} was not noticed"
    assert named in str(error)
    assert WAY_OUT in str(error)


def test_data_without_members_epoch_is_accepted(closed: Path, place: Path) -> None:
    shutil.copytree(closed, place)
    with closing(sqlite3.connect(place / "node.db")) as db:
        [(value,)] = db.execute("SELECT value FROM meta WHERE key = 'state'").fetchall()
    _, uncounted, crc = state_row(read_state(value)._replace(epochs=NO_EPOCHS))
    edited(place, ("UPDATE meta SET value = ?, crc = ? WHERE key = 'state'", (uncounted, crc)))
    with closing(opened(place)) as db:
        assert db.load().members == MEMBERS
        db.write(write(applied=(13, 2)))
    edited(place, ("DELETE FROM meta WHERE key = 'members'", ()))
    assert isinstance(refused(place), CorruptionError)  # counted from its first commit on


def test_inconsistent_index_is_refused(closed: Path, place: Path) -> None:
    """quick_check does not compare them; a decision would be missing from the list of the open ones."""
    shutil.copytree(closed, place)
    edited(
        place,
        ("CREATE TABLE spare(a)", ()),
        ("PRAGMA writable_schema=ON", ()),
        ("DELETE FROM sqlite_schema WHERE name = 'decisions_by_flags'", ()),
    )
    row = Decisions.rows.pack(decision(500))
    with closing(sqlite3.connect(place / "node.db")) as db, db:
        sql = "CREATE INDEX decisions_by_flags ON decisions(flags)"
        page = sqlite3.connect(closed / "node.db")
        [(root,)] = page.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'decisions_by_flags'").fetchall()
        page.close()
        db.execute("INSERT INTO decisions VALUES(?, ?, ?, ?)", row)  # without the index knowing
        db.execute("DROP TABLE spare")
        db.execute("PRAGMA writable_schema=ON")
        db.execute("INSERT INTO sqlite_schema VALUES('index', 'decisions_by_flags', 'decisions', ?, ?)", (root, sql))
    error = refused(place)
    assert isinstance(error, CorruptionError)
    assert "index decisions_by_flags" in str(error)


def test_flipped_bit_in_index_is_refused(closed: Path, place: Path) -> None:
    """Such damage can truncate the list of open decisions although every entry can still be looked up."""
    with closing(sqlite3.connect(closed / "node.db")) as db:
        [(root,)] = db.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'decisions_by_flags'").fetchall()
    page = range(4096 * (root - 1), 4096 * root)
    content = (closed / "node.db").read_bytes()
    flips = [(offset, bit) for offset in page[-700:] if content[offset] in (9, 1, 2, 3) for bit in (0, 1)]
    assert assert_harmless_or_refused(closed, place, "node.db", flips[:150]) == 150


def test_undecodable_schema_is_refused(closed: Path, place: Path) -> None:
    """The sqlite3 module fails to decode SQLite's message about it."""
    flips = [(offset, 7) for offset in range(3400, 4096, 23)]
    assert assert_harmless_or_refused(closed, place, "node.db", flips) > 10


def test_forgery_with_valid_checksum_is_not_detected(closed: Path, place: Path) -> None:
    """CRC-32 detects accidents only. A change with a recomputed checksum is accepted."""
    shutil.copytree(closed, place)
    forged = Decisions.rows.pack(decision(7)._replace(verdict=Verdict.ABORT))
    edited(place, ("INSERT OR REPLACE INTO decisions VALUES(?, ?, ?, ?)", forged))
    assert refused(place) is None


def test_record_damaged_at_runtime_is_detected(tmp_path: Path) -> None:
    """The forged records still decode, so only the checksum reveals them."""
    db = opened(tmp_path)
    fill(db)
    victim = db.decisions("committed", 1, None)[0]
    forged = Decisions.rows.pack(victim._replace(verdict=Verdict.ABORT))[2]
    edited(tmp_path, ("UPDATE decisions SET record = ? WHERE txid = ?", (forged, victim.txid)))
    for read in (lambda: db.decision(victim.txid), lambda: db.decisions(None, 100, None), db.load):
        with pytest.raises(CorruptionError, match=victim.txid.hex()):
            read()
    edited(tmp_path, ("DELETE FROM decisions WHERE txid = ?", (victim.txid,)))
    damage = db._reader.load_table(Damages, {}, print, 100, b"").rows[0]
    forged = Damages.rows.pack(damage._replace(acknowledged_by=""))[2]
    edited(tmp_path, ("UPDATE damages SET record = ?", (forged,)))
    with pytest.raises(CorruptionError, match="damage recorded"):
        db.load()
    edited(tmp_path, ("DELETE FROM damages", ()))
    flip(tmp_path / "journal-1", (tmp_path / "journal-1").read_bytes().index(b"entry 9"), 0)
    with pytest.raises(CorruptionError, match=r"journal-1 is damaged: batch \d+ has a wrong checksum"):
        db.load()
    db.close()


def test_row_flags_match_decision(tmp_path: Path) -> None:
    """Retention reads only the flags, so they must match the decision for all four kinds."""
    for commit in (False, True):
        for outstanding in ((), ("bank-a",)):
            one = decision(1, commit=commit, outstanding=outstanding)
            flags = Decisions.rows.pack(one)[1]
            assert (flags != 3) == one.is_deletable
            assert (flags & 1 == 1) == (one.verdict is Verdict.COMMIT)
            assert (flags & 2 == 2) == bool(outstanding)


def put_back(directory: Path, files: dict[str, bytes]) -> None:
    directory.mkdir()
    for name, content in files.items():
        (directory / name).write_bytes(content)


def test_lost_acknowledged_entry_is_detected(tmp_path: Path, place: Path) -> None:
    """Appending does not touch node.db, so only the watermark records the journal's end."""
    db = opened(tmp_path / "running")
    db.write(write(append=rows(2, 3)))
    before = files_of(tmp_path / "running")
    db.write(write(append=rows(4, 4)))
    after = files_of(tmp_path / "running")
    db.close()
    put_back(place, {**before, "node.mark": after["node.mark"]})
    error = refused(place)
    assert isinstance(error, CorruptionError)
    assert "were acknowledged" in str(error)


def test_log_entries_survive_loss_of_unsynced_ledger_changes(tmp_path: Path, place: Path) -> None:
    db = opened(tmp_path / "running")
    db.write(write(append=rows(2, 9), hard_state=(1, 1)))
    before = files_of(tmp_path / "running")
    db.write(write(changes=puts(decision(1)), applied=(6, 1), synced=False))
    after = files_of(tmp_path / "running")
    db.close()
    put_back(place, {**before, "node.mark": after["node.mark"]})
    kept = opened(place)
    stored = kept.load()
    kept.close()
    assert (stored.applied_index, items(stored), stored.log[-1].index) == (1, [], 9)


def test_unsynced_changes_survive_process_crash(tmp_path: Path, place: Path) -> None:
    db = opened(tmp_path / "running")
    db.write(write(append=rows(2, 9), hard_state=(1, 1)))
    db.write(write(changes=puts(decision(1)), applied=(6, 1), synced=False))
    put_back(place, files_of(tmp_path / "running"))
    db.close()
    kept = opened(place)
    assert kept.load().applied_index == 6
    kept.close()


def test_damaged_unsynced_tail_yields_earlier_ledger(tmp_path: Path, place: Path) -> None:
    """SQLite silently drops the tail. The journal still has those log entries, the term and the vote."""
    ledgers = []
    with closing(opened(tmp_path / "running")) as db:
        db.write(write(append=rows(2, 20), hard_state=(4, 2)))
        db.write(write(changes=puts(decision(0)), applied=(2, 1)))
        begun = len((tmp_path / "running" / "node.db-wal").read_bytes().rstrip(b"\0"))
        for index in range(3, 12):
            db.write(write(changes=puts(decision(index)), applied=(index, 1), synced=False))
        for number in range(9):
            ledgers.append(sorted([decision(0), *(decision(index) for index in range(3, 3 + number))]))
        ledgers.append(sorted(items(db.load())))
        log = db.load().log
        shutil.copytree(tmp_path / "running", tmp_path / "killed")
    end = len((tmp_path / "killed" / "node.db-wal").read_bytes().rstrip(b"\0"))
    found = set()
    for offset, bit in sample(end - begun, 40, seed=4):
        shutil.rmtree(place, ignore_errors=True)
        shutil.copytree(tmp_path / "killed", place)
        flip(place / "node.db-wal", begun + offset, bit)
        with closing(opened(place)) as db:
            stored = db.load()
        assert (stored.term, stored.vote, stored.log) == (4, 2, log)
        assert sorted(items(stored)) == ledgers[stored.applied_index - 2]
        found.add(stored.applied_index)
    assert len(found) > 5
