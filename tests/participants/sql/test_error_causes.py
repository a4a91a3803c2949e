"""A failed request or start reports the database's real error, and does not outlast its cause."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import ParticipantFailed
from raftcoord.participants.interface.outages import DatabaseBusy
from raftcoord.types import TxId, Vote
from tests.databases.banks import PostgreSqlBank
from tests.participants import seat_participant


class Notes(DatabaseParticipant):
    schema = ("CREATE TABLE IF NOT EXISTS notes (note TEXT)", "ALTER TABLE notes ADD COLUMN author TEXT")

    def reserve(self, connection: Any, statements: list[str]) -> None:
        for sql in statements:
            connection.execute(sql)

    def confirm(self, connection: Any, statements: list[str]) -> None:
        pass

    cancel = confirm


@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb"])
def test_permanent_error_is_not_called_temporary(
    kind: str, tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    if kind != "sqlite":
        monkeypatch.setenv(seat_participant.SERVER, request.getfixturevalue(kind).url("{}"))
    url = seat_participant.url_in(tmp_path)
    Notes("notes", url).close()
    with pytest.raises(DatabaseBusy, match=r"participant notes has rejected a statement: .*author"):
        Notes("notes", url)


@pytest.mark.parametrize(
    ("statement", "cause"),
    [
        ("CREATE TRIGGER t BEFORE INSERT ON notes BEGIN SELECT RAISE(ROLLBACK, 'too long'); END", "too long"),
        ("PRAGMA max_page_count = 20", "disk is full"),
    ],
)
def test_rollback_by_the_database_names_its_cause(tmp_path: Path, statement: str, cause: str) -> None:
    with closing(Notes("notes", f"sqlite:///{tmp_path}/notes.db")) as notes:
        with pytest.raises(ParticipantFailed, match=cause):
            notes.prepare(TxId.new(), [statement, "INSERT INTO notes VALUES (zeroblob(1000000), '')"])
        assert not notes.prepared()


def test_migration_does_not_make_prepared_statements_fail(postgresql: Any) -> None:
    with closing(PostgreSqlBank(postgresql)) as bank, closing(Notes("notes", bank.url)) as notes:
        notes.prepare(TxId.new(), ["SELECT * FROM notes"] * 10)  # psycopg prepares a repeated statement
        bank.sql("ALTER TABLE notes ADD COLUMN title TEXT")
        assert notes.prepare(TxId.new(), ["SELECT * FROM notes"]) == Vote.yes()
