"""In MariaDB and MySQL, a function can commit in SQL. If it then fails, it is reported, and is not called again."""

import logging
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.errors import AbortCause
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Abort, Commit, ParticipantFailed, Prepare
from raftcoord.participants.steps import DatabaseStep
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId, Vote
from tests.databases.banks import new_database
from tests.judges.participants.generated.actions import Database, run
from tests.participants.sql.orm.generated import OrmDatabase
from tests.participants.sql.orm.services import SqlAlchemyService
from tests.participants.sql.test_caught_errors import count_sales, create, write

FUNCTIONS = ("reserve", "confirm", "cancel", "do", "undo")
WRITE = "INSERT INTO effects VALUES (1, 'sale')"


@pytest.fixture
def database(mariadb: DatabaseServer) -> Iterator[OrmDatabase]:
    with closing(OrmDatabase("mariadb", mariadb.create_database(new_database()))) as made:
        yield made


def meet_lock(database: Database, connection: Any) -> None:
    """Raise an error that raftcoord retries."""
    run(database.observer, "BEGIN")
    try:
        run(database.observer, "SELECT id FROM locks WHERE id = 1 FOR UPDATE")
        run(connection, "SELECT id FROM locks WHERE id = 1 FOR UPDATE NOWAIT")
    finally:
        run(database.observer, "ROLLBACK")


def close_connection(database: Database, connection: Any) -> None:
    run(connection, WRITE)
    connection.close()


def roll_back(database: Database, connection: Any) -> None:
    run(connection, WRITE)
    run(connection, "ROLLBACK")
    raise OSError("failed")


def vote_no(database: Database, connection: Any) -> None:
    raise VoteNo("refused")


def serve(database: Database, name: str, function: Callable[[Any], None], *, shares: bool = False) -> list[TxId]:
    """Serve transactions in which the first call of ``name`` runs ``function``. Return their txids."""
    unused = [function]

    def call_once(self: Any, connection: Any, payload: Any, result: Any = None) -> None:
        if unused:
            unused.pop()(connection)

    base = DatabaseStep if name in ("do", "undo") else DatabaseParticipant
    methods = dict.fromkeys(base.__abstractmethods__, lambda self, connection, payload, result=None: None)
    kind = type("Shop", (base,), {**methods, name: call_once, "share_transactions": shares})
    txids = [TxId.new() for _ in range(2 if shares else 1)]
    with closing(kind("shop", database.target)) as shop:
        shop.run([Prepare(txid, 1, wall_ms() + 60_000) for txid in txids])
        shop.run([Commit(txid) if name == "confirm" else Abort(txid) for txid in txids])
    assert not unused
    return txids


def find_reports(caplog: pytest.LogCaptureFixture) -> list[str]:
    errors = [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]
    return [each for each in errors if "has committed" in each]


