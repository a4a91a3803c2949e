"""The work to read, copy and expire a ledger does not depend on how its txids are dated."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest

from raftcoord.admin.backup.recovery import newest_decision_ms
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.decision import Decision, group_lookup_sql
from raftcoord.core.tables.horizon import LowerHorizon
from raftcoord.limits import NodeBounds
from raftcoord.storage import groups
from raftcoord.storage.node_db import NodeDb
from raftcoord.types import State
from tests.storage.dated_ledgers import (
    COUNT,
    DATINGS,
    DAY_MS,
    FILE_MS,
    PAGE,
    PER_WRITE,
    count_decoded,
    fill_dated,
    list_all,
)
from tests.storage.sample_data import items, moved, opened, puts, write

LOADED = 200
BOUNDS = NodeBounds(segment_bytes=1 << 15, memory_decisions_max=2 * LOADED, retire_rows_max=500)
OVERLAPPING = 8
"""The number of groups, of both verdicts, that may include one txid."""

Filled = tuple[NodeDb, list[Decision]]


def fill_with_overlapping_groups(db: NodeDb, dating: str) -> list[Decision]:
    """Group all final decisions. test_payment_files.py opens a recorded ledger of this form."""
    with patch.object(groups, "OVERLAP_MAX", COUNT):
        return fill_dated(db, dating)


def count_rows(path: Path, condition: str = "", parameters: tuple[bytes, ...] = ()) -> int:
    with closing(sqlite3.connect(path)) as raw:
        return int(raw.execute(f"SELECT count(*) FROM decisions {condition}", parameters).fetchone()[0])


@pytest.fixture(params=DATINGS)
def dating(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(params=["written", "regrouped", "copied with overlaps"])
def filled(request: pytest.FixtureRequest, dating: str, tmp_path: Path) -> Iterator[Filled]:
    if request.param == "written":
        db = opened(tmp_path / "n1", bounds=BOUNDS)
        made = fill_dated(db, dating)
    else:
        with closing(opened(tmp_path / "old")) as old:
            made = fill_with_overlapping_groups(old, dating)
            info = old.snapshot_to(tmp_path / "copy")
        db = opened(tmp_path / ("old" if request.param == "regrouped" else "n1"), bounds=BOUNDS)
        if request.param != "regrouped":
            db.install(tmp_path / "copy", info)
    with closing(db):
        yield db, made


def test_listings_and_lookups_decode_little_more_than_they_return(filled: Filled) -> None:
    db, made = filled
    for state, expected in {
        None: made,
        "committed": [each for each in made if each.verdict],
        "aborted": [each for each in made if not each.verdict],
        "open": [each for each in made if each.outstanding],
    }.items():
        with count_decoded() as decoded:
            assert list_all(db, state) == expected
        pages = len(expected) // PAGE + 2
        assert decoded.decisions <= len(expected) + pages * OVERLAPPING
        assert decoded.groups <= count_rows(db.directory / "node.db", "WHERE flags >= 8") + pages * OVERLAPPING
    for each in made[::97]:
        with count_decoded() as decoded:
            assert db.decision(each.txid) == each
        assert decoded.decisions == 1
        assert count_rows(db.directory / "node.db", *group_lookup_sql(each.txid)) <= OVERLAPPING


def test_start_and_copies_decode_only_the_newest_decisions(filled: Filled, tmp_path: Path) -> None:
    db, made = filled
    expected = made[:LOADED] + [each for each in made[LOADED:] if each.outstanding]
    with count_decoded() as decoded, closing(opened(tmp_path / "follower", bounds=BOUNDS)) as follower:
        follower.install(tmp_path / "backup", db.snapshot_to(tmp_path / "backup"))
        assert items(follower.load()) == expected
    assert decoded.decisions <= len(expected) + OVERLAPPING
    db.close()
    with count_decoded() as decoded, closing(opened(db.directory, bounds=BOUNDS)) as restarted:
        assert items(restarted.load()) == expected
    assert decoded.decisions <= len(expected) + OVERLAPPING
    with count_decoded() as decoded:
        assert newest_decision_ms(tmp_path / "backup", FILE_MS + 2 * DAY_MS)
    assert decoded.groups <= 100


def test_horizon_decodes_few_groups_and_deletes_few_rows_per_write(filled: Filled) -> None:
    db, made = filled
    for horizon_ms in (FILE_MS, FILE_MS + 1, FILE_MS + 500):
        before = count_rows(db.directory / "node.db", "WHERE flags < 2")
        with count_decoded() as decoded:
            db.write(write(changes=moved(horizon_ms)))
        assert decoded.groups <= OVERLAPPING
        assert before - count_rows(db.directory / "node.db", "WHERE flags < 2") <= BOUNDS.retire_rows_max
        assert list_all(db) == [each for each in made if each.txid.ms >= horizon_ms or not each.is_deletable]


@pytest.mark.parametrize("dating", ["in order", "old backlog between new requests"])
def test_ordered_txids_stay_grouped(dating: str, tmp_path: Path) -> None:
    with closing(opened(tmp_path)) as db:
        fill_dated(db, dating)
        assert count_rows(tmp_path / "node.db", "WHERE flags < 2") < PER_WRITE


@pytest.fixture
def expired(tmp_path: Path) -> Iterator[Filled]:
    """A finished file that the horizon has passed. Most of its rows are not deleted yet."""
    with closing(opened(tmp_path, bounds=BOUNDS)) as db:
        made = fill_dated(db, "one time")
        finished = [each._replace(outstanding=()) for each in made if each.outstanding]
        db.write(write(changes=moved(FILE_MS + 1, **puts(*finished))))
        assert count_rows(tmp_path / "node.db") > COUNT // 2
        yield db, made


def test_forgotten_rows_are_hidden_until_later_writes_delete_them(expired: Filled, tmp_path: Path) -> None:
    db, made = expired
    db.snapshot_to(tmp_path / "backup")
    assert count_rows(tmp_path / "backup") == 0
    db.close()
    with closing(opened(tmp_path, bounds=BOUNDS)) as db:
        stored = db.load()
        assert items(stored) == list_all(db, "committed") == list_all(db, "aborted") == []
        assert Ledger(stored.tables).state(made[0].txid) is State.FORGOTTEN
        for _ in range(COUNT // BOUNDS.retire_rows_max):
            db.write(write(applied=(stored.applied_index, 1)))
        assert count_rows(tmp_path / "node.db") == 0


def test_lowered_horizon_does_not_reveal_forgotten_rows(expired: Filled) -> None:
    db, _ = expired
    stored = db.load()
    ledger = Ledger(stored.tables)
    ledger.apply(LowerHorizon(FILE_MS + 1, FILE_MS, "ops", FILE_MS), 1, stored.applied_index + 1)
    db.write(write(changes=ledger.take_changes()))
    assert count_rows(db.directory / "node.db") == 0


def test_failed_regrouping_loses_nothing(tmp_path: Path) -> None:
    with closing(opened(tmp_path)) as db:
        made = fill_with_overlapping_groups(db, "one time")
    with patch.object(groups, "encode_decision_rows", side_effect=MemoryError), pytest.raises(MemoryError):
        opened(tmp_path)
    with closing(opened(tmp_path)) as db:
        assert list_all(db) == made


def test_groups_of_a_txid_are_selected_in_the_index(tmp_path: Path) -> None:
    """A regrouped file has a thousand groups in one span, and SQLite must not read them all for each page."""
    condition, parameters = group_lookup_sql(bytes(16))
    with closing(opened(tmp_path)), closing(sqlite3.connect(tmp_path / "node.db")) as raw:
        plan = str(raw.execute(f"EXPLAIN QUERY PLAN SELECT * FROM decisions {condition}", parameters).fetchall())
    assert "COVERING INDEX" in plan
    assert "SCAN" not in plan
