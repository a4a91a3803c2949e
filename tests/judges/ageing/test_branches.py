"""What a SQL participant reads from an aged raftcoord_branches, at its start and in each sweep."""

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord.databases.session import execute
from raftcoord.participants.managed.participant import clock_ms
from raftcoord.participants.sql import records
from raftcoord.types import TxId
from tests.participants import seat_participant
from tests.participants.seat_participant import Till

DAY_MS = 86_400_000
SMALL = 4_000
ADDED = 12_000
BATCH = 10


class Branches:
    """A participant's table. All statements use the participant's connection, whose counters show what it reads."""

    def __init__(self, kind: str, participant: Till) -> None:
        self.participant = participant
        self._kind = kind
        self._session = participant._sessions.get_session()
        if kind == "postgresql":
            execute(self._session, "ALTER TABLE raftcoord_branches SET (autovacuum_enabled = off)")

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        return execute(self._session, sql, reads=True).rows

    def count(self) -> int:
        return int(self.query("SELECT count(*) FROM raftcoord_branches")[0][0])

    def add(self, count: int, *, days: int, state: str = "committed") -> None:
        first_ms = clock_ms() - days * DAY_MS
        rows = (f"('till', '{TxId.new(ms)}', '{state}', {ms}, '')" for ms in range(first_ms, first_ms + count))
        execute(self._session, f"INSERT INTO raftcoord_branches VALUES {', '.join(rows)}")

    def add_deleted(self, count: int, *, days: int) -> None:
        self.add(count, days=days)
        execute(self._session, f"DELETE FROM raftcoord_branches WHERE at_ms < {clock_ms() - 7 * DAY_MS}")

    def count_reads(self, work: Callable[[], object]) -> int:
        """Return the cost of ``work``: SQLite's instructions, MariaDB's rows, or PostgreSQL's index pages.

        For PostgreSQL, each row of a sequential scan counts too.
        """
        if self._kind == "sqlite":
            instructions: list[None] = []
            self._session.connection.set_progress_handler(lambda: instructions.append(None), 1)
            work()
            self._session.connection.set_progress_handler(None, 1)
            return len(instructions)
        # Both servers update their statistics in the background.
        execute(self._session, f"ANALYZE {'TABLE' if self._kind == 'mariadb' else ''} raftcoord_branches")
        before = self._read_counter()
        work()
        return self._read_counter() - before

    def _read_counter(self) -> int:
        if self._kind == "mariadb":
            return sum(int(value) for _, value in self.query("SHOW SESSION STATUS LIKE 'Handler_read%'"))
        if not self.query("SELECT 1 FROM pg_proc WHERE proname = 'pg_stat_force_next_flush'"):
            pytest.skip("exact counters need PostgreSQL 15")
        self.query("SELECT pg_stat_force_next_flush()")
        ((reads,),) = self.query(
            "SELECT idx_blks_hit + idx_blks_read + seq_tup_read FROM pg_statio_user_tables "
            "NATURAL JOIN pg_stat_user_tables WHERE relname = 'raftcoord_branches'"
        )
        return int(reads)


@pytest.fixture(params=["sqlite", "postgresql", "mariadb"])
def branches(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Branches]:
    monkeypatch.setattr(records, "_DELETE_ROWS", BATCH)
    if request.param != "sqlite":
        monkeypatch.setenv(seat_participant.SERVER, request.getfixturevalue(request.param).url("{}"))
    with closing(Till("till", seat_participant.url_in(tmp_path))) as participant:
        table = Branches(request.param, participant)
        table.add(SMALL, days=6)
        table.add(2, days=30, state="prepared")
        yield table


def count_sweep(branches: Branches) -> int:
    """Return the reads of a sweep that deletes 20 batches."""
    kept = branches.count()
    branches.add(20 * BATCH, days=8)
    reads = branches.count_reads(branches.participant.prepared)
    assert branches.count() == kept
    return reads


def test_start_does_not_read_finished_branches(branches: Branches) -> None:
    def start() -> None:
        participant = branches.participant
        participant._sessions.retry(participant._create_tables)
        participant.join("00000000000000aa")
        assert participant.count_prepared() == {"00000000000000aa": 2}
        assert participant._sessions.retry(participant._records.newest_finished_ms) > clock_ms() - 7 * DAY_MS
        assert len(participant.prepared()) == 2

    small = branches.count_reads(start)
    branches.add(ADDED, days=5)
    large = branches.count_reads(start)
    assert large <= 2 * small


def test_sweep_does_not_read_unexpired_branches(branches: Branches) -> None:
    small = count_sweep(branches)
    branches.add(ADDED, days=5)
    large = count_sweep(branches)
    assert large <= 2 * small


def test_sweep_does_not_reread_deleted_branches_for_each_batch(branches: Branches) -> None:
    branches.add(ADDED, days=5)
    branches.add_deleted(SMALL, days=10)
    small = count_sweep(branches)
    branches.add_deleted(ADDED, days=9)
    large = count_sweep(branches)
    index_pages = ADDED // 50  # in PostgreSQL, if they are half full
    assert large - small <= 2 * index_pages


def test_next_sweep_deletes_the_rest_of_both_states(branches: Branches) -> None:
    kept = branches.count()
    branches.add(records._DELETE_BATCHES_MAX * BATCH + 3, days=9)
    branches.add(2 * BATCH, days=8, state="aborted")
    branches.participant.prepared()
    assert branches.count() == kept + 3
    assert branches.participant._has_more_to_prune()
    branches.add(1, days=10, state="aborted")
    branches.participant.prepared()
    assert branches.count() == kept
    assert not branches.participant._has_more_to_prune()
