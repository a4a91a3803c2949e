"""NodeDb: writes are atomic, durable and visible to every reader."""

import random
import shutil
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.cluster_id import SetClusterId
from raftcoord.core.tables.damages import Acknowledge, Damage, Heuristic
from raftcoord.core.tables.decision import GROUPED_ROWS_VERSION, SPAN_MS, Decision, end_of_span
from raftcoord.core.tables.decisions import Complete, Decide, Decisions
from raftcoord.core.tables.horizon import AdvanceHorizon, LowerHorizon
from raftcoord.core.tables.table import NO_CHANGES, Command, TableChange
from raftcoord.core.tables.version import CAUSES, RaiseVersion
from raftcoord.errors import CorruptionError, Halt, LocalProtocolError, StorageError
from raftcoord.limits import NodeBounds
from raftcoord.storage.node_db import Entry, NodeDb, Write
from raftcoord.storage.reader import Reader
from raftcoord.storage.records import INDEX_MAX
from raftcoord.storage.write import Extent, extent_after
from raftcoord.types import TxId, Verdict, txid_lower_bound
from tests.storage.sample_data import (
    BINDINGS,
    START_MS,
    contents,
    damaged,
    decision,
    field,
    fill,
    items,
    moved,
    opened,
    puts,
    rows,
    txid,
    write,
)
from tests.support.paths import program_environment


def test_new_node_has_one_initial_log_entry_and_empty_ledger(tmp_path: Path) -> None:
    db = opened(tmp_path / "deep" / "n1")
    stored = db.load()
    assert stored.log == [Entry(b"\x01", 1, 0)]
    assert (stored.applied_index, stored.applied_term) == (1, 0)
    assert (stored.term, stored.vote, field(stored, "cluster"), field(stored, "horizon_ms")) == (0, None, "", 0)
    assert (
        items(stored),
        stored.tables["decisions"].floor,
        items(stored, "damages"),
        items(stored, "participants"),
    ) == ([], b"", [], [])
    assert len(stored.node_uuid) == 16
    assert (stored.peers, stored.enrolled) == ({}, {})
    db.close()


def test_all_data_survives_restart(tmp_path: Path) -> None:
    db = opened(tmp_path)
    fill(db)
    before = contents(db)
    stored = before[0]
    assert [row.index for row in stored.log] == list(range(4, 21))
    assert (stored.term, stored.vote, stored.applied_index, stored.applied_term) == (2, 3, 12, 1)
    assert (field(stored, "cluster"), field(stored, "horizon_ms")) == ("0123456789abcdef", START_MS - 5)
    assert (stored.peers, stored.enrolled) == ({"n2": "22" * 16, "n3": "33" * 16}, {"n3": "33" * 16})
    assert len(items(stored)) == 60
    assert len(items(stored, "damages")) == 1
    assert items(stored, "participants") == BINDINGS
    assert [closing.who for decision in items(stored) for closing in decision.closed] == ["ops"]
    db.close()
    again = opened(tmp_path)
    assert contents(again) == before
    again.close()


def test_node_uuid_is_stable_and_unique(tmp_path: Path) -> None:
    uuids = []
    for name in ("n1", "n1", "n2"):
        db = opened(tmp_path / name, node=name)
        uuids.append(db.load().node_uuid)
        db.close()
    assert uuids[0] == uuids[1] != uuids[2]


def test_uuid_comes_from_given_entropy(tmp_path: Path) -> None:
    """This makes simulated nodes reproducible from a seed."""
    asked: list[int] = []

    def entropy(count: int) -> bytes:
        asked.append(count)
        return b"\x07" * count

    for _ in range(2):
        with closing(NodeDb.open(tmp_path, cluster_name="demo", node="n1", entropy=entropy)) as db:
            assert db.identity.uuid == b"\x07" * 16
    assert asked == [16], "once in the life of a directory"


def test_identities_of_peers_are_added_and_replaced_by_name(tmp_path: Path) -> None:
    db = opened(tmp_path)
    db.write(write(peers={"n2": "01" * 16}))
    db.write(write(append=rows(2, 3)))
    db.write(write(peers={"n3": "02" * 16}))
    db.write(write(peers={"n2": "03" * 16}))
    db.close()
    with closing(opened(tmp_path)) as db:
        assert db.load().peers == {"n2": "03" * 16, "n3": "02" * 16}


