"""The seats of docs/guides/participants.md in any database, and a till that shows the effects of a kill.

Other processes can call ``make(directory)`` too. The URL of the server is in the environment, and each directory has
its own database.
"""

import hashlib
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftcoord.databases import drivers
from raftcoord.databases.protocols import SqlError, Statement
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from tests.support.paths import ROOT

PAGES = (ROOT / "docs/guides/participants.md", ROOT / "docs/reference/http-participants.md")
SERVER = "RAFTCOORD_TEST_SERVER"
"""The URL of a server, with {} for the database; without it the database is a file in the directory."""


def written(language: str, first: str = "") -> str:
    """Return the code block in ``PAGES`` that begins with ``first``."""
    text = "".join(page.read_text() for page in PAGES)
    blocks = re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    (block,) = [block for block in blocks if block.startswith(first)]
    return str(block)


namespace: dict[str, Any] = {"__name__": __name__}
exec(compile(written("python", "# seats.py"), "seats.py", "exec"), namespace)
Order: Any = namespace["Order"]
Seats: Any = namespace["Seats"]


class AnySeats(Seats):  # type: ignore[misc]
    """The class of the page with the placeholders of the driver, and with a cursor if its connections have no
    ``execute``.
    """

    def reserve(self, connection: Any, order: Any) -> None:
        super().reserve(Speaking(connection), order)

    def confirm(self, connection: Any, order: Any) -> None:
        super().confirm(Speaking(connection), order)

    def cancel(self, connection: Any, order: Any) -> None:
        super().cancel(Speaking(connection), order)


class Speaking:
    """A connection with the interface of sqlite3."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._is_sqlite = type(connection).__module__ == "sqlite3"

    def execute(self, sql: str, parameters: Any = ()) -> Any:
        cursor = self._connection.cursor()
        cursor.execute(sql if self._is_sqlite else sql.replace("?", "%s"), parameters)
        return cursor


def url_in(directory: Path) -> str:
    """The database of a directory, which is created if it is missing."""
    server = os.environ.get(SERVER, "")
    if not server:
        return f"sqlite:///{directory}/seats.db"
    name = "d" + hashlib.sha256(str(directory).encode()).hexdigest()[:16]
    session = drivers.connect(server.format(""))
    create = session.database.statements.create
    assert create is not None
    with suppress(SqlError):  # it exists
        session.execute(Statement(create(name), outside=True))
    session.close()
    return server.format(name)


def make(directory: Path) -> DatabaseParticipant:
    return AnySeats("seats", url_in(directory))  # type: ignore[no-any-return]


def rows(url: str, sql: str) -> list[tuple[Any, ...]]:
    """The result of a query from another connection."""
    session = drivers.connect(url)
    try:
        return session.execute(Statement(sql, reads=True)).rows
    finally:
        session.close()


class Till(DatabaseParticipant):
    """Money in three places. Each function also counts its calls, to show one that takes effect twice."""

    schema = (
        "CREATE TABLE IF NOT EXISTS money (id INTEGER PRIMARY KEY, free INTEGER, held INTEGER, taken INTEGER, "
        "calls INTEGER)",
    )

    def reserve(self, connection: Any, amount: Any) -> None:
        if type(amount) is not int:
            raise VoteNo("write an amount")
        sql = (
            f"UPDATE money SET free = free - {amount}, held = held + {amount}, calls = calls + 1 WHERE free >= {amount}"
        )
        if Speaking(connection).execute(sql).rowcount != 1:
            raise VoteNo("there is not enough")

    def confirm(self, connection: Any, amount: Any) -> None:
        sql = f"UPDATE money SET held = held - {amount}, taken = taken + {amount}, calls = calls + 1"
        Speaking(connection).execute(sql)

    def cancel(self, connection: Any, amount: Any) -> None:
        sql = f"UPDATE money SET held = held - {amount}, free = free + {amount}, calls = calls + 1"
        Speaking(connection).execute(sql)
