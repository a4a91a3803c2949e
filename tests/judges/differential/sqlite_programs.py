"""Programs for sqlite3 and aiosqlite. A program whose name ends with ``_error`` must raise an exception."""

import hashlib
import sqlite3
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import pytest

from raftcoord import Aborted, LocalProtocolError
from tests.databases.connections import maybe_await
from tests.judges.differential.drivers import Db, Driver, Observed, Programs

programs = Programs()
ITEMS = "SELECT id, name, amount FROM items ORDER BY id"
ADD = "INSERT INTO items (name, amount) VALUES ('chai', 40)"
ADD_MANY = "INSERT INTO items (name, amount) VALUES (?, ?)"
COUNTERS = "SELECT last_insert_rowid(), changes()"
FOREIGN_KEYS = "PRAGMA foreign_keys = ON"
AUDIT = (
    "CREATE TABLE x_audit (id INTEGER PRIMARY KEY, item, old, new)",
    "CREATE TRIGGER x_log AFTER UPDATE ON items BEGIN "
    "INSERT INTO x_audit (item, old, new) VALUES (NEW.id, OLD.amount, NEW.amount); END",
)
SEARCH = ("CREATE VIRTUAL TABLE x_search USING fts5(body)", "INSERT INTO x_search VALUES ('green tea'), ('milk')")
FILES = ("CREATE TABLE x_files (data BLOB)", "INSERT INTO x_files VALUES (x'68656c6c6f')")

ON_EVERY_DRIVER = ("assign_factories", "change_counters", "deferred_foreign_key_error", "aiosqlite_shortcuts")
_REFUSED = (
    *("commit_in_block", "connection_as_context_manager", "script", "create_table", "set_pragma", "cursor_subclass"),
    *("write_blob", "dump", "serialize", "temporary_table", "attached_database", "write_full_text"),
    *("replace_with_trigger", "continue_after_or_rollback"),
)
LISTED = {
    **dict.fromkeys(_REFUSED, "SQLite: unsupported features"),
    **dict.fromkeys(("authorizer_hides_column", "collation_in_index"), "SQLite: rows that cannot be prepared"),
    **dict.fromkeys(("trace_callback", "list_tables"), "SQLite: raftcoord's statements and tables"),
    **dict.fromkeys(("total_changes_across_blocks", "total_changes_after_failure"), "SQLite: total_changes"),
    **dict.fromkeys(("wrapper_class", "rowcount_before_fetch", "pragmas_in_block"), "SQLite: the wrapper"),
    "earlier_changes": "SQLite: changes() of an earlier transaction",
}
_TWO_PHASE = {"second", "service"}


def check_listed(name: str, driver: Driver, extras: Collection[str], plain: Observed, ours: Observed) -> bool:
    """Return whether the run must differ. If so, assert how."""
    if name in _REFUSED or LISTED[name] == "SQLite: rows that cannot be prepared":
        if name not in _REFUSED and not _TWO_PHASE.intersection(extras):
            return False
        assert isinstance(ours.result, LocalProtocolError if name in _REFUSED else Aborted), (extras, ours.result)
        assert ours.data == ([(1, "tea", 10), (2, "cocoa", 20), (3, "mate", 30)], [])
        assert ours.connection == plain.connection
        return True
    assert ours._replace(result=plain.result) == plain
    if name == "trace_callback":
        assert set(ours.result) > set(plain.result)
    elif name == "list_tables":
        assert "raftcoord_touched" in ours.result  # the plain run also sees it, once a block has used the file
    elif name == "earlier_changes":
        assert plain.result == [(10_001,)]
        assert ours.result in ([(10_000,)], [(100,)])  # in the connection's first block, and in its second
    elif name == "total_changes_across_blocks":
        assert ours.result > plain.result or ours.result == plain.result == 0  # zero in a connection's first block
    else:
        assert (plain.result, ours.result) == {
            "total_changes_after_failure": (1, 0),
            "wrapper_class": (True, False),
            "rowcount_before_fetch": (0, 3),
            "pragmas_in_block": ([(0, 2)], [(1, 3)]),
        }[name]
    return True


