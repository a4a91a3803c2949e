"""Format upgrades of node.db are atomic, and older releases reject newer formats."""

import json
import os
import shutil
import sqlite3
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from raftcoord.core.tables.table import TableContent
from raftcoord.core.tables.version import NEWEST, OLDEST
from raftcoord.errors import ConfigError, CorruptionError
from raftcoord.storage import files, integrity, journal, schema, watermark
from raftcoord.storage.files import ANCHOR
from raftcoord.storage.node_db import Entry, NodeDb, SnapshotInfo
from raftcoord.storage.records import log_crc
from raftcoord.storage.schema import meta_crc
from tests.storage.sample_data import BINDINGS, contents, files_of, fill, info_of, items, opened, rows, write
from tests.support import forking


def make_first_format(path: Path) -> None:
    """Downgrade a snapshot to format 1 by dropping the tables that format 2 added."""
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.execute("DROP TABLE participants")
        db.execute("PRAGMA user_version=1")


def downgrade_node(directory: Path, form: int) -> None:
    """Downgrade a stopped node to format ``form``, with the log, term and vote in node.db and no journal."""
    with closing(opened(directory)) as node:
        stored = node.load()
    with closing(sqlite3.connect(directory / "node.db", isolation_level=None)) as db:
        [(value,)] = db.execute("SELECT value FROM meta WHERE key = 'state'").fetchall()
        state = {**json.loads(value), "term": stored.term, "vote": stored.vote}
        for name in ("base", "first"):
            del state[name]
        text = json.dumps(state).encode()
        db.execute("UPDATE meta SET value = ?, crc = ? WHERE key = 'state'", (text, meta_crc("state", text)))
        db.execute(schema.schema(schema.NODE_DB_ID, form)["log"])
        db.executemany(
            "INSERT INTO log VALUES(?, ?, ?, ?)",
            [(index, term, data, log_crc(index, term, data)) for data, index, term in stored.log],
        )
        db.execute(f"PRAGMA user_version={form}")
        if form == 1:
            db.execute("DROP TABLE participants")
    (directory / watermark.MARK_FILE).write_bytes(
        watermark._encode(watermark.SyncPosition(state["writes"], stored.log[-1].index))
    )
    for path in directory.glob("journal-*"):
        path.unlink()


def expected_after_upgrade(found: object, form: int) -> object:
    """Return ``contents`` as expected after an upgrade from ``form``: the first entry keeps only its index and term."""
    state, lists = found  # type: ignore[misc]
    anchor, *log = state.log
    parts = {**state.tables, **({"participants": TableContent({}, [])} if form == 1 else {})}
    return state._replace(log=[anchor._replace(data=ANCHOR.data), *log], tables=parts), lists


class LegacyNode(NamedTuple):
    """A stopped node's directory in format ``form``, and its expected content after the upgrade."""

    directory: Path
    form: int
    whole: object


@pytest.fixture(params=[1, 2])
def old(tmp_path: Path, request: pytest.FixtureRequest) -> LegacyNode:
    directory, form = tmp_path / "old", request.param
    with closing(opened(directory)) as db:
        fill(db)
        whole = expected_after_upgrade(contents(db), form)
    downgrade_node(directory, form)
    return LegacyNode(directory, form, whole)


def form_in_header(directory: Path) -> int:
    return int.from_bytes((directory / "node.db").read_bytes()[60:64], "big")


@pytest.mark.part("quick")
def test_earlier_format_is_upgraded(old: LegacyNode) -> None:
    assert form_in_header(old.directory) == old.form
    for _ in range(2):
        with closing(opened(old.directory)) as db:
            assert contents(db) == old.whole
        assert form_in_header(old.directory) == OLDEST == 3
    with closing(opened(old.directory)) as db:
        db.write(write(append=rows(21, 22, term=2), hard_state=(3, None)))
    with closing(opened(old.directory)) as db:
        assert (db.load().log[-1].index, db.load().term) == (22, 3)


