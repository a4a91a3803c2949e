"""The consumer's half of the outbox: it handles each message once.

    if is_new(connection, "mailer", message_id):
        ...  # the work, in the same transaction
    connection.commit()

A message can arrive again, for example after a crash of its sender. ``is_new`` stores its id in the transaction that
does the work, so the id is there if and only if the work was done.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any, Final

from raftcoord._internal.sanitize import is_printable
from raftcoord.databases.database import Database
from raftcoord.databases.failures import _codes
from raftcoord.databases.session import AsyncDriverSession, DriverSession, execute
from raftcoord.databases.steps import ConnectionLost, SqlError, Steps
from raftcoord.errors import LocalProtocolError
from raftcoord.outbox.messages import KEY_LENGTH_MAX, literal, note_missing_tables, transaction_of
from raftcoord.types import checked_name

TABLE: Final = "rc_inbox"


def is_new(connection: Any, consumer: str, message_id: str) -> bool:
    """Record in the open transaction that ``consumer`` handles a message. False: it has handled it before, so skip it.

    ``connection``: the driver's own connection, or the one that ``tx.enlist`` returned. ``consumer``: a name for the
    program, which consists of [a-z0-9-]; each consumer handles each message once. Another transaction that handles the
    same message waits until this one has ended.

    Raises LocalProtocolError for invalid input, and for a connection that is asynchronous or in autocommit.
    """
    session, database = transaction_of(connection, "is_new", is_async=False)
    schemas: list[str] = []
    if isinstance(session, DriverSession):
        with suppress(SqlError, ConnectionLost):  # the driver raises its own error below
            schemas = session.run(_schemas(database))
    with note_missing_tables(), _unless_taken(database), closing(connection.cursor()) as cursor:
        cursor.execute(_insert(database, schemas, consumer, message_id))
        return not cursor.description or bool(cursor.fetchall())
    return False


async def is_new_async(connection: Any, consumer: str, message_id: str) -> bool:
    """Like ``is_new``, for an asynchronous connection."""
    session, database = transaction_of(connection, "is_new", is_async=True)
    schemas: list[str] = []
    if isinstance(session, AsyncDriverSession):
        with suppress(SqlError, ConnectionLost):
            schemas = await session.run(_schemas(database))
    sql = _insert(database, schemas, consumer, message_id)
    with note_missing_tables(), _unless_taken(database):
        if hasattr(connection, "fetch"):  # asyncpg
            return bool(await connection.fetch(sql))
        if hasattr(connection, "execute"):
            return bool(await (await connection.execute(sql)).fetchall())
        async with connection.cursor() as cursor:
            await cursor.execute(sql)
            return True
    return False


@contextmanager
def _unless_taken(database: Database) -> Iterator[None]:
    """Suppress the error with which MariaDB and MySQL report an existing row. The transaction continues after it."""
    try:
        yield
    except Exception as error:
        if database.statements.steps.taken.isdisjoint(_codes(error)):
            raise


def ensure_inbox(session: DriverSession) -> None:
    """Create the table if it is missing."""
    database = session.database
    name, key = (database.statements.outbox.name.format(size) for size in (63, KEY_LENGTH_MAX))
    execute(
        session,
        f"CREATE TABLE IF NOT EXISTS {session.run(session.dialect.make_home())}{TABLE} (consumer {name} NOT NULL, "
        f"id {key} NOT NULL, at_ms BIGINT NOT NULL, PRIMARY KEY (consumer, id)){database.statements.table}",
    )


def _schemas(database: Database) -> Steps[list[str]]:
    """The schema of each such table, as a prefix for table names. The first one is used."""
    return database.dialect.places(TABLE, found_by_name=True)


def _insert(database: Database, schemas: list[str], consumer: str, message_id: str) -> str:
    is_text = isinstance(message_id, str) and is_printable(message_id)
    if (
        not is_text or not 0 < len(message_id) <= KEY_LENGTH_MAX or message_id.endswith(" ")
    ):  # MariaDB ignores that space
        raise LocalProtocolError(
            f"the id {message_id!r:.60} of a message is invalid: use a str of 1 to {KEY_LENGTH_MAX} printable "
            "characters that does not end with a space"
        )
    return database.statements.outbox.once.format(
        table=f"{schemas[0] if schemas else database.dialect.home}{TABLE}",
        consumer=f"'{checked_name(consumer, 'consumer')}'",
        id=literal(database, message_id),
        at_ms=time.time_ns() // 1_000_000,
    )
