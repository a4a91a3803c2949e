"""Requests that share a DatabaseParticipant's transaction: their cost, and conflicts between instances."""

import logging
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.databases import drivers
from raftcoord.databases.postgresql import DATABASE
from raftcoord.databases.protocols import SqlError, Statement
from raftcoord.databases.session import DriverSession, execute
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Abort, Commit, Prepare, Request
from raftcoord.participants.sql.local_transaction import LocalTransaction
from raftcoord.participants.sql.records import Records
from raftcoord.types import TxId, Vote, VoteKind
from tests.databases.proxy import Proxy
from tests.participants import seat_participant
from tests.participants.seat_participant import Speaking, rows

YES, NO = VoteKind.YES, VoteKind.NO
on_every_database = pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb"])
on_servers = pytest.mark.parametrize("kind", ["postgresql", "mariadb"])


class Counter(DatabaseParticipant):
    """Counts the calls of each function in the row that the payload names."""

    share_transactions = True
    after_next_reserve: Callable[[], object] | None = None
    declines_errors = False
    result: dict[str, int] | None = None

    def count(self, connection: Any, column: str, row: int) -> None:
        Speaking(connection).execute(f"UPDATE calls SET {column} = {column} + 1 WHERE id = {row}")

    def reserve(self, connection: Any, row: int) -> dict[str, int] | None:
        if not row:
            raise VoteNo("no such row")
        try:
            self.count(connection, "reserved", row)
        except Exception:
            if self.declines_errors:
                raise VoteNo("the database has failed") from None
            raise
        action, self.after_next_reserve = self.after_next_reserve, None
        if action:
            action()
        return self.result

    def confirm(self, connection: Any, row: int) -> None:
        self.count(connection, "confirmed", row)

    def cancel(self, connection: Any, row: int) -> None:
        self.count(connection, "cancelled", row)


