"""Participants that book one row per transfer, so that a missing or repeated transfer is visible."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.steps import DatabaseStep
from tests.databases.prepared_branches import bank_of

_SCHEMA = ("CREATE TABLE IF NOT EXISTS money (ref VARCHAR(32), state VARCHAR(4))",)
_TABLES = ("money", "raftcoord_branches", "raftcoord_participants")


class Wallet(DatabaseParticipant):
    schema = _SCHEMA

    def reserve(self, connection: Any, payload: Any) -> None:
        connection.cursor().execute(f"INSERT INTO money VALUES ('{payload}', 'held')")

    def confirm(self, connection: Any, payload: Any) -> None:
        self.cancel(connection, payload)
        connection.cursor().execute(pay_sql(payload))

    def cancel(self, connection: Any, payload: Any) -> None:
        connection.cursor().execute(f"DELETE FROM money WHERE ref = '{payload}' AND state = 'held'")


class WalletStep(DatabaseStep):
    schema = _SCHEMA

    def do(self, connection: Any, payload: Any) -> None:
        connection.cursor().execute(pay_sql(payload))

    def undo(self, connection: Any, payload: Any, result: Any) -> None:
        connection.cursor().execute(f"DELETE FROM money WHERE ref = '{payload}'")


def pay_sql(ref: str) -> str:
    return f"INSERT INTO money VALUES ('{ref}', 'paid')"


def new_database(kind: str, request: pytest.FixtureRequest, directory: Path) -> str:
    """Return the URL of a database without participants."""
    bank = bank_of(kind, request, directory, marks=False)
    request.addfinalizer(bank.close)
    return bank.url


def run_transaction(url: str, *statements: str) -> None:
    with closing(drivers.connect(url)) as session:
        for sql in ("BEGIN", *statements, "COMMIT"):
            execute(session, sql)


def read_rows(url: str, table: str = "money") -> list[tuple[Any, ...]]:
    with closing(drivers.connect(url)) as session:
        return sorted(map(tuple, execute(session, f"SELECT * FROM {table}", reads=True).rows))


def dump(url: str) -> list[str]:
    """Return the statements that restore the participant's current data."""
    statements = []
    for table in _TABLES:
        statements.append(f"DELETE FROM {table}")
        statements += [f"INSERT INTO {table} VALUES {row!r}" for row in read_rows(url, table)]
    return statements
