"""Programs for PostgreSQL and its drivers. A program whose name ends with ``_error`` must raise an exception."""

import io
import json
from collections.abc import Collection
from decimal import Decimal
from typing import Any

import psycopg

from raftcoord import Aborted, LocalProtocolError
from tests.databases.connections import import_or_skip, maybe_await
from tests.judges.differential.drivers import Db, Driver, Observed, Programs, entered

programs = Programs()
PSYCOPG = ("psycopg", "psycopg-async")
DBAPI = (*PSYCOPG, "psycopg2", "pg8000")
ITEMS = "SELECT id, name, amount FROM items ORDER BY id"
ADD = "INSERT INTO items (name, amount) VALUES ('chai', 40)"

ON_EVERY_DRIVER = ("deferred_foreign_key_error", "serialization_at_commit_error", "stream")
LISTED = {
    **dict.fromkeys(("stream", "copy_in", "copy_out", "pipeline"), "Unfinished result"),
    **dict.fromkeys(("listen", "notify", "temporary_table", "held_cursor"), "Not preparable"),
    "set_transaction_level": "SET TRANSACTION",
    "lock_before_snapshot": "An early snapshot",
    "last_sequence_value": "lastval()",
    "timeouts_in_block": "Timeouts",
    "swallowed_failure": "Swallowed error",
    "reset_all": "RESET ALL",
    "deallocate_all": "DEALLOCATE ALL",
    "read_only_transaction": "Read-only transaction",
}
_WRITES = {"key", "step", "task", "message"}
_PSYCOPG_VERSION = tuple(map(int, psycopg.__version__.split(".")[:3]))


def check_listed(name: str, driver: Driver, extras: Collection[str], plain: Observed, ours: Observed) -> bool:
    """Return whether the run must differ. If so, assert how."""
    extras, title = set(extras), LISTED[name]
    if name == "timeouts_in_block":
        assert ours.result != plain.result
        assert ours._replace(result=plain.result) == plain
        return True
    if name in ("last_sequence_value", "lock_before_snapshot"):
        differs = ("message" if name == "last_sequence_value" else "key") in extras
        assert not differs or ours.result != plain.result
        return differs
    if name == "deallocate_all":
        differs = isinstance(ours.result, psycopg.errors.InvalidSqlStatementName) and _PSYCOPG_VERSION < (3, 3, 6)
        assert ours.data == plain.data
        return differs
    refusals = {
        "Unfinished result": (LocalProtocolError, extras & {"step", "task", "message", "savepoint"}),
        "Not preparable": (Aborted, extras & {"second", "service"}),
        "SET TRANSACTION": (Exception, extras & {"key", "savepoint"}),
        "Swallowed error": (Aborted, True),
        "RESET ALL": (LocalProtocolError, True),
        "Read-only transaction": (Exception, extras & _WRITES),
    }
    kind, is_refused = refusals[title]
    if is_refused:
        assert isinstance(ours.result, kind), (extras, ours.result)
        assert ours.data == ([(1, "tea", 10), (2, "cocoa", 20), (3, "mate", 30)], [])
        assert ours.connection == plain.connection
    return bool(is_refused)


async def collect(db: Db, rows: Any) -> list[Any]:
    """Loop over a synchronous or asynchronous iterable, with the extras in the loop's body."""
    found = []
    if hasattr(rows, "__aiter__"):
        try:
            async for row in rows:
                found.append(tuple(row))
                await db.extra()
        finally:
            await maybe_await(getattr(rows, "aclose", tuple)())
    else:
        try:
            for row in rows:
                found.append(tuple(row))
                await db.extra()
        finally:
            getattr(rows, "close", tuple)()
    return found


# -- the server -------------------------------------------------------------------------------------------------------


@programs("postgresql")
async def insert_update_delete(db: Db) -> Any:
    added = await db.rows(f"{ADD} RETURNING id")
    await db.extra()
    await db.rows("UPDATE items SET amount = amount * 2 WHERE id > 2")
    return added, await db.rows("DELETE FROM items WHERE id = 1 RETURNING name"), await db.rows(ITEMS)


@programs("postgresql")
async def upsert(db: Db) -> Any:
    await db.extra()
    return await db.rows(
        "INSERT INTO items VALUES (1, 'tea', 5) ON CONFLICT (id) DO UPDATE SET amount = 15 RETURNING *"
    )