def program(*setup: str | Callable[[Any], Any], on: str = "sqlite") -> Callable[[Any], Any]:
    """Register a program. ``setup`` has statements and functions that prepare the connection before the transaction.

    All programs share one file, so their own tables, views and triggers begin with ``x_`` and are dropped first.
    """

    async def before(db: Db) -> None:
        for kind, name in db.bank.sql("SELECT type, name FROM sqlite_master WHERE name GLOB 'x_*' ORDER BY rowid"):
            db.bank.sql(f"DROP {kind} IF EXISTS {name}")
        for each in setup:
            await (db.rows(each) if isinstance(each, str) else maybe_await(each(db.conn)))

    return programs(on, before=before)


async def attempt(call: Callable[[], Awaitable[Any] | Any]) -> Any:
    """Return the result of the call, or a description of its exception."""
    try:
        return await maybe_await(call())
    except (sqlite3.Error, AttributeError, TypeError, ValueError, OverflowError) as error:
        return type(error), getattr(error, "sqlite_errorname", None), isinstance(error, sqlite3.Error) and str(error)


# -- statements and cursors -------------------------------------------------------------------------------------------


@program()
async def placeholders_and_types(db: Db) -> Any:
    values = (None, -(2**63), 0.1, "ü\0x", b"\0\xff", memoryview(b"view"))
    await maybe_await(db.conn.executemany(ADD_MANY, [(f"n{at}", value) for at, value in enumerate(values)]))
    await db.extra()
    named = await db.execute("SELECT amount, typeof(amount) FROM items WHERE id > :id", {"id": 3})
    return await maybe_await(named.fetchall())


@program()
async def fetch_in_parts(db: Db) -> Any:
    cursor = await db.execute(ITEMS)
    first = await maybe_await(cursor.fetchone())
    await db.extra()
    cursor.arraysize = 5
    rest = [await maybe_await(fetch()) for fetch in (cursor.fetchmany, cursor.fetchone, cursor.fetchall)]
    return first, rest, cursor.arraysize, cursor.description, cursor.rowcount, cursor.lastrowid


@program(on="sqlite3")
async def loop_over_cursor(db: Db) -> Any:
    cursor = db.conn.execute("SELECT id, (SELECT count(*) FROM lines WHERE item < id) FROM items WHERE id > 0")
    for row in cursor:
        db.conn.execute("UPDATE items SET amount = 0 WHERE id = ?", row[:1])
        await db.extra()
        db.seen.append(row)
    return iter(cursor) is cursor, next(cursor, "end"), cursor.connection is db.conn


@program(on="sqlite3")
async def reuse_cursor_in_loop(db: Db) -> Any:
    cursor = db.conn.cursor()
    for row in cursor.execute("UPDATE items SET amount = 1 RETURNING id"):
        db.seen.append(row)
        await db.extra()
        cursor.execute("DELETE FROM lines")  # this ends the loop


@program()
async def rowcount_and_lastrowid(db: Db) -> Any:
    cursor = await db.cursor()
    db.seen.append((cursor.rowcount, cursor.lastrowid, cursor.description))
    for sql in (
        ADD,
        "UPDATE items SET amount = 0 WHERE id > 2",
        "INSERT OR IGNORE INTO items (name) VALUES ('tea')",
        "WITH old AS (SELECT 1) DELETE FROM items WHERE id IN old",
        "SELECT 1 WHERE 0",
        "DELETE FROM items",
    ):
        await maybe_await(cursor.execute(sql))
        await db.extra()
        db.seen.append((cursor.rowcount, cursor.lastrowid, cursor.description))


@program()
async def execute_many(db: Db) -> Any:
    cursor = await db.execute(ADD)
    for sql, rows in (
        (ADD_MANY, (("n" * size, size) for size in (1, 2, 3))),
        (ADD_MANY, []),
        (f"{ADD_MANY} RETURNING id", [("x", 1), ("y", 2)]),
        ("WITH one AS (SELECT ?) UPDATE items SET amount = 0 WHERE id IN one", [(1,), (2,)]),
        (ADD_MANY, [("kept", 1), ("tea", 2), ("skipped", 3)]),
        ("SELECT ?", [(1,)]),
        ("INSERT INTO missing VALUES (?)", []),
    ):
        outcome = await attempt(lambda: cursor.executemany(sql, rows))  # noqa: B023
        await db.extra()
        db.seen.append((outcome is cursor or outcome, cursor.rowcount, cursor.lastrowid, await db.rows(COUNTERS)))


