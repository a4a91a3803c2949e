"""Operator mistakes and disk errors produce one clear error and lose no acknowledged data."""

import os
import resource
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from raftcoord.errors import ConfigError, StorageError
from raftcoord.storage import files, watermark
from raftcoord.storage.journal import JOURNAL_DISK, JournalDisk
from raftcoord.storage.node_db import Entry, SnapshotInfo
from raftcoord.storage.records import Identity
from tests.storage.sample_data import contents, decision, files_of, fill, opened, puts, rows, write
from tests.support.paths import program_environment

BIG = [Entry(os.urandom(400_000), 21, 2)]


def stopped(directory: Path) -> Path:
    db = opened(directory)
    fill(db)
    db.close()
    return directory


@pytest.mark.parametrize(("node", "cluster"), [("n2", "demo"), ("n1", "other"), ("n2", "other")])
def test_foreign_directory_is_refused_unchanged(tmp_path: Path, node: str, cluster: str) -> None:
    stopped(tmp_path)
    before = files_of(tmp_path)
    with pytest.raises(
        ConfigError, match=f"belongs to node 'n1' of cluster 'demo', and this is node '{node}'"
    ) as caught:
        opened(tmp_path, node, cluster)
    assert "data_dir in cluster.yaml" in str(caught.value)
    assert files_of(tmp_path) == before
    opened(tmp_path).close()


def test_directory_of_killed_foreign_node_is_unchanged(tmp_path: Path) -> None:
    db = opened(tmp_path / "running")
    fill(db)
    shutil.copytree(tmp_path / "running", tmp_path / "killed")
    db.close()
    before = files_of(tmp_path / "killed")
    with pytest.raises(ConfigError, match="belongs to node 'n1'"):
        opened(tmp_path / "killed", "n2")
    assert files_of(tmp_path / "killed") == before


HOLD = """
import sys
from pathlib import Path
from raftcoord.storage.node_db import NodeDb
db = NodeDb.open(Path(sys.argv[1]), cluster_name="demo", node="n1")
print("held", flush=True)
sys.stdin.read()
"""


def test_locked_directory_error_names_process(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", HOLD, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "held\n"
        for node in ("n1", "n2"):
            with pytest.raises(ConfigError, match=f"in use by process {holder.pid}: stop that node first"):
                opened(tmp_path, node)
        (tmp_path / "LOCK").unlink()  # the file only names the holder
        with pytest.raises(ConfigError, match="in use by another process"):
            opened(tmp_path)
        holder.send_signal(signal.SIGKILL)
        holder.wait()
    opened(tmp_path).close()


def test_directory_in_use_by_same_process_is_refused(tmp_path: Path) -> None:
    db = opened(tmp_path)
    with pytest.raises(ConfigError, match=f"process {os.getpid()}"):
        opened(tmp_path)
    db.write(write(append=rows(2, 2)))  # the refusal has not disturbed its locks
    db.close()
    opened(tmp_path).close()


def test_failed_open_releases_directory_lock(tmp_path: Path) -> None:
    stopped(tmp_path)
    with pytest.raises(ConfigError):
        opened(tmp_path, "n2")
    opened(tmp_path).close()


def test_data_dir_must_be_directory(tmp_path: Path) -> None:
    (tmp_path / "n1").write_text("a file")
    for directory in (tmp_path / "n1", tmp_path / "n1" / "below"):
        with pytest.raises(ConfigError, match="change its permissions, or data_dir"):
            opened(directory)
    assert (tmp_path / "n1").read_text() == "a file"


def test_node_db_must_be_file(tmp_path: Path) -> None:
    (tmp_path / "node.db").mkdir()
    with pytest.raises(ConfigError, match="cannot be used"):
        opened(tmp_path)


@contextmanager
def mounted(directory: Path, options: str) -> Iterator[Path]:
    """Mount a small file system at ``directory``, or skip the test if that is not permitted."""
    directory.mkdir()
    done = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(directory)], capture_output=True, check=False
    )
    if done.returncode != 0:
        pytest.skip("mounting a tmpfs needs root")
    try:
        yield directory
    finally:
        subprocess.run(["umount", "-l", str(directory)], check=True)


needs_mount = pytest.mark.skipif(os.geteuid() != 0 or shutil.which("mount") is None, reason="mounting needs root")


@needs_mount
def test_read_only_disk_is_refused_and_left_alone(tmp_path: Path) -> None:
    with mounted(tmp_path / "disk", "size=2m") as disk:
        stopped(disk / "n1")
        subprocess.run(["mount", "-o", "remount,ro", str(disk)], check=True)
        before = files_of(disk / "n1")
        for directory in (disk / "n1", disk / "n2"):
            with pytest.raises(ConfigError, match="cannot be used"):
                opened(directory)
        assert files_of(disk / "n1") == before


