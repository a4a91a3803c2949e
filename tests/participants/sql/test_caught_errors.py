"""Functions that continue after their transaction has ended, in the cases that the generated programs lack."""

import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pymysql
import pytest
import wrapt

import raftcoord
from raftcoord._internal.env import wall_ms
from raftcoord.databases import error_hooks
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Abort, Commit, ParticipantFailed, Prepare, Request
from raftcoord.types import TxId, Vote
from tests.databases.banks import new_database
from tests.judges.participants.generated.actions import Call, Database, run
from tests.judges.participants.generated.drivers import ROWS
from tests.judges.participants.generated.one_row import connect
from tests.judges.participants.generated.programs import Action

Function = Callable[[Any], object]


@pytest.fixture(params=["sqlite", "mariadb", "mysql"])
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Database]:
    if request.param == "sqlite":
        url = f"sqlite:///{tmp_path}/shop.db?mode=rwc"
    else:
        url = request.getfixturevalue(request.param).create_database(new_database())
    with closing(Database(request.param, url)) as made:
        yield made


def create(database: Database, *, locks_rows: bool = False, **functions: Function) -> Any:
    def as_method(function: Function) -> Callable[..., object]:
        return lambda self, connection, payload: function(connection)

    methods = {name: as_method(functions.get(name, lambda _: None)) for name in ("reserve", "confirm", "cancel")}
    return closing(type("Shop", (DatabaseParticipant,), {**methods, "locks_rows": locks_rows})("shop", database.url))


def connect_with_driver(database: Database, driver: str, monkeypatch: pytest.MonkeyPatch) -> None:
    row = ROWS[f"{database.kind}/{driver}/connect_with"]
    if missing := row.find_missing():
        pytest.skip(f"NOT TESTED: {missing}")
    monkeypatch.setattr("raftcoord.databases.logins._declared", {})
    raftcoord.connect_with(database.url, lambda: connect(row.driver, database.url))


def write(connection: Any) -> None:
    run(connection, "INSERT INTO effects VALUES (1, 'sale')")


def count_sales(database: Database) -> int:
    return run(database.observer, "SELECT count(*) FROM effects")[0][0]


def send(participant: DatabaseParticipant, request: Request) -> object:
    ((_, reply),) = participant.run([request])
    return reply


def is_postponed(participant: DatabaseParticipant) -> bool:
    """Send a new prepare, and return whether it waits for a retry."""
    return not participant.run([new_prepare()])


def new_prepare() -> Prepare:
    return Prepare(TxId.new(), 1, wall_ms() + 60_000)


