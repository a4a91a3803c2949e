"""The COMMIT of a queued request carries the first round trip of the next, and each keeps its own transaction."""

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import count
from typing import Any
from urllib.parse import urlsplit

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.databases import drivers
from raftcoord.databases.protocols import SqlError
from raftcoord.databases.session import execute
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Abort, Commit, Prepare, Request
from raftcoord.participants.sql import requests as sql_requests
from raftcoord.types import TxId, Vote
from tests.databases.banks import new_database
from tests.databases.pooler import Pooler
from tests.databases.proxy import Proxy
from tests.judges.participants.replicated.topologies import Galera
from tests.participants.seat_participant import Speaking, rows
from tests.support.until import until

pytestmark = pytest.mark.usefixtures("no_periodic_check")
on_postgresql = pytest.mark.parametrize("kind", ["postgresql"])
on_mariadb = pytest.mark.parametrize("kind", ["mariadb"])
on_both = pytest.mark.parametrize("kind", ["postgresql", "mariadb"])


@dataclass
class Order:
    number: int
    serial: int = 7


class Journal(DatabaseParticipant):
    """Stores one row for each call that takes effect. Order 0 is refused."""

    payload = Order
    schema = ("CREATE TABLE IF NOT EXISTS calls (name VARCHAR(8), number INTEGER, serial INTEGER)",)
    in_reserve: Callable[[Any, Order], object] = staticmethod(lambda connection, order: None)

    def reserve(self, connection: Any, order: Order) -> dict[str, int]:
        Speaking(connection).execute("INSERT INTO calls VALUES ('reserve', ?, ?)", [order.number, order.serial])
        self.in_reserve(connection, order)
        if not order.number:
            raise VoteNo("no order")
        return {"serial": order.serial}

    def confirm(self, connection: Any, order: Order, result: dict[str, int]) -> None:
        assert result == {"serial": order.serial}
        Speaking(connection).execute("INSERT INTO calls VALUES ('confirm', ?, ?)", [order.number, order.serial])

    def cancel(self, connection: Any, order: Order) -> None:
        Speaking(connection).execute("INSERT INTO calls VALUES ('cancel', ?, ?)", [order.number, order.serial])


@pytest.fixture(autouse=True)
def _long_chains(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sql_requests, "GROUP_COMMIT_S", 60.0)  # a busy machine ends chains early


@pytest.fixture
def url(kind: str, request: pytest.FixtureRequest) -> str:
    return request.getfixturevalue(kind).create_database(new_database())


@pytest.fixture
def journal(url: str) -> Iterator[Journal]:
    with closing(Journal("journal", url)) as participant:
        yield participant


@contextmanager
def behind_proxy(url: str, on_request: Callable[[bytes], bytes]) -> Iterator[Journal]:
    port = urlsplit(url).port
    assert port is not None
    with closing(Proxy(port)) as proxy:
        proxy.on_request = on_request
        with closing(Journal("journal", url.replace(f":{port}/", f":{proxy.port}/"))) as participant:
            yield participant


def prepares(*numbers: object) -> list[Prepare]:
    return [Prepare(TxId.new(), {"number": number}, wall_ms() + 60_000) for number in numbers]


def serve(participant: Journal, requests: list[Any]) -> list[Any]:
    """Return the final replies in order. Like a coordinator, this repeats a request that fails."""
    replies: dict[int, object] = {}
    for _ in range(50):
        unanswered: list[Request] = [each for each in requests if id(each) not in replies]
        if not unanswered:
            break
        for request, reply in participant.run(unanswered):
            if not isinstance(reply, Exception):
                replies[id(request)] = reply
    return [replies[id(each)] for each in requests]


def commit_orders(participant: Journal, *numbers: int) -> None:
    queue = prepares(*numbers)
    assert all(isinstance(vote, Vote) and vote for vote in serve(participant, queue))
    assert serve(participant, [Commit(each.txid) for each in queue]) == [None] * len(queue)