@pytest.mark.parametrize("ending", [meet_lock, close_connection, roll_back, vote_no])
@pytest.mark.parametrize("commits", [True, False], ids=["commits", "does not commit"])
def test_only_a_function_that_has_committed_is_reported(
    database: Database, ending: Callable[[Database, Any], None], commits: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def function(connection: Any) -> None:
        if commits:
            run(connection, "COMMIT")
        ending(database, connection)

    for name in FUNCTIONS:
        for shares in (False, True):
            caplog.clear()
            txid, *_ = serve(database, name, function, shares=shares)
            subject = rf"transaction {txid}( is held)?: {name} of participant shop has committed by itself"
            reports = find_reports(caplog)
            assert (bool(reports), all(re.match(subject, each) for each in reports)) == (commits, True), reports


def test_ddl_through_an_orm_is_reported(database: OrmDatabase, caplog: pytest.LogCaptureFixture) -> None:
    service = SqlAlchemyService(database.url, "")
    database.connect_through(service)

    def confirm(session: Any) -> None:
        service.run(session, "CREATE TABLE IF NOT EXISTS effects (request INT)")
        service.run(session, WRITE)
        database.cause_deadlock(session)

    serve(database, "confirm", confirm)
    assert run(database.observer, "SELECT * FROM effects") == []
    assert len(find_reports(caplog)) == 1


def commit_and_exit(connection: Any) -> None:
    run(connection, WRITE)
    run(connection, "COMMIT")
    raise SystemExit


def test_reserve_that_dies_after_its_commit_is_refused_and_reported_by_the_next_instance(
    database: Database, caplog: pytest.LogCaptureFixture
) -> None:
    txid = TxId.new()
    with create(database, reserve=commit_and_exit) as shop, pytest.raises(SystemExit):
        shop.prepare(txid, 1)
    with create(database, reserve=pytest.fail, cancel=pytest.fail) as shop:
        assert shop.prepare(txid, 1).cause is AbortCause.VOTED_NO
        shop.abort(txid)
        assert not shop.prepared()
    assert (len(find_reports(caplog)), count_sales(database)) == (2, 1)


@pytest.mark.parametrize("calls_again", [False, True])
@pytest.mark.parametrize(("function", "method"), [("confirm", "commit"), ("cancel", "abort")])
def test_outcome_that_dies_after_its_commit_is_held_until_it_is_released(
    database: Database, function: str, method: str, calls_again: bool
) -> None:
    txid = TxId.new()
    with create(database, **{function: commit_and_exit}) as shop:
        shop.prepare(txid, 7)
        assert not shop._release_held(txid, calls_again=calls_again)
        with pytest.raises(SystemExit):
            getattr(shop, method)(txid)
    with create(database, **{function: write}) as shop:
        with pytest.raises(ParticipantFailed, match=f"{function} of .*raftcoord participant finish shop {txid}"):
            getattr(shop, method)(txid)
        assert (list(shop.prepared()), shop._read_for_operator(txid)) == ([txid], {"payload": 7, "result": None})
        assert shop._release_held(txid, calls_again=calls_again)
        getattr(shop, method)(txid)
        assert not shop.prepared()
    assert count_sales(database) == 1 + calls_again


@pytest.mark.parametrize("ending", ["COMMIT", "START TRANSACTION"])
def test_function_that_has_committed_is_not_undone_by_a_later_request_of_its_group(
    database: Database, ending: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Shop(DatabaseParticipant):
        share_transactions = True

        def reserve(self, connection: Any, payload: Any) -> None:
            if payload == "commits":
                run(connection, ending)
                write(connection)

        def confirm(self, connection: Any, payload: Any) -> None:
            raise OSError("failed")

        cancel = confirm

    monkeypatch.setattr("raftcoord.participants.sql.requests.GROUP_COMMIT_S", 60.0)  # a busy machine ends groups early
    with closing(Shop("shop", database.url)) as shop:
        shop.prepare(earlier := TxId.new(), "plain")
    with closing(Shop("shop", database.url)) as shop:
        (_, vote), _ = shop.run([Prepare(TxId.new(), "commits", wall_ms() + 60_000), Commit(earlier)])
    assert (vote, count_sales(database)) == (Vote.yes(), 1)


def test_function_with_its_own_transaction_and_level_finishes_its_branch(database: Database) -> None:
    def run_own_transaction(connection: Any) -> None:
        for sql in "SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE", "START TRANSACTION", WRITE, "COMMIT":
            run(connection, sql)

    with create(database, reserve=run_own_transaction, confirm=run_own_transaction) as shop:
        for txid in TxId.new(), TxId.new():
            assert shop.prepare(txid, 1) == Vote.yes()
            shop.commit(txid)
    assert count_sales(database) == 4


def test_reserve_that_another_instance_has_reported_gets_no_yes_vote(database: Database) -> None:
    """The report says that nothing undoes its writes, so an operator would undo them a second time."""
    txid = TxId.new()

    def commit_and_meet_abort(connection: Any) -> None:
        run(connection, "COMMIT")
        other.abort(txid)

    with (
        create(database, locks_rows=True, reserve=commit_and_meet_abort) as shop,
        create(database, locks_rows=True, cancel=pytest.fail) as other,
    ):
        assert shop.prepare(txid, 1).cause is AbortCause.VOTED_NO
        assert not shop.prepared()


def test_cancel_does_not_wait_for_the_marked_row_of_another_branch(database: Database) -> None:
    """InnoDB's check for duplicates locks the next entry, if the index of states has an old one for the same branch."""
    earlier = TxId.new()
    calls = []
    run(database.observer, "START TRANSACTION WITH CONSISTENT SNAPSHOT")  # this keeps old entries
    with (
        create(database, locks_rows=True, cancel=calls.append) as other,
        create(database, locks_rows=True, reserve=lambda _: other.abort(earlier)) as shop,
    ):
        other.prepare(earlier, 1)
        assert shop.prepare(TxId.new(), 1) == Vote.yes()
    assert len(calls) == 1


@pytest.mark.parametrize("rows", [0, 2])
def test_function_reads_the_row_count_of_a_procedure_that_commits(database: Database, rows: int) -> None:
    update = f"UPDATE locks SET changes = changes + 1 WHERE id < {rows}"
    run(database.observer, f"CREATE PROCEDURE take() BEGIN START TRANSACTION; {update}; COMMIT; END")

    def reserve(connection: Any) -> dict[str, int]:
        run(connection, "CALL take()")
        [(count,)] = run(connection, "SELECT ROW_COUNT()")
        return {"count": count}

    with create(database, reserve=reserve) as shop:
        assert shop.prepare(TxId.new(), 1) == Vote.yes({"count": rows})


@pytest.mark.parametrize(
    "script",
    [
        ["COMMIT", "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", "START TRANSACTION", WRITE, "COMMIT"],
        ["LOCK TABLES effects WRITE", WRITE, "commit()", "UNLOCK TABLES"],
        ["SET sql_mode = 'EMPTY_STRING_IS_NULL'", WRITE],
    ],
    ids=["level of one transaction", "commit under a table lock", "empty strings are NULL"],
)
def test_idiom_of_plain_code_finishes_its_branch(database: Database, script: list[str]) -> None:
    def confirm(connection: Any) -> None:
        for step in script:
            if step == "commit()":
                connection.commit()
            else:
                run(connection, step)

    with create(database, confirm=confirm) as shop:
        shop.prepare(txid := TxId.new(), 1)
        shop.commit(txid)
    assert count_sales(database) == 1
