"""The tests for one ORM on one database. Their judge is the same function in the ORM's plain transaction."""

import json
import logging
import os
import sqlite3
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.errors import LocalProtocolError, StorageError
from raftcoord.participants.conformance import ParticipantConformance
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Abort, Commit, Prepare, Request
from raftcoord.participants.interface.outages import is_outage
from raftcoord.types import TxId, Vote
from tests.judges.participants.generated.actions import run
from tests.judges.participants.generated.judge import LISTED_DIFFERENCE, SETUPS, judge
from tests.judges.participants.generated.programs import generate
from tests.participants.seat_participant import rows
from tests.participants.sql.orm import services
from tests.participants.sql.orm.generated import OrmDatabase
from tests.support.ports import CLOSED_PORT
from tests.support.until import until

ORM, URL, VARIANT = json.loads(os.environ[services.SETUP])
KIND = URL.partition(":")[0]
PROGRAMS = int(os.environ.get("RAFTCOORD_TEST_PROGRAMS", "24"))
service = services.get_service()

Function = Callable[[Any], object]

pytestmark = [
    pytest.mark.filterwarnings("ignore:Previous unbuffered result"),
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
]
needs_server = pytest.mark.skipif(KIND == "sqlite", reason="it needs a server")
only_django = pytest.mark.skipif(ORM != "django", reason="it concerns Django")
only_sqlalchemy = pytest.mark.skipif(ORM == "django", reason="it concerns SQLAlchemy")


@pytest.fixture(scope="module")
def tables() -> Iterator[OrmDatabase]:
    if KIND == "sqlite":
        Path(urlsplit(URL).path[1:]).touch()
    with closing(OrmDatabase(KIND, URL)) as made:
        made.connect_through(service)
        run(made.observer, "CREATE TABLE items (id INTEGER PRIMARY KEY, amount INTEGER)")
        yield made


class Shop:
    """Creates participants from functions, and sends their requests from another thread, as ``serve`` does."""

    def __init__(self, stack: ExitStack, tables: OrmDatabase) -> None:
        self._stack = stack
        self._thread = stack.enter_context(ThreadPoolExecutor(1))
        self.tables = tables
        self.reset()

    def reset(self) -> None:
        run(self.tables.observer, "DELETE FROM items")
        run(self.tables.observer, "INSERT INTO items VALUES (1, 0)")

    def list_items(self) -> list[Any]:
        return run(self.tables.observer, "SELECT id, amount FROM items ORDER BY id")

    def create(self, target: Any = None, concurrency: int = 1, **functions: Function) -> DatabaseParticipant:
        def as_method(function: Function) -> Callable[..., None]:
            def method(self: object, db: Any, payload: object) -> None:
                function(db)

            return method

        methods = {name: as_method(functions.get(name, lambda _: None)) for name in ("reserve", "confirm", "cancel")}
        kind = type("Stock", (DatabaseParticipant,), {**methods, "concurrency": concurrency})
        if not isinstance(target, str):
            kind = service.adapt(kind)
        return self._stack.enter_context(closing(kind("stock", target or service.make_adapter(URL))))

    def send(self, participant: DatabaseParticipant, request: Request) -> object:
        replies = self._thread.submit(participant.run, [request]).result()
        ((_, reply),) = replies or until(lambda: self._thread.submit(participant.run, []).result(), "the retry")
        return reply

    def order(self, participant: DatabaseParticipant) -> bool:
        """Prepare and commit one branch, and return whether the vote was yes."""
        prepare = new_prepare()
        is_yes = self.send(participant, prepare) == Vote.yes()
        outcome = Commit(prepare.txid) if is_yes else Abort(prepare.txid)
        assert any(self.send(participant, outcome) is None for _ in range(3))
        return is_yes


@pytest.fixture
def shop(tables: OrmDatabase) -> Iterator[Shop]:
    with ExitStack() as stack:
        yield Shop(stack, tables)


def new_prepare() -> Prepare:
    return Prepare(TxId.new(), 1, wall_ms() + 30_000)


# -- the same function in a plain transaction


def change_and_add(db: Any) -> None:
    service.add(db, 2)
    service.increase(db, 1)


def refuse_after_a_write(db: Any) -> None:
    change_and_add(db)
    raise VoteNo("sold out")


