"""A damaged file, or one of another program, is refused and not changed."""

import gc
import sqlite3
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from pathlib import Path

import pytest

from raftcoord.errors import ConfigError, CorruptionError, StorageError
from raftcoord.participants.interface import Abort, Commit, Prepare
from raftcoord.participants.interface.clusters import ClusterPart
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.participants.sqlite.accounts import AccountsFile
from raftcoord.types import TxId

PREPARED, FINISHED = TxId.new(1_750_000_000_000, bytes(10)), TxId.new(1_750_000_000_001, bytes(10))


@pytest.fixture
def path(tmp_path: Path) -> Path:
    made = tmp_path / "bank.db"
    with closing(opened(made)) as bank:
        bank.join("00000000000000aa")
        bank.open_accounts({"alice": 100})
        bank.prepare(PREPARED, [{"op": "add", "key": "alice", "amount": -30}])
        bank.abort(FINISHED)
    return made


def opened(path: Path) -> SqliteParticipant:
    return SqliteParticipant(path, wall_ms=lambda: 1_750_000_000_010)


def change(path: Path, sql: str, *parameters: object) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.execute("PRAGMA writable_schema = ON")
        assert db.execute(sql, parameters).rowcount == 1
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()


def test_foreign_database_is_not_modified(tmp_path: Path) -> None:
    other = tmp_path / "other.db"
    with closing(sqlite3.connect(other)) as db:
        db.execute("CREATE TABLE t(a)")
    before = other.read_bytes()
    with pytest.raises(ConfigError, match="another program"):
        opened(other)
    assert other.read_bytes() == before


@pytest.mark.parametrize(
    ("sql", "value", "says"),
    [
        ("UPDATE prepared SET txid = ?", 5, "which is not a txid"),
        ("UPDATE prepared SET record = ?", 5, "CRC mismatch"),
        ("UPDATE accounts SET amount = ?", "many", "damaged"),
        ("UPDATE accounts SET amount = ?", 1.5, "an amount that is not an integer"),
        ("UPDATE accounts SET key = ?", b"alice", "a key that is not text"),
        ("UPDATE meta SET value = ? WHERE name = 'cluster'", 5, "the entry 'cluster' in table meta"),
        (
            "UPDATE sqlite_master SET sql = replace(sql, 'amount', ?) WHERE name = 'accounts'",
            "amounu",
            "table 'accounts'",
        ),
        ("UPDATE sqlite_master SET sql = sql || CAST(? AS TEXT) WHERE name = 'meta'", b" \xff", "not UTF-8"),
    ],
)
def test_damaged_file_is_refused_and_not_changed(path: Path, sql: str, value: object, says: str) -> None:
    change(path, sql, value)
    before = path.read_bytes()
    with pytest.raises(CorruptionError, match=says):
        opened(path)
    assert path.read_bytes() == before


@pytest.mark.parametrize(("damaged", "says"), [(0, "the id '00000000000000aa'"), (1, "cluster 'west'")])
def test_damaged_branch_error_names_its_cluster(path: Path, damaged: int, says: str) -> None:
    with closing(opened(path)) as bank:
        west = ClusterPart(bank, "west", False, {})
        west.join("00000000000000bb")
        west.prepare(PREPARED, [{"op": "set", "key": "bob", "amount": 1}])
    change(path, "UPDATE prepared SET crc = crc + 1 WHERE length(txid) = ?", (16, 24)[damaged])
    with pytest.raises(
        CorruptionError, match=f"get the outcome from (the cluster with )?{says}.* resolve {PREPARED} -c FILE"
    ):
        opened(path)


@pytest.mark.parametrize("verdict", [7, -1, "yes", b"x"])
def test_invalid_stored_verdict_stops_participant(path: Path, verdict: object) -> None:
    change(path, "UPDATE finished SET verdict = ?", verdict)
    with closing(opened(path)) as bank, pytest.raises(CorruptionError, match="the verdict of transaction"):
        bank.run([Abort(FINISHED)])


def test_invalid_stored_token_stops_participant(path: Path) -> None:
    fence = Prepare(
        TxId.new(1_750_000_000_002, bytes(10)), [{"op": "fence", "key": "alice", "token": 7}], 1_750_000_000_020
    )
    with closing(opened(path)) as bank:
        bank.run([fence, Commit(fence.txid)])
    change(path, "UPDATE meta SET value = ? WHERE value = ?", b"\x37\xff", b"7")
    again = fence._replace(txid=TxId.new(1_750_000_000_003, bytes(10)))
    with closing(opened(path)) as bank, pytest.raises(CorruptionError, match="the token of the fence 'alice'"):
        bank.run([again])


def test_invalid_utf_8_is_reported_as_damage(path: Path) -> None:
    change(path, "UPDATE accounts SET key = CAST(? AS TEXT)", b"al\xff")
    with closing(opened(path)) as bank, pytest.raises(CorruptionError, match="not UTF-8"):
        bank.balances()


def test_garbage_collected_file_closes_without_warning(tmp_path: Path) -> None:
    """Python 3.13 warns of open connections. A tool that keeps the warning would keep the file locked."""
    gc.collect()  # files of other tests
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        file = AccountsFile(tmp_path / "bank.db")
        del file
        AccountsFile(tmp_path / "bank.db").close()
    assert not [str(each.message) for each in warned]


def test_close_waits_for_read_in_another_thread(path: Path) -> None:
    """Python crashes if a connection is closed during another thread's statement."""
    bank = opened(path)
    is_reading, may_continue = threading.Event(), threading.Event()

    def pause() -> None:
        is_reading.set()
        may_continue.wait()

    bank._file._querying.set_progress_handler(pause, 1)
    with ThreadPoolExecutor(2) as threads:
        try:
            balance = threads.submit(bank.balance, "alice")
            assert is_reading.wait(60)
            assert not wait([threads.submit(bank.close)], timeout=0.1).done
        finally:
            may_continue.set()
    assert balance.result() == 100
    with pytest.raises(StorageError, match="its participant has stopped"):
        bank.balance("alice")
