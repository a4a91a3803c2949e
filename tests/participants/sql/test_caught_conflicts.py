"""A function is retried after raftcoord's lock timeout or a rollback by the server, whatever it does with the error."""

from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from typing import Any

import pytest

import raftcoord
from raftcoord.participants.database import VoteNo
from raftcoord.types import TxId, Vote
from tests.databases.banks import new_database
from tests.databases.connections import the_only
from tests.judges.participants.generated.actions import Database, run
from tests.judges.participants.generated.drivers import ROWS
from tests.judges.participants.generated.one_row import connect
from tests.participants.sql.test_caught_errors import count_sales, create, write

LOCKED = "UPDATE locks SET changes = 7 WHERE id = 2"
POSTGRESQL = [f"postgresql/{driver}/url" for driver in ("psycopg", "psycopg2", "pg8000")]
MARIADB = [f"mariadb/{driver}/url" for driver in ("pymysql", "mysql-connector-pure", "mysqlclient", "mariadb")]
OTHERS = ["mysql/pymysql/url", "mariadb/mysql-connector/connect_with", "postgresql/psycopg2/connect_with"]

Function = Callable[[Any], object]


@pytest.fixture
def database(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Database]:
    row = ROWS[request.param]
    if missing := row.find_missing():
        pytest.skip(f"NOT TESTED: {missing}")
    url = request.getfixturevalue(row.database).create_database(new_database())
    with closing(Database(row.database, url)) as made:
        if row.source == "url":
            the_only(row.driver.module.partition(".")[0], monkeypatch)
        else:
            monkeypatch.setattr("raftcoord.databases.logins._declared", {})
            raftcoord.connect_with(url, lambda: connect(row.driver, url))
        yield made


def on(*rows: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("database", rows, indirect=True)


def catch_in_savepoint(database: Database, connection: Any, function: Function) -> None:
    """Call ``function`` while a rival has locked its row, and catch the error."""
    run(connection, "SAVEPOINT own")
    with database.rival_transaction(), pytest.raises(Exception, match=r"(?i)lock"):
        function(connection)
    run(connection, "ROLLBACK TO SAVEPOINT own")


def count_calls(database: Database, first_call: Function, name: str = "reserve") -> int:
    """Serve a transaction, in which only the first call of ``name`` runs ``first_call``."""
    calls = []

    def function(connection: Any) -> None:
        calls.append(name)
        write(connection)
        if len(calls) == 1:
            first_call(connection)

    with create(database, **{name: function}) as shop:
        txid = TxId.new()
        assert shop.prepare(txid, 1) == Vote.yes()
        shop.commit(txid)
    assert count_sales(database) == 1
    return len(calls)


@on(*POSTGRESQL, *MARIADB, *OTHERS)
def test_caught_lock_timeout_is_retried(database: Database) -> None:
    assert count_calls(database, lambda db: catch_in_savepoint(database, db, lambda _: run(db, LOCKED)), "confirm") == 2


@on(POSTGRESQL[0])
@pytest.mark.parametrize("replacement", [VoteNo("busy"), ValueError("busy"), None], ids=repr)
def test_replaced_lock_timeout_is_retried(database: Database, replacement: Exception | None) -> None:
    def replace(connection: Any) -> None:
        with database.rival_transaction(), suppress(connection.OperationalError):
            run(connection, LOCKED)
        if replacement is not None:
            raise replacement

    assert count_calls(database, replace) == 2


def use_pipeline(connection: Any) -> None:
    with connection.pipeline():
        connection.execute(LOCKED)
        connection.execute("SELECT 1")


def use_copy(connection: Any) -> None:
    with connection.cursor().copy("COPY locks FROM STDIN") as copy:
        copy.write_row((2, 0))


def use_server_cursor(connection: Any) -> None:
    cursor = connection.cursor("named")
    cursor.execute("SELECT id FROM locks ORDER BY id FOR UPDATE")
    list(cursor)


def use_stream(connection: Any) -> None:
    list(connection.cursor().stream("SELECT id FROM locks ORDER BY id FOR UPDATE"))


def use_executemany(connection: Any) -> None:
    connection.cursor().executemany("UPDATE locks SET changes = 7 WHERE id = %s", [(1,), (2,)])


def use_cursor_factory(connection: Any) -> None:
    from psycopg2.extras import RealDictCursor

    connection.cursor(cursor_factory=RealDictCursor).execute(LOCKED)


def use_unbuffered_cursor(connection: Any) -> None:
    from pymysql.cursors import SSCursor

    cursor = connection.cursor(SSCursor)
    cursor.execute("SELECT id, REPEAT('x', 100000) FROM locks ORDER BY id FOR UPDATE")
    list(cursor)


@pytest.mark.filterwarnings("ignore:.*was deleted while still open")
@pytest.mark.parametrize(
    ("database", "way"),
    [
        *[(POSTGRESQL[0], way) for way in (use_pipeline, use_copy, use_server_cursor, use_stream, use_executemany)],
        *[(POSTGRESQL[1], way) for way in (use_executemany, use_cursor_factory)],
        (POSTGRESQL[2], use_executemany),
        (MARIADB[0], use_unbuffered_cursor),
    ],
    indirect=["database"],
)
def test_lock_timeout_is_detected_in_each_kind_of_call(database: Database, way: Function) -> None:
    assert count_calls(database, lambda db: catch_in_savepoint(database, db, way)) == 2


@on(*POSTGRESQL, *MARIADB, *OTHERS)
def test_nowait_in_a_slow_function_can_be_caught(database: Database) -> None:
    def skip_locked_row(connection: Any) -> None:
        if database.kind == "postgresql":
            sql = "SELECT id FROM locks WHERE id = 2 AND pg_sleep(0.3) IS NOT NULL FOR UPDATE NOWAIT"
        else:
            run(connection, "DO SLEEP(1)")
            sql = "SELECT id FROM locks WHERE id = 2 FOR UPDATE NOWAIT"
        catch_in_savepoint(database, connection, lambda _: run(connection, sql))

    assert count_calls(database, skip_locked_row) == 1


@on(*POSTGRESQL, OTHERS[2])
def test_own_shorter_timeout_in_a_slow_function_can_be_caught(database: Database) -> None:
    def skip_locked_row(connection: Any) -> None:
        run(connection, "SET LOCAL lock_timeout = 1")
        run(connection, "SELECT pg_sleep(0.3)")
        catch_in_savepoint(database, connection, lambda _: run(connection, LOCKED))

    assert count_calls(database, skip_locked_row) == 1


@on(POSTGRESQL[0])
def test_deadlock_around_a_savepoint_can_be_caught(database: Database) -> None:
    def skip_deadlock(connection: Any) -> None:
        with pytest.raises(Exception, match="deadlock"), connection.transaction():
            database.cause_deadlock(connection)

    assert count_calls(database, skip_deadlock) == 1


@on(*MARIADB, *OTHERS[:2])
@pytest.mark.parametrize("is_hidden", [False, True], ids=["caught", "hidden by a savepoint's error"])
def test_deadlock_that_has_ended_the_transaction_is_retried(database: Database, is_hidden: bool) -> None:
    def meet_deadlock(connection: Any) -> None:
        run(connection, "SAVEPOINT own")
        with pytest.raises(Exception, match="Deadlock"):
            database.cause_deadlock(connection)
        write(connection)
        if is_hidden:
            run(connection, "ROLLBACK TO SAVEPOINT own")

    assert count_calls(database, meet_deadlock) == 2