@pytest.fixture
def url(kind: str, tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr("raftcoord.participants.sql.requests.GROUP_COMMIT_S", 60.0)  # a busy machine ends groups early
    if kind != "sqlite":
        monkeypatch.setenv(seat_participant.SERVER, request.getfixturevalue(kind).url("{}"))
    return seat_participant.url_in(tmp_path)


@pytest.fixture
def instances(url: str) -> Iterator[list[Counter]]:
    with ExitStack() as stack:
        made = [stack.enter_context(closing(Counter("counter", url))) for _ in range(2)]
        run_sql(
            url,
            "CREATE TABLE calls (id INTEGER PRIMARY KEY, reserved INTEGER, confirmed INTEGER, cancelled INTEGER)",
            "INSERT INTO calls VALUES (1, 0, 0, 0), (2, 0, 0, 0)",
        )
        yield made


@pytest.fixture
def locks_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the instances run their functions at the same time."""
    monkeypatch.setattr(Counter, "locks_rows", True)


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch, no_periodic_check: None) -> list[str]:
    """Record the last statement of each of raftcoord's own round trips."""
    found: list[str] = []
    send = DriverSession._execute_all

    def record(self: DriverSession, statement: Statement) -> Any:
        found.append(statement.sql)
        return send(self, statement)

    monkeypatch.setattr(DriverSession, "_execute_all", record)
    return found


def run_sql(url: str, *statements: str) -> None:
    with closing(drivers.connect(url)) as session:
        session.answer_s = None
        execute(session, *statements)


def prepare(row: int) -> Prepare:
    return Prepare(TxId.new(), row, wall_ms() + 60_000)


def serve(participant: Counter, *requests: Request) -> list[object]:
    return [reply.kind if isinstance(reply, Vote) else reply for _, reply in participant.run(requests)]


def calls(url: str) -> list[tuple[Any, ...]]:
    return rows(url, "SELECT reserved, confirmed, cancelled FROM calls ORDER BY id")


@on_every_database
def test_group_with_several_requests_for_one_branch_is_exact(
    url: str, instances: list[Counter], sent: list[str]
) -> None:
    undone, late, done = prepare(1), prepare(1), prepare(2)
    group = [undone, Abort(late.txid), done, done, Abort(undone.txid), late, undone, *[Commit(done.txid)] * 2]
    assert serve(instances[0], *group) == [YES, None, YES, YES, None, NO, NO, None, None]
    assert sent.count("COMMIT") == 1
    assert calls(url) == [(1, 0, 1), (1, 1, 0)]


@on_every_database
def test_refusal_without_a_write_keeps_the_work_of_its_group(url: str, instances: list[Counter]) -> None:
    expired = Prepare(TxId.new(), 2, wall_ms() - 1)
    assert serve(instances[0], prepare(0), prepare(1), expired) == [NO, YES, NO]
    assert calls(url) == [(1, 0, 0), (0, 0, 0)]


@on_servers
@pytest.mark.parametrize(
    ("before", "other", "own", "reply", "expected"),
    [
        ([], "prepare", "prepare", YES, (1, 0, 0)),
        ([], "abort", "prepare", NO, (0, 0, 0)),
        ([], "prepare", "abort", None, (1, 0, 1)),
        (["prepare"], "abort", "prepare", NO, (1, 0, 1)),
        (["prepare"], "abort", "abort", None, (1, 0, 1)),
        (["prepare"], "commit", "commit", None, (1, 1, 0)),
    ],
)
@pytest.mark.usefixtures("locks_rows")
def test_branch_that_another_instance_changes_during_a_group_is_exact(
    url: str, instances: list[Counter], before: list[str], other: str, own: str, reply: object, expected: object
) -> None:
    one, two = instances
    shared = prepare(2)
    requests: dict[str, Request] = {"prepare": shared, "abort": Abort(shared.txid), "commit": Commit(shared.txid)}
    serve(two, *[requests[each] for each in before])
    one.after_next_reserve = lambda: serve(two, requests[other])
    assert serve(one, prepare(1), requests[own]) == [YES, reply]
    assert calls(url) == [(1, 0, 0), expected]


@pytest.mark.parametrize(("kind", "declines_errors"), [("postgresql", False), ("postgresql", True), ("mariadb", False)])
@pytest.mark.usefixtures("locks_rows")
def test_deadlock_between_groups_pauses_them(
    instances: list[Counter],
    declines_errors: bool,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def count_commits(instance: Counter) -> int:
        commits = []
        commit = LocalTransaction.commit
        with monkeypatch.context() as patched:
            patched.setattr(LocalTransaction, "commit", lambda *given: commits.append(commit(*given)))
            serve(instance, prepare(1), prepare(2))
        return len(commits)

    caplog.set_level(logging.INFO, "raftcoord.participants")
    monkeypatch.setattr("raftcoord.participants.database.monotonic", lambda: 1.0)
    both_hold_a_row = threading.Barrier(2, timeout=30)
    for each in instances:
        each.after_next_reserve, each.declines_errors = both_hold_a_row.wait, declines_errors
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(serve, instances, [prepare(1), prepare(2)], [prepare(2), prepare(1)]))
    assert max(map(count_commits, instances)) > 1
    assert "participant counter commits each request separately" in caplog.text
    monkeypatch.setattr("raftcoord.participants.database.monotonic", lambda: 60.0)
    assert list(map(count_commits, instances)) == [1, 1]


@on_servers
@pytest.mark.usefixtures("locks_rows")
def test_stored_result_does_not_hide_the_commit_of_another_instance(url: str, instances: list[Counter]) -> None:
    one, two = instances
    shared = prepare(2)
    serve(two, shared)
    one.result = {"seat": 1}  # its UPDATE shares a round trip with the commit's
    one.after_next_reserve = lambda: serve(two, Commit(shared.txid))
    assert serve(one, prepare(1), Commit(shared.txid)) == [YES, None]
    assert calls(url) == [(1, 0, 0), (1, 1, 0)]


@pytest.mark.parametrize("kind", ["mariadb"])
def test_rows_written_by_a_trigger_do_not_count(url: str, instances: list[Counter]) -> None:
    run_sql(
        url,
        "CREATE TABLE changes (txid CHAR(32))",
        "CREATE TRIGGER audit AFTER UPDATE ON raftcoord_branches FOR EACH ROW INSERT INTO changes VALUES (NEW.txid)",
    )
    commit_branches(instances[0], 2)


@pytest.mark.parametrize("kind", ["mariadb"])
def test_unread_result_of_a_procedure_fails_only_its_request(
    url: str, instances: list[Counter], monkeypatch: pytest.MonkeyPatch
) -> None:
    def call_procedure() -> None:
        with participant._sessions.get_session().connection.cursor() as cursor:
            cursor.execute("CALL price()")
            cursor.fetchall()

    run_sql(url, "CREATE PROCEDURE price() SELECT 1")
    monkeypatch.setattr(
        "raftcoord.databases.database.Database.synchronous_driver",
        lambda self: next(each for each in self.drivers if each.name == "mysql-connector"),
    )
    with closing(Counter("counter", url)) as participant:
        participant.after_next_reserve = call_procedure
        failure, vote = serve(participant, prepare(2), prepare(1))
        assert isinstance(failure, Exception)
        assert vote is YES
        commit_branches(participant, 2)
    assert calls(url) == [(3, 2, 0), (0, 0, 0)]


@contextmanager
def behind_proxy(url: str, on_request: Callable[[bytes], bytes]) -> Iterator[Counter]:
    port = urlsplit(url).port
    assert port is not None
    with closing(Proxy(port)) as proxy:
        proxy.on_request = on_request
        with closing(Counter("counter", url.replace(f":{port}/", f":{proxy.port}/"))) as participant:
            yield participant


def commit_branches(participant: Counter, count: int) -> None:
    group = [prepare(1) for _ in range(count)]
    assert serve(participant, *group) == [YES] * count
    assert serve(participant, *[Commit(each.txid) for each in group]) == [None] * count


@pytest.mark.parametrize(
    ("kind", "size", "expected"),
    [
        ("postgresql", 1, 6),
        ("postgresql", 20, 83),
        ("mariadb", 1, 6),
        ("mariadb", 20, 83),
        ("mysql", 1, 17),
        ("mysql", 20, 169),
    ],
)
@pytest.mark.usefixtures("no_periodic_check")
def test_round_trips_on_the_wire(kind: str, url: str, instances: list[Counter], size: int, expected: int) -> None:
    trips: list[bytes] = []

    def record(chunk: bytes) -> bytes:
        trips.append(chunk)
        return chunk

    with behind_proxy(url, record) as participant:
        for _ in range(7):  # psycopg prepares the functions' statements in an extra round trip
            commit_branches(participant, size)
        for result in [None] if kind == "mysql" else [None, {"seat": 1}]:
            participant.result = result
            trips.clear()
            commit_branches(participant, size)
            assert len(trips) == expected
    if kind == "mariadb":  # SQL proxies need plain statements; four bytes are the packet's header, and 3 is a query
        boundaries = re.findall(rb"\0\0\0\x03(START TRANSACTION|ROLLBACK)", b"".join(trips))
        assert boundaries == [b"START TRANSACTION", b"ROLLBACK"] * 2


@pytest.mark.parametrize("kind", ["mariadb"])
@pytest.mark.parametrize("instead", [b"REFUSED", b"KILL CONNECTION_ID()"])
def test_refused_compound_statements_are_sent_separately(url: str, instances: list[Counter], instead: bytes) -> None:
    refused: list[bytes] = []

    def refuse(chunk: bytes) -> bytes:
        if b"BEGIN NOT ATOMIC" not in chunk:
            return chunk
        refused.append(chunk)
        return (chunk[:5] + instead).ljust(len(chunk))

    with behind_proxy(url, refuse) as participant:
        commit_branches(participant, 1)
        commit_branches(participant, 3)
    assert len(refused) == 1
    assert calls(url) == [(4, 4, 0), (0, 0, 0)]


@on_servers
@pytest.mark.parametrize("following", ["late prepare", "unknown abort", "repeated prepare", "commit"])
def test_ended_transaction_is_not_blamed_on_the_following_request(
    url: str, instances: list[Counter], following: str
) -> None:
    one, _ = instances
    faulty = prepare(1)
    earlier = prepare(2)
    serve(one, earlier)
    requests: dict[str, Request] = {
        "late prepare": Prepare(TxId.new(), 2, wall_ms() - 1),
        "unknown abort": Abort(TxId.new()),
        "repeated prepare": earlier,
        "commit": Commit(earlier.txid),
    }
    one.after_next_reserve = lambda: execute(one._sessions.get_session(), "ROLLBACK AND CHAIN")
    replies = one.run([faulty, requests[following]])
    assert [request for request, reply in replies if isinstance(reply, Exception)] == [faulty]
    assert calls(url) == [(0, 0, 0), (1, int(following == "commit"), 0)]


@pytest.mark.parametrize("kind", ["postgresql"])
def test_lone_prepare_keeps_its_vote_if_its_payload_has_become_invalid(instances: list[Counter]) -> None:
    def refuse(payload: object) -> None:
        raise VoteNo("the offer has expired")

    one, two = instances
    two._read = refuse
    request = prepare(1)
    assert serve(one, request) == [YES]
    assert serve(two, request) == [YES]
    assert serve(two, prepare(1)) == [NO]


@pytest.mark.parametrize("kind", ["postgresql"])
def test_lone_prepare_that_expires_during_begin_is_not_run(
    url: str, instances: list[Counter], monkeypatch: pytest.MonkeyPatch
) -> None:
    request = prepare(1)

    def expire(chunk: bytes) -> bytes:
        if str(request.txid).encode() in chunk:
            monkeypatch.setattr("raftcoord.participants.sql.requests.clock_ms", lambda: request.deadline_ms)
        return chunk

    with behind_proxy(url, expire) as participant:
        assert serve(participant, request) == [NO]
        assert not participant.prepared()
    assert calls(url) == [(0, 0, 0), (0, 0, 0)]


@pytest.mark.parametrize("kind", ["postgresql"])
def test_lone_prepare_of_a_deleted_branch_is_refused(url: str, instances: list[Counter]) -> None:
    request = prepare(1)
    run_sql(url, f"UPDATE raftcoord_participants SET forgotten = '{request.txid}'")
    assert serve(instances[0], request) == [NO]


@pytest.mark.parametrize("kind", ["sqlite"])
def test_wait_at_begin_does_not_end_a_group(
    instances: list[Counter], sent: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftcoord.participants.sql.requests.monotonic", lambda: 1000.0 if sent else 1.0)
    sent.clear()
    assert serve(instances[0], prepare(1), prepare(2)) == [YES, YES]
    assert sent.count("COMMIT") == 1


@pytest.mark.parametrize("kind", ["postgresql"])
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000"])
def test_lookup_outside_a_group_has_the_lock_timeout(url: str, instances: list[Counter], driver: str) -> None:
    (chosen,) = [each for each in DATABASE.drivers if each.name == driver]
    with closing(chosen.session_class().connect(url)) as reader, closing(drivers.connect(url)) as blocker:
        execute(reader, "SET statement_timeout = '4s'")
        execute(blocker, "BEGIN", "LOCK raftcoord_branches")
        with pytest.raises(SqlError) as raised:
            Records("counter").find(reader, TxId.new())
    assert raised.value.code == "55P03"  # lock_not_available


def fill(name: str, count: int) -> str:
    return (
        f"INSERT INTO raftcoord_branches WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n "
        f"WHERE i < {count}) SELECT '{name}', '{count}-' || i, 'committed', 0, '' FROM n"
    )


@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
@pytest.mark.parametrize(
    "history",
    [
        [],
        ["ANALYZE"],
        [fill("counter", 2), "ANALYZE"],
        [fill("older", 12_000), "ANALYZE"],
        [fill("counter", 1), "ANALYZE"],
        [fill("counter", 3000), "DELETE FROM raftcoord_branches", "ANALYZE"],
    ],
    ids=[
        "never analysed",
        "analysed when empty",
        "analysed when small",
        "beside a large participant",
        "one row",
        "pruned",
    ],
)
def test_cost_of_a_branch_is_independent_of_statistics(
    kind: str, url: str, instances: list[Counter], history: list[str]
) -> None:
    if kind == "postgresql":
        run_sql(url, "ALTER TABLE raftcoord_branches SET (autovacuum_enabled = off)")
    run_sql(url, *[sql.replace("ANALYZE", "ANALYZE raftcoord_branches") for sql in history], fill("counter", 10_000))

    def disable_plans(connection: Any) -> None:  # so that the statements have their text
        if kind == "postgresql":
            connection.prepare_threshold = None

    with closing(Counter("counter", url, configure=disable_plans)) as participant:
        session, costs = participant._sessions.get_session(), []
        send = session.execute

        def measure(statement: Statement) -> Any:
            if "raftcoord_branches" in statement.sql:
                explain = f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement.sql}"
                with session.connection.transaction(force_rollback=True):
                    plan = session.connection.execute(explain).fetchone()[0][0]["Plan"]
                costs.append(plan["Shared Hit Blocks"] + plan["Shared Read Blocks"])
            return send(statement)

        if kind == "postgresql":  # the cost is in pages
            session.execute = measure  # type: ignore[method-assign]
        else:  # the cost is in units of 20 instructions
            session.connection.set_progress_handler(lambda: costs.append(1), 20)
        for size in (1, 8):
            costs.clear()
            group = [prepare(1) for _ in range(size)]
            assert serve(participant, *group) == [YES] * size
            assert serve(participant, *[Commit(each.txid) for each in group]) == [None] * size
            assert 0 < sum(costs) < 60 * size
