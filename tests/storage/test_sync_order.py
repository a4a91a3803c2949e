"""The order and the targets of syncs, renames and deletions, which decide what a power failure leaves."""

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from raftcoord._internal import portable
from raftcoord.storage.node_db import NodeDb
from tests.storage.journals import TINY, lived, write_entries
from tests.storage.sample_data import opened, write


@pytest.fixture
def db(tmp_path: Path) -> Iterator[NodeDb]:
    with closing(opened(tmp_path, bounds=TINY)) as made:
        yield made


@contextmanager
def recording(db: NodeDb, directory: Path) -> Iterator[list[str]]:
    """Record the operations on ``directory``. SQLite syncs a commit if ``synchronous`` is FULL."""
    seen: list[str] = []
    sync, rename, unlink = portable.sync_file, Path.rename, Path.unlink
    is_full = db._writer.execute("PRAGMA synchronous").fetchall() == [(2,)]

    def syncing(descriptor: int, *, data_only: bool = False) -> None:
        sync(descriptor, data_only=data_only)
        paths = {path.stat().st_ino: path for path in (directory, *directory.iterdir())}
        seen.append(f"sync {paths[os.fstat(descriptor).st_ino].relative_to(directory)}")

    def renaming(path: Path, target: Path) -> Path:
        seen.append(f"rename {path.name} {target.name}")
        return rename(path, target)

    def unlinking(path: Path, missing_ok: bool = False) -> None:
        if path.exists():
            seen.append(f"unlink {path.name}")
        unlink(path, missing_ok)

    def executing(statement: str) -> None:
        nonlocal is_full
        if statement.startswith("PRAGMA synchronous="):
            is_full = statement.endswith("FULL")
        elif statement == "COMMIT":
            seen.append("synced commit" if is_full else "unsynced commit")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(portable, "sync_file", syncing)
        patch.setattr(Path, "rename", renaming)
        patch.setattr(Path, "unlink", unlinking)
        db._writer.set_trace_callback(executing)
        yield seen
        db._writer.set_trace_callback(None)


def test_directory_is_synced_before_new_segment_is_used(db: NodeDb, tmp_path: Path) -> None:
    with recording(db, tmp_path) as seen:
        list(write_entries(db, 1, 11, apply=False))
    at = seen.index("rename journal.new journal-2")
    assert seen[at - 2 : at] == ["sync journal-1", "sync journal.new"]
    assert seen[at + 1 : at + 3] == ["sync .", "sync journal-2"]


def test_compaction_syncs_ledger_before_deleting_segment(db: NodeDb, tmp_path: Path) -> None:
    list(write_entries(db, 1, 11, apply=False))
    with recording(db, tmp_path) as seen:
        db.write(write(applied=(2, 2), drop_log_before=2, synced=False))
        db.write(write(applied=(6, 6), drop_log_before=6, synced=False))
    assert seen == ["unsynced commit", "synced commit", "unlink journal-1"]


def test_snapshot_is_synced_before_it_replaces_segments(
    db: NodeDb, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    with closing(opened(lived(tmp_path_factory.mktemp("leader")), bounds=TINY)) as leader:
        info = leader.snapshot_to(tmp_path / "copy-1.tmp")
    list(write_entries(db, 1, 6))
    with recording(db, tmp_path) as seen:
        db.install(tmp_path / "copy-1.tmp", info)
    assert seen[:2] == ["synced commit", "unlink journal-1"]
