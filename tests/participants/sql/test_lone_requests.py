"""A lone request writes its branch's row without a lookup, while other instances and the pruning change the table."""

import shutil
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.errors import StorageError
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.types import TxId, VoteKind
from tests.databases.banks import new_database
from tests.participants.seat_participant import Speaking, rows


class Journal(DatabaseParticipant):
    """Stores one row for each call that takes effect."""

    schema = ("CREATE TABLE IF NOT EXISTS calls (name VARCHAR(8), number INTEGER)",)

    def reserve(self, connection: Any, number: int) -> None:
        Speaking(connection).execute("INSERT INTO calls VALUES ('reserve', ?)", [number])

    def confirm(self, connection: Any, number: int) -> None:
        Speaking(connection).execute("INSERT INTO calls VALUES ('confirm', ?)", [number])

    def cancel(self, connection: Any, number: int) -> None:
        Speaking(connection).execute("INSERT INTO calls VALUES ('cancel', ?)", [number])


@pytest.fixture(params=["sqlite", "postgresql", "mariadb", "mysql"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/journal.db"
    return request.getfixturevalue(request.param).create_database(new_database())


@pytest.fixture
def instances(url: str) -> Iterator[list[Journal]]:
    with ExitStack() as stack:
        yield [stack.enter_context(closing(Journal("journal", url))) for _ in range(2)]


def count_calls(url: str) -> Counter[tuple[str, int]]:
    return Counter(map(tuple, rows(url, "SELECT name, number FROM calls")))


def race(instances: list[Journal], *calls: Any) -> list[Any]:
    """Start one call on each instance at the same moment, and return the results."""
    start = threading.Barrier(len(calls))

    def run(instance: Journal, call: Any) -> Any:
        start.wait()
        return call(instance)

    with ThreadPoolExecutor(len(calls)) as pool:
        return list(pool.map(run, instances, calls))


def test_two_instances_with_the_same_txid_run_each_function_once(url: str, instances: list[Journal]) -> None:
    for number in range(5):
        txid = TxId.new()
        votes = race(instances, *[lambda each, txid=txid, number=number: each.prepare(txid, number)] * 2)
        assert [each.kind for each in votes] == [VoteKind.YES] * 2
        race(instances, *[lambda each, txid=txid: each.commit(txid)] * 2)
    assert count_calls(url) == {(name, number): 1 for name in ("reserve", "confirm") for number in range(5)}


def test_prepare_that_races_with_its_abort_is_refused_or_cancelled(url: str, instances: list[Journal]) -> None:
    expected = {}
    for number in range(10):
        txid = TxId.new()
        vote, _ = race(
            instances,
            lambda each, txid=txid, number=number: each.prepare(txid, number),
            lambda each, txid=txid: each.abort(txid),
        )
        if vote.kind is VoteKind.YES:
            expected |= {("reserve", number): 1, ("cancel", number): 1}
    assert count_calls(url) == expected
    assert not instances[0].prepared()


def test_late_prepare_after_an_abort_is_refused(url: str, instances: list[Journal]) -> None:
    instances[0].abort(txid := TxId.new())
    assert instances[1].prepare(txid, 1).kind is VoteKind.NO
    assert not count_calls(url)


def test_txid_that_another_instance_has_pruned_is_refused(url: str, instances: list[Journal]) -> None:
    first, second = instances
    txid = TxId.new(wall_ms() - 1_000)
    first.prepare(txid, 1)
    first.commit(txid)
    first._sessions.retry(lambda session: first._records.prune_finished(session, wall_ms() + 1_000))
    assert not rows(url, "SELECT 1 FROM raftcoord_branches")
    assert second.prepare(txid, 1).kind is VoteKind.NO
    assert second.prepare(TxId.new(), 2).kind is VoteKind.YES
    assert count_calls(url) == {("reserve", 1): 1, ("confirm", 1): 1, ("reserve", 2): 1}


@pytest.mark.parametrize(
    ("kind", "change"),
    [
        *((kind, "ALTER DATABASE CHARACTER SET utf16") for kind in ("mariadb", "mysql")),
        *((kind, "ALTER DATABASE COLLATE utf8mb4_danish_ci") for kind in ("mariadb", "mysql")),
        ("postgresql", "CREATE COLLATION danish (provider = icu, locale = 'da')"),
    ],
)
def test_txids_are_compared_in_any_character_set(request: pytest.FixtureRequest, kind: str, change: str) -> None:
    """Danish sorts "aa" after all other letters."""
    server = request.getfixturevalue(kind)
    url = server.create_database(new_database())
    rows(url, change)
    created_ms = wall_ms()
    first, second, following = (TxId.new(created_ms, bytes(9) + last) for last in (b"\xaa", b"\xab", b"\xac"))
    far_future_ms = 0x0F << 40  # its first digits decide each comparison, whatever the digits of today's time are
    with closing(Journal("journal", url)) as journal:
        journal.prepared()
        if kind == "postgresql":
            rows(url, "ALTER TABLE raftcoord_participants ALTER forgotten TYPE VARCHAR(32) COLLATE danish")
        for pruned in (first, second):
            journal.abort(pruned)
            journal._sessions.retry(lambda session: journal._records.prune_finished(session, far_future_ms))
        assert not rows(url, "SELECT 1 FROM raftcoord_branches")
        votes = [journal.prepare(each, 1).kind for each in (first, second, following)]
        assert votes == [VoteKind.NO, VoteKind.NO, VoteKind.YES]


def test_sqlite_may_return_the_count_of_changes_as_a_row(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/journal.db"
    with closing(Journal("journal", url, configure=lambda db: db.execute("PRAGMA count_changes = 1"))) as journal:
        txid = TxId.new()
        assert journal.prepare(txid, 1).kind is VoteKind.YES
        journal.commit(txid)
    assert count_calls(url) == {("reserve", 1): 1, ("confirm", 1): 1}


def test_file_that_is_replaced_during_reserve_gets_no_vote(tmp_path: Path) -> None:
    class Replacing(Journal):
        def reserve(self, connection: Any, number: int) -> None:
            super().reserve(connection, number)
            shutil.copy(tmp_path / "journal.db", tmp_path / "copy.db")
            (tmp_path / "copy.db").replace(tmp_path / "journal.db")

    journal = Replacing("journal", f"sqlite:///{tmp_path}/journal.db")
    with closing(journal), pytest.raises(StorageError, match="was replaced"):
        journal.prepare(TxId.new(), 1)


@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_connection_whose_literals_are_utf16_can_prepare(request: pytest.FixtureRequest, server: str) -> None:
    url = request.getfixturevalue(server).create_database(new_database())

    def configure(connection: Any) -> None:
        connection.cursor().execute("SET character_set_connection = utf16")

    with closing(Journal("journal", url, configure=configure)) as journal:
        txid = TxId.new()
        assert journal.prepare(txid, 1).kind is VoteKind.YES
        journal.commit(txid)
    assert count_calls(url) == {("reserve", 1): 1, ("confirm", 1): 1}
