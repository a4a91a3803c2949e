"""The tables and triggers that raftcoord creates in a SQLite file, and the checks of the file.

    raftcoord_prepared    the prepared branch, if there is one, with its changes
    raftcoord_marks       the marker table
    raftcoord_open        not empty while a branch is open. Only its own transaction sees the rows
    raftcoord_touched     the keys of the rows that this branch touched, likewise

    raftcoord_freeze_*    trigger BEFORE each change: rejects it while a branch is prepared
    raftcoord_seen_*      trigger AFTER each change: records the key while a branch is open

Each change that a branch makes is either recorded, or the branch is refused when it begins or prepares. SQLite does not
run triggers for rows that REPLACE deletes, unless PRAGMA recursive_triggers is on. So raftcoord switches it on, except
in a file with triggers of the application: those would then behave differently.
"""

import re
from typing import Final

from raftcoord._internal.sqlite_version import require_sqlite
from raftcoord.databases.database import Checks
from raftcoord.databases.protocols import CannotPrepare, Finding, SqlProgram, Statement
from raftcoord.databases.sqlite.rows import KEY_COLUMNS_MAX, describe_table, quote_name

REPLACE_PATTERN: Final = re.compile(r"\bREPLACE\b(?!\s*\()", re.IGNORECASE)
"""REPLACE as a conflict clause or statement, not the function replace()."""

VIRTUAL_TABLES_QUERY: Final = (
    "SELECT name, sql FROM main.sqlite_master WHERE type = 'table' AND sql LIKE 'CREATE VIRTUAL%'"
)

_BUILTIN_MODULE_PATTERN: Final = re.compile(
    r"\bUSING\s+\W?(fts[345]|fts5vocab|fts4aux|rtree|rtree_i32)\b", re.IGNORECASE
)
_RAISE_IGNORE_PATTERN: Final = re.compile(r"\bRAISE\s*\(\s*IGNORE\b", re.IGNORECASE)
_KEY_COLUMNS: Final = ", ".join(f"{side}{number}" for side in "on" for number in range(KEY_COLUMNS_MAX))
_CREATE_TABLES: Final = (
    "CREATE TABLE IF NOT EXISTS raftcoord_prepared (one INTEGER PRIMARY KEY CHECK (one = 1), gid TEXT NOT NULL, "
    "at REAL NOT NULL, work BLOB NOT NULL)",
    "CREATE TABLE IF NOT EXISTS raftcoord_marks (gid TEXT PRIMARY KEY, at REAL NOT NULL) WITHOUT ROWID",
    "CREATE TABLE IF NOT EXISTS raftcoord_open (changes INTEGER NOT NULL, schema INTEGER NOT NULL)",
    f"CREATE TABLE IF NOT EXISTS raftcoord_touched (tbl TEXT NOT NULL, {_KEY_COLUMNS})",
)
_TRIGGER_EVENTS: Final = ("insert", "update", "delete")
_UNSAFE_JOURNAL_MODES: Final = ("off", "memory")
"""Journal modes that cannot recover from a crash. With OFF even ROLLBACK TO SAVEPOINT undoes nothing."""
_WAL_RESET_FIXED: Final[dict[tuple[int, ...], tuple[int, ...]]] = {(3, 50): (3, 50, 7), (3, 44): (3, 44, 6)}
"""The backport releases that fix the WAL-reset bug, keyed by release series. Otherwise the fix is in 3.51.3."""


