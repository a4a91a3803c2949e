"""Sends several queries in one write on a PyMySQL connection, and reads their responses.

Unlike the parts of a compound statement, a query runs even if an earlier one has failed. That is harmless for a write
while autocommit is off, because the caller then closes the connection. The first START TRANSACTION and the last
ROLLBACK of a participant's queue stay plain, because SQL proxies follow transactions by reading those statements.
"""

import struct
from collections.abc import Sequence
from typing import Any, Final

from raftcoord.databases.protocols import Result

PRIVATE_NAMES: Final = "_write_bytes _next_seq_id"
COM_QUERY: Final = 3
"""COM_QUERY in the MySQL protocol."""
SQL_LENGTH_MAX: Final = 1_000_000
"""The longest text of a pipeline. Each query must fit into one packet."""

NO_SAVEPOINT: Final = "1305"
"""The error for a savepoint that does not exist."""
REQUIRE_ONE_ROW: Final = "IF ROW_COUNT() <> 1 THEN RELEASE SAVEPOINT raftcoord_none; END IF"
"""Fails like a function's missing savepoint, unless the previous statement has changed one row."""


def compound_sql(statements: Sequence[str]) -> str:
    """Return one statement that runs ``statements`` until one fails. MySQL has this only in stored programs."""
    return f"BEGIN NOT ATOMIC {'; '.join(statements)}; END"


def is_idle(connection: Any) -> bool:
    """Return whether the connection is open, and has read all of its last response."""
    result = connection._result
    return bool(connection.open) and (result is None or not (result.unbuffered_active or result.has_next))


def send(connection: Any, queries: Sequence[str]) -> None:
    """Send the queries on an idle connection."""
    texts = [sql.encode(connection.encoding) for sql in queries]
    connection._write_bytes(b"".join(struct.pack("<iB", len(text) + 1, COM_QUERY) + text for text in texts))


def read_response(connection: Any) -> Result:
    """Return the result of the next query that was sent, or raise the driver's error."""
    connection._next_seq_id = 1
    count = connection._read_query_result()
    rows = list(connection._result.rows or ())
    while connection._result.has_next:
        connection.next_result()  # the status of a compound statement
    return Result(rows, None, count)