@program(on="sqlite3")
async def execute_many_from_query(db: Db) -> Any:
    def rows() -> Iterator[Any]:
        for (item,) in db.conn.execute("SELECT id FROM items ORDER BY id"):
            db.conn.execute("UPDATE items SET amount = amount - 1 WHERE id = ?", (item,))
            yield item, 1
        raise ValueError

    before = db.conn.total_changes
    db.seen.append(await attempt(lambda: db.conn.executemany("INSERT INTO lines VALUES (?, ?)", rows())))
    await db.extra()
    return db.conn.total_changes - before


@program()
async def returning(db: Db) -> Any:
    cursor = await db.execute("UPDATE items SET amount = amount * 2 RETURNING id, amount AS doubled")
    rows = await maybe_await(cursor.fetchmany(2)), await maybe_await(cursor.fetchall())
    await db.extra()
    return rows, cursor.description, cursor.rowcount, await db.rows("DELETE FROM items WHERE id = 1 RETURNING *")


@program()
async def upsert_and_replace(db: Db) -> Any:
    before = db.conn.total_changes
    for sql in (
        "INSERT INTO items VALUES (7, 'tea', 1) ON CONFLICT (name) DO UPDATE SET amount = amount + excluded.amount",
        "INSERT INTO items VALUES (8, 'tea', 1) ON CONFLICT DO NOTHING",
        "REPLACE INTO items VALUES (2, 'mate', 5)",
        "UPDATE OR REPLACE items SET name = 'tea' WHERE id = 2",
    ):
        await db.rows(sql)
        await db.extra()
        db.seen.append((await db.rows(COUNTERS), db.conn.total_changes - before))


@program()
async def conflict_clauses(db: Db) -> Any:
    before = db.conn.total_changes
    for clause in ("ABORT", "FAIL", "IGNORE"):
        sql = f"INSERT OR {clause} INTO items (name) VALUES ('{clause} 1'), ('tea'), ('{clause} 2')"
        db.seen.append(await attempt(lambda: db.rows(sql)))  # noqa: B023
        await db.extra()
        db.seen.append((await db.rows(COUNTERS), db.conn.total_changes - before))


@program()
async def change_counters(db: Db) -> Any:
    db.seen.append(await db.rows(COUNTERS))
    before, [(before_in_sql,)] = db.conn.total_changes, await db.rows("SELECT total_changes()")
    await db.rows(ADD)
    await db.rows("UPDATE items SET amount = 0 WHERE id < 4")
    await db.extra()
    await db.rows("INSERT INTO lines VALUES (last_insert_rowid(), changes())")
    await db.rows("UPDATE items SET amount = 1 WHERE id = 99")
    await db.extra()
    in_sql = await db.rows(f"SELECT changes(), total_changes() - {before_in_sql}")
    return in_sql, db.conn.total_changes - before, before - before_in_sql


@program()
async def savepoints_in_sql(db: Db) -> Any:
    before = db.conn.total_changes
    for sql in ("SAVEPOINT a", ADD, "SAVEPOINT b", "DELETE FROM items", "ROLLBACK TO b", "RELEASE a"):
        await db.rows(sql)
    await db.extra()
    return await db.rows(COUNTERS), db.conn.total_changes - before, db.conn.in_transaction


@program(on="sqlite3")
async def endless_recursive_query(db: Db) -> Any:
    with closing(db.conn.cursor()) as cursor:
        cursor.execute("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n")
        await db.extra()
        return cursor.fetchmany(3)


@program()
async def json_window_and_plan(db: Db) -> Any:
    await db.rows("UPDATE items SET name = json_object('name', replace(name, 'a', 'A'))")
    await db.extra()
    return (
        await db.rows("SELECT json_extract(name, '$.name'), sum(amount) OVER (ORDER BY id) FROM items"),
        [row[3] for row in await db.rows("EXPLAIN QUERY PLAN SELECT * FROM items WHERE name = 'tea'")],
    )


# -- errors -----------------------------------------------------------------------------------------------------------