def test_upgrade_of_killed_node_includes_wal(tmp_path: Path, old: LegacyNode) -> None:
    """The last acknowledged writes exist only in node.db-wal."""
    with closing(sqlite3.connect(old.directory / "node.db", isolation_level=None)) as db:
        db.execute("INSERT INTO log VALUES(21, 2, x'07', ?)", (log_crc(21, 2, b"\x07"),))
        shutil.copytree(old.directory, tmp_path / "killed")
    assert form_in_header(tmp_path / "killed") == old.form
    with closing(opened(tmp_path / "killed")) as node:
        assert (node.load().log[-1], node.load().vote) == (Entry(b"\x07", 21, 2), 3)


STEPS: list[tuple[Any, str]] = [
    (files, "sync_file"),
    (journal, "sync_file"),
    (journal.JournalDisk, "write"),
    (journal.JournalDisk, "sync"),
    (watermark.Watermark, "set"),
    (watermark.Watermark, "sync"),
    (Path, "rename"),
    (Path, "unlink"),
]
"""The upgrade's direct file operations. Its other steps are SQLite statements."""


def open_until_crash(directory: Path, step: int) -> bool:
    """Open ``directory`` in a process that dies before the given step, and return whether the open finished."""
    child = forking.fork()
    if child:
        return forking.wait(child) == 0
    steps = count()

    def die_in_time(*_: object) -> None:
        if next(steps) == step:
            os._exit(9)

    def counted(real: Any) -> Any:
        def call(*arguments: Any, **named: Any) -> Any:
            die_in_time()
            return real(*arguments, **named)

        return call

    def tracing(path: Path, query: str) -> sqlite3.Connection:
        connection = connect(path, query)
        if query == "mode=rw":
            connection.set_trace_callback(die_in_time)
        return connection

    connect = files.connect
    files.connect = tracing
    for owner, name in STEPS:
        setattr(owner, name, counted(getattr(owner, name)))
    try:
        opened(directory).close()
        os._exit(0)
    finally:
        os._exit(1)


@pytest.mark.parametrize("old", [pytest.param(1, marks=pytest.mark.nightly), 2], indirect=True)
def test_crash_during_upgrade_loses_nothing(tmp_path: Path, old: LegacyNode) -> None:
    """Every SQLite statement and file operation is tried as a crash point."""
    place = tmp_path / "n1"
    forms, journals = set(), set()
    for step in count():
        shutil.rmtree(place, ignore_errors=True)
        shutil.copytree(old.directory, place)
        finished = open_until_crash(place, step)
        forms.add(form_in_header(place))
        journals.add((place / "journal-1").exists())
        with closing(opened(place)) as db:
            assert contents(db) == old.whole
        assert form_in_header(place) == OLDEST
        if finished:
            break
    assert step > 20
    assert (forms, journals) == ({old.form, OLDEST}, {False, True})


def refuse_untouched(directory: Path, why: str) -> None:
    before = files_of(directory)
    with pytest.raises(CorruptionError, match=why):
        opened(directory)
    after = files_of(directory)
    for found in (before, after):
        found.pop("LOCK", None)
        found.pop("node.db-wal", None)
    assert after == before


EDITS = {
    "decision": ("the decision of transaction", "UPDATE decisions SET crc = crc + 1"),
    "log data": ("log entry 7 ", "UPDATE log SET data = x'00' WHERE idx = 7"),
    "log term": ("log entry 7 ", "UPDATE log SET term = term + 1 WHERE idx = 7"),
    "log type": ("log entry 7 ", "UPDATE log SET data = 5 WHERE idx = 7"),
    "log checksum": ("log entry 7 ", "UPDATE log SET crc = crc + 1 WHERE idx = 7"),
    "log gap": ("log entries 7 to 7 are missing", "DELETE FROM log WHERE idx = 7"),
    "log moved": ("log entry 21 ", "UPDATE log SET idx = 21 WHERE idx = 4"),
    "log empty": ("its log is empty", "DELETE FROM log"),
    "log head": ("log entry 12 was applied", "DELETE FROM log WHERE idx <= 12"),
    "log tail": ("were acknowledged", "DELETE FROM log WHERE idx >= 12"),
    "no log": ("its tables", "DROP TABLE log"),
    "vote": ("'state'", "UPDATE meta SET value = replace(value, '\"vote\": 3', '\"vote\": 4') WHERE key = 'state'"),
}