@pytest.mark.skipif(os.geteuid() == 0, reason="root may write anywhere")
def test_directory_without_permission_is_refused(tmp_path: Path) -> None:
    stopped(tmp_path / "n1")
    (tmp_path / "n1").chmod(0o500)
    try:
        with pytest.raises(ConfigError, match="change its permissions"):
            opened(tmp_path / "n1")
    finally:
        (tmp_path / "n1").chmod(0o700)


@needs_mount
def test_full_disk_stops_node_without_data_loss(tmp_path: Path) -> None:
    with mounted(tmp_path / "disk", "size=2m") as disk:
        db = opened(disk / "n1")
        fill(db)
        acknowledged = contents(db)
        caught: StorageError | None = None
        for index in range(21, 41):
            try:
                db.write(write(append=[Entry(os.urandom(200_000), index, 2)]))
            except StorageError as error:
                caught = error
                break
            acknowledged = contents(db)
        assert "is full" in str(caught)
        assert "make room there and start it again" in str(caught)
        assert str(disk / "n1" / "node.db") in str(caught)
        with pytest.raises(StorageError, match="an earlier write failed"):
            db.write(write())
        db.close()
        subprocess.run(["mount", "-o", "remount,size=8m", str(disk)], check=True)
        db = opened(disk / "n1")
        stored, lists = contents(db)
        kept = acknowledged[0].log
        assert stored.log[: len(kept)] == kept
        assert (stored._replace(log=kept), lists) == acknowledged
        db.write(write(append=rows(stored.log[-1].index + 1, stored.log[-1].index + 1)))
        db.close()


@needs_mount
def test_creation_on_full_disk_can_be_retried(tmp_path: Path) -> None:
    with mounted(tmp_path / "disk", "size=64k") as disk:
        (disk / "ballast").write_bytes(bytes(40_000))
        with pytest.raises(StorageError, match="is full"):
            opened(disk / "n1")
        assert not (disk / "n1" / "node.db").exists()
        (disk / "ballast").unlink()
        subprocess.run(["mount", "-o", "remount,size=1m", str(disk)], check=True)
        opened(disk / "n1").close()


@needs_mount
def test_snapshot_on_full_disk_does_not_stop_node(tmp_path: Path) -> None:
    db = opened(tmp_path / "n1")
    fill(db, decisions=2000)
    with mounted(tmp_path / "disk", "size=64k") as disk:
        with pytest.raises(StorageError, match="The node continues without it"):
            db.snapshot_to(disk / "copy-1.tmp")
        assert list(disk.iterdir()) == []
    db.write(write(append=rows(21, 21)))
    db.close()


LIMITED = """
import os, resource, sys
from pathlib import Path
from raftcoord.errors import StorageError
from raftcoord.storage.node_db import Entry, NodeDb
from tests.storage.sample_data import write
db = NodeDb.open(Path(sys.argv[1]), cluster_name="demo", node="n1")
resource.setrlimit(resource.RLIMIT_FSIZE, (600_000, resource.RLIM_INFINITY))
for index in range(2, 50):
    try:
        db.write(write(append=[Entry(os.urandom(50_000), index, 1)]))
    except StorageError as error:
        print(index, error)
        break
try:
    db.write(write())
except StorageError as error:
    print(error)
db.close()
"""


def test_file_size_limit_stops_node_without_data_loss(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", LIMITED, str(tmp_path / "n1")],
        env=program_environment(),
        capture_output=True,
        text=True,
        check=True,
    )
    first, second = done.stdout.splitlines()
    index, message = first.split(" ", 1)
    assert 5 < int(index) < 15
    assert message.startswith(f"cannot write {tmp_path / 'n1' / 'node.db'}: ")
    assert "start it again" in message
    assert "an earlier write failed" in second
    db = opened(tmp_path / "n1")
    assert db.load().log[-1].index in (int(index) - 1, int(index))  # the refused one may be there or not
    db.close()
    assert resource.getrlimit(resource.RLIMIT_FSIZE)[0] == resource.RLIM_INFINITY


def test_failed_write_blocks_all_later_writes(tmp_path: Path) -> None:
    db = opened(tmp_path)
    fill(db)
    before = contents(db)
    db._writer.execute("PRAGMA max_page_count=10").fetchall()
    many = puts(*(decision(n) for n in range(1000, 2000)))
    everything = write(append=BIG, hard_state=(9, 1), changes=many, applied=(20, 2))
    with pytest.raises(StorageError, match="is full"):
        db.write(everything)
    db._writer.execute("PRAGMA max_page_count=100000").fetchall()  # there is room again
    for attempt in (everything, write()):
        with pytest.raises(StorageError, match="never tried again"):
            db.write(attempt)
    with pytest.raises(StorageError, match="never tried again"):
        db.install(tmp_path / "copy-1.tmp", SnapshotInfo(30, 2, 0, 0))
    stored, lists = before
    ahead = stored._replace(log=[*stored.log, *BIG], term=9, vote=1), lists
    assert contents(db) == ahead, "the journal has it, and nothing of it may show in the ledger"
    db.close()
    db = opened(tmp_path)
    assert contents(db) == ahead
    db.close()