@program()
async def failed_statements(db: Db) -> Any:
    cursor = await db.execute(ITEMS)
    statements: list[tuple[Any, ...]] = [
        ("",),  # these come first, because sqlite3 repeats the last error for a cached statement that is empty
        ("-- only a comment",),
        ("SELEC 1",),
        ("SELECT * FROM missing",),
        ("SELECT 1; SELECT 2",),
        (f"{ADD}; COMMIT",),
        (ADD_MANY, ("too few",)),
        (ADD_MANY, ("tea", 1)),
        (ADD_MANY, ("object", object())),
        (ADD_MANY, ("huge", 2**64)),
        ("INSERT INTO items (id) VALUES ('text')",),
        (None,),
    ]
    for arguments in statements:
        outcome = await attempt(lambda: cursor.execute(*arguments))  # noqa: B023
        db.seen.append((outcome is cursor or outcome, cursor.rowcount, await maybe_await(cursor.fetchall())))
    await db.extra()
    await db.rows(ADD)


@program()
async def closed_cursor(db: Db) -> Any:
    for sql in (ITEMS, f"{ADD} RETURNING id"):
        cursor = await db.execute(sql)
        await maybe_await(cursor.close())
        await db.extra()
        db.seen += [await attempt(cursor.fetchone), await attempt(lambda: cursor.execute(ADD))]  # noqa: B023


@program(on="sqlite3")
async def exception_attributes(db: Db) -> Any:
    try:
        db.conn.execute(ADD_MANY, ("tea", 1))
    except db.conn.IntegrityError as error:
        db.seen.append((error.args, error.sqlite_errorcode, error.sqlite_errorname))
    await db.extra()
    return db.conn.Error, db.conn.Warning, db.conn.OperationalError


@program()
async def unique_violation_error(db: Db) -> Any:
    await db.rows(ADD)
    await db.extra()
    await db.rows(ADD)


@program()
async def or_rollback_error(db: Db) -> Any:
    await db.rows(ADD)
    await db.extra()
    await db.rows(ADD.replace("INSERT", "INSERT OR ROLLBACK"))


@program(FOREIGN_KEYS)
async def deferred_foreign_key_error(db: Db) -> Any:
    await db.rows("INSERT INTO lines VALUES (99, 1)")
    await db.extra()


@program(FOREIGN_KEYS)
async def deferred_foreign_key_is_repaired(db: Db) -> Any:
    await db.rows("INSERT INTO lines VALUES (4, 1)")
    await db.extra()
    return await db.rows("PRAGMA foreign_key_check"), await db.rows(ADD)


@program(FOREIGN_KEYS, "CREATE TABLE x_notes (item REFERENCES items)")
async def defer_foreign_keys_pragma_error(db: Db) -> Any:
    await db.rows("PRAGMA defer_foreign_keys = ON")
    db.seen.append(await db.rows("INSERT INTO x_notes VALUES (99) RETURNING item"))
    await db.extra()


# -- factories, adapters and callbacks --------------------------------------------------------------------------------


@program(lambda conn: setattr(conn, "row_factory", sqlite3.Row), lambda conn: setattr(conn, "text_factory", bytes))
async def factories_set_before(db: Db) -> Any:
    await db.rows(ADD)
    await db.extra()
    return [dict(row) for row in await db.rows(ITEMS)]


@program()
async def assign_factories(db: Db) -> Any:
    db.conn.text_factory = lambda data: data.decode().upper()
    db.conn.row_factory = lambda cursor, row: dict(zip([each[0] for each in cursor.description], row, strict=True))
    await db.extra()
    db.seen.append(await db.rows(ITEMS))
    for sql in (ITEMS, "UPDATE items SET amount = 1 RETURNING name, id"):
        cursor = await db.execute(sql)
        cursor.row_factory = sqlite3.Row
        db.seen.append([row["name"] for row in await maybe_await(cursor.fetchall())])


@program()
async def assign_isolation_level(db: Db) -> Any:
    db.seen.append(db.conn.isolation_level)
    db.conn.isolation_level = "immediate"
    await db.rows(ADD)
    await db.extra()
    return db.conn.isolation_level, await attempt(lambda: setattr(db.conn, "isolation_level", "serializable"))


@program(on="sqlite3")
async def assign_other_attributes(db: Db) -> Any:
    cursor = db.conn.cursor()
    await db.extra()
    targets = [(db.conn, name) for name in ("total_changes", "in_transaction", "misspelled")]
    targets += [(cursor, name) for name in ("rowcount", "lastrowid", "connection", "misspelled", "arraysize")]
    outcomes = [await attempt(lambda: setattr(target, name, "x")) for target, name in targets]  # noqa: B023
    return outcomes, cursor.setinputsizes([1]), cursor.setoutputsize(1), hasattr(db.conn, "misspelled")