@pytest.mark.parametrize("edit", EDITS)
def test_damaged_earlier_format_is_refused_unchanged(old: LegacyNode, edit: str) -> None:
    why, sql = EDITS[edit]
    with closing(sqlite3.connect(old.directory / "node.db")) as db, db:
        db.execute(sql)
    refuse_untouched(old.directory, why)


def test_table_from_later_format_is_refused(tmp_path: Path) -> None:
    """No release writes a mixture of two formats."""
    for form, name in ((1, "participants"), (3, "log")):
        directory = tmp_path / str(form)
        opened(directory).close()
        if form < schema.FIRST_JOURNAL_FORMAT:
            downgrade_node(directory, form)
        with closing(sqlite3.connect(directory / "node.db")) as db:
            db.execute(schema.schema(schema.NODE_DB_ID, 2)[name])
        refuse_untouched(directory, "its tables")


def test_older_release_refuses_this_format(old: LegacyNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds as soon as the current release has opened the node, before any other write."""
    opened(old.directory).close()
    monkeypatch.setattr(integrity, "file_format_version", lambda _: 2)
    with pytest.raises(ConfigError, match="has format 3, and this release of raftcoord reads format 2"):
        opened(old.directory)


def test_newer_format_in_wal_is_refused(tmp_path: Path) -> None:
    """A newer release that died before its checkpoint."""
    db = opened(tmp_path / "n1")
    db._writer.execute(f"PRAGMA user_version={NEWEST + 1}")
    shutil.copytree(tmp_path / "n1", tmp_path / "killed")
    db._writer.execute(f"PRAGMA user_version={OLDEST}")
    db.close()
    assert form_in_header(tmp_path / "killed") == OLDEST
    with pytest.raises(ConfigError, match="a newer release wrote it"):
        opened(tmp_path / "killed")


@pytest.fixture
def leader(tmp_path: Path) -> NodeDb:
    db = opened(tmp_path / "leader")
    fill(db)
    return db


def copied(leader: NodeDb, path: Path) -> SnapshotInfo:
    return leader.snapshot_to(path)


def test_snapshot_includes_participants(tmp_path: Path, leader: NodeDb) -> None:
    info = copied(leader, tmp_path / "copy-1.tmp")
    with closing(leader), closing(opened(tmp_path / "n2", node="n2")) as follower:
        follower.install(tmp_path / "copy-1.tmp", info)
        assert items(follower.load(), "participants") == BINDINGS


def test_snapshot_from_older_release_is_accepted(tmp_path: Path, leader: NodeDb) -> None:
    """Neither the snapshot nor its log can have participants, because an older release halts on a Bind command."""
    path = tmp_path / "copy-1.tmp"
    info = copied(leader, path)
    make_first_format(path)
    with closing(leader), closing(opened(tmp_path / "n2", node="n2")) as follower:
        follower.install(path, info_of(path, info))
        assert items(follower.load(), "participants") == []
        assert contents(follower)[1] == contents(leader)[1]


def test_snapshot_with_damaged_participant_is_refused(tmp_path: Path, leader: NodeDb) -> None:
    path = tmp_path / "copy-1.tmp"
    info = copied(leader, path)
    with closing(sqlite3.connect(path)) as db, db:
        db.execute("UPDATE participants SET crc = crc + 1")
    with closing(leader), closing(opened(tmp_path / "n2", node="n2")) as follower:
        before = contents(follower)
        with pytest.raises(CorruptionError, match="the identity of participant"):
            follower.install(path, info_of(path, info))
        assert contents(follower) == before