def violate_a_key(db: Any) -> None:
    service.add(db, 2)
    service.add(db, 1)


def catch_around_a_savepoint(db: Any) -> None:
    with suppress(service.violation), service.savepoint(db):
        violate_a_key(db)
    service.add(db, 3)


def catch_without_a_savepoint(db: Any) -> None:
    with suppress(service.violation):
        violate_a_key(db)
    service.add(db, 3)


def release_a_savepoint_and_fail(db: Any) -> None:
    with service.savepoint(db):
        service.add(db, 2)
    raise KeyError("colour")


def write_in_a_signal(db: Any) -> None:
    with service.on_insert(lambda db: service.run(db, "UPDATE items SET amount = amount + 5")):
        service.add(db, 2)


def stream_locked_rows(db: Any) -> None:
    service.add(db, 10 + sum(service.stream(db)))


def store_the_isolation_level(db: Any) -> None:
    sql = {
        "postgresql": "SELECT 1, current_setting('transaction_isolation')",
        "sqlite": "SELECT 1, 'serializable'",
    }.get(KIND, "SHOW VARIABLES WHERE variable_name IN ('tx_isolation', 'transaction_isolation')")
    service.add(db, len(service.run(db, sql)[0][1]))


@pytest.mark.parametrize(
    ("function", "succeeds"),
    [
        (change_and_add, True),
        (refuse_after_a_write, False),
        (violate_a_key, False),
        (catch_around_a_savepoint, True),
        (catch_without_a_savepoint, False),
        (release_a_savepoint_and_fail, False),
        (write_in_a_signal, True),
        (stream_locked_rows, True),
        (store_the_isolation_level, True),
    ],
)
def test_function_behaves_as_in_a_plain_transaction(shop: Shop, function: Function, succeeds: bool) -> None:
    participant = shop.create(reserve=function)
    has_succeeded = False
    with suppress(Exception):
        service.run_plainly(function)
        has_succeeded = True
    plain = shop.list_items()
    shop.reset()
    assert (shop.order(participant), shop.list_items()) == (succeeds, plain)
    assert has_succeeded == succeeds


def test_generated_programs_keep_the_rules(tables: OrmDatabase, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)  # the programs fail on purpose
    setups = [each for each in SETUPS if not each.shares]
    for program in map(generate, range(PROGRAMS)):
        setup = setups[program.seed % len(setups)]
        findings = [each for each in judge(tables, program, setup) if each.rule != LISTED_DIFFERENCE]
        assert not findings, f"seed {program.seed} ({setup.describe()}):\n{program.describe()}"


# -- other writers, and failures


@needs_server
def test_deadlock_is_retried(shop: Shop) -> None:
    calls = []

    def reserve(db: Any) -> None:
        calls.append(db)
        service.increase(db, 1)
        if len(calls) == 1:
            shop.tables.cause_deadlock(db)

    assert shop.order(shop.create(reserve=reserve))
    assert (len(calls), shop.list_items()) == (2, [(1, 1)])


@pytest.mark.skipif(KIND not in ("mariadb", "mysql"), reason="PostgreSQL takes its snapshot before it waits")
def test_query_after_a_lock_sees_the_rows_of_its_last_holder(shop: Shop) -> None:
    def reserve(db: Any) -> None:
        run(shop.tables.observer, "INSERT INTO items VALUES (2, 0)")  # as if it had held the lock until now
        service.run(db, "SELECT id FROM items WHERE id = 1 FOR UPDATE")
        service.add(db, 10 + service.run(db, "SELECT count(*) FROM items")[0][0])

    assert shop.order(shop.create(reserve=reserve))
    assert shop.list_items()[-1] == (12, 0)


def test_threads_of_two_instances_lose_no_update(shop: Shop) -> None:
    functions = dict.fromkeys(("reserve", "confirm"), lambda db: service.increase(db, 1))
    adapter = service.make_adapter(URL)
    instances = [shop.create(adapter, concurrency=2, **functions) for _ in range(2)]

    def send_all(instance: DatabaseParticipant, requests: list[Request]) -> list[object]:
        replies = list(instance.run(requests))
        until(lambda: replies.extend(instance.run([])) or len(replies) == len(requests), "the retries")
        return [reply for _, reply in replies]

    def sell_ten(instance: DatabaseParticipant) -> None:
        prepares = [new_prepare() for _ in range(10)]
        assert send_all(instance, [*prepares]) == [Vote.yes()] * 10
        until(lambda: not any(send_all(instance, [Commit(each.txid) for each in prepares])), "the commits")

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(sell_ten, instances))
    assert shop.list_items() == [(1, 40)]