@dataclass
class Point:
    x: int

    def __conform__(self, protocol: object) -> str:
        return f"point {self.x}"


@program()
async def adapters(db: Db) -> Any:
    with patch.dict(sqlite3.adapters):
        sqlite3.register_adapter(complex, lambda number: int(number.imag))
        await db.execute(ADD_MANY, (Point(1), 7j))
        await db.extra()


def reopen(**options: Any) -> Callable[[sqlite3.Connection], None]:
    """Return a setup function that opens the connection again, with these options of ``sqlite3.connect``."""

    def open_again(conn: sqlite3.Connection) -> None:
        path = conn.execute("PRAGMA database_list").fetchone()[2]
        conn.close()
        sqlite3.Connection.__init__(conn, path, **options)

    return open_again


@program(
    "CREATE TABLE x_points (p point)",
    reopen(detect_types=sqlite3.PARSE_DECLTYPES | sqlite3.PARSE_COLNAMES),
    on="sqlite3",
)
async def converters(db: Db) -> Any:
    with patch.dict(sqlite3.converters):
        sqlite3.register_converter("point", lambda data: Point(int(data.split()[-1])))
        db.conn.execute("INSERT INTO x_points VALUES (?)", (Point(5),))
        await db.extra()
        cursor = db.conn.execute('SELECT p, amount AS "amount [point]" FROM x_points, items')
        return cursor.fetchall(), cursor.description


@program(reopen(isolation_level=None, cached_statements=0), on="sqlite3")
async def autocommit_connection(db: Db) -> Any:
    await db.rows(ADD)
    await db.extra()
    return db.conn.isolation_level, db.conn.in_transaction


@program()
async def scalar_function(db: Db) -> Any:
    calls: list[str] = []

    def digest(text: str) -> str:
        calls.append(text)
        return hashlib.sha256(text.encode()).hexdigest()[:8]

    await maybe_await(db.conn.create_function("digest", 1, digest, deterministic=True))
    await db.rows("UPDATE items SET name = digest(name)")
    await db.extra()
    return calls, await attempt(lambda: db.rows("UPDATE items SET name = digest(id)"))


class Sum:
    total = 0

    def step(self, value: int) -> None:
        self.total += value

    def inverse(self, value: int) -> None:
        self.total -= value

    def value(self) -> int:
        return self.total

    finalize = value


@program(on="sqlite3")
async def aggregate_and_window_function(db: Db) -> Any:
    db.conn.create_aggregate("my_sum", 1, Sum)
    db.conn.create_window_function("my_window", 1, Sum)
    await db.rows("INSERT INTO lines SELECT 1, my_sum(amount) FROM items")
    await db.extra()
    return await db.rows("SELECT my_window(amount) OVER (ORDER BY id ROWS 1 PRECEDING) FROM items")


def add_collation(conn: sqlite3.Connection) -> None:
    conn.create_collation("reverse", lambda a, b: (a < b) - (a > b))


@program(on="sqlite3")
async def collation(db: Db) -> Any:
    add_collation(db.conn)
    await db.rows(ADD)
    await db.extra()
    return await db.rows("SELECT name FROM items ORDER BY name COLLATE reverse")


@program()
async def authorizer_denies(db: Db) -> Any:
    def protect(action: int, table: str | None, *_: object) -> int:
        return sqlite3.SQLITE_DENY if (action, table) == (sqlite3.SQLITE_DELETE, "lines") else sqlite3.SQLITE_OK

    await maybe_await(db.conn.set_authorizer(protect))
    await db.rows(ADD)
    await db.extra()
    return await attempt(lambda: db.rows("DELETE FROM lines"))


@program()
async def progress_handler_interrupts_query(db: Db) -> Any:
    await db.rows(ADD)
    await maybe_await(db.conn.set_progress_handler(lambda: 1, 100_000))
    sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"
    db.seen.append(await attempt(lambda: db.rows(sql)))
    await maybe_await(db.conn.set_progress_handler(None, 0))
    await db.extra()


@program(on="sqlite3")
async def limits(db: Db) -> Any:
    db.conn.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, 100_000)
    await db.rows(ADD)
    await db.extra()
    too_big = await attempt(lambda: db.rows("UPDATE items SET amount = zeroblob(200000)"))
    return too_big, db.conn.getlimit(sqlite3.SQLITE_LIMIT_LENGTH)