def check_usable() -> SqlProgram[None]:
    """Raise CannotPrepare unless branches can be prepared in the file, over this connection."""
    files = yield Statement("PRAGMA database_list", reads=True)
    names = {name: file for _, name, file in files.rows}
    if not names.get("main"):
        raise CannotPrepare("an in-memory database cannot be prepared; use a file")
    if others := names.keys() - {"main", "temp"}:
        raise CannotPrepare(f"the database {min(others)!r} is attached; detach it, and enlist a separate connection")
    encoding = yield Statement("PRAGMA encoding", reads=True)
    if encoding.rows != [("UTF-8",)]:
        raise CannotPrepare(
            f"the file stores text as {encoding.rows[0][0]}, which raftcoord cannot restore exactly; use UTF-8"
        )
    mode = yield Statement("PRAGMA main.locking_mode", reads=True)
    if mode.rows != [("normal",)]:
        raise CannotPrepare("PRAGMA locking_mode prevents the resolver from accessing the file; set it to NORMAL")
    journal = yield Statement("PRAGMA main.journal_mode", reads=True)
    if journal.rows[0][0] in _UNSAFE_JOURNAL_MODES:
        raise CannotPrepare(
            "PRAGMA journal_mode keeps no journal on the disk, and SQLite needs one to undo changes after a crash; set "
            "it to DELETE or WAL"
        )
    if (yield Statement("SELECT 1 FROM sqlite_temp_master LIMIT 1", reads=True)).rows:
        raise CannotPrepare(
            "the connection has temporary tables, which other programs cannot access to finish the branch; drop them"
        )
    for name, sql in (yield Statement(VIRTUAL_TABLES_QUERY, reads=True)).rows:
        if not _BUILTIN_MODULE_PATTERN.search(sql):
            raise CannotPrepare(
                f"table {name!r} is virtual, and the resolver may not have its module; keep it in another file"
            )


def _virtual_and_shadow_tables() -> SqlProgram[set[str]]:
    """Return the virtual and shadow tables. They need no triggers, because the Recorder rejects writes to them."""
    if not (yield Statement(VIRTUAL_TABLES_QUERY, reads=True)).rows:
        return set()
    require_sqlite((3, 37), "a resource with virtual tables")
    sql = "SELECT name FROM pragma_table_list WHERE schema = 'main' AND type IN ('virtual', 'shadow')"
    # SQLite recognizes shadow tables by name, so it may also list a user's table NAME_content. A real FTS content table
    # has columns named c0, c1 and so on.
    sql += (
        " AND (type = 'virtual' OR name NOT GLOB '*_content'"
        " OR EXISTS (SELECT 1 FROM pragma_table_info(pragma_table_list.name) AS c WHERE c.name GLOB 'c[0-9]*'))"
    )
    return {name for (name,) in (yield Statement(sql, reads=True)).rows}


def create_tables() -> SqlProgram[None]:
    """Create the missing tables and triggers. The triggers of a renamed table are replaced."""
    skipped = yield from _virtual_and_shadow_tables()
    for sql in _CREATE_TABLES:
        yield Statement(sql)
    found = yield Statement(
        "SELECT t.name, s.name FROM main.sqlite_master AS t LEFT JOIN main.sqlite_master AS s ON s.type = 'trigger' "
        "AND s.tbl_name = t.name AND substr(s.name, 1, 10) = 'raftcoord_' WHERE t.type = 'table' "
        "AND substr(t.name, 1, 7) <> 'sqlite_' AND substr(t.name, 1, 10) <> 'raftcoord_'",
        reads=True,
    )
    existing: dict[str, set[str]] = {}
    for table, trigger in found.rows:
        existing.setdefault(table, set()).update({trigger} - {None})
    for table, triggers in existing.items():
        wanted = {f"raftcoord_{kind}_{event}_{table}" for kind in ("freeze", "seen") for event in _TRIGGER_EVENTS}
        if triggers != wanted and table not in skipped:
            for stale in sorted(triggers):
                yield Statement(f"DROP TRIGGER {quote_name(stale)}")
            yield from _create_triggers(table)
    yield from _protect_rowids_from_vacuum(skipped)


def _protect_rowids_from_vacuum(skipped: set[str]) -> SqlProgram[None]:
    """Prevent VACUUM from renumbering rowids, which a prepared branch uses to find its rows.

    VACUUM only renumbers tables that have neither a primary key nor an index. Each such table therefore gets an empty
    partial index, unless it is in ``skipped``.
    """
    found = yield Statement(
        "SELECT t.name, 'raftcoord_rowids_' || hex(randomblob(8)) FROM main.sqlite_master AS t WHERE t.type = 'table' "
        "AND substr(t.name, 1, 7) <> 'sqlite_' AND substr(t.name, 1, 10) <> 'raftcoord_' "
        "AND NOT EXISTS (SELECT 1 FROM pragma_table_info(t.name) WHERE pk) "
        "AND NOT EXISTS (SELECT 1 FROM main.sqlite_master AS i WHERE i.type = 'index' AND i.tbl_name = t.name)",
        reads=True,
    )
    for table, index in found.rows:
        if table not in skipped:
            yield Statement(f"CREATE INDEX main.{quote_name(index)} ON {quote_name(table)} ((1)) WHERE 0")


