"""Which errors of a participant's COMMIT are no votes."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.databases import drivers
from raftcoord.databases.database import Database
from raftcoord.databases.session import execute
from raftcoord.errors import AbortCause, StorageError
from raftcoord.participants.interface import Abort, Commit, Prepare
from raftcoord.types import TxId, VoteKind
from tests.databases.banks import PostgreSqlBank
from tests.participants.sql.holds import Holds, HoldStep

POSTGRESQL = pytest.mark.parametrize("url", ["psycopg"], indirect=True)


@pytest.fixture(params=["sqlite3", "psycopg", "psycopg2", "pg8000"])
def url(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    def choose_driver(database: Database) -> Any:
        return next(each for each in database.drivers if each.name == request.param)

    pytest.importorskip(request.param)
    if request.param == "sqlite3":
        yield f"sqlite:///{tmp_path}/holds.db"
        return
    with closing(PostgreSqlBank(request.getfixturevalue("postgresql"))) as bank:
        monkeypatch.setattr(Database, "synchronous_driver", choose_driver)
        yield bank.url


@pytest.fixture(params=[Holds, HoldStep])
def holds(request: pytest.FixtureRequest, url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Holds]:
    monkeypatch.setattr("raftcoord.participants.sql.requests.GROUP_COMMIT_S", 60)  # a busy machine ends groups early
    with closing(request.param("holds", url)) as participant:
        yield participant


def prepare(seat: int) -> Prepare:
    return Prepare(TxId.new(), ["at_commit", seat], wall_ms() + 60_000)


def run_at_commit(url: str, statement: str) -> None:
    with closing(drivers.connect(url)) as session:
        execute(
            session,
            f"CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {statement}; RETURN NULL; END $$",
            "CREATE CONSTRAINT TRIGGER t AFTER INSERT ON at_commit INITIALLY DEFERRED "
            "FOR EACH ROW EXECUTE FUNCTION f()",
        )


@pytest.mark.parametrize("url", ["sqlite3", "psycopg"], indirect=True)
def test_violation_gets_the_vote_of_an_immediate_one(holds: Holds, caplog: pytest.LogCaptureFixture) -> None:
    deferred, immediate = (holds.prepare(TxId.new(), [table, 99]) for table in ("at_commit", "at_once"))
    assert deferred.kind is VoteKind.NO
    assert deferred == immediate._replace(reason=immediate.reason.replace("at_once", "at_commit"))
    assert not holds.prepared()
    assert not caplog.records


def test_violation_does_not_affect_the_rest_of_its_group(holds: Holds, url: str) -> None:
    for seats in ([99, 1, 1], [1, 99, 1], [1, 1, 99]):
        commits = [Commit(txid) for txid in holds.prepared()]
        prepares = [prepare(seat) for seat in seats]
        replies = {request.txid: reply for request, reply in holds.run([*commits, *prepares])}
        assert [replies[each.txid].kind is VoteKind.YES for each in prepares] == [seat == 1 for seat in seats]
        assert all(replies[each.txid] is None for each in commits)
        assert len(holds.prepared()) == 2
    with closing(drivers.connect(url)) as session:
        assert [seat for (seat,) in execute(session, "SELECT seat FROM at_commit", reads=True).rows] == [1] * 6


@POSTGRESQL
def test_violation_in_the_second_phase_leaves_the_branch_prepared(holds: Holds) -> None:
    first, second = prepare(1), prepare(1)
    holds.run([first])
    replies = {request.txid: reply for request, reply in holds.run([second, Abort(first.txid)])}
    assert isinstance(replies[first.txid], StorageError)
    assert set(holds.prepared()) == {first.txid, second.txid}


@POSTGRESQL
@pytest.mark.parametrize(
    "statement", ["RAISE 'overbooked'", "RAISE 'overbooked' USING ERRCODE = '45000'", "ASSERT false, 'overbooked'"]
)
def test_exception_of_a_deferred_trigger_is_a_logged_no_vote(
    holds: Holds, url: str, statement: str, caplog: pytest.LogCaptureFixture
) -> None:
    run_at_commit(url, statement)
    assert holds.prepare(TxId.new(), ["at_commit", 1]).cause is AbortCause.PARTICIPANT_FAILED
    assert "overbooked" in caplog.text


@POSTGRESQL
@pytest.mark.parametrize(
    "statement",
    [
        "PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60)",
        "RAISE transaction_resolution_unknown",
        "RAISE serialization_failure",
        "RAISE WARNING 'like a cancelled wait for the standby'",
    ],
)
def test_unknown_or_temporary_failure_of_the_commit_gets_no_vote(holds: Holds, url: str, statement: str) -> None:
    run_at_commit(url, statement)
    assert holds.run([prepare(1)]) == []
    assert holds.due_ms() is not None


@pytest.mark.parametrize("url", ["sqlite3", "psycopg"], indirect=True)
def test_missing_row_is_refused_at_once_under_serve(holds: Holds) -> None:
    """A retry would keep the order's reservations in the other participants, and so refuse valid orders."""
    holds._start_threads(lambda: None)
    ((_, vote),) = holds.run([prepare(99)])
    assert (vote.kind, vote.cause) == (VoteKind.NO, AbortCause.VOTED_NO)


@POSTGRESQL
@pytest.mark.parametrize("violation", ["check_violation", "unique_violation"])
def test_other_violations_are_refused_too(holds: Holds, url: str, violation: str) -> None:
    run_at_commit(url, f"RAISE {violation}")
    assert holds.prepare(TxId.new(), ["at_commit", 1]).cause is AbortCause.VOTED_NO
