"""Programs for MariaDB, MySQL and their drivers. A program whose name ends with ``_error`` must raise an exception."""

from collections.abc import Collection
from datetime import date
from decimal import Decimal
from typing import Any

from raftcoord import Aborted, LocalProtocolError
from tests.databases.connections import import_or_skip, maybe_await
from tests.judges.differential.drivers import Db, Driver, Observed, Programs

programs = Programs()
CURSORS = {"pymysql": "pymysql", "mysqlclient": "MySQLdb", "aiomysql": "aiomysql", "asyncmy": "asyncmy"}
"""The drivers that have cursor classes and ``insert_id()``, with their packages."""
CONNECTORS = ("mysql-connector", "mysql-connector-pure")
ITEMS = "SELECT id, name, amount FROM items ORDER BY id"
ADD = "INSERT INTO items (name, amount) VALUES ('chai', 40)"
MANY = "SELECT a.id, REPEAT(b.name, 9000) FROM items a, items b ORDER BY 1, 2"

ON_EVERY_DRIVER = ("streamed_rows", "several_result_sets", "last_insert_id", "connection_counters")
LISTED = {
    **dict.fromkeys(
        ("streamed_rows", "streamed_single_row", "abandoned_stream", "several_result_sets", "ignored_result_sets"),
        "Unfinished result",
    ),
    **dict.fromkeys(("row_count", "show_warnings", "updated_count"), "The last statement"),
    **dict.fromkeys(("schema_change", "lock_tables"), "Implicit commit"),
    "temporary_table": "Not preparable",
    "set_transaction_level": "SET TRANSACTION",
    "set_session_level": "SET SESSION TRANSACTION",
    "timeouts_in_block": "Timeouts",
}


def check_listed(name: str, driver: Driver, extras: Collection[str], plain: Observed, ours: Observed) -> bool:
    """Return whether the run must differ. If so, assert how."""
    sends, title = bool({"step", "task", "message", "savepoint"}.intersection(extras)), LISTED[name]
    if name == "temporary_table" and not isinstance(ours.result, Exception):  # only MySQL refuses it
        assert ours._replace(warnings=[]) == plain  # aiomysql warns about the extra savepoint
        return True
    if name == "updated_count" and driver.name != "mariadb":
        return False
    if title in ("Timeouts", "SET SESSION TRANSACTION") or (
        title == "The last statement" and (sends or "service" in extras)
    ):
        assert ours._replace(result=plain.result) == plain
        return True
    if title == "The last statement" or (title == "Unfinished result" and driver.name in ("pymysql", "aiomysql")):
        return False
    if driver.name in ("mysqlclient", "asyncmy") and name.endswith("result_sets"):
        return False
    # Some drivers cannot roll back before the end of a result. Their closed connection raises its own error.
    refusal = Exception if driver.name in ("mysqlclient", "mariadb", *CONNECTORS) else LocalProtocolError
    if title == "Unfinished result" and not (sends and isinstance(ours.result, refusal)):
        return False
    assert isinstance(ours.result, Exception)
    assert not isinstance(ours.result, Aborted) or not ours.result.cause.retryable
    assert ours.data == ([(1, "tea", 10), (2, "cocoa", 20), (3, "mate", 30)], [])
    return True


async def streaming_cursor(db: Db) -> Any:
    if db.driver.name not in CURSORS:
        return await db.cursor(buffered=False)
    return await db.cursor(import_or_skip(f"{CURSORS[db.driver.name]}.cursors").SSCursor)


def _setting(assignment: str) -> Any:
    return lambda db: db.rows(f"SET {assignment}")


# -- the server -------------------------------------------------------------------------------------------------------


@programs("mariadb")
async def insert_update_delete(db: Db) -> Any:
    await db.rows(ADD)
    await db.extra()
    await db.rows("UPDATE items SET amount = amount * 2 WHERE id > 2")
    await db.rows("DELETE FROM items WHERE id = 1")
    return await db.rows(ITEMS)


@programs("mariadb")
async def only_reads(db: Db) -> Any:
    await db.extra()
    return await db.rows(ITEMS)


@programs("mariadb")
async def application_error(db: Db) -> Any:
    await db.rows(ADD)
    await db.extra()
    raise KeyError


@programs("mariadb")
async def foreign_key_error(db: Db) -> Any:
    await db.extra()
    await db.rows("INSERT INTO `lines` VALUES (99, 1)")


@programs("mariadb")
async def caught_duplicate(db: Db) -> Any:
    await db.rows(ADD)
    try:
        await db.rows("INSERT INTO items (name) VALUES ('tea')")
    except Exception as error:
        await db.extra()
        return type(error).__name__


@programs("mariadb")
async def last_insert_id(db: Db) -> Any:
    await db.rows("INSERT INTO items (id, name) VALUES (1000000, 'rooibos')")
    await db.rows(ADD)
    await db.extra()
    await db.rows("INSERT INTO `lines` VALUES (LAST_INSERT_ID(), 1)")