def ensure_triggers_fire() -> SqlProgram[None]:
    """Make SQLite fire triggers for every change, or raise CannotPrepare.

    Call this inside the branch's transaction, before setting its savepoint.
    """
    recursive = (yield Statement("PRAGMA recursive_triggers", reads=True)).rows == [(1,)]
    found = yield Statement(
        "SELECT type, name, sql FROM main.sqlite_master WHERE sql IS NOT NULL AND substr(name, 1, 10) <> 'raftcoord_' "
        "AND (type = 'trigger' OR (type = 'table' AND sql LIKE '%replace%'))",
        reads=True,
    )
    triggers = [(name, sql) for kind, name, sql in found.rows if kind == "trigger"]
    if not recursive and not triggers:
        yield Statement("PRAGMA recursive_triggers = 1")
    elif recursive:
        for name, sql in triggers:
            if _RAISE_IGNORE_PATTERN.search(sql):
                raise CannotPrepare(
                    f"trigger {name!r} uses RAISE(IGNORE), which hides deleted rows while PRAGMA recursive_triggers "
                    "is on; disable that pragma on this connection"
                )
    else:
        for kind, name, sql in found.rows:
            if REPLACE_PATTERN.search(sql):
                raise CannotPrepare(
                    f"{kind} {name!r} can delete rows through REPLACE, which raftcoord cannot record in a file with "
                    "user-defined triggers; set PRAGMA recursive_triggers = ON on the connection before it is enlisted"
                )


def _create_triggers(table: str) -> SqlProgram[None]:
    for event in _TRIGGER_EVENTS:
        trigger = quote_name(f"raftcoord_freeze_{event}_{table}")
        yield Statement(
            f"CREATE TRIGGER {trigger} BEFORE {event.upper()} ON {quote_name(table)} "
            "WHEN EXISTS (SELECT 1 FROM raftcoord_prepared) BEGIN SELECT RAISE(ABORT, "
            "'this file is frozen: a transaction of raftcoord is prepared in it; try again when it has ended'); END"
        )
    keys = (yield from describe_table(table)).sql_key_columns()
    name = "'" + table.replace("'", "''") + "'"
    for event in _TRIGGER_EVENTS:
        sides = [("o", "OLD")] * (event != "insert") + [("n", "NEW")] * (event != "delete")
        columns = ", ".join(f"{side}{number}" for side, _ in sides for number in range(len(keys)))
        values = ", ".join(f"{row}.{key}" for _, row in sides for key in keys)
        yield Statement(
            f"CREATE TRIGGER {quote_name(f'raftcoord_seen_{event}_{table}')} "
            f"AFTER {event.upper()} ON {quote_name(table)} "
            "WHEN EXISTS (SELECT 1 FROM raftcoord_open) BEGIN "
            f"INSERT INTO raftcoord_touched (tbl, {columns}) VALUES ({name}, {values}); END"
        )


class SqliteChecks(Checks):
    version = "SELECT sqlite_version()"
    runs = "SQLite"

    def check(self) -> SqlProgram[list[Finding]]:
        """Report an unusable file or a SQLite release with a known bug."""
        try:
            yield from check_usable()
        except CannotPrepare as error:
            what, _, fix = str(error).partition("; ")
            return [Finding(what, fix or "use a file", True)]
        version = str((yield Statement(self.version, reads=True)).rows[0][0])
        mode = str((yield Statement("PRAGMA main.journal_mode", reads=True)).rows[0][0])
        if mode.lower() == "wal" and has_wal_reset_bug(version):
            what = (
                f"SQLite {version} can lose a commit in WAL mode when two connections write and checkpoint at the same "
                "moment (rare; sqlite.org calls it the WAL-reset bug)"
            )
            return [Finding(what, "use a Python build with SQLite 3.51.3, 3.50.7 or 3.44.6, or a later release", False)]
        return []


def has_wal_reset_bug(version: str) -> bool:
    """Return whether this release has the WAL-reset bug (sqlite.org/wal.html)."""
    number = tuple(int(part) for part in version.split("."))
    return number < _WAL_RESET_FIXED.get(number[:2], (3, 51, 3))