@pytest.mark.parametrize("vote", [None, 0, 5])
def test_missing_vote_differs_from_vote_for_node_0(tmp_path: Path, vote: int | None) -> None:
    db = opened(tmp_path)
    db.write(write(hard_state=(1, vote)))
    db.close()
    db = opened(tmp_path)
    assert db.load().vote == vote
    assert type(db.load().vote) is type(vote)
    db.close()


def test_log_is_truncated_and_appended_in_one_write(tmp_path: Path) -> None:
    db = opened(tmp_path)
    db.write(write(append=rows(2, 9)))
    db.write(write(truncate_from=5, append=rows(5, 6, term=2)))
    assert [(row.index, row.term) for row in db.load().log] == [(1, 0), (2, 1), (3, 1), (4, 1), (5, 2), (6, 2)]
    db.write(write(truncate_from=50))  # nothing is there to be truncated
    db.write(write(append=rows(7, 7, term=2)))
    assert db.load().log[-1].index == 7
    db.close()


def test_puts_are_applied_before_retention(tmp_path: Path) -> None:
    """A completed decision below the horizon must not survive the write that stores it."""
    db = opened(tmp_path)
    aborted, complete = decision(1, commit=False), decision(2, outstanding=())
    outstanding, newer = decision(3), decision(100)
    everything = moved(START_MS + 50, **puts(aborted, complete, outstanding, newer))
    db.write(write(changes=everything))
    assert sorted(items(db.load())) == [outstanding, newer]
    acknowledged = moved(START_MS + 50, **puts(outstanding._replace(outstanding=())))
    db.write(write(changes=acknowledged))
    assert items(db.load()) == [newer]
    db.close()


def test_forgetting_does_not_scan_open_decisions(tmp_path: Path) -> None:
    """A participant that comes back after a week completes old decisions in many writes, while the rest
    is still open.
    """
    db = opened(tmp_path)
    old = [decision(n) for n in range(3_000)]
    db.write(write(changes=moved(START_MS + 5_000, **puts(*old))))
    steps: list[int] = []
    db._writer.set_progress_handler(lambda: steps.append(100), 100)
    db.write(write(changes=moved(START_MS + 5_000, **puts(old[0]._replace(outstanding=())))))
    db._writer.set_progress_handler(None, 0)
    assert sum(steps) < len(old)
    assert len(items(db.load())) == len(old) - 1
    db.close()


def test_retention_stops_exactly_at_horizon(tmp_path: Path) -> None:
    db = opened(tmp_path)
    db.write(write(changes=puts(*(decision(n, outstanding=()) for n in (49, 50, 51)))))
    db.write(write(changes=moved(START_MS + 50)))
    assert [d.txid for d in db.decisions(None, 9, None)] == [txid(51), txid(50)]
    assert all(d.txid >= txid_lower_bound(START_MS + 50) for d in items(db.load()))
    db.close()


@pytest.mark.parametrize("horizon_ms", [(1 << 48) - 1, 1 << 48, (1 << 64) - 1])
def test_horizon_beyond_all_txids_round_trips(tmp_path: Path, horizon_ms: int) -> None:
    db = opened(tmp_path)
    db.write(write(changes=moved(horizon_ms, **puts(decision(1, commit=False)))))
    db.close()
    db = opened(tmp_path)
    assert (field(db.load(), "horizon_ms"), items(db.load())) == (horizon_ms, [])
    db.close()


def test_later_put_replaces_record(tmp_path: Path) -> None:
    db = opened(tmp_path)
    first = decision(1)
    db.write(write(changes=puts(first)))
    db.write(write(changes=puts(first._replace(outstanding=()))))
    assert db.decision(first.txid) == first._replace(outstanding=())
    assert db.decisions("open", 9, None) == []
    assert db.decision(txid(2)) is None
    db.close()


def test_participant_is_bound_replaced_and_forgotten(tmp_path: Path) -> None:
    first, second = BINDINGS
    for binding, left in (
        (first, [first]),
        (second, [first, second]),
        (first._replace(identity="ab" * 16), [first._replace(identity="ab" * 16), second]),
        (second._replace(identity=""), [first._replace(identity="ab" * 16)]),
    ):
        with closing(opened(tmp_path)) as db:
            gone = not binding.identity
            change = TableChange(deletes={binding.name: None}) if gone else TableChange(puts={binding.name: binding})
            db.write(write(changes={"participants": change}))
            assert items(db.load(), "participants") == left


