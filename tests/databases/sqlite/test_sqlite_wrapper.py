"""The connection that a SQLite branch hands to the application answers as the plain connection does."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from typing import Any

import pytest

from raftcoord import Aborted, AsyncClient, Client, LocalProtocolError, Transaction
from raftcoord.config import Config
from tests.databases.banks import SqliteBank
from tests.steps import provider
from tests.steps.provider import charge, confirm

COUNTERS = "SELECT last_insert_rowid(), changes()"
BOTH_COMMITS = pytest.mark.parametrize("is_two_phase", [False, True])
EXTRAS: dict[str, Callable[[Transaction], object]] = {
    "step": lambda tx: tx.step(charge, "visa", 500),
    "task": lambda tx: tx.after_commit(confirm, 1),
    "message": lambda tx: tx.publish("orders", "alice", 1),
}


@pytest.fixture
def home(config: Config, other: SqliteBank, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setattr(provider, "current", provider.Provider())
    with Client.from_config(config, resources={"shop": other.url}) as made:
        yield made


@pytest.fixture
def db(other: SqliteBank) -> Iterator[sqlite3.Connection]:
    with closing(other.connect()) as made:
        made.executescript(
            "CREATE TABLE items (id INTEGER PRIMARY KEY, name TEXT UNIQUE);"
            "INSERT INTO items VALUES (1, 'a'), (2, 'b'), (3, 'c');"
        )
        yield made


def enlist(tx: Transaction, db: sqlite3.Connection, *, is_two_phase: bool = False) -> Any:
    if is_two_phase:
        assert tx.txid is not None  # reading the txid rules out a direct commit
    return tx.enlist(db, "shop")


def test_total_changes_counts_only_application_rows(home: Client, db: sqlite3.Connection) -> None:
    before = db.total_changes
    with home.transaction() as tx:
        lite = enlist(tx, db)
        lite.executemany("INSERT OR IGNORE INTO items (name) VALUES (?)", ["a", "x", "x", "y"])
        with pytest.raises(sqlite3.IntegrityError):
            lite.execute("INSERT INTO items (name) VALUES ('undone'), ('a')")
        with pytest.raises(sqlite3.IntegrityError):
            lite.execute("INSERT OR FAIL INTO items (name) VALUES ('kept'), ('a')")
        tx.publish("orders", "alice", 1)
        assert lite.total_changes == before + 3
        assert lite.execute("SELECT total_changes()").fetchone() == (before + 3,)
    assert lite.total_changes == before + 3
    assert db.execute("SELECT total_changes()").fetchone() == (db.total_changes,)
    with home.transaction() as tx:  # the replaced SQL function does not disturb the next block
        enlist(tx, db).execute("DELETE FROM items")


def test_sql_total_changes_is_refused_while_rows_are_unread(home: Client, db: sqlite3.Connection) -> None:
    with home.transaction() as tx:
        lite = enlist(tx, db)
        with closing(lite.execute("SELECT * FROM items")), pytest.raises(LocalProtocolError, match="unread rows"):
            lite.execute("SELECT total_changes()")


def test_column_named_total_changes_is_not_a_counter(home: Client, db: sqlite3.Connection) -> None:
    db.execute("ALTER TABLE items ADD total_changes")
    with home.transaction() as tx:
        lite = enlist(tx, db)
        for (number,) in lite.execute("SELECT id FROM items"):
            lite.execute("UPDATE items SET total_changes = (SELECT 7) WHERE id = ?", (number,))
    assert db.execute("SELECT sum(total_changes) FROM items").fetchone() == (21,)


@pytest.mark.parametrize("extra", EXTRAS)
def test_counters_and_open_cursor_survive(home: Client, db: sqlite3.Connection, extra: str) -> None:
    with home.transaction() as tx:
        lite = enlist(tx, db)
        assert lite.execute(COUNTERS).fetchone() == (3, 3)
        seen = []
        for (number,) in lite.execute("SELECT id - 1 FROM items ORDER BY id"):
            cursor = lite.execute("UPDATE items SET name = name WHERE id <= ?", (number,))
            EXTRAS[extra](tx)
            lite.execute("WITH one AS (SELECT 1) SELECT * FROM one").close()
            seen.append((cursor.rowcount, cursor.lastrowid, *lite.execute(COUNTERS).fetchone()))
        assert seen == [(0, 3, 3, 0), (1, 3, 3, 1), (2, 3, 3, 2)]
        EXTRAS[extra](tx)
        lite.execute("DELETE FROM items WHERE id = 1")
        assert lite.execute(COUNTERS).fetchone() == (3, 1)


def test_view_reads_application_changes(home: Client, db: sqlite3.Connection) -> None:
    db.execute("CREATE VIEW last AS SELECT changes()")
    with home.transaction() as tx:
        lite = enlist(tx, db)
        lite.execute("DELETE FROM items WHERE id > 1")
        tx.after_commit(confirm, 1)
        assert lite.execute("SELECT * FROM last").fetchone() == (2,)


@BOTH_COMMITS
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("count", [0, 2])
def test_counters_survive_end_of_block(
    home: Client, db: sqlite3.Connection, is_two_phase: bool, fails: bool, count: int
) -> None:
    with suppress(KeyError), home.transaction() as tx:
        lite = enlist(tx, db, is_two_phase=is_two_phase)
        lite.execute("INSERT INTO items VALUES (90, 'x'), (-7, 'y')")
        lite.execute("UPDATE items SET name = id WHERE id BETWEEN 1 AND ?", (count,))
        tx.publish("orders", "alice", 1)
        if fails:
            raise KeyError
    assert db.execute(COUNTERS).fetchone() == (-7, count)
    assert db.execute("SELECT * FROM raftcoord_open").fetchall() == []


def test_first_transaction_can_roll_back_savepoints_in_loop(client: Client, db: sqlite3.Connection) -> None:
    """A rollback ends all queries if the transaction has changed the schema, as creating the triggers does."""
    with client.transaction() as tx:
        lite = enlist(tx, db)
        seen = []
        for (number,) in lite.execute("SELECT id FROM items ORDER BY id"):
            with suppress(KeyError), tx.savepoint():
                lite.execute("UPDATE accounts SET amount = 0")
                raise KeyError
            seen.append(number)
    assert seen == [1, 2, 3]


def test_assignments_reach_connection_and_cursor(client: Client, db: sqlite3.Connection) -> None:
    with client.transaction() as tx:
        lite = enlist(tx, db, is_two_phase=True)
        assert lite.isolation_level == ""
        cursor = lite.cursor()
        lite.row_factory, lite.text_factory, lite.isolation_level = sqlite3.Row, bytes, "immediate"
        cursor.row_factory, cursor.arraysize = lambda _, row: row[0], 2
        assert cursor.execute("UPDATE items SET name = 'n' || id RETURNING name").fetchmany() == [b"n1", b"n2"]
        assert lite.execute("SELECT name FROM items WHERE id = 3").fetchone()["name"] == b"n3"
        with pytest.raises(LocalProtocolError, match="it would commit"):
            lite.isolation_level = None
        for wrapper in (lite, cursor):
            with pytest.raises(AttributeError):
                wrapper.rowfactory = None
    assert (db.row_factory, db.text_factory, db.isolation_level) == (sqlite3.Row, bytes, "IMMEDIATE")


async def test_aiosqlite_forwards_assignments_and_counts(config: Config, other: SqliteBank) -> None:
    aiosqlite = pytest.importorskip("aiosqlite")
    async with AsyncClient.from_config(config) as client, aiosqlite.connect(other.path) as db:
        async with client.transaction() as tx:
            await tx.enlist(db, "shop")
            db.text_factory = bytes
            assert await db.execute_fetchall("UPDATE accounts SET amount = 1 RETURNING name") == [(b"alice",)]
            assert (db.total_changes, db.isolation_level) == (1, "")
            with pytest.raises(LocalProtocolError, match="it would commit"):
                db.isolation_level = None
        assert db.text_factory is bytes


@BOTH_COMMITS
def test_deferred_foreign_key_raises_integrity_error(
    client: Client, db: sqlite3.Connection, is_two_phase: bool
) -> None:
    db.execute("PRAGMA foreign_keys = ON")
    db.execute("CREATE TABLE lines (item REFERENCES items DEFERRABLE INITIALLY DEFERRED)")
    with pytest.raises(sqlite3.IntegrityError) as raised, client.transaction() as tx:
        enlist(tx, db, is_two_phase=is_two_phase).execute("INSERT INTO lines VALUES (9)")
    assert raised.value.sqlite_errorname == "SQLITE_CONSTRAINT_FOREIGNKEY"
    assert type(raised.value.__cause__) is sqlite3.IntegrityError
    assert db.execute(COUNTERS).fetchone() == (1, 1)
    assert db.execute("SELECT * FROM lines").fetchall() == []
    assert isinstance(raised.value, Aborted)


def test_column_hidden_by_authorizer_is_not_committed_as_null(client: Client, db: sqlite3.Connection) -> None:
    def hide_names(action: int, table: str | None, column: str | None, *_: object) -> int:
        is_hidden = (action, table, column) == (sqlite3.SQLITE_READ, "items", "name")
        return sqlite3.SQLITE_IGNORE if is_hidden else sqlite3.SQLITE_OK

    with client.transaction() as tx:  # the check must not rely on a cached statement
        enlist(tx, db, is_two_phase=True).execute("INSERT INTO items VALUES (4, 'd')")
    db.set_authorizer(hide_names)
    with pytest.raises(Aborted, match="authorizer"), client.transaction() as tx:
        enlist(tx, db, is_two_phase=True).execute("INSERT INTO items VALUES (5, 'secret')")
    assert db.execute("SELECT max(id) FROM items").fetchone() == (4,)


def test_recursive_query_is_read_lazily(client: Client, db: sqlite3.Connection) -> None:
    seen: list[int] = []
    db.create_function("see", 1, seen.append)
    with client.transaction() as tx:
        sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 99) SELECT see(i) FROM n"
        enlist(tx, db).execute(sql).close()
    assert seen == [1]


def test_subclass_keeps_its_attributes_and_methods(client: Client, other: SqliteBank) -> None:
    class Shop(sqlite3.Connection):
        bonus = 0

        def reward(self) -> None:
            self.execute("UPDATE accounts SET amount = amount + ?", (self.bonus,))

    with closing(sqlite3.connect(other.path, factory=Shop)) as db:
        with client.transaction() as tx:
            lite = enlist(tx, db, is_two_phase=True)
            lite.bonus = 5
            lite.reward()
        assert (db.bonus, other.balance()) == (5, 105)


@pytest.mark.parametrize("level", ["READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_every_isolation_level_is_satisfied(home: Client, db: sqlite3.Connection, level: str) -> None:
    home.run(
        lambda tx: enlist(tx, db).execute("DELETE FROM items").rowcount,
        key="k",
        operation="order",
        isolation_level=level,
    )
    assert (db.execute("SELECT * FROM items").fetchall(), db.isolation_level) == ([], "")


def test_savepoint_keeps_error_that_ended_transaction(client: Client, db: sqlite3.Connection) -> None:
    with pytest.raises(sqlite3.IntegrityError), client.transaction() as tx, tx.savepoint():
        enlist(tx, db).execute("INSERT OR ROLLBACK INTO items VALUES (1, 'a')")


@BOTH_COMMITS
def test_block_inside_loop_over_same_connection(client: Client, db: sqlite3.Connection, is_two_phase: bool) -> None:
    """A simple query continues. One that opens a table later fails, because the block has changed pragmas."""

    def loop(query: str) -> int:
        for count, _ in enumerate(db.execute(query), 1):  # noqa: B007
            with client.transaction() as tx:
                enlist(tx, db, is_two_phase=is_two_phase).execute("UPDATE accounts SET amount = amount + 1")
        return count

    assert loop("SELECT id FROM items") == 3
    with pytest.raises(sqlite3.OperationalError) as raised:
        loop("SELECT name FROM items UNION ALL SELECT name FROM accounts")
    assert raised.value.sqlite_errorname == "SQLITE_ABORT_ROLLBACK"
