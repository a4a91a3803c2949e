"""``worker --once`` deletes expired rows while the application writes to the same SQLite file."""

import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from raftcoord import limits
from raftcoord.background.worker import _delete_expired_rows
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.errors import Unavailable
from raftcoord.steps.home.choice import Home
from raftcoord.steps.home.store import Store
from raftcoord.types import Branch

Locked = tuple[Store, sqlite3.Connection]


@pytest.fixture
def locked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Locked]:
    """Yield a store with two pages of expired keys, and the connection that holds its write lock."""
    monkeypatch.setattr("raftcoord.databases.sqlite.drivers._BUSY_TIMEOUT_S", 0.01)
    path = tmp_path / "shop.db"
    home = Home([ResourceConfig(Branch("shop"), f"sqlite:///{path}")])
    with closing(sqlite3.connect(path)) as db, closing(home):
        store = home.open()
        db.executemany(
            "INSERT INTO rc_keys (request_key, scope, fingerprint, txid, at_ms, due_ms) VALUES (:n, '', '', :n, 1, :n)",
            [{"n": number} for number in range(limits.JOB_PAGE_ROWS + 1)],
        )
        db.commit()
        db.execute("BEGIN IMMEDIATE")
        yield store, db


def test_cleanup_pauses_after_conflict_and_between_pages(locked: Locked) -> None:
    store, db = locked
    left = []

    class UnlockOnPause(threading.Event):
        def wait(self, timeout: float | None = None) -> bool:
            db.commit()
            left.append(db.execute("SELECT count(*) FROM rc_keys").fetchone()[0])
            return False

    _delete_expired_rows(store, UnlockOnPause())
    assert left == [limits.JOB_PAGE_ROWS + 1, 1]
    assert not db.execute("SELECT 1 FROM rc_keys").fetchall()


def test_cleanup_fails_if_database_stays_locked(locked: Locked, monkeypatch: pytest.MonkeyPatch) -> None:
    store, _ = locked
    monkeypatch.setattr("raftcoord.steps.jobs.runner._CLEANUP_RETRY_S", 0.1)
    with pytest.raises(Unavailable):
        _delete_expired_rows(store, threading.Event())