def test_damage_is_kept_and_acknowledged(tmp_path: Path) -> None:
    db = opened(tmp_path)
    damage = Damage(txid(1), "bank-a", "committed by hand", START_MS, "")
    other = damage._replace(branch="bank-b")
    for one in (damage, other, damage._replace(acknowledged_by="ops")):
        db.write(write(changes={"damages": damaged(one)}))
    assert items(db.load(), "damages") == [damage._replace(acknowledged_by="ops"), other]
    db.close()


@pytest.mark.parametrize("count", [1, 2, 3, 2048, 2049])
def test_batch_of_any_size_is_one_write(tmp_path: Path, count: int) -> None:
    """2048 is the bound of one statement; smaller batches are filled up to a power of two with rows that
    must vanish.
    """
    db = opened(tmp_path)
    db.write(write(append=rows(2, count + 1), changes=puts(*(decision(n) for n in range(count)))))
    stored = db.load()
    assert sorted(items(stored)) == [decision(n) for n in range(count)]
    assert [row.index for row in stored.log] == list(range(1, count + 2))
    db.close()


def test_reads_see_all_completed_writes(tmp_path: Path) -> None:
    db = opened(tmp_path)
    written, missed = [], []
    turn = threading.Condition()

    def read() -> None:
        for number in range(200):
            with turn:
                assert turn.wait_for(lambda number=number: len(written) > number, timeout=30)  # type: ignore[misc]
            if db.decision(txid(number)) is None:
                missed.append(number)

    reader = threading.Thread(target=read)
    reader.start()
    for number in range(200):
        db.write(write(changes=puts(decision(number))))
        with turn:
            written.append(number)
            turn.notify()
    reader.join()
    assert missed == []
    db.close()


def test_decisions_are_listed_newest_first(tmp_path: Path) -> None:
    db = opened(tmp_path)
    fill(db)
    everything = sorted(items(db.load()), reverse=True)
    wanted = {
        None: everything,
        "committed": [d for d in everything if d.verdict],
        "aborted": [d for d in everything if not d.verdict],
        "open": [d for d in everything if d.outstanding],
    }
    for state, expected in wanted.items():
        assert db.decisions(state, 1000, None) == expected
        assert db.decisions(state, 1, None) == expected[:1]
        assert db.decisions(state, 7, expected[4].txid) == expected[5:12]
        assert db.decisions(state, 7, expected[-1].txid) == []
    db.close()


def test_txid_after_skips_given_count(tmp_path: Path) -> None:
    db = opened(tmp_path)
    db.write(write(changes=puts(*(decision(n) for n in range(5)))))
    assert [db.txid_after(txid(1), count) for count in (0, 1, 3, 4)] == [txid(1), txid(2), txid(4), None]
    db.close()


@pytest.mark.parametrize(("state", "limit"), [(None, 0), (None, -1), ("done", 5)])
def test_invalid_listing_arguments_are_refused(tmp_path: Path, state: str | None, limit: int) -> None:
    db = opened(tmp_path)
    with pytest.raises(LocalProtocolError, match="committed"):
        db.decisions(state, limit, None)
    db.close()


@pytest.mark.parametrize(("count", "floor"), [(4, None), (5, 0), (6, 1)])
def test_load_returns_newest_and_open_decisions(tmp_path: Path, count: int, floor: int | None) -> None:
    db = opened(tmp_path, bounds=NodeBounds(memory_decisions_max=10))
    still_open = decision(1000 - 999, commit=True)
    complete = [decision(n + 2, outstanding=()) for n in range(count - 1)]
    db.write(write(changes=puts(still_open, *complete)))
    stored = db.load()
    assert stored.tables["decisions"].floor == (b"" if floor is None else sorted([still_open, *complete])[floor].txid)
    assert still_open in items(stored)
    assert len(items(stored)) == len(set(items(stored))) == count
    db.write(write(changes=puts(decision(0, outstanding=()))))
    assert decision(0, outstanding=()) not in items(db.load()) or count == 4
    db.close()