@needs_server
def test_requests_continue_after_the_server_has_closed_the_connection(shop: Shop) -> None:
    own_id, kill = {"postgresql": ("pg_backend_pid()", "SELECT pg_terminate_backend({}, 9000)")}.get(
        KIND, ("CONNECTION_ID()", "KILL {}")
    )
    ids = []

    def confirm(db: Any) -> None:
        ids.append(service.run(db, f"SELECT {own_id}")[0][0])
        service.increase(db, 1)

    participant = shop.create(confirm=confirm)
    for _ in range(3):
        assert shop.order(participant)
        run(shop.tables.observer, kill.format(ids[-1]))
    assert shop.list_items() == [(1, 3)]


@pytest.mark.skipif(KIND == "sqlite" or VARIANT in ("pool", "pooler"), reason="it needs a direct connection")
def test_unreachable_database_is_an_outage_with_the_error_of_the_driver(shop: Shop) -> None:
    # The asynchronous drivers have their own words for a refused connection.
    text = "refused|Connect call failed|Can't connect to MySQL" if ORM == "async" else "refused"
    with pytest.raises(StorageError, match=text) as raised:
        shop.create(service.make_adapter(URL.replace(f":{urlsplit(URL).port}/", f":{CLOSED_PORT}/")))
    assert is_outage(raised.value)


@pytest.mark.skipif(KIND not in ("mariadb", "mysql"), reason="only there DDL commits")
def test_write_after_ddl_in_confirm_is_stored_once(shop: Shop) -> None:
    def confirm(db: Any) -> None:
        service.run(db, "CREATE TABLE IF NOT EXISTS items (id INTEGER)")
        service.run(db, "UPDATE items SET amount = amount + 1")

    assert shop.order(shop.create(confirm=confirm))
    assert shop.list_items() == [(1, 1)]


def test_class_can_change_between_url_and_orm_while_a_branch_is_prepared(shop: Shop) -> None:
    def increase_in_sql(connection: Any) -> None:
        run(connection, "UPDATE items SET amount = amount + 1")

    with_url = shop.create(URL, confirm=increase_in_sql)
    with_orm = shop.create(confirm=lambda db: service.increase(db, 1))
    for first, second in (with_url, with_orm), (with_orm, with_url):
        prepare = new_prepare()
        assert shop.send(first, prepare) == Vote.yes()
        assert [shop.send(each, Commit(prepare.txid)) for each in (second, first)] == [None, None]
    assert shop.list_items() == [(1, 2)]


def test_idle_participant_holds_no_transaction(shop: Shop) -> None:
    participant = shop.create(reserve=lambda db: (participant.identity(), service.increase(db, 1)))
    assert shop.order(participant)
    for step in lambda: None, lambda: shop._thread.submit(participant.prepared).result():
        step()
        for table in "items", "raftcoord_branches":  # any open transaction that has used them would block this
            run(shop.tables.observer, f"ALTER TABLE {table} RENAME TO renamed")
            run(shop.tables.observer, f"ALTER TABLE renamed RENAME TO {table}")


# -- Django


@only_django
def test_hooks_run_after_the_real_commit_and_never_after_a_refusal(shop: Shop) -> None:
    seen = []

    def reserve(db: Any) -> None:
        service.increase(db, 1)
        service.after_commit(db, lambda: seen.append(shop.list_items()))
        service.after_commit(db, lambda: 1 / 0)  # it cannot change the vote
        if seen:
            raise VoteNo("sold out")

    participant = shop.create(reserve=reserve)
    assert [shop.order(participant) for _ in range(2)] == [True, False]
    assert seen == [[(1, 1)]]


@only_django
def test_hook_can_commit_its_own_transaction(shop: Shop) -> None:
    seen = []

    def hook(db: Any) -> None:
        with service.savepoint(db):
            service.add(db, 2)
        seen.append(shop.list_items())

    assert shop.order(shop.create(reserve=lambda db: service.after_commit(db, lambda: hook(db))))
    assert seen == [[(1, 0), (2, 0)]]