@program(*FILES, on="sqlite3")
async def read_blob(db: Db) -> Any:
    with db.conn.blobopen("x_files", "data", 1, readonly=True) as blob:
        start = blob.read(2)
        await db.extra()
        return start, blob.read(), len(blob)


@program(on="aiosqlite")
async def aiosqlite_shortcuts(db: Db) -> Any:
    db.seen.append(await db.conn.execute_insert(ADD))
    async with db.conn.execute(ITEMS) as cursor:
        cursor.iter_chunk_size = 1
        async for row in cursor:
            await db.extra()
            db.seen.append(row)
    return await db.conn.execute_fetchall(COUNTERS)


# -- schemas ----------------------------------------------------------------------------------------------------------


@program(*AUDIT)
async def trigger(db: Db) -> Any:
    before = db.conn.total_changes
    cursor = await db.execute("UPDATE items SET amount = amount + 1 WHERE id > 1")
    await db.extra()
    counts = cursor.rowcount, db.conn.total_changes - before, await db.rows(COUNTERS)
    return counts, await db.rows("SELECT * FROM x_audit")


@program(
    "CREATE VIEW x_names AS SELECT name FROM items",
    "CREATE TRIGGER x_add INSTEAD OF INSERT ON x_names BEGIN "
    "SELECT RAISE(ABORT, 'empty name') WHERE NEW.name = ''; INSERT INTO items (name) VALUES (NEW.name); END",
)
async def view_with_trigger(db: Db) -> Any:
    before = db.conn.total_changes
    cursor = await db.execute("INSERT INTO x_names VALUES ('chai')")
    await db.extra()
    counts = cursor.rowcount, db.conn.total_changes - before, await db.rows(COUNTERS)
    return counts, await attempt(lambda: db.rows("INSERT INTO x_names VALUES ('')"))


@program(FOREIGN_KEYS, "CREATE TABLE x_notes (item REFERENCES items ON DELETE CASCADE)")
async def cascade(db: Db) -> Any:
    before = db.conn.total_changes
    await db.rows("INSERT INTO x_notes VALUES (1), (1)")
    await db.rows("DELETE FROM items WHERE id = 1")
    await db.extra()
    return await db.rows(COUNTERS), db.conn.total_changes - before, await db.rows("SELECT * FROM x_notes")


@program(
    "CREATE TABLE x_orders (id INTEGER PRIMARY KEY AUTOINCREMENT, n INT CHECK (n > 0), twice INT AS (n * 2)) STRICT",
    "CREATE TABLE x_settings (name TEXT PRIMARY KEY, value) WITHOUT ROWID",
)
async def table_kinds(db: Db) -> Any:
    await db.rows("INSERT INTO x_orders (n) VALUES (1), (2)")
    await db.rows("DELETE FROM x_orders WHERE n = 2")
    await db.extra()
    cursor = await db.execute("REPLACE INTO x_settings VALUES ('theme', 'dark')")
    for value in ("0", "'text'"):
        db.seen.append(await attempt(lambda: db.rows(f"INSERT INTO x_orders (n) VALUES ({value})")))  # noqa: B023
    sequence = await db.rows("SELECT seq FROM sqlite_sequence WHERE name = 'x_orders'")
    return cursor.lastrowid, sequence, await db.rows("SELECT * FROM x_orders")


@program(*SEARCH)
async def read_full_text(db: Db) -> Any:
    await db.rows(ADD)
    await db.extra()
    return await db.rows("SELECT rowid, body FROM x_search WHERE x_search MATCH 'tea'")


@program("PRAGMA cache_size = 77", "PRAGMA case_sensitive_like = ON")
async def read_pragmas(db: Db) -> Any:
    await db.rows(ADD)
    await db.extra()
    names = ("table_info(items)", "index_list(items)", "user_version", "busy_timeout", "cache_size", "quick_check")
    return [await db.rows(f"PRAGMA {name}") for name in names], await db.rows("SELECT 'a' LIKE 'A'")


# -- listed differences -----------------------------------------------------------------------------------------------


def refused(name: str, call: Callable[[Db], Any], *setup: str, on: str = "sqlite") -> None:
    """Register a program that writes a row and then makes a call that raftcoord refuses."""

    async def run(db: Db) -> None:
        await db.rows(ADD)
        await db.extra()
        await maybe_await(call(db))

    run.__name__ = name
    program(*setup, on=on)(run)