@programs("postgresql")
async def only_reads(db: Db) -> Any:
    await db.extra()
    return await db.rows(ITEMS)


@programs("postgresql")
async def application_error(db: Db) -> Any:
    await db.rows(ADD)
    await db.extra()
    raise KeyError


@programs("postgresql")
async def unique_violation_error(db: Db) -> Any:
    await db.extra()
    await db.rows("INSERT INTO items (name) VALUES ('tea')")


@programs("postgresql")
async def deferred_foreign_key_error(db: Db) -> Any:
    await db.rows("INSERT INTO lines VALUES (99, 1)")
    await db.extra()


@programs("postgresql")
async def child_before_parent(db: Db) -> Any:
    await db.rows("INSERT INTO lines VALUES (4, 1)")
    await db.extra()
    await db.rows(ADD)


@programs("postgresql")
async def immediate_constraints_error(db: Db) -> Any:
    await db.rows("SET CONSTRAINTS ALL IMMEDIATE")
    await db.extra()
    await db.rows("INSERT INTO lines VALUES (4, 1)")
    db.seen.append("inserted")


def _default_to(setting: str) -> Any:
    return lambda db: db.rows(f"SET {setting}")


@programs("postgresql", before=_default_to("default_transaction_isolation = serializable"))
async def serialization_at_commit_error(db: Db) -> Any:
    with psycopg.connect(db.bank.url, options="-c default_transaction_isolation=serializable") as other:
        other.execute("SELECT sum(amount) FROM items")
        await db.rows("SELECT sum(amount) FROM items")
        await db.rows("UPDATE items SET amount = 0 WHERE id = 1")
        await db.extra()
        other.execute("UPDATE items SET amount = 0 WHERE id = 2")


@programs("postgresql", before=_default_to("default_transaction_isolation = 'repeatable read'"))
async def repeatable_read(db: Db) -> Any:
    before = await db.rows(ITEMS)
    db.bank.sql("UPDATE items SET amount = 0 WHERE id = 3")
    await db.extra()
    return before, await db.rows(ITEMS), await db.rows("SHOW transaction_isolation")


@programs("postgresql", before=_default_to("default_transaction_isolation = 'repeatable read'"))
async def lock_before_snapshot(db: Db) -> Any:
    db.bank.sql("UPDATE items SET amount = 0 WHERE id = 3")
    await db.rows("LOCK TABLE items IN SHARE MODE")
    found = await db.rows(ITEMS)
    await db.extra()
    return found


@programs("postgresql")
async def read_committed(db: Db) -> Any:
    await db.extra()
    db.bank.sql("UPDATE items SET amount = 0 WHERE id = 3")
    return await db.rows(ITEMS)