@pytest.mark.parametrize("function", ["reserve", "confirm", "cancel"])
def test_row_of_another_instance_is_not_mistaken_for_a_commit(
    database: Database, function: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After the rollback, another instance serves the same request in the same millisecond."""
    prepare = new_prepare()
    request = {"reserve": prepare, "confirm": Commit(prepare.txid), "cancel": Abort(prepare.txid)}[function]
    now_ms = wall_ms()
    monkeypatch.setattr("raftcoord.participants.sql.requests.clock_ms", lambda: now_ms)

    replies = []

    def repeat_after_deadlock(connection: Any) -> None:
        database.perform(connection, (Action.DEADLOCK,), Call(1, function, has_faults=True))
        replies.append(send(other, request))
        write(connection)

    with (
        create(database, locks_rows=True, **{function: repeat_after_deadlock}) as shop,
        create(database, locks_rows=True, **{function: write}) as other,
    ):
        if request is not prepare:
            send(shop, prepare)
        shop.run([request])
    assert replies in ([None], [Vote.yes()])
    assert count_sales(database) == 1


@pytest.mark.parametrize("database", ["mariadb", "mysql"], indirect=True)
@pytest.mark.parametrize("function", ["reserve", "confirm"])
def test_writes_after_a_commit_are_stored(database: Database, function: str) -> None:
    def commit_and_write(connection: Any) -> object:
        run(connection, "COMMIT")
        write(connection)
        return {"seat": 1} if function == "reserve" else None

    with create(database, **{function: commit_and_write}) as shop:
        prepare = new_prepare()
        assert send(shop, prepare) == send(shop, prepare) == Vote.yes({"seat": 1} if function == "reserve" else None)
        assert [send(shop, Commit(prepare.txid)) for _ in range(2)] == [None, None]
        assert not shop.prepared()
    assert count_sales(database) == 1


@pytest.mark.parametrize("database", ["mariadb", "mysql"], indirect=True)
def test_commit_after_a_caught_deadlock_stores_nothing(database: Database) -> None:
    """The retry would store the same write again."""

    def reserve(connection: Any) -> None:
        database.perform(connection, (Action.DEADLOCK,), Call(1, "reserve", has_faults=True))
        write(connection)
        run(connection, "CREATE TABLE IF NOT EXISTS effects (request INT)")

    with create(database, reserve=reserve) as shop:
        assert is_postponed(shop)
    assert count_sales(database) == 0


@pytest.mark.parametrize("database", ["mariadb", "mysql"], indirect=True)
def test_function_may_leave_another_database_selected(database: Database) -> None:
    def write_and_leave(connection: Any) -> None:
        write(connection)
        run(connection, "USE information_schema")

    with create(database, reserve=write_and_leave, confirm=write_and_leave) as shop:
        txid = TxId.new()
        assert shop.prepare(txid, 1) == Vote.yes()
        shop.commit(txid)
    assert count_sales(database) == 2


@pytest.mark.parametrize("database", ["mariadb", "mysql"], indirect=True)
@pytest.mark.parametrize("driver", ["pymysql", "mysql.connector", "MySQLdb", "mariadb"])
@pytest.mark.parametrize("runs_ddl", [False, True], ids=["rolled back", "after DDL"])
def test_writes_around_a_caught_deadlock_are_not_stored_twice(
    database: Database, driver: str, runs_ddl: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip(driver, reason=f"NOT TESTED: the driver {driver}, which is not installed")
    for other in {"pymysql", "mysql.connector", "MySQLdb", "mariadb"} - {driver}:
        monkeypatch.setitem(sys.modules, other, None)
    calls = []

    def confirm(connection: Any) -> None:
        calls.append(type(connection).__module__)
        if runs_ddl:
            run(connection, "CREATE TABLE IF NOT EXISTS effects (request INT)")
        write(connection)
        if len(calls) == 1:
            with database.expect_deadlock_in_one_statement():
                run(connection, "UPDATE locks SET changes = 1 WHERE id IN (1, 2)")
        write(connection)

    with create(database, confirm=confirm) as shop:
        prepare = new_prepare()
        for request in prepare, Commit(prepare.txid), Commit(prepare.txid):
            send(shop, request)
    assert calls[0].startswith(driver)
    # After DDL, the function cannot be repeated. The deadlock then undoes its first write, as in plain code.
    assert (count_sales(database), len(calls)) == ((1, 1) if runs_ddl else (2, 2))


@pytest.mark.parametrize("database", ["mariadb"], indirect=True)
def test_deadlock_that_mysqlclient_raises_from_close_is_detected(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("MySQLdb", reason="NOT TESTED: the driver MySQLdb, which is not installed")
    monkeypatch.setitem(sys.modules, "pymysql", None)
    run(
        database.observer,
        "CREATE PROCEDURE take() BEGIN SELECT 1; UPDATE locks SET changes = 1 WHERE id IN (1, 2); END",
    )

    def reserve(connection: Any) -> None:
        with database.expect_deadlock_in_one_statement(), connection.cursor() as cursor:
            cursor.execute("CALL take()")
        write(connection)

    with create(database, reserve=reserve) as shop:
        assert is_postponed(shop)
    assert count_sales(database) == 0


@pytest.mark.parametrize("database", ["mariadb", "mysql"], indirect=True)
@pytest.mark.parametrize("driver", ["mysql-connector", "mysql-connector-pure"])
@pytest.mark.parametrize("way", ["prepared statement", "callproc", "later result"])
def test_deadlock_is_detected_in_each_call_of_mysql_connector(
    database: Database, driver: str, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect_with_driver(database, driver, monkeypatch)
    update = "UPDATE locks SET changes = 1 WHERE id IN (1, 2)"
    run(database.observer, f"CREATE PROCEDURE take() BEGIN SELECT 1; {update}; END")
    caught = []

    def reserve(connection: Any) -> None:
        cursor = connection.cursor(prepared=way == "prepared statement")
        with database.expect_deadlock_in_one_statement():
            if way == "prepared statement":
                cursor.execute(update)
            elif way == "callproc":
                cursor.callproc("take")
            else:
                cursor.execute("CALL take()")
                cursor.fetchall()
                cursor.nextset()
        caught.append(True)
        write(connection)

    with create(database, reserve=reserve) as shop:
        assert is_postponed(shop)
    assert caught
    assert count_sales(database) == 0


@pytest.mark.parametrize("database", ["mariadb", "mysql"], indirect=True)
def test_function_continues_after_a_violation_in_a_prepared_statement(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect_with_driver(database, "mysql-connector", monkeypatch)

    def reserve(connection: Any) -> None:
        write(connection)
        cursor = connection.cursor(prepared=True)
        with pytest.raises(Exception, match="Duplicate"):
            cursor.execute("INSERT INTO locks VALUES (%s, 0)", [0])
        cursor.execute("INSERT INTO locks VALUES (%s, 0)", [-1])
        write(connection)

    with create(database, reserve=reserve) as shop:
        assert send(shop, new_prepare()) == Vote.yes()
    assert count_sales(database) == 2


@pytest.mark.parametrize("database", ["mariadb"], indirect=True)
@pytest.mark.parametrize("driver", ["pymysql", "mariadb", "mysql-connector", "mysql-connector-pure"])
def test_write_after_a_deadlock_and_a_reconnect_is_rolled_back(
    database: Database, driver: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The mariadb driver refuses to reconnect inside a transaction, so the deadlock comes first."""
    connect_with_driver(database, driver, monkeypatch)

    def reserve(connection: Any) -> None:
        actions = (Action.DEADLOCK, Action.ENDING_ERROR, Action.WRITE)
        database.perform(connection, actions, Call(1, "reserve", has_faults=True))

    with create(database, reserve=reserve) as shop:
        assert is_postponed(shop)
    assert count_sales(database) == 0


@pytest.mark.parametrize(
    ("database", "engine"), [("mariadb", "InnoDB"), ("mariadb", "Aria"), ("mysql", "InnoDB")], indirect=["database"]
)
def test_caught_lock_timeout_leaves_the_session_as_it_was(database: Database, engine: str) -> None:
    """raftcoord's own table is not visible in the selected database, and a query would clear the list of errors."""
    errors = []

    def reserve(connection: Any) -> None:
        run(connection, "SELECT * FROM prices")
        [(home,)] = run(connection, "SELECT DATABASE()")
        run(connection, "USE information_schema")
        with suppress(pymysql.OperationalError):
            run(connection, f"SELECT * FROM {home}.locks WHERE id = 1 FOR UPDATE NOWAIT")
        errors.extend(run(connection, "SHOW ERRORS"))
        run(connection, f"USE {home}")
        write(connection)

    with create(database, reserve=reserve) as shop:
        run(database.observer, f"CREATE TABLE prices (cents INT) ENGINE = {engine}")
        run(database.observer, "BEGIN")
        run(database.observer, "SELECT * FROM locks WHERE id = 1 FOR UPDATE")
        send(shop, new_prepare())
        run(database.observer, "ROLLBACK")
    assert count_sales(database) == 1
    assert errors


@pytest.mark.parametrize("database", ["mariadb"], indirect=True)
def test_cursors_of_a_traced_connection_are_watched(database: Database) -> None:
    """OpenTelemetry returns such a proxy from ``connect``."""

    class Traced(wrapt.ObjectProxy):
        def cursor(self) -> Any:
            return self.__wrapped__.cursor()

    connection = Traced(database.observer)
    errors: list[Exception] = []
    with (
        error_hooks.watch_cursors(connection, errors.append, lambda: None),
        pytest.raises(pymysql.ProgrammingError) as raised,
    ):
        connection.cursor().execute("SELECT * FROM missing")
    assert errors == [raised.value]


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_traced_sqlite_connection_can_vote(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    connect_plainly = sqlite3.connect
    monkeypatch.setattr(sqlite3, "connect", lambda *args, **kwargs: wrapt.ObjectProxy(connect_plainly(*args, **kwargs)))
    with create(database, reserve=write) as shop:
        send(shop, new_prepare())
    assert count_sales(database) == 1


def test_function_can_read_its_participant_without_committing(database: Database) -> None:
    def confirm(connection: Any) -> None:
        write(connection)
        shop.identity()
        raise OSError("failed")

    with create(database, confirm=confirm) as shop:
        prepare = new_prepare()
        send(shop, prepare)
        assert isinstance(send(shop, Commit(prepare.txid)), ParticipantFailed)
        assert prepare.txid in shop.prepared()
    assert count_sales(database) == 0


def test_statements_between_requests_commit_and_keep_no_lock(database: Database) -> None:
    with create(database) as shop:
        send(shop, new_prepare())
        shop.join("0123456789abcdef")
        assert run(database.observer, "SELECT cluster FROM raftcoord_participants") == [("0123456789abcdef",)]
        send(shop, new_prepare())
        shop.prepared()
        if database.kind != "sqlite":
            run(database.observer, "SET SESSION lock_wait_timeout = 5")
        run(database.observer, "DROP TABLE raftcoord_branches")


def test_unread_cursor_of_a_failed_function_keeps_no_lock(database: Database) -> None:
    cursors = []

    def confirm(connection: Any) -> None:
        cursors.append(connection.cursor())
        cursors[-1].execute("SELECT id FROM locks")
        raise OSError("failed")

    with create(database, confirm=confirm) as shop:
        prepare = new_prepare()
        send(shop, prepare)
        with suppress(OSError):
            shop.commit(prepare.txid)
        assert send(shop, new_prepare()) == Vote.yes()