@programs("mariadb")
async def sequence_emulation(db: Db) -> Any:
    await db.rows("UPDATE items SET amount = LAST_INSERT_ID(amount + 1000000) WHERE id = 1")
    await db.extra()
    return await db.rows("SELECT LAST_INSERT_ID()")


@programs("mariadb")
async def row_count(db: Db) -> Any:
    await db.rows("UPDATE items SET amount = 0")
    await db.extra()
    return await db.rows("SELECT ROW_COUNT()")


@programs("mariadb")
async def show_warnings(db: Db) -> Any:
    await db.rows("INSERT IGNORE INTO items (name) VALUES ('tea')")
    await db.extra()
    return len(await db.rows("SHOW WARNINGS"))


@programs("mariadb")
async def user_variables(db: Db) -> Any:
    await db.rows("SET @total = (SELECT SUM(amount) FROM items)")
    await db.extra()
    return await db.rows("SELECT @total")


@programs("mariadb")
async def snapshot_begins_at_first_read(db: Db) -> Any:
    await db.extra()
    db.bank.sql("UPDATE items SET amount = 0 WHERE id = 3")
    return await db.rows(ITEMS)


@programs("mariadb")
async def repeatable_read(db: Db) -> Any:
    before = await db.rows(ITEMS)
    db.bank.sql("UPDATE items SET amount = 0 WHERE id = 3")
    await db.extra()
    return before, await db.rows(ITEMS)


@programs("mariadb", before=_setting("SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED"))
async def read_committed(db: Db) -> Any:
    before = await db.rows(ITEMS)
    db.bank.sql("UPDATE items SET amount = 0 WHERE id = 3")
    await db.extra()
    return before, await db.rows(ITEMS)