@programs("postgresql")
async def set_transaction_level(db: Db) -> Any:
    await db.rows("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
    await db.rows(ADD)
    await db.extra()
    return await db.rows("SHOW transaction_isolation")


@programs("postgresql", before=_default_to("default_transaction_read_only = on"))
async def read_only_transaction(db: Db) -> Any:
    await db.extra()
    return await db.rows(ITEMS)


@programs("postgresql")
async def sql_savepoints(db: Db) -> Any:
    await db.rows("SAVEPOINT mine")
    await db.rows(ADD)
    await db.extra()
    await db.rows("ROLLBACK TO SAVEPOINT mine")
    await db.rows("DELETE FROM items WHERE id = 1")
    await db.rows("RELEASE SAVEPOINT mine")
    return await db.rows(ITEMS)


@programs(*PSYCOPG, "psycopg2", "asyncpg")  # pg8000 refuses the commit itself
async def swallowed_failure(db: Db) -> Any:
    await db.rows(ADD)
    await db.extra()
    try:
        await db.rows("SELECT 1 / 0")
    except Exception as error:
        return type(error).__name__


@programs("postgresql")
async def current_sequence_value(db: Db) -> Any:
    await db.rows(ADD)
    await db.extra()
    return await db.rows("SELECT currval('items_id_seq')")


@programs("postgresql")
async def last_sequence_value(db: Db) -> Any:
    await db.rows("SELECT setval('items_id_seq', 1000000)")
    await db.rows(ADD)
    await db.extra()
    return await db.rows("SELECT lastval()")


@programs("postgresql")
async def local_and_session_settings(db: Db) -> Any:
    await db.rows("SET LOCAL TIME ZONE 'Asia/Tokyo'")
    await db.rows("SET application_name = 'shop'")
    await db.rows("SELECT set_config('app.tenant', 'acme', true)")
    await db.rows(ADD)
    await db.extra()
    return await db.rows("SELECT current_setting('TimeZone'), current_setting('app.tenant')")


@programs("postgresql")
async def rolled_back_setting_error(db: Db) -> Any:
    await db.rows("SET work_mem = '7MB'")
    await db.extra()
    raise KeyError


@programs("postgresql")
async def own_timeouts(db: Db) -> Any:
    await db.rows("SET lock_timeout = '3s'")
    await db.rows("SET statement_timeout = '9s'")
    await db.rows(ADD)
    await db.extra()
    return await db.rows("SELECT current_setting('lock_timeout'), current_setting('statement_timeout')")


@programs("postgresql")
async def timeouts_in_block(db: Db) -> Any:
    await db.extra()
    return await db.rows("SHOW lock_timeout")


@programs("postgresql")
async def reset_all(db: Db) -> Any:
    await db.rows("RESET ALL")
    await db.rows(ADD)
    await db.extra()


@programs("postgresql")
async def unusual_string_settings(db: Db) -> Any:
    for setting in ("standard_conforming_strings = off", "bytea_output = escape", "DateStyle = 'ISO, DMY'"):
        await db.rows(f"SET LOCAL {setting}")
    await db.extra()
    return await db.rows("SELECT '01/02/2030'::date::text")


@programs("postgresql")
async def advisory_locks(db: Db) -> Any:
    await db.rows("SELECT pg_advisory_xact_lock(7)::text")
    await db.rows(ADD)
    await db.extra()
    return db.bank.sql("SELECT pg_try_advisory_xact_lock(7)")


@programs("postgresql")
async def skip_locked(db: Db) -> Any:
    await db.rows("SELECT 1 FROM items WHERE id = 1 FOR UPDATE")
    await db.extra()
    return db.bank.sql("SELECT id FROM items ORDER BY id FOR UPDATE SKIP LOCKED")


@programs("postgresql")
async def one_transaction_time(db: Db) -> Any:
    before = await db.rows("SELECT now()::text, txid_current()")
    await db.extra()
    return before == await db.rows("SELECT now()::text, txid_current()")


@programs("postgresql")
async def sql_cursor(db: Db) -> Any:
    await db.rows(f"DECLARE page CURSOR FOR {ITEMS}")
    first = await db.rows("FETCH 1 FROM page")
    await db.rows(ADD)
    await db.extra()
    return first, await db.rows("FETCH ALL FROM page")


@programs("postgresql")
async def held_cursor(db: Db) -> Any:
    await db.rows("CLOSE ALL")
    await db.rows(f"DECLARE page CURSOR WITH HOLD FOR {ITEMS}")
    await db.rows(ADD)
    await db.extra()
    return await db.rows("FETCH ALL FROM page")


@programs("postgresql")
async def temporary_table(db: Db) -> Any:
    await db.rows("CREATE TEMPORARY TABLE picked ON COMMIT DROP AS SELECT * FROM items")
    await db.extra()
    return await db.rows("SELECT count(*) FROM picked")


@programs("postgresql")
async def listen(db: Db) -> Any:
    await db.rows("LISTEN news")
    await db.rows(ADD)
    await db.extra()


@programs("postgresql")
async def notify(db: Db) -> Any:
    await db.rows(ADD)
    await db.extra()
    await db.rows("NOTIFY news, 'chai'")


@programs("postgresql")
async def schema_change(db: Db) -> Any:
    await db.rows("ALTER TABLE items ADD note text DEFAULT 'new'")
    await db.extra()
    found = await db.rows("SELECT note FROM items")
    await db.rows("ALTER TABLE items DROP note")
    return found


@programs("psycopg2", "pg8000", "asyncpg")
async def deallocate_one(db: Db) -> Any:
    await db.rows("PREPARE pick AS SELECT name FROM items WHERE id = 2")
    await db.extra()
    return await db.rows("EXECUTE pick"), await db.rows("DEALLOCATE pick")


@programs(*PSYCOPG)
async def deallocate_all(db: Db) -> Any:
    for _ in range(7):
        await db.extra()
    await db.rows("DEALLOCATE ALL")
    await db.extra()
    return await db.rows(ITEMS)


# -- DB-API -----------------------------------------------------------------------------------------------------------


@programs(*DBAPI)
async def cursor_attributes(db: Db) -> Any:
    cursor = await db.execute("UPDATE items SET amount = %s WHERE id > %s RETURNING id, name", (0, 1))
    await db.extra()
    return cursor.rowcount, [each[0] for each in cursor.description], getattr(cursor, "statusmessage", None)


@programs(*DBAPI)
async def partly_read_cursor(db: Db) -> Any:
    cursor = await db.execute(ITEMS)
    first = await maybe_await(cursor.fetchone())
    await db.extra()
    return first, await maybe_await(cursor.fetchmany(1)), await maybe_await(cursor.fetchall())


@programs(*DBAPI)
async def execute_many(db: Db) -> Any:
    cursor = await db.cursor()
    await maybe_await(cursor.executemany("INSERT INTO lines VALUES (%s, %s)", [(1, 2), (2, 3)]))
    await db.extra()
    return cursor.rowcount


@programs(*DBAPI)
async def parameter_types(db: Db) -> Any:
    await db.extra()
    cursor = await db.execute("SELECT %s::numeric, %s::text, %s::int[]", (Decimal("1.10"), "it's 100% é", [1, 2]))
    return await maybe_await(cursor.fetchall())


@programs(*PSYCOPG, "psycopg2")
async def named_cursor(db: Db) -> Any:
    cursor = await db.cursor("page")
    cursor.itersize = 1
    await maybe_await(cursor.execute(ITEMS))
    found = await collect(db, cursor)
    await maybe_await(cursor.close())
    return found


# -- psycopg 3 --------------------------------------------------------------------------------------------------------


@programs(*PSYCOPG)
async def stream(db: Db) -> Any:
    await db.rows(ADD)
    return await collect(db, (await db.cursor()).stream(ITEMS))


@programs(*PSYCOPG)
async def finished_stream(db: Db) -> Any:
    rows = (await db.cursor()).stream(ITEMS)
    found = [row async for row in rows] if db.driver.is_async else list(rows)
    await db.extra()
    return found


@programs(*PSYCOPG)
async def copy_in(db: Db) -> Any:
    async with entered((await db.cursor()).copy("COPY lines FROM STDIN")) as copy:
        await maybe_await(copy.write_row((1, 5)))
        await db.extra()
        await maybe_await(copy.write_row((2, 6)))


@programs(*PSYCOPG)
async def copy_out(db: Db) -> Any:
    async with entered((await db.cursor()).copy("COPY items TO STDOUT")) as copy:
        return await collect(db, copy.rows())


@programs(*PSYCOPG)
async def pipeline(db: Db) -> Any:
    async with entered(db.conn.pipeline()):
        await db.execute(ADD)
        await db.extra()
        cursor = await db.execute(ITEMS)
    return await maybe_await(cursor.fetchall())


@programs(*PSYCOPG)
async def finished_pipeline(db: Db) -> Any:
    async with entered(db.conn.pipeline()):
        await db.execute(ADD)
    await db.extra()


@programs(*PSYCOPG, "asyncpg")
async def nested_transaction(db: Db) -> Any:
    await db.rows("DELETE FROM items WHERE id = 1")
    try:
        async with entered(db.conn.transaction()):
            await db.extra()
            await db.rows("INSERT INTO items (name) VALUES ('mate')")
    except Exception as error:
        return type(error).__name__, await db.rows(ITEMS)


@programs(*PSYCOPG)
async def several_results(db: Db) -> Any:
    cursor = await db.execute("SELECT 1; SELECT 2")
    await db.extra()
    return await maybe_await(cursor.fetchall()), cursor.nextset(), await maybe_await(cursor.fetchall())


@programs(*PSYCOPG)
async def factories_set_in_block(db: Db) -> Any:
    conn, before = db.conn, (db.conn.row_factory, db.conn.cursor_factory)
    conn.row_factory = psycopg.rows.dict_row
    conn.cursor_factory = psycopg.AsyncRawCursor if db.driver.is_async else psycopg.RawCursor
    await db.extra()
    found = await maybe_await((await db.execute("SELECT name FROM items WHERE id = $1", [1])).fetchall())
    conn.row_factory, conn.cursor_factory = before
    return found


async def _replace_adapters(db: Db) -> None:
    db.conn.adapters.register_loader("numeric", psycopg.types.numeric.FloatLoader)
    db.conn.adapters.register_dumper(dict, psycopg.types.json.JsonbDumper)
    db.conn.prepare_threshold = 0


@programs(*PSYCOPG, before=_replace_adapters)
async def custom_adapters(db: Db) -> Any:
    await db.extra()
    return await maybe_await((await db.execute("SELECT 1.5, %s", [{"a": 1}])).fetchall())


@programs(*PSYCOPG)
async def notice_handler(db: Db) -> Any:
    db.conn.add_notice_handler(lambda notice: db.seen.append(notice.message_primary))
    await db.rows("DO $$ BEGIN RAISE NOTICE 'hello'; END $$")
    await db.rows(ADD)
    await db.extra()


async def _set_characteristics(db: Db) -> None:
    if db.driver.name == "psycopg2":
        db.conn.set_session(isolation_level="SERIALIZABLE")
    else:
        await maybe_await(db.conn.set_isolation_level(psycopg.IsolationLevel.SERIALIZABLE))


@programs(*PSYCOPG, "psycopg2", before=_set_characteristics)
async def connection_level(db: Db) -> Any:
    await db.rows(ADD)
    await db.extra()
    return await db.rows("SHOW transaction_isolation"), db.conn.info.transaction_status


# -- psycopg2 and pg8000 ----------------------------------------------------------------------------------------------


@programs("psycopg2")
async def fast_helpers(db: Db) -> Any:
    extras = import_or_skip("psycopg2.extras")
    cursor = db.conn.cursor(cursor_factory=extras.RealDictCursor)
    extras.execute_batch(cursor, "INSERT INTO lines VALUES (%s, %s)", [(1, 1), (2, 2)])
    await db.extra()
    return extras.execute_values(cursor, "INSERT INTO lines VALUES %s RETURNING *", [(3, 3)], fetch=True)


@programs("psycopg2")
async def copy_files(db: Db) -> Any:
    db.conn.cursor().copy_from(io.StringIO("1\t5\n"), "lines")
    await db.extra()
    db.conn.cursor().copy_expert("COPY lines TO STDOUT", text := io.StringIO())
    return text.getvalue()


@programs("psycopg2")
async def large_object(db: Db) -> Any:
    large = db.conn.lobject(mode="rwb")
    large.write(b"tea")
    await db.extra()
    large.seek(0)
    return large.read(), large.unlink()


@programs("psycopg2", "pg8000")
async def notice_list(db: Db) -> Any:
    await db.rows("DO $$ BEGIN RAISE NOTICE 'hello'; END $$")
    await db.rows(ADD)
    await db.extra()
    return [each[b"M"] if isinstance(each, dict) else each for each in db.conn.notices]


@programs("pg8000")
async def copy_stream(db: Db) -> Any:
    db.conn.cursor().execute("COPY lines FROM STDIN", stream=io.BytesIO(b"1\t5\n"))
    await db.extra()


# -- asyncpg ----------------------------------------------------------------------------------------------------------


@programs("asyncpg")
async def status_and_records(db: Db) -> Any:
    status = await db.conn.execute("UPDATE items SET amount = $1 WHERE id > $2", 0, 1)
    await db.extra()
    return status, dict(await db.conn.fetchrow(ITEMS)), db.conn.is_in_transaction()


@programs("asyncpg")
async def portal(db: Db) -> Any:
    return await collect(db, db.conn.cursor(ITEMS, prefetch=1))


@programs("asyncpg")
async def prepared_statement(db: Db) -> Any:
    statement = await db.conn.prepare("INSERT INTO lines VALUES ($1, $2)")
    await statement.executemany([(1, 1), (2, 2)])
    await db.extra()
    return await statement.fetch(3, 3), statement.get_statusmsg()


@programs("asyncpg")
async def copy_records(db: Db) -> Any:
    await db.extra()
    return await db.conn.copy_records_to_table("lines", records=[(1, 5)])


def _decode_json(db: Db) -> Any:
    return db.conn.set_type_codec("jsonb", encoder=json.dumps, decoder=json.loads, schema="pg_catalog")


@programs("asyncpg", before=_decode_json)
async def type_codec(db: Db) -> Any:
    await db.extra()
    return await db.conn.fetchval("SELECT $1::jsonb", {"a": 1})