def read_committed_orders(url: str) -> list[int]:
    """Return the orders, after checking that ``confirm`` has received what ``reserve`` had, once for each."""
    reserved, confirmed = (
        sorted(rows(url, f"SELECT number, serial FROM calls WHERE name = '{name}'")) for name in ("reserve", "confirm")
    )
    assert reserved == confirmed
    return [number for number, _ in confirmed]


@pytest.mark.parametrize(
    ("kind", "size", "expected"),
    [("postgresql", 1, 6), ("postgresql", 20, 82), ("mariadb", 1, 6), ("mariadb", 20, 82), ("mysql", 20, 340)],
)
def test_round_trips_of_a_queue(url: str, size: int, expected: int) -> None:
    trips: list[bytes] = []
    with behind_proxy(url, lambda chunk: trips.append(chunk) or chunk) as journal:
        commit_orders(journal, *range(1, 8))  # psycopg prepares the functions' statements in an extra round trip
        trips.clear()
        commit_orders(journal, *range(8, 8 + size))
        assert len(trips) == expected
    assert read_committed_orders(url) == list(range(1, 8 + size))


@on_both
def test_validator_runs_once_after_the_previous_commit(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[int] = []

    class CheckedOrder(Order):
        def __init__(self, number: int, serial: int = 7) -> None:
            super().__init__(number, serial)
            seen.append(len(rows(url, "SELECT 1 FROM calls")))

    monkeypatch.setattr(Journal, "payload", CheckedOrder)
    with closing(Journal("journal", url)) as journal:
        serve(journal, prepares(1, 2, 3))
    assert seen == [0, 1, 2]


@on_postgresql
def test_function_may_leave_its_transaction_unable_to_write(url: str) -> None:
    class Reading(Journal):
        def reserve(self, connection: Any, order: Order) -> None:
            calls.append(order.number)
            connection.execute("SET TRANSACTION READ ONLY")

    calls: list[int] = []
    with closing(Reading("journal", url)) as journal:
        assert all(serve(journal, prepares(1, 2, 3)))
    assert calls == [1, 2, 3]


@on_postgresql
def test_notice_of_the_next_request_does_not_fail_a_commit(url: str, journal: Journal) -> None:
    rows(url, "CREATE FUNCTION audit() RETURNS trigger AS 'BEGIN RAISE NOTICE ''x''; RETURN NEW; END' LANGUAGE plpgsql")
    rows(url, "CREATE TRIGGER audit AFTER INSERT ON raftcoord_branches FOR EACH ROW EXECUTE FUNCTION audit()")
    session = journal._sessions.get_session()
    commit_orders(journal, 1, 2, 3)
    assert not session.is_closed()


@on_both
def test_check_that_is_due_does_not_interrupt_a_chain(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.participants.sql.durability.INTERVAL_S", 0)
    trips: list[bytes] = []
    with behind_proxy(url, lambda chunk: trips.append(chunk) or chunk) as journal:
        trips.clear()
        serve(journal, prepares(1, 2, 3))
    assert sum(b"; SAVEPOINT raftcoord_branch" in each for each in trips) == 3


@on_both
def test_refused_repeated_and_late_requests_leave_nothing(url: str, journal: Journal) -> None:
    first, invalid, refused, aborted, last = prepares(1, "two", 0, 4, 5)
    late = Prepare(TxId.new(), {"number": 6}, wall_ms() - 1)
    queue = [first, invalid, refused, first._replace(), Abort(aborted.txid), aborted, late, last, Commit(first.txid)]
    replies = serve(journal, [*queue, Commit(first.txid), Commit(last.txid)])
    assert [bool(each) for each in replies if each is not None] == [True, False, False, True, False, False, True]
    assert read_committed_orders(url) == [1, 5]
    assert not journal.prepared()


@on_postgresql
def test_each_request_has_a_later_time_and_no_setting_of_the_previous_one(journal: Journal) -> None:
    seen: list[tuple[Any, ...]] = []

    def look(connection: Any, order: Order) -> None:
        seen.append(connection.execute("SELECT now(), current_setting('app.owner', true)").fetchone())
        connection.execute("SET LOCAL app.owner = 'mine'")

    journal.in_reserve = look
    commit_orders(journal, 1, 2, 3, 4)
    times = [time for time, _ in seen]
    assert times == sorted(set(times))
    assert not any(setting for _, setting in seen)


@on_postgresql
def test_commit_that_fails_begins_no_request(url: str, journal: Journal) -> None:
    rows(url, "ALTER TABLE calls ADD UNIQUE (name, number) DEFERRABLE INITIALLY DEFERRED")
    assert [bool(vote) for vote in serve(journal, prepares(1, 1, 2, 2, 3))] == [True, False, True, False, True]
    assert len(journal.prepared()) == 3


@on_both
def test_other_instance_gets_the_lock_between_two_requests(kind: str, url: str, journal: Journal) -> None:
    waiting = {
        "postgresql": "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'advisory' AND datname = current_database()",
        "mariadb": "SELECT 1 FROM information_schema.processlist WHERE state = 'User lock' AND db = DATABASE()",
    }
    seen: list[tuple[int, int]] = []

    def count_orders(connection: Any, order: Order) -> None:
        seen.append((order.number, Speaking(connection).execute("SELECT count(*) FROM calls").fetchone()[0]))
        if order.number == 1:
            rival.start()
            until(lambda: rows(url, waiting[kind]))

    with closing(Journal("journal", url)) as other:
        journal.in_reserve = other.in_reserve = count_orders
        rival = threading.Thread(target=serve, args=(other, prepares(9)))
        serve(journal, prepares(1, 2, 3))
        rival.join()
    assert sorted(number for number, _ in seen) == [1, 2, 3, 9]
    assert [orders for _, orders in seen] == [1, 2, 3, 4]


@on_mariadb
@pytest.mark.parametrize("locks_rows", [False, True])
def test_chain_leaves_no_lock_or_limit(journal: Journal, locks_rows: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Journal, "locks_rows", locks_rows)
    first, second, third = prepares(1, 2, 3)
    serve(journal, [first, second, Commit(first.txid), third])
    sql = "SELECT @@wait_timeout = @@global.wait_timeout, @@max_statement_time, @@in_transaction, RELEASE_ALL_LOCKS()"
    assert execute(journal._sessions.get_session(), sql, reads=True).rows == [(1, 0, 0, 0)]


@on_both
def test_other_statement_between_two_requests_rolls_the_second_back(url: str) -> None:
    class Counting(Journal):
        def commit(self, txid: TxId) -> None:
            super().commit(txid)
            counts.append(len(self.prepared()))

    counts: list[int] = []
    with closing(Counting("journal", url)) as journal:
        commit_orders(journal, 1, 2, 3)
    assert counts == [2, 1, 0]
    assert read_committed_orders(url) == [1, 2, 3]


@on_both
@pytest.mark.parametrize("lost_trip", range(1, 8))
def test_lost_response_repeats_no_function(url: str, lost_trip: int) -> None:
    trips = count(-10_000)
    port = urlsplit(url).port
    assert port is not None

    def cut_after_forwarding(chunk: bytes) -> bytes:
        if next(trips) == lost_trip:
            proxy.cut_responses()
        return chunk

    with closing(Proxy(port)) as proxy:
        proxy.on_request = cut_after_forwarding
        with closing(Journal("journal", url.replace(f":{port}/", f":{proxy.port}/"))) as journal:
            trips = count(1)
            first, second = prepares(1, 2)
            serve(journal, [first, second])
            serve(journal, [Commit(first.txid), Commit(second.txid)])
    assert next(trips) > 11
    assert read_committed_orders(url) == [1, 2]


@on_mariadb
def test_killed_queries_commit_no_incomplete_branch(url: str, journal: Journal) -> None:
    is_done = threading.Event()

    def kill_queries() -> None:
        others = "SELECT id FROM information_schema.processlist WHERE db = DATABASE() AND id <> CONNECTION_ID()"
        with closing(drivers.connect(url)) as session:
            while not is_done.wait(0.002):
                for (number,) in execute(session, others, reads=True).rows:
                    with suppress(SqlError):
                        execute(session, f"KILL QUERY {number}")

    queue = prepares(*range(1, 61))
    killer = threading.Thread(target=kill_queries)
    killer.start()
    try:
        replies = {request.txid: reply for request, reply in journal.run(queue)}
    finally:
        is_done.set()
        killer.join()
    accepted = [each for each in queue if isinstance(replies.get(each.txid), Vote) and replies[each.txid]]
    unknown = [each for each in queue if not isinstance(replies.get(each.txid), Vote)]
    accepted += [each for each, vote in zip(unknown, serve(journal, unknown), strict=True) if vote]
    assert set(journal.prepared()) == {each.txid for each in accepted}
    serve(journal, [Commit(each.txid) for each in accepted])
    assert read_committed_orders(url) == sorted(each.payload["number"] for each in accepted)


@on_mariadb
def test_failed_start_stores_no_branch(url: str) -> None:
    failures: list[bytes] = []

    def fail_start(chunk: bytes) -> bytes:
        return chunk.replace(b"START TRANSACTION", failures.pop()) if failures and b"START T" in chunk else chunk

    with behind_proxy(url, fail_start) as journal:
        failures += [b"START NOTHING    "] * 2
        commit_orders(journal, 1, 2, 3)
    assert not failures
    assert read_committed_orders(url) == [1, 2, 3]


@on_mariadb
@pytest.mark.slow("it waits for the probe's timeout")
def test_proxy_that_reads_only_one_query_at_a_time_works(url: str) -> None:
    def keep_first_query(chunk: bytes) -> bytes:
        return chunk[: 4 + int.from_bytes(chunk[:3], "little")]

    with behind_proxy(url, keep_first_query) as journal:
        commit_orders(journal, 1, 2, 3)
    assert read_committed_orders(url) == [1, 2, 3]


@on_postgresql
def test_function_that_removes_all_plans_is_called_once_on_the_same_connection(url: str, journal: Journal) -> None:
    calls: list[int] = []

    def remove_plans(connection: Any, order: Order) -> None:
        calls.append(connection.info.backend_pid)
        if order.number == 3:
            connection.execute("DEALLOCATE ALL")

    journal.in_reserve = remove_plans
    commit_orders(journal, 1, 2, 3, 4, 5)
    assert calls == calls[:1] * 5
    assert read_committed_orders(url) == [1, 2, 3, 4, 5]


@on_postgresql
def test_plans_read_few_rows_after_the_table_has_grown(url: str, journal: Journal) -> None:
    def count_reads() -> int:
        session = journal._sessions.get_session()
        execute(session, "SELECT pg_stat_force_next_flush()")
        sql = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'raftcoord_branches'"
        return int(execute(session, sql, reads=True).rows[0][0])

    def is_cheap() -> bool:
        before = count_reads()
        commit_orders(journal, 1, 2)
        return count_reads() - before < 100

    rows(url, "ALTER TABLE raftcoord_branches SET (autovacuum_enabled = off)")
    commit_orders(journal, *range(1, 11))
    rows(url, "ANALYZE raftcoord_branches")
    commit_orders(journal, *range(1, 11))
    rows(url, "INSERT INTO raftcoord_branches SELECT 'journal', i, 'aborted', 0, '' FROM generate_series(1, 20000) i")
    until(is_cheap)


@on_postgresql
def test_queue_behind_a_pooler_prepares_no_statement(url: str, request: pytest.FixtureRequest) -> None:
    with closing(Pooler(request.getfixturevalue("postgresql"))) as pooler:
        until(pooler.is_ready, "a connection through PgBouncer")
        with closing(Journal("journal", pooler.url(url.rpartition("/")[2]))) as journal:
            commit_orders(journal, 1, 2, 3, 4)
            sql = "SELECT name FROM pg_prepared_statements"
            assert not execute(journal._sessions.get_session(), sql, reads=True).rows
    assert read_committed_orders(url) == [1, 2, 3, 4]


@pytest.mark.nightly
def test_queue_on_galera_is_exact() -> None:
    with ExitStack() as stack:
        url = Galera(stack).nodes[0].create_database("journal")
        commit_orders(stack.enter_context(closing(Journal("journal", url))), *range(1, 21))
        assert read_committed_orders(url) == list(range(1, 21))