refused("commit_in_block", lambda db: db.conn.commit())
refused("connection_as_context_manager", lambda db: db.conn.__enter__(), on="sqlite3")
refused("script", lambda db: db.conn.executescript("DELETE FROM lines; DELETE FROM items"))
refused("create_table", lambda db: db.rows("CREATE TABLE IF NOT EXISTS x_new (a)"))
refused("set_pragma", lambda db: db.rows("PRAGMA cache_size = 5"))
refused("cursor_subclass", lambda db: db.conn.cursor(type("Mine", (sqlite3.Cursor,), {})), on="sqlite3")
refused("write_blob", lambda db: db.conn.blobopen("x_files", "data", 1).close(), *FILES, on="sqlite3")
refused("dump", lambda db: list(db.conn.iterdump()), on="sqlite3")
refused("serialize", lambda db: db.conn.serialize(), on="sqlite3")
refused("temporary_table", lambda db: None, "CREATE TEMP TABLE scratch (a)")
refused("attached_database", lambda db: None, "ATTACH ':memory:' AS side")
refused("write_full_text", lambda db: db.rows("DELETE FROM x_search"), *SEARCH)
refused("replace_with_trigger", lambda db: db.rows("REPLACE INTO items VALUES (1, 'tea', 0)"), *AUDIT)


@program()
async def continue_after_or_rollback(db: Db) -> Any:
    await db.extra()
    with pytest.raises(sqlite3.IntegrityError):
        await db.rows("INSERT OR ROLLBACK INTO items (name) VALUES ('tea')")
    await db.rows(ADD)


@program()
async def authorizer_hides_column(db: Db) -> Any:
    def hide(action: int, table: str | None, column: str | None, *_: object) -> int:
        is_hidden = (action, table, column) == (sqlite3.SQLITE_READ, "items", "amount")
        return sqlite3.SQLITE_IGNORE if is_hidden else sqlite3.SQLITE_OK

    await maybe_await(db.conn.set_authorizer(hide))
    await db.rows(ADD)
    await db.extra()
    return await db.rows(ITEMS)


@program(
    add_collation, "CREATE TABLE x_words (word)", "CREATE INDEX x_i ON x_words (word COLLATE reverse)", on="sqlite3"
)
async def collation_in_index(db: Db) -> Any:
    await db.rows("INSERT INTO x_words VALUES ('a')")
    await db.extra()


@program()
async def trace_callback(db: Db) -> Any:
    traced: list[str] = []
    await maybe_await(db.conn.set_trace_callback(traced.append))
    await db.rows(ADD)
    await db.extra()
    await maybe_await(db.conn.set_trace_callback(None))
    return traced


@program()
async def list_tables(db: Db) -> Any:
    await db.extra()
    return [name for (name,) in await db.rows("SELECT name FROM sqlite_master WHERE type = 'table'")]


@program(
    "CREATE TABLE x_bulk (n)",
    "INSERT INTO x_bulk WITH bulk(n) AS (SELECT 1 UNION ALL SELECT n FROM bulk LIMIT 10001) SELECT n FROM bulk",
)
async def earlier_changes(db: Db) -> Any:
    await db.extra()
    return await db.rows("SELECT changes()")


@program()
async def total_changes_across_blocks(db: Db) -> Any:
    total = db.conn.total_changes
    await db.rows(ADD)
    await db.extra()
    return total


@program(*AUDIT)
async def total_changes_after_failure(db: Db) -> Any:
    """SQLite counts the rows of a trigger even if the statement then fails."""
    before = db.conn.total_changes
    await attempt(lambda: db.rows("UPDATE items SET name = 'same'"))
    await db.extra()
    return db.conn.total_changes - before


@program(on="sqlite3")
async def wrapper_class(db: Db) -> Any:
    await db.extra()
    return isinstance(db.conn, sqlite3.Connection)


@program()
async def rowcount_before_fetch(db: Db) -> Any:
    await db.extra()
    cursor = await db.execute("UPDATE items SET amount = 0 RETURNING id")
    count = cursor.rowcount
    await maybe_await(cursor.fetchall())
    return count


@program()
async def pragmas_in_block(db: Db) -> Any:
    await db.extra()
    return await db.rows("SELECT * FROM pragma_recursive_triggers, pragma_synchronous")
