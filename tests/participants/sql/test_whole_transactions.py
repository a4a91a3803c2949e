"""A participant's request is one whole transaction in SQLite and MariaDB too."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.participants import database
from raftcoord.participants.interface import Abort, Commit, Prepare
from raftcoord.participants.sql import requests
from raftcoord.types import TxId, VoteKind
from tests.databases.banks import new_database
from tests.judges.participants.generated.actions import Call, Database, run
from tests.judges.participants.generated.programs import Action
from tests.support.new_process import NewProcess


@pytest.fixture(params=["sqlite", "mariadb"])
def server(request: pytest.FixtureRequest) -> Any:
    """A program's argument. It becomes a URL."""
    return "sqlite:///shop.db?mode=rwc" if request.param == "sqlite" else request.getfixturevalue("mariadb")


class Seats(database.DatabaseParticipant):
    def reserve(self, connection: Any, seat: int) -> None:
        if run(self.reader(connection), f"SELECT 1 FROM effects WHERE request = {seat}"):
            raise database.VoteNo("taken")
        run(connection, f"INSERT INTO effects VALUES ({seat}, 'held')")

    def reader(self, connection: Any) -> Any:
        return connection

    def confirm(self, connection: Any, seat: int) -> None:
        run(connection, f"UPDATE effects SET name = 'sold' WHERE request = {seat}")

    def cancel(self, connection: Any, seat: int) -> None:
        run(connection, f"DELETE FROM effects WHERE request = {seat}")


def open_tables(url: str) -> Any:
    return closing(Database(url.partition(":")[0], url))


def new_prepare(seat: int) -> Prepare:
    return Prepare(TxId.new(), seat, wall_ms() + 60_000)


def book_two_seats_twice(url: str, reads_elsewhere: bool) -> int:
    """Return the number of yes votes."""
    requests.GROUP_COMMIT_S = 60  # a busy machine ends groups early
    with open_tables(url) as tables, closing(Seats("seats", url)) as seats:
        if reads_elsewhere:
            seats.reader = lambda _: tables.observer
        replies = seats.run([new_prepare(seat) for seat in (1, 1, 2, 2)])
    return sum(vote.kind is VoteKind.YES for _, vote in replies)


def test_second_connection_sees_earlier_requests(in_new_process: NewProcess, server: Any) -> None:
    assert in_new_process(book_two_seats_twice, server, True) == 2
    assert in_new_process(book_two_seats_twice, server, False) == 2


def confirm_after(url: str, first: str) -> int:
    """Return the number of rows that one committed transaction stores, if its first ``confirm`` begins with this."""
    beginnings = [first]

    def confirm(connection: Any, seat: int) -> None:
        match beginnings and beginnings.pop():
            case "commit":
                connection.commit()
            case "DDL":
                execute = getattr(connection, "executescript", connection.cursor().execute)
                execute("CREATE TABLE IF NOT EXISTS effects (request INT)")
            case str(action):
                tables.perform(connection, (Action[action],), Call(seat, "confirm", has_faults=True))
        run(connection, f"INSERT INTO effects VALUES ({seat}, 'sale')")

    with open_tables(url) as tables, closing(Seats("seats", url)) as seats:
        seats.confirm = confirm
        prepare = new_prepare(1)
        for request in prepare, Commit(prepare.txid), Commit(prepare.txid):
            seats.run([request])
        return run(tables.observer, "SELECT count(*) FROM effects WHERE name = 'sale'")[0][0]


def test_write_after_a_caught_rollback_is_stored_once(in_new_process: NewProcess, server: Any) -> None:
    assert in_new_process(confirm_after, server, "DEADLOCK") == 1
    for first in "VIOLATION", "commit", "DDL":
        assert in_new_process(confirm_after, server, first) == 1


TXIDS = ("01a2e60ba333739ba73065e500b2c977", "01a2e60ba333739ba73065e5787be8a6", "01a2e60ba333739ba73065e5f04507d5")
UNMARKED_BRANCHES = (
    "CREATE TABLE raftcoord_branches (participant VARCHAR(32) NOT NULL, txid CHAR(32) NOT NULL,"
    " state VARCHAR(9) NOT NULL, at_ms BIGINT NOT NULL, payload {text} NOT NULL,"
    " PRIMARY KEY (participant, txid), UNIQUE (participant, state, txid))",
    "CREATE TABLE raftcoord_participants (participant VARCHAR(32) NOT NULL PRIMARY KEY, identity CHAR(32) NOT NULL,"
    " cluster VARCHAR(16) NOT NULL, forgotten VARCHAR(32) NOT NULL)",
    "INSERT INTO raftcoord_participants VALUES ('seats', '643e6af40acaf497f4486d6593c85d98', '', '')",
    f"INSERT INTO raftcoord_branches VALUES ('seats', '{TXIDS[0]}', 'committed', 1799155852086, '')",
    f"INSERT INTO raftcoord_branches VALUES ('seats', '{TXIDS[1]}', 'prepared', 1799155852085, '02')",
    f"INSERT INTO raftcoord_branches VALUES ('seats', '{TXIDS[2]}', 'prepared', 1799155852085, '03')",
    "INSERT INTO effects VALUES (1, 'sold'), (2, 'held'), (3, 'held')",
)
"""Recorded tables with two prepared branches, and a committed one that has no mark in its payload column."""


@pytest.mark.part("rest")
def test_stored_branches_without_marks_are_finished(server: Any, tmp_path: Path) -> None:
    is_file = isinstance(server, str)
    url = f"sqlite:///{tmp_path}/shop.db?mode=rwc" if is_file else server.create_database(new_database())
    repeated, committed, aborted = map(TxId.parse, TXIDS)
    with open_tables(url) as tables:
        for statement in UNMARKED_BRANCHES:
            run(tables.observer, statement.format(text="TEXT" if is_file else "LONGTEXT"))
        with closing(Seats("seats", url)) as seats:
            replies = seats.run([Commit(repeated), Commit(committed), Abort(aborted)])
        assert [reply for _, reply in replies] == [None] * 3
        assert run(tables.observer, "SELECT request, name FROM effects ORDER BY 1") == [(1, "sold"), (2, "sold")]
