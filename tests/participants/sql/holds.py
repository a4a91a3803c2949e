"""A participant and a saga step whose tables have an immediate and a deferred foreign key. Only seat 1 exists."""

from typing import Any

from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.steps import DatabaseStep


class _Functions:
    """The payload is a table and a seat."""

    share_transactions = True
    schema: tuple[str, ...] = (
        "CREATE TABLE seats (id INT PRIMARY KEY)",
        "INSERT INTO seats VALUES (1)",
        "CREATE TABLE at_once (seat INT REFERENCES seats)",
        "CREATE TABLE at_commit (seat INT REFERENCES seats DEFERRABLE INITIALLY DEFERRED)",
    )

    def __init__(self, name: str, url: str) -> None:
        if url.startswith("sqlite"):
            self.schema += ("PRAGMA foreign_keys = ON",)
        super().__init__(name, url)

    def reserve(self, connection: Any, payload: Any) -> dict[str, int]:
        table, seat = payload
        connection.cursor().execute(f"INSERT INTO {table} VALUES ({seat})")
        return {"seat": seat}

    def confirm(self, connection: Any, payload: Any) -> None:
        pass

    def cancel(self, connection: Any, payload: Any, result: Any) -> None:
        """Violate the deferred key."""
        self.reserve(connection, ["at_commit", 99])


class Holds(_Functions, DatabaseParticipant):
    pass


class HoldStep(_Functions, DatabaseStep):
    do = _Functions.reserve
    undo = _Functions.cancel
