"""A participant's request is one whole transaction in SQLite and MariaDB too."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.participants import database
from raftcoord.participants.interface import Abort, Commit, Prepare
from raftcoord.types import TxId, Vote, VoteKind
from tests.databases.banks import new_database
from tests.participants.generated.actions import Call, Database, run
from tests.participants.generated.programs import Action
from tests.releases.pairs import Pair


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
    database.GROUP_COMMIT_S = 60  # a busy machine ends groups early
    with open_tables(url) as tables, closing(Seats("seats", url)) as seats:
        if reads_elsewhere:
            seats.reader = lambda _: tables.observer
        replies = seats.run([new_prepare(seat) for seat in (1, 1, 2, 2)])
    return sum(vote.kind is VoteKind.YES for _, vote in replies)


def test_second_connection_sees_earlier_requests(pair: Pair, server: Any) -> None:
    pair.changed(book_two_seats_twice, server, True, before=4, now=2)
    pair.same(book_two_seats_twice, server, False, result=2)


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


def test_write_after_a_caught_rollback_is_stored_once(pair: Pair, server: Any) -> None:
    pair.changed(confirm_after, server, "DEADLOCK", before=2, now=1)
    for first in "VIOLATION", "commit", "DDL":
        pair.same(confirm_after, server, first, result=1)


def prepare_three(url: str) -> list[str]:
    with closing(Seats("seats", url)) as seats:
        prepares = [new_prepare(seat) for seat in (1, 2, 3)]
        assert [vote for _, vote in seats.run(prepares)] == [Vote.yes()] * 3
        seats.run([Commit(prepares[0].txid)])
    return [str(each.txid) for each in prepares]


def finish_three(url: str, txids: list[str]) -> list[object]:
    repeated, committed, aborted = map(TxId.parse, txids)
    with closing(Seats("seats", url)) as seats:
        return [reply for _, reply in seats.run([Commit(repeated), Commit(committed), Abort(aborted)])]


@pytest.mark.parametrize("is_upgrade", [True, False], ids=["upgrade", "rollback"])
def test_branches_finish_under_the_other_release(pair: Pair, server: Any, is_upgrade: bool, tmp_path: Path) -> None:
    is_file = isinstance(server, str)
    url = f"sqlite:///{tmp_path}/shop.db?mode=rwc" if is_file else server.create_database(new_database())
    with open_tables(url) as tables:
        txids = pair.run(prepare_three, url, is_earlier=is_upgrade)
        assert pair.run(finish_three, url, txids, is_earlier=not is_upgrade) == [None] * 3
        assert run(tables.observer, "SELECT request, name FROM effects ORDER BY 1") == [(1, "sold"), (2, "sold")]