def test_failed_installation_changes_nothing_and_stops_node(tmp_path: Path) -> None:
    leader = opened(tmp_path / "n1")
    fill(leader, decisions=1000)
    info = leader.snapshot_to(tmp_path / "copy-1.tmp")
    leader.close()
    db = opened(tmp_path / "n2", "n2")
    before = contents(db)
    db._writer.execute("PRAGMA max_page_count=12").fetchall()
    with pytest.raises(StorageError, match="is full"):
        db.install(tmp_path / "copy-1.tmp", info)
    assert contents(db) == before
    with pytest.raises(StorageError, match="never tried again"):
        db.write(write())
    db.close()
    db = opened(tmp_path / "n2", "n2")
    assert contents(db) == before
    db.install(tmp_path / "copy-1.tmp", info)
    db.close()


def test_watermark_write_error_stops_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    db = opened(tmp_path)
    monkeypatch.setattr(watermark.os, "pwrite", lambda *_: 5)
    with pytest.raises(StorageError, match="is full"):
        db.write(write(append=rows(2, 2)))
    monkeypatch.undo()
    with pytest.raises(StorageError, match="never tried again"):
        db.write(write(append=rows(3, 3)))
    db.close()
    opened(tmp_path).close()


def test_close_succeeds_on_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It also releases the directory lock, so that the same process can reopen the node."""
    db = opened(tmp_path)
    fill(db)
    db.write(write(append=rows(21, 21)))
    db.write(write(changes=puts(decision(5000)), applied=(21, 2))._replace(synced=False))
    before = contents(db)
    monkeypatch.setattr(watermark.os, "pwrite", lambda *_: 5)
    db.close()
    monkeypatch.undo()
    db = opened(tmp_path)
    assert contents(db) == before
    db.close()


def test_lock_held_by_other_program_is_reported(tmp_path: Path) -> None:
    db = opened(tmp_path)
    db._writer.execute("PRAGMA busy_timeout=1").fetchall()
    with closing(sqlite3.connect(tmp_path / "node.db", isolation_level=None)) as shell:
        shell.execute("BEGIN IMMEDIATE")
        with pytest.raises(StorageError, match="close the other program"):
            db.write(write(changes=puts(decision(1))))
    db.close()


class Stop(BaseException):
    """The process dies here."""


def open_until_crash(directory: Path, monkeypatch: pytest.MonkeyPatch, last: int) -> bool:
    """Open ``directory``, crash before step ``last``, and return whether the open finished."""
    steps = count()

    def dying(real: Any) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            if next(steps) >= last:
                raise Stop
            return real(*args, **kwargs)

        return call

    with monkeypatch.context() as patched:
        for owner, name in (
            (files, "sync_file"),
            (watermark, "sync_file"),
            (files, "create_tables"),
            (files, "connect"),
            (os, "pwrite"),
            (JournalDisk, "sync"),
            (Path, "rename"),
        ):
            patched.setattr(owner, name, dying(getattr(owner, name)))
        with suppress(Stop):
            opened(directory).close()
            return True
    return False


def test_crash_during_creation_leaves_no_partial_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for step in count():
        place = tmp_path / f"died-{step}"
        finished = open_until_crash(place, monkeypatch, step)
        with closing(opened(place)) as db:
            fill(db)
        assert {path.name for path in place.iterdir()} == {"node.db", "journal-1", "node.mark", "node.sums", "LOCK"}
        if finished:
            break
    assert step > 12


def test_creation_syncs_before_and_after_rename(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A power cut must not leave a name without its content, nor lose the name of a node that has voted."""
    seen: list[tuple[str, str]] = []
    rename = Path.rename

    def renaming(source: Path, target: Path) -> Path:
        seen.append(("name", target.name))
        return rename(source, target)

    def syncing(_: JournalDisk, descriptor: int) -> None:
        inode = os.fstat(descriptor).st_ino
        seen.extend(("sync", path.name) for path in tmp_path.iterdir() if path.stat().st_ino == inode)

    for room in (files, watermark):
        monkeypatch.setattr(room, "sync_file", lambda path: seen.append(("sync", path.name)))
    monkeypatch.setattr(Path, "rename", renaming)
    monkeypatch.setattr(JournalDisk, "sync", syncing)
    files.create(tmp_path, Identity("demo", "n1", bytes(16)), JOURNAL_DISK)
    made = [("sync", "journal.new"), ("name", "journal-1"), ("sync", "node.db.new"), ("name", "node.db")]
    directory = ("sync", tmp_path.name)
    assert seen == [("sync", "node.mark.new"), ("name", "node.mark"), directory, *made, directory]
