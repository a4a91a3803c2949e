"""A function cannot commit or roll back through its connection. On SQLite, ``with connection:`` is a savepoint."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from raftcoord.errors import AbortCause
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Commit, ParticipantFailed
from raftcoord.types import TxId, Vote
from tests.judges.participants.generated.actions import Database, run
from tests.participants.sql import test_caught_conflicts
from tests.participants.sql.orm.generated import OrmDatabase
from tests.participants.sql.orm.services import create_service
from tests.participants.sql.test_caught_conflicts import MARIADB, POSTGRESQL, on
from tests.participants.sql.test_caught_errors import count_sales, create, new_prepare, send, write
from tests.support.new_process import NewProcess

database = test_caught_conflicts.database
Function = Callable[[Any], object]

SCRIPT = "INSERT INTO effects VALUES (1, 'script');"
SQLITE_ENDINGS: dict[str, Function] = {
    "commit": lambda db: db.commit(),
    "rollback": lambda db: db.rollback(),
    "COMMIT": lambda db: db.execute("COMMIT"),
    "ROLLBACK": lambda db: db.execute("ROLLBACK"),
    "END": lambda db: db.cursor().execute("end transaction"),
    "executescript": lambda db: db.executescript(SCRIPT),
    "cursor.executescript": lambda db: db.cursor().executescript(SCRIPT),
    "isolation_level": lambda db: setattr(db, "isolation_level", None),
}


@pytest.fixture
def file(tmp_path: Path) -> Iterator[Database]:
    with closing(Database("sqlite", f"sqlite:///{tmp_path}/shop.db?mode=rwc")) as made:
        yield made


def check_refusal(database: Database, ending: Function) -> None:
    """Check that ``ending`` fails reserve and confirm although they catch its error, and that a correct retry works."""
    endings: list[Function] = []

    def function(connection: Any) -> None:
        write(connection)
        if endings:
            with suppress(Exception):
                endings.pop()(connection)
        write(connection)

    with create(database, reserve=function, confirm=function) as shop:
        prepare = new_prepare()
        assert send(shop, prepare) == Vote.yes()  # raftcoord's own statements are cached by now
        endings.append(ending)
        vote = shop.prepare(TxId.new(), 1)
        assert (vote.cause, "Remove commit()" in vote.reason) == (AbortCause.PARTICIPANT_FAILED, True), vote
        endings.append(ending)
        failure = send(shop, Commit(prepare.txid))
        assert "Remove commit()" in str(failure)
        assert (count_sales(database), set(shop.prepared())) == (2, {prepare.txid})
        assert send(shop, Commit(prepare.txid)) is None
    assert count_sales(database) == 4


@pytest.mark.parametrize("ending", SQLITE_ENDINGS)
def test_sqlite_refuses_to_end_the_transaction(file: Database, ending: str) -> None:
    check_refusal(file, SQLITE_ENDINGS[ending])


@on(*POSTGRESQL, *MARIADB)
@pytest.mark.parametrize("ending", ["commit", "rollback"])
def test_server_driver_refuses_to_end_the_transaction(database: Database, ending: str) -> None:
    check_refusal(database, SQLITE_ENDINGS[ending])


@on(MARIADB[0], "mysql/pymysql/url")
def test_begin_is_refused_because_it_would_commit(database: Database) -> None:
    check_refusal(database, lambda db: db.begin())


@on(*MARIADB, "mysql/pymysql/url")
def test_write_after_start_transaction_is_stored_with_the_committed_branch(database: Database) -> None:
    """START TRANSACTION has committed the branch's mark, so a refusal of ``commit`` would leave half of the work."""

    def confirm(connection: Any) -> None:
        run(connection, "START TRANSACTION")
        write(connection)
        connection.commit()

    with create(database, confirm=confirm) as shop:
        prepare = new_prepare()
        assert send(shop, prepare) == Vote.yes()
        assert [send(shop, Commit(prepare.txid)) for _ in range(2)] == [None, None]
    assert count_sales(database) == 1


@on(*POSTGRESQL[:2])
def test_with_connection_is_refused_in_postgresql(database: Database) -> None:
    def use_block(connection: Any) -> None:
        with connection:
            write(connection)

    check_refusal(database, use_block)


@on(POSTGRESQL[0])
def test_psycopg_transaction_is_a_savepoint(database: Database) -> None:
    def reserve(connection: Any) -> None:
        with connection.transaction():
            write(connection)
        with suppress(OSError), connection.transaction():
            write(connection)
            raise OSError("failed")
        assert count_sales(database) == 0

    with create(database, reserve=reserve) as shop:
        assert send(shop, new_prepare()) == Vote.yes()
    assert count_sales(database) == 1