@programs("mariadb")
async def set_transaction_level(db: Db) -> Any:
    await db.rows("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
    await db.rows(ADD)


@programs("mariadb")
async def set_session_level(db: Db) -> Any:
    await db.rows("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
    await db.rows(ITEMS)
    db.bank.sql("UPDATE items SET amount = 0 WHERE id = 3")
    return await db.rows(ITEMS)


@programs("mariadb")
async def sql_savepoints(db: Db) -> Any:
    await db.rows("DELETE FROM items WHERE id = 1")
    await db.rows("SAVEPOINT mine")
    await db.rows(ADD)
    await db.extra()
    await db.rows("ROLLBACK TO SAVEPOINT mine")
    return await db.rows(ITEMS)


@programs("mariadb")
async def skip_locked(db: Db) -> Any:
    await db.rows("SELECT 1 FROM items WHERE id = 1 FOR UPDATE")
    await db.extra()
    return db.bank.sql("SELECT id FROM items WHERE id IN (1, 2) AND amount > 0 FOR UPDATE SKIP LOCKED")


@programs("mariadb")
async def named_lock(db: Db) -> Any:
    await db.rows("DO GET_LOCK(DATABASE(), 0)")
    await db.extra()
    return db.bank.sql("SELECT IS_FREE_LOCK(DATABASE())"), await db.rows("SELECT RELEASE_LOCK(DATABASE())")


@programs("mariadb")
async def temporary_table(db: Db) -> Any:
    await db.rows("CREATE TEMPORARY TABLE picked AS SELECT * FROM items")
    await db.extra()
    return await db.rows("SELECT count(*) FROM picked"), await db.rows("DROP TEMPORARY TABLE picked")


@programs("mariadb")
async def schema_change(db: Db) -> Any:
    await db.rows(ADD)
    await db.rows("DROP TABLE IF EXISTS missing")


@programs("mariadb")
async def lock_tables(db: Db) -> Any:
    await db.rows("LOCK TABLES items WRITE")
    await db.rows(ADD)
    await db.rows("UNLOCK TABLES")


@programs("mariadb")
async def session_settings(db: Db) -> Any:
    await db.rows("SET time_zone = '+09:00', foreign_key_checks = 0, innodb_lock_wait_timeout = 7")
    await db.extra()
    return await db.rows("SELECT @@time_zone, @@innodb_lock_wait_timeout")


@programs("mariadb", before=_setting("innodb_lock_wait_timeout = 1000"))
async def timeouts_in_block(db: Db) -> Any:
    await db.extra()
    return await db.rows("SELECT @@innodb_lock_wait_timeout")


@programs("mariadb", before=_setting("sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES,TRADITIONAL', sql_safe_updates = 1"))
async def strict_modes(db: Db) -> Any:
    await db.rows(ADD)
    await db.extra()
    return await db.rows("""SELECT "name" || '\\' FROM items""")


@programs("mariadb", before=_setting("auto_increment_increment = 10, sql_select_limit = 2"))
async def increments_and_limits(db: Db) -> Any:
    await db.rows(ADD)
    await db.extra()
    return await db.rows(ITEMS)


@programs("mariadb")
async def server_side_prepare(db: Db) -> Any:
    await db.rows("PREPARE pick FROM 'SELECT name FROM items WHERE id = 2'")
    await db.extra()
    return await db.rows("EXECUTE pick")


# -- the drivers ------------------------------------------------------------------------------------------------------


@programs("mariadb")
async def cursor_counters(db: Db) -> Any:
    added = await db.execute("INSERT INTO items (name) VALUES (%s), (%s)", ("chai", "sage"))
    await db.extra()
    return added.lastrowid, added.rowcount


@programs("mariadb")
async def updated_count(db: Db) -> Any:
    cursor = await db.execute("UPDATE items SET amount = 0 WHERE id = 99")
    await db.extra()
    return cursor.rowcount


@programs(*CURSORS)
async def connection_counters(db: Db) -> Any:
    await db.execute("INSERT INTO items (name) VALUES ('chai'), ('sage')")
    await db.extra()
    first = db.conn.insert_id(), db.conn.affected_rows()
    await db.execute("UPDATE items SET amount = 0 WHERE id = 99")
    await db.extra()
    return first, db.conn.insert_id(), db.conn.affected_rows()


@programs("mariadb")
async def execute_many(db: Db) -> Any:
    cursor = await db.cursor()
    await maybe_await(cursor.executemany("INSERT INTO `lines` VALUES (%s, %s)", [(1, 2), (2, 3)]))
    await db.extra()
    return cursor.rowcount


@programs("mariadb")
async def parameter_types(db: Db) -> Any:
    await db.extra()
    cursor = await db.execute("SELECT %s + 1, %s, DATE(%s)", (Decimal("1.10"), "it's 100% é 🍵", date(2030, 1, 2)))
    return await maybe_await(cursor.fetchall())


@programs("mariadb")
async def partly_read_cursor(db: Db) -> Any:
    cursor = await db.cursor(**({} if db.driver.name in CURSORS else {"buffered": True}))
    await maybe_await(cursor.execute(ITEMS))
    first = await maybe_await(cursor.fetchone())
    await db.extra()
    return first, await maybe_await(cursor.fetchall()), cursor.rowcount


@programs(*CURSORS)
async def dictionary_cursor(db: Db) -> Any:
    cursor = await db.cursor(import_or_skip(f"{CURSORS[db.driver.name]}.cursors").DictCursor)
    await maybe_await(cursor.execute(ITEMS))
    await db.extra()
    return await maybe_await(cursor.fetchall())


@programs(*CONNECTORS)
async def prepared_cursor(db: Db) -> Any:
    cursor = await db.cursor(prepared=True)
    for item in (1, 2):
        cursor.execute("INSERT INTO `lines` VALUES (%s, 1)", (item,))
        await db.extra()


@programs("mariadb")
async def streamed_rows(db: Db) -> Any:
    await db.rows(ADD)
    cursor, found = await streaming_cursor(db), []
    await maybe_await(cursor.execute(MANY))
    while (row := await maybe_await(cursor.fetchone())) is not None:
        found.append((row[0], len(row[1])))
        if len(found) % 5 == 1:
            await db.extra()
    await maybe_await(cursor.close())
    return found, await db.rows(ITEMS)


@programs("mariadb")
async def finished_stream(db: Db) -> Any:
    cursor = await streaming_cursor(db)
    await maybe_await(cursor.execute(ITEMS))
    found = list(await maybe_await(cursor.fetchall()))
    await db.extra()
    return found


@programs("pymysql", "aiomysql", "asyncmy", *CONNECTORS)
async def streamed_single_row(db: Db) -> Any:
    cursor = await streaming_cursor(db)
    await maybe_await(cursor.execute("SELECT count(*) FROM items"))
    found = await maybe_await(cursor.fetchone())
    await db.extra()
    await maybe_await(cursor.close())
    return found


@programs("pymysql", "aiomysql")
async def abandoned_stream(db: Db) -> Any:
    cursor = await streaming_cursor(db)
    await maybe_await(cursor.execute(MANY))
    await maybe_await(cursor.fetchone())
    await db.extra()
    return await db.rows(ITEMS)


async def _create_procedure(db: Db) -> None:
    await db.rows("DROP PROCEDURE IF EXISTS report")
    await db.rows(f"CREATE PROCEDURE report() BEGIN {ADD}; SELECT count(*) FROM items; {ITEMS}; END")


@programs("mariadb", before=_create_procedure)
async def several_result_sets(db: Db) -> Any:
    cursor = await db.execute("CALL report()")
    first = await maybe_await(cursor.fetchall())
    await db.extra()
    await maybe_await(cursor.nextset())
    second = await maybe_await(cursor.fetchall())
    await maybe_await(cursor.nextset())  # the status of the call
    await maybe_await(cursor.close())
    return first, second


@programs(*CURSORS, before=_create_procedure)
async def ignored_result_sets(db: Db) -> Any:
    first = await maybe_await((await db.execute("CALL report()")).fetchall())
    await db.extra()
    return first, await db.rows(ITEMS)


@programs(*CONNECTORS, before=_create_procedure)
async def stored_results(db: Db) -> Any:
    cursor = await db.cursor()
    cursor.callproc("report")
    await db.extra()
    return [each.fetchall() for each in cursor.stored_results()]