@only_django
def test_hook_can_close_the_connection(shop: Shop) -> None:
    from django.db import close_old_connections

    def change(db: Any) -> None:
        service.increase(db, 1)
        service.after_commit(db, close_old_connections)

    participant = shop.create(reserve=change, confirm=change)
    assert all(shop.order(participant) for _ in range(6))  # more than the pool's size
    assert shop.list_items() == [(1, 12)]


@only_django
@needs_server
def test_broken_connection_of_another_alias_is_replaced(shop: Shop) -> None:
    from django.db import connections

    def read_replica(db: Any) -> None:
        service.run(connections["replica"], "SELECT 1")
        connections["replica"].connection.close()

    service.make_adapter(URL, "replica")
    assert shop.order(shop.create(reserve=read_replica, confirm=read_replica))


@only_django
@needs_server
def test_persistent_alias_survives_a_failure_of_the_participants_connection(shop: Shop) -> None:
    from django.db import connections

    drivers = []

    def reserve(db: Any) -> None:
        service.run(connections["persistent"], "SELECT 1")
        drivers.append(connections["persistent"].connection)
        if len(drivers) == 2:
            db.connection.close()
            service.run(db, "SELECT 1")

    service.make_adapter(URL, "persistent")
    connections.settings["persistent"]["CONN_MAX_AGE"] = None
    participant = shop.create(reserve=reserve)
    for _ in range(3):
        shop.order(participant)
    assert all(each is drivers[0] for each in drivers)


@only_django
def test_function_that_marks_its_transaction_for_rollback_is_refused(shop: Shop) -> None:
    from django.db import transaction

    assert not shop.order(shop.create(reserve=lambda db: (change_and_add(db), transaction.set_rollback(True))))
    assert shop.list_items() == [(1, 0)]


@only_django
def test_call_inside_atomic_is_refused_and_leaves_the_block_intact(shop: Shop) -> None:
    adapter = service.make_adapter(URL)
    with service.plain_transaction() as db:
        participant = shop.create(adapter)
        with pytest.raises(LocalProtocolError, match="TransactionTestCase"):
            participant.prepare(TxId.new(), 1)
        service.increase(db, 1)
    assert shop.list_items() == [(1, 1)]


@only_django
def test_closed_participants_return_their_connections(shop: Shop) -> None:
    adapter = service.make_adapter(URL)
    for _ in range(6):  # more than the pool's size
        with closing(shop.create(adapter)) as participant:
            thread = threading.Thread(target=participant.identity)
            thread.start()
            thread.join()
    assert shop.order(shop.create(adapter))


# -- SQLAlchemy


@only_sqlalchemy
@pytest.mark.parametrize("refuses", [False, True])
def test_commit_and_rollback_of_existing_code_stay_inside_the_request(shop: Shop, refuses: bool) -> None:
    def reserve(session: Any) -> None:
        with session.begin():
            service.add(session, 2)
        service.add(session, 3)
        session.rollback()
        service.increase(session, 1)
        session.commit()
        session.close()
        assert shop.list_items() == [(1, 0)]
        if refuses:
            raise VoteNo("sold out")

    assert shop.order(shop.create(reserve=reserve)) != refuses
    assert shop.list_items() == ([(1, 0)] if refuses else [(1, 1), (2, 0)])


@only_sqlalchemy
def test_commit_listeners_of_the_engine_do_not_run_after_a_refusal(shop: Shop) -> None:
    from sqlalchemy import event

    participant = shop.create(reserve=refuse_after_a_write)
    event.listen(service.engine, "commit", lambda db: db.exec_driver_sql("UPDATE items SET amount = 7"))
    assert shop.send(participant, new_prepare()) == Vote.no("sold out")
    assert shop.list_items() == [(1, 0)]


@only_sqlalchemy
def test_commit_listener_of_the_engine_can_write(shop: Shop) -> None:
    from sqlalchemy import event

    participant = shop.create()
    event.listen(service.engine, "commit", lambda db: db.exec_driver_sql("UPDATE items SET amount = amount + 1"))
    assert shop.order(participant)
    assert shop.list_items() == [(1, 2)]


