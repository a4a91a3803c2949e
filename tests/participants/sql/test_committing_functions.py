"""A function that commits in SQL is not called again. Its later writes can be lost, so it gets an error in the log."""

import logging
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.errors import StorageError
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Abort, Commit, Prepare
from raftcoord.participants.steps import DatabaseStep
from raftcoord.types import TxId
from tests.databases.banks import new_database
from tests.judges.participants.generated.actions import Database, run
from tests.participants.sql.orm.generated import OrmDatabase
from tests.participants.sql.orm.services import SqlAlchemyService
from tests.support.standby import query

FUNCTIONS = ("reserve", "confirm", "cancel", "do", "undo")
WRITE = "INSERT INTO effects VALUES (1, 'sale')"


@pytest.fixture(params=["postgresql", "mariadb"])
def database(request: pytest.FixtureRequest) -> Iterator[OrmDatabase]:
    url = request.getfixturevalue(request.param).create_database(new_database())
    with closing(OrmDatabase(request.param, url)) as made:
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
            subjects = [each.partition(" has committed")[0] for each in find_reports(caplog)]
            assert subjects == ([f"transaction {txid}: {name} of participant shop"] if commits else [])


@pytest.mark.parametrize("database", ["mariadb"], indirect=True)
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


@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
def test_commit_before_an_outage_is_reported_afterwards(
    database: Database, postgresql: Any, caplog: pytest.LogCaptureFixture
) -> None:
    [(name,)] = run(database.observer, "SELECT current_database()")

    class Shop(DatabaseParticipant):
        def reserve(self, connection: Any, payload: Any) -> None:
            if payload == "locked":
                meet_lock(database, connection)

        def cancel(self, connection: Any, payload: Any) -> None: ...

        def confirm(self, connection: Any, payload: Any) -> None:
            run(connection, "COMMIT")
            query(postgresql, f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
            run(connection, "SELECT pg_terminate_backend(pg_backend_pid())")

    with closing(Shop("shop", database.url)) as shop:
        shop.prepare(txid := TxId.new(), 1)
        with pytest.raises(StorageError):
            shop.commit(txid)
        query(postgresql, f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
        with pytest.raises(StorageError):  # this failure has its own check
            shop.prepare(TxId.new(), "locked")
    assert len(find_reports(caplog)) == 1
