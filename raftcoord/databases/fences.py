"""Fences: rows that store a lock's newest fencing token, so that transactions of previous holders are rejected.

A branch updates the row of its fence in its own transaction, and so locks the row until that transaction has ended. If
two programs both think that they hold the lock, one waits for the other at this row. The one with the older token then
finds the newer token. The UPDATE always changes the row, because a transaction sees its own version of a row, however
old its snapshot is.

The column ``uses`` gets a number that identifies the transaction. Before it commits, the transaction reads the row
again. So it notices if a rollback to a savepoint, possibly by a framework, has undone the update. PostgreSQL then also
releases the row lock, and other transactions may have passed the fence.

The table is ``rc_fences``. For a SQLite branch it is like any table of the application. In PostgreSQL it is in the
schema ``raftcoord``, so that all programs use the same one, whatever their search_path is. If another schema
already has the table, that one is used.
"""

from collections.abc import Mapping
from typing import Final

from raftcoord import limits
from raftcoord.databases import schema
from raftcoord.databases.database import Database
from raftcoord.databases.protocols import CannotPrepare, Result, SqlError, SqlProgram, Statement
from raftcoord.databases.session import DriverSession, execute_statement
from raftcoord.errors import AbortCause

TABLE: Final = "rc_fences"


def advance_fence(database: Database, name: str, token: int, mark: int, place: str = "") -> SqlProgram[int]:
    """Advance the fence ``name`` to at least ``token``, and return the token that the fence now stores.

    A result above ``token`` means that the caller has lost the lock.

    ``mark`` is a number below 2**62 that is unique to the transaction. ``place`` is the fence table's schema prefix.
    All holders of the lock must use the same table, so that they update the same row.
    """
    key, table = database.statements.outbox.text(name), f"{place or database.dialect.home}{TABLE}"
    move = (
        f"UPDATE {table} SET token = CASE WHEN token < {token} THEN {token} ELSE token END, uses = {mark} "
        f"WHERE name = {key}"
    )
    newest = f"SELECT token FROM {table} WHERE name = {key}"
    try:
        found = yield Statement(move, given=True)
        if found.touched:  # only then is the row locked. Otherwise the SELECT could find a concurrent insert
            shown: Result = yield Statement(newest, reads=True)
            if shown.rows:
                return int(shown.rows[0][0])
        yield Statement(f"INSERT INTO {table} (name, token, uses) VALUES ({key}, {token}, {mark})", given=True)
    except SqlError as error:
        if error.code in database.statements.taken:
            why = f"a concurrent transaction created the fence {name!r}; try again"
            raise CannotPrepare(why, AbortCause.SERIALIZATION) from error.__cause__
        cause = database.dialect.classify_error(error)
        fix = "" if cause.retryable else "; if the fence table is missing, create it with: raftcoord lock init RESOURCE"
        raise CannotPrepare(f"the fence cannot be updated: {error}{fix}", cause) from error.__cause__
    return token


def holds_fences(database: Database, tokens: Mapping[str, int], mark: int, place: str = "") -> SqlProgram[bool]:
    """Return whether the transaction identified by ``mark`` still holds all its fences.

    ``tokens`` contains the transaction's fencing tokens, keyed by fence name.
    """
    names = ", ".join(map(database.statements.outbox.text, tokens))
    table = f"{place or database.dialect.home}{TABLE}"
    found = yield Statement(f"SELECT token FROM {table} WHERE name IN ({names}) AND uses = {mark}", reads=True)
    return sorted(int(token) for (token,) in found.rows) == sorted(tokens.values())


def find_table_prefix(database: Database) -> SqlProgram[str]:
    """Return the fence table's schema prefix, or "" if the table is missing or needs no prefix."""
    found = yield from database.dialect.find_table_prefixes(TABLE)
    return found[0] if found else ""


def ensure_table(session: DriverSession) -> None:
    """Create the fence table if it is missing. The CREATE privilege is only needed in that case."""
    if session.run(session.dialect.find_table_prefixes(TABLE)):
        return
    words = session.database.statements.outbox
    name = words.name.format(limits.LOCK_NAME_LENGTH_MAX)
    columns = f"name {name} NOT NULL PRIMARY KEY, token BIGINT NOT NULL, uses BIGINT NOT NULL"
    try:
        execute_statement(session, Statement(f"SELECT token FROM {TABLE} LIMIT 1", outside=True))
    except SqlError:
        prefix, suffix = session.run(session.dialect.ensure_schema()), session.database.statements.table
        schema.create(session, prefix, [f"CREATE TABLE IF NOT EXISTS {prefix}{TABLE} ({columns}){suffix}"])