@only_sqlalchemy
@pytest.mark.skipif(KIND not in ("mariadb", "mysql"), reason="the others commit before the listeners")
def test_commit_listener_of_the_connection_runs_before_the_commit(shop: Shop) -> None:
    from sqlalchemy import event

    seen = []

    def reserve(session: Any) -> None:
        service.increase(session, 1)
        event.listen(session.connection(), "commit", lambda _: seen.append(shop.list_items()))

    assert shop.order(shop.create(reserve=reserve))
    assert (seen, shop.list_items()) == ([[(1, 0)]], [(1, 1)])


@only_sqlalchemy
@pytest.mark.skipif(KIND != "postgresql", reason="the others continue after a failed statement")
def test_session_does_not_commit_after_a_caught_error(shop: Shop) -> None:
    from sqlalchemy import event

    events = []

    def reserve(session: Any) -> None:
        events.append("reserve")
        event.listen(session, "after_commit", lambda _: events.append("after_commit"))
        service.add(session, 2)
        with suppress(service.violation):
            service.run(session, "INSERT INTO items VALUES (1, 0)")

    assert not shop.order(shop.create(reserve=reserve))
    assert (events, shop.list_items()) == (["reserve"], [(1, 0)])


@only_sqlalchemy
def test_participant_connects_while_the_pool_is_full(shop: Shop) -> None:
    adapter = service.make_adapter(URL)
    with ExitStack() as requests:
        for _ in range(15):  # SQLAlchemy's default limit
            connection = service.stack.run(service.engine.connect)
            requests.callback(service.stack.run, connection.close)
        assert shop.order(shop.create(adapter))


@only_sqlalchemy
def test_engine_listeners_run_in_each_request_and_its_pool_stays_free(shop: Shop) -> None:
    from sqlalchemy import event

    participant = shop.create()
    begun = []
    service.engine.update_execution_options(raftcoord_connect_early=True)
    event.listen(service.engine, "begin", lambda db: begun.extend(db.exec_driver_sql("SELECT 1")))
    assert shop.order(participant)
    assert (len(begun), service.engine.pool.checkedout()) == (2, 0)


# -- a SQLite file that is replaced


def replace_with_copy(file: Path) -> None:
    """Restore a current backup. The old -wal file goes too, because SQLite would apply it to the new file."""
    backup = file.with_name("backup.db")
    with closing(sqlite3.connect(file)) as source, closing(sqlite3.connect(backup)) as target:
        source.backup(target)
    for suffix in ("-wal", "-shm"):
        Path(f"{file}{suffix}").unlink(missing_ok=True)
    backup.replace(file)


@pytest.mark.skipif(KIND != "sqlite", reason="it concerns SQLite")
@pytest.mark.parametrize("journal_mode", ["WAL", "DELETE"])
@pytest.mark.parametrize("moment", ["before the request", "during the function"])
def test_commit_reaches_replaced_file(shop: Shop, tmp_path: Path, journal_mode: str, moment: str) -> None:
    file = tmp_path / "stock.db"
    with closing(sqlite3.connect(file)) as db:
        db.executescript(f"PRAGMA journal_mode = {journal_mode}; CREATE TABLE items (id INTEGER, amount INTEGER)")
    pending = [file] if moment == "during the function" else []

    def confirm(db: Any) -> None:
        if pending:
            replace_with_copy(pending.pop())
        service.add(db, 2)

    try:
        participant = shop.create(service.make_adapter(f"sqlite:///{file}"), confirm=confirm)
        prepare = new_prepare()
        assert shop.send(participant, prepare) == Vote.yes()
        if not pending:
            replace_with_copy(file)
        assert any(shop.send(participant, Commit(prepare.txid)) is None for _ in range(3))
        assert rows(f"sqlite:///{file}", "SELECT id FROM items") == [(2,)]
    finally:
        service.make_adapter(URL)  # the other tests share the service


# -- the conformance checks


class TestConformance(ParticipantConformance):
    importable = "tests.participants.sql.orm.services:make"

    def make(self, directory: Path) -> services.Items:
        return services.make(directory)

    def good_payload(self, number: int) -> Any:
        return {"item": number + 1}

    def bad_payload(self) -> Any:
        return {}

    def observe(self, participant: Any) -> object:
        return rows(participant.url, "SELECT id FROM items WHERE amount = 1 ORDER BY id")
