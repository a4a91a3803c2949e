"""The on-disk transaction history survives a kill, respects its size limit and never blocks the node."""

import os
import sqlite3
from pathlib import Path

import pytest

from raftcoord import limits
from raftcoord.storage.trace_store import PAST_FILE, HistoryGap, StoredSteps, TraceStore

BYTES = limits.PAST_MIB_MIN << 20
A, B = b"a" * 16, b"b" * 16


def steps_of(db: TraceStore, key: bytes) -> list[object]:
    found = db.find(key)
    assert found is not None
    return found.steps


def size_of(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.iterdir())


def test_steps_survive_kill_and_downtime_is_reported(tmp_path: Path) -> None:
    killed = TraceStore(tmp_path, BYTES, 1_000)
    killed.write({A: [["asked", 1]], B: [["asked", 2]]}, 2_000)
    killed.write({A: [["voted", 3]]}, 3_000)
    copy = tmp_path / "after"
    copy.mkdir()
    for path in tmp_path.glob(f"{PAST_FILE}*"):  # as a kill leaves them: nobody closes them
        (copy / path.name).write_bytes(path.read_bytes())
    started = TraceStore(copy, BYTES, 9_000)
    started.write({}, 9_500)
    assert started.find(A) == StoredSteps([["asked", 1], ["voted", 3]], 1_000, [HistoryGap(3_000, 9_000)])
    assert steps_of(started, b"c" * 16) == []


def test_size_limit_drops_oldest_steps(tmp_path: Path) -> None:
    db = TraceStore(tmp_path, BYTES, 1)
    for number in range(60):
        db.write({os.urandom(16): ["x" * 1_000] for _ in range(500)}, number + 10)
        assert size_of(tmp_path) <= BYTES
    db.write({A: ["new"]}, 100)
    found = db.find(A)
    assert found is not None
    assert found.steps == ["new"]
    assert 10 < found.since_ms < 70


@pytest.mark.parametrize("where", [0, 4_096, 9_000])
def test_damaged_file_is_replaced_with_warning(where: int, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    db = TraceStore(tmp_path, BYTES, 1)
    db.write({bytes([number]) * 16: ["said" * 50] for number in range(200)}, 2)
    db.close()
    path = tmp_path / PAST_FILE
    raw = path.read_bytes()
    path.write_bytes(raw[:where] + b"\xa5" * 4_096 + raw[where + 4_096 :])
    db = TraceStore(tmp_path, BYTES, 5)
    assert db.find(A) is None
    assert "is replaced by an empty one: txn why loses its history" in caplog.text
    db.write({A: ["after"]}, 6)
    assert db.find(A) == StoredSteps(["after"], 5, [])


def test_corrupt_step_is_not_returned(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    db = TraceStore(tmp_path, BYTES, 1)
    db.write({A: ["it was bank-a"]}, 2)
    db.close()
    path = tmp_path / PAST_FILE
    path.write_bytes(path.read_bytes().replace(b"bank-a", b"bank-b"))
    assert TraceStore(tmp_path, BYTES, 5).find(A) is None
    assert "a checksum is wrong" in caplog.text


def test_truncated_or_unknown_format_file_is_replaced(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / PAST_FILE
    db = TraceStore(tmp_path, BYTES, 1)
    db.write({A: ["said"]}, 2)
    db.close()
    path.write_bytes(path.read_bytes()[:5_000])
    assert TraceStore(tmp_path, BYTES, 5).find(A) is None
    path.unlink(missing_ok=True)
    with sqlite3.connect(path) as newer:
        newer.execute("PRAGMA user_version=99")
        newer.execute("CREATE TABLE other(x)")
    newer.close()
    db = TraceStore(tmp_path, BYTES, 5)
    db.write({A: ["lost"]}, 6)
    db.write({A: ["kept"]}, 7)
    assert db.find(A) == StoredSteps(["kept"], 6, [])
    assert "its format is 99" in caplog.text


def test_disk_error_suspends_history_for_one_minute(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    db = TraceStore(tmp_path, BYTES, 1)
    db.write({A: ["before"]}, 10)
    monkeypatch.setattr(limits, "COPY_SPARE_BYTES", 1 << 60)
    for at_ms in range(20, 200, 10):  # it looks now and then
        db.write({A: ["lost" if at_ms > 160 else "kept"]}, at_ms)
    assert db.find(A) is None
    assert len(caplog.records) == 1
    assert "is not written for 60 s" in caplog.text
    monkeypatch.undo()
    db = TraceStore(tmp_path, BYTES, 300)
    db.write({A: ["after"]}, 310)
    assert db.find(A) == StoredSteps(["before", *["kept"] * 15, "after"], 1, [HistoryGap(160, 300)])


def test_locked_file_does_not_block(tmp_path: Path) -> None:
    db = TraceStore(tmp_path, BYTES, 1)
    db.write({A: ["said"]}, 2)
    db.close()
    other = sqlite3.connect(tmp_path / PAST_FILE, isolation_level=None)
    other.execute("BEGIN EXCLUSIVE")
    assert TraceStore(tmp_path, BYTES, 5).find(A) is None
    other.close()
    assert steps_of(TraceStore(tmp_path, BYTES, 5), A) == ["said"]


def test_empty_history_begins_at_startup(tmp_path: Path) -> None:
    assert TraceStore(tmp_path, BYTES, 7).find(A) == StoredSteps([], 7, [])