@pytest.mark.parametrize("refuses", [False, True])
def test_with_connection_is_a_savepoint_in_sqlite(file: Database, refuses: bool) -> None:
    def reserve(connection: Any) -> None:
        with connection as same:
            same.execute("INSERT INTO effects VALUES (1, 'outer')")
            with suppress(sqlite3.IntegrityError), connection:
                with connection:
                    connection.execute("INSERT INTO effects VALUES (2, 'undone')")
                connection.execute("INSERT INTO locks VALUES (0, 0)")
            with connection:
                connection.execute("INSERT INTO effects VALUES (3, 'inner')")
        if refuses:
            raise VoteNo("refused")

    with create(file, reserve=reserve) as shop:
        assert shop.prepare(TxId.new(), 1) == (Vote.no("refused") if refuses else Vote.yes())
    assert run(file.observer, "SELECT name FROM effects") == ([] if refuses else [("outer",), ("inner",)])


@pytest.mark.parametrize("later", ["block", "script"])
def test_nothing_commits_after_an_error_has_ended_the_transaction(file: Database, later: str) -> None:
    def reserve(connection: Any) -> None:
        with pytest.raises(sqlite3.IntegrityError), connection:
            connection.execute("INSERT OR ROLLBACK INTO locks VALUES (0, 0)")
        if later == "script":
            connection.executescript(SCRIPT)
        with connection:
            write(connection)

    with create(file, reserve=reserve) as shop:
        reply = send(shop, new_prepare())
    assert isinstance(reply, ParticipantFailed) or reply.cause is AbortCause.PARTICIPANT_FAILED
    assert count_sales(file) == 0


def test_configure_keeps_its_commits_factories_and_authorizer(file: Database) -> None:
    def hide_locks(action: int, table: str | None, *_: str | None) -> int:
        return sqlite3.SQLITE_DENY if (action, table) == (sqlite3.SQLITE_READ, "locks") else sqlite3.SQLITE_OK

    def configure(connection: sqlite3.Connection) -> None:
        connection.executescript(SCRIPT)
        with connection:
            connection.execute("BEGIN")
            write(connection)
        assert count_sales(file) == 2
        connection.row_factory = sqlite3.Row
        connection.set_authorizer(hide_locks)

    class Shop(DatabaseParticipant):
        def reserve(self, connection: Any, payload: Any) -> None:
            assert isinstance(connection, sqlite3.Connection)
            assert connection.execute("SELECT name FROM effects").fetchone()["name"] == "script"
            with pytest.raises(sqlite3.DatabaseError, match="prohibited"):
                connection.execute("SELECT id FROM locks")

        def confirm(self, connection: Any, payload: Any) -> None: ...

        def cancel(self, connection: Any, payload: Any) -> None: ...

    with closing(Shop("shop", file.url, configure=configure)) as shop:
        assert shop.prepare(TxId.new(), 1) == Vote.yes()


def end_through_orm(source: str) -> dict[str, Any]:
    """Return the endings of the driver's connection that were not refused, and the number of stored rows."""
    url = f"sqlite:///{Path.cwd()}/shop.db?mode=rwc"
    service = create_service(source, url, "sqlite3")

    def use_block(driver: Any) -> None:
        with driver:
            pass

    endings = {**SQLITE_ENDINGS, "with": use_block}

    class Shop(DatabaseParticipant):
        def reserve(self, connection: Any, ending: str) -> None:
            service.run(connection, "INSERT INTO effects VALUES (1, 'sale')")
            if ending:
                endings[ending](tables.get_driver(connection))

        def confirm(self, connection: Any, payload: Any) -> None: ...

        def cancel(self, connection: Any, payload: Any) -> None: ...

    with closing(OrmDatabase("sqlite", url)) as tables:
        tables.connect_through(service)
        with closing(Shop("shop", tables.target)) as shop:
            reasons = {ending: shop.prepare(TxId.new(), ending).reason for ending in ("", *endings)}
        return {"passed": [each for each in reasons if "was refused" not in reasons[each]], "rows": count_sales(tables)}


@pytest.mark.parametrize("source", ["django", "sqlalchemy"])
def test_sqlite_connection_of_an_orm_refuses_too(in_new_process: NewProcess, source: str) -> None:
    assert in_new_process(end_through_orm, source) == {"passed": [""], "rows": 1}