def random_commands(rng: random.Random, count: int, version: int) -> list[Command]:
    made: list[Command] = [SetClusterId("feedfacefeedface"), RaiseVersion(version)]
    ledger = Ledger()
    ledger.apply(made[0], 1, 1)
    for number in range(count):
        some = txid(rng.randrange(number + 1))
        ledger.apply(made[-1], 1, number + 2)
        horizon_ms = ledger.horizon_ms
        made.append(
            rng.choice(
                [
                    Decide(txid(number), Verdict(rng.randrange(2)), ("bank-a", "bank-b"), "because", "", number),
                    Decide(some, Verdict.ABORT, (), "resolved", "", number),
                    Decide(txid(number), Verdict.COMMIT, (), "", "", number),
                    Decide(txid(number), Verdict.COMMIT, (), "", "", number, "0123456789abcdef"),
                    Complete(((some, ("bank-a",)), (txid(rng.randrange(number + 1)), ("bank-a", "bank-b")))),
                    AdvanceHorizon(START_MS + number - rng.randrange(20, 60)),
                    LowerHorizon(horizon_ms, max(0, horizon_ms - rng.randrange(1, 40)), "ops", number),
                    Heuristic(some, "bank-a", "by hand", number),
                    Acknowledge(some, "bank-a", "ops", number),
                ]
            )
        )
    return made


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.part("rest")  # takes several seconds
def test_reloaded_ledger_matches_original(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    ledger = Ledger()
    db = opened(tmp_path)
    for index, command in enumerate(
        random_commands(rng, 300, GROUPED_ROWS_VERSION if seed % 4 else GROUPED_ROWS_VERSION - 1), 2
    ):
        ledger.apply(command, 1, index)
        if rng.random() < 0.3:
            last = db.load().log[-1].index
            db.write(write(append=rows(last + 1, index), changes=ledger.take_changes(), applied=(index, 1)))
    db.write(write(changes=ledger.take_changes()))
    db.close()
    db = opened(tmp_path)
    stored = db.load()
    again = Ledger(stored.tables)
    for number in range(300):
        assert again.decision(txid(number)) == ledger.decision(txid(number)) == db.decision(txid(number))
        assert again.state(txid(number)) == ledger.state(txid(number))
    assert list(again.open_decisions()) == list(ledger.open_decisions())  # the oldest first, as before
    assert sorted(again.damages()) == sorted(ledger.damages())
    assert again.cluster == ledger.cluster == "feedfacefeedface"
    kept = [found for number in reversed(range(300)) if (found := ledger.decision(txid(number)))]
    listed = {None: kept, "committed": [d for d in kept if d.verdict], "aborted": [d for d in kept if not d.verdict]}
    for state, expected in listed.items():
        assert db.decisions(state, 1000, None) == expected
        for below in (1, 2, 5, 150, 299):
            assert db.decisions(state, 7, txid(below)) == [d for d in expected if d.txid < txid(below)][:7]
    db.close()


def test_final_decisions_are_grouped_by_time_span(tmp_path: Path) -> None:
    db = opened(tmp_path)
    db.write(write(changes={"version": TableChange(fields={"version": GROUPED_ROWS_VERSION})}))
    made = [decision(n * 100, outstanding=(), index=13, commit=n % 4 > 0) for n in range(3 * SPAN_MS // 100)]
    still_open = decision(5, index=13)
    db.write(write(append=rows(2, 13), changes=puts(*made, still_open), applied=(13, 1)))
    with closing(sqlite3.connect(tmp_path / "node.db")) as raw:
        stored = raw.execute("SELECT txid, flags FROM decisions").fetchall()
    assert (still_open.txid, 3) in stored
    groups = [key for key, flags in stored if flags in (8, 9)]
    assert 6 <= len(groups) <= 8, "of each span one group with each verdict"
    assert all(end_of_span(key[16:]) == end_of_span(key[:16]) for key in groups)
    assert [db.decision(each.txid) for each in made] == made
    assert db.decision(txid(101)) is None
    db.close()


def test_abort_causes_are_stored_for_grouped_and_ungrouped_decisions(tmp_path: Path) -> None:
    db = opened(tmp_path)
    db.write(write(changes={"version": TableChange(fields={"version": CAUSES})}))
    why = [(None, None), ("voted-no", "sold-out"), ("timeout", None)]
    made = [
        decision(number, outstanding=("a",) * (number > 5), index=13, commit=False)._replace(cause=cause, code=code)
        for number, (cause, code) in enumerate(why * 3)
    ]
    db.write(write(append=rows(2, 13), changes=puts(*made), applied=(13, 1)))
    assert [db.decision(each.txid) for each in made] == made
    db.close()


def a_group_of_decisions(directory: Path) -> tuple[NodeDb, list[Decision], int]:
    """Return a node.db with 20 aborted decisions in one group, and the time (ms) of the first one."""
    start = -START_MS % SPAN_MS
    made = [decision(start + n, commit=False, outstanding=(), index=3) for n in range(20)]
    db = opened(directory)
    db.write(write(changes={"version": TableChange(fields={"version": GROUPED_ROWS_VERSION})}))
    db.write(write(append=rows(2, 5), changes=puts(*made), applied=(3, 1)))
    return db, made, START_MS + start


@pytest.mark.parametrize("excess", [1 << 32, -(1 << 32)])
def test_flags_with_damaged_upper_bits_are_refused(tmp_path: Path, excess: int) -> None:
    db, _, _ = a_group_of_decisions(tmp_path)
    with closing(db), closing(sqlite3.connect(tmp_path / "node.db")) as raw:
        row = raw.execute("SELECT txid, flags, record, crc FROM decisions").fetchone()
    key, flags, record, crc = row
    assert Decisions.rows.is_right(*row)
    assert not Decisions.rows.is_right(key, flags + excess, record, crc)


@pytest.mark.parametrize("damaged", ["flags", "txid"])
def test_retention_does_not_rewrite_damaged_group(tmp_path: Path, damaged: str) -> None:
    db, made, start_ms = a_group_of_decisions(tmp_path)
    with closing(sqlite3.connect(tmp_path / "node.db")) as raw, raw:
        [(key, record)] = raw.execute("SELECT txid, record FROM decisions WHERE flags = 8").fetchall()
        if damaged == "flags":
            raw.execute("UPDATE decisions SET flags = 9")
        else:
            at = record.index(made[15].txid) + 15
            changed = record[:at] + bytes([record[at] ^ 1]) + record[at + 1 :]
            raw.execute("UPDATE decisions SET record = ? WHERE txid = ?", (changed, key))
    with pytest.raises(CorruptionError, match="wrong checksum"):
        db.write(write(changes=moved(start_ms + 5), applied=(4, 1)))
    db.close()


def test_lookup_decodes_only_the_group_that_has_the_txid(tmp_path: Path) -> None:
    db, made, start_ms = a_group_of_decisions(tmp_path)
    between = TxId.new(start_ms + 5, b"\xff" * 10)
    with patch("raftcoord.storage.reader.decode_newest_first", side_effect=AssertionError):
        assert db.decision(between) is None
    assert db.decision(made[-1].txid) == made[-1]
    db.close()


def test_lookup_finds_concurrently_ungrouped_decision(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    db, made, start_ms = a_group_of_decisions(tmp_path)
    look_in_groups = Reader._find_in_groups

    def after_a_write(reader: Reader, *arguments: Any) -> Decision | None:
        monkeypatch.setattr(Reader, "_find_in_groups", look_in_groups)
        db.write(write(changes=moved(start_ms + 19), applied=(4, 1)))
        return look_in_groups(reader, *arguments)

    monkeypatch.setattr(Reader, "_find_in_groups", after_a_write)
    assert db.decision(made[19].txid) == made[19]
    db.close()


BROKEN_RULES = {
    "an applied entry is truncated": write(truncate_from=6),
    "the anchor is truncated": write(truncate_from=1),
    "a gap in the log": write(append=rows(22, 22)),
    "an entry is written twice": write(append=rows(20, 20)),
    "a gap after a truncation": write(truncate_from=15, append=rows(16, 16)),
    "a negative term": write(append=[Entry(b"", 21, -1)]),
    "a term that SQLite cannot hold": write(append=[Entry(b"", 21, INDEX_MAX + 1)]),
    "the term moves back": write(hard_state=(1, 3)),
    "a second vote": write(hard_state=(2, 1)),
    "a vote is taken back": write(hard_state=(2, None)),
    "a hard state beyond the bound": write(hard_state=(INDEX_MAX + 1, None)),
    "applied moves back": write(applied=(11, 1)),
    "applied beyond the log": write(applied=(21, 2)),
    "an entry that is not applied is dropped": write(drop_log_before=13),
    "the horizon moves back": write(changes=moved(START_MS - 6)),
    "an identity is not synced": write(peers={"n2": "44" * 16}, synced=False),
    "another cluster": write(changes={"founding": TableChange(fields={"cluster": "fedcba9876543210"})}),
}


@pytest.mark.parametrize("rule", BROKEN_RULES)
def test_write_that_violates_raft_invariant_halts_without_changes(tmp_path: Path, rule: str) -> None:
    db = opened(tmp_path)
    fill(db)
    before = contents(db)
    with pytest.raises(Halt):
        db.write(BROKEN_RULES[rule])
    assert contents(db) == before
    db.close()


KEPT_RULES = {
    "above the applied entry": write(truncate_from=13),
    "the next entry": write(append=rows(21, 21)),
    "the largest term": write(append=[Entry(b"", 21, INDEX_MAX)]),
    "the same vote": write(hard_state=(2, 3)),
    "the largest hard state": write(hard_state=(INDEX_MAX, None)),
    "applied stands still": write(applied=(12, 1)),
    "applied to the end": write(applied=(20, 2)),
    "dropped up to the applied entry": write(drop_log_before=12),
    "the horizon stands still": write(changes=moved(START_MS - 5)),
    "the same cluster": write(changes={"founding": TableChange(fields={"cluster": "0123456789abcdef"})}),
}


@pytest.mark.parametrize("rule", KEPT_RULES)
def test_write_at_invariant_boundary_is_stored(tmp_path: Path, rule: str) -> None:
    db = opened(tmp_path)
    fill(db)
    db.write(KEPT_RULES[rule])
    stored = contents(db)
    db.close()
    db = opened(tmp_path)
    assert contents(db) == stored
    db.close()


def test_log_cannot_exceed_largest_index() -> None:
    last = write(append=[Entry(b"", INDEX_MAX, 1)])
    assert extent_after(last, Extent(1, INDEX_MAX - 1), 1) == Extent(1, INDEX_MAX)
    beyond = write(append=[Entry(b"", INDEX_MAX + 1, 1)])
    with pytest.raises(Halt):
        extent_after(beyond, Extent(1, INDEX_MAX), 1)


def test_closed_node_db_refuses_to_write(tmp_path: Path) -> None:
    db = opened(tmp_path)
    db.close()
    db.close()
    with pytest.raises(StorageError, match="closed"):
        db.write(Write(None, [], None, NO_CHANGES, None, None))


def test_clean_close_leaves_no_wal(tmp_path: Path) -> None:
    db = opened(tmp_path)
    fill(db)
    db.close()
    assert {path.name for path in tmp_path.iterdir()} == {"node.db", "journal-1", "node.mark", "node.sums", "LOCK"}


def test_synced_flag_sets_sqlite_synchronous(tmp_path: Path) -> None:
    db = opened(tmp_path)
    normal, full = 1, 2  # https://sqlite.org/pragma.html#pragma_synchronous
    for synced in (True, False, False, True):
        db.write(write(changes=puts(decision(1)), synced=synced))
        assert db._writer.execute("PRAGMA synchronous").fetchall() == [(full if synced else normal,)]
    assert db._writer.execute("PRAGMA journal_mode").fetchall() == [(b"wal",)]
    db.close()


SYNCING = """
import os, sys
from pathlib import Path
from tests.storage.sample_data import opened, rows, write
db = opened(Path(sys.argv[1]))
os.write(1, b"opened\\n")
for index in range(2, 62):
    db.write(write(append=rows(index, index)))
    os.write(1, b"acknowledged\\n")
os._exit(0)
"""


@pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")
def test_sync_comes_before_each_acknowledgement(tmp_path: Path) -> None:
    """The system calls show one write and one sync per batch, except where a new segment begins."""
    trace = tmp_path / "trace"
    program = [sys.executable, "-c", SYNCING, str(tmp_path / "n1")]
    calls = "trace=fdatasync,fsync,write,pwrite64"
    done = subprocess.run(
        ["strace", "-f", "-y", "-o", str(trace), "-e", calls, *program],
        env=program_environment(),
        capture_output=True,
        check=False,
    )
    if done.returncode != 0:
        pytest.skip("strace may not trace here")
    acknowledged = begun = 0
    _, _, lines = trace.read_text().partition('"opened')
    seen: list[str] = []
    for line in lines.splitlines()[1:]:
        if "acknowledged" not in line:
            seen += [call for call in ("pwrite64", "fdatasync") if call in line and "/journal-" in line]
            continue
        assert seen[-2:] == ["pwrite64", "fdatasync"], f"acknowledgement {acknowledged} came before its sync"
        begun += len(seen) > 2
        seen, acknowledged = [], acknowledged + 1
    assert (acknowledged, begun) == (60, 0)


def test_open_deletes_leftover_snapshots(tmp_path: Path) -> None:
    opened(tmp_path).close()
    for name in ("copy-incoming.tmp", "copy-for-n2.tmp", "node.db.new", "node.db.new-wal", "journal.new"):
        (tmp_path / name).write_bytes(b"half")
    (tmp_path / "kept.txt").write_text("not ours")
    opened(tmp_path).close()
    assert {path.name for path in tmp_path.iterdir()} == {
        "node.db",
        "journal-1",
        "node.mark",
        "node.sums",
        "LOCK",
        "kept.txt",
    }
