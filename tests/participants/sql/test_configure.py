"""``configure=`` receives each new connection, and cannot weaken a vote."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pytest

from raftcoord.errors import LocalProtocolError, StorageError
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface.outages import is_outage
from raftcoord.participants.steps import RemoteStep
from raftcoord.types import TxId
from tests.participants import seat_participant
from tests.participants.seat_participant import Speaking, rows

on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)
on_postgresql = pytest.mark.parametrize("url", ["postgresql"], indirect=True)


class Reader(DatabaseParticipant):
    def reserve(self, connection: Any, sql: str) -> dict[str, object]:
        return {"value": Speaking(connection).execute(sql).fetchall()[0][0]}

    def confirm(self, connection: Any, sql: str) -> None:
        pass

    cancel = confirm

    def read(self, sql: str) -> object:
        return self.prepare(TxId.new(), sql).result["value"]


@pytest.fixture(params=["sqlite", "postgresql", "mariadb"])
def url(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param != "sqlite":
        monkeypatch.setenv(seat_participant.SERVER, request.getfixturevalue(request.param).url("{}"))
    return seat_participant.url_in(tmp_path)


def test_each_connection_is_configured_once(url: str) -> None:
    connections = []

    async def configure(connection: Any) -> None:
        connections.append(connection)
        Speaking(connection).execute("BEGIN")
        Speaking(connection).execute(f"CREATE TEMPORARY TABLE own AS SELECT {len(connections)} AS number")

    query = "SELECT number FROM own"
    with closing(Reader("reader", url, configure=configure)) as reader, ThreadPoolExecutor(1) as thread:
        assert [reader.read(query), thread.submit(reader.read, query).result(), reader.read(query)] == [1, 2, 1]
        connections[0].close()
        assert reader.read(query) == 3


def test_autocommit_mode_is_restored(url: str) -> None:
    def configure(connection: Any) -> None:
        if url.startswith("sqlite"):
            connection.isolation_level = "DEFERRED"
        elif url.startswith("postgresql"):
            connection.autocommit = False
        else:
            connection.autocommit(False)

    Reader("reader", url, configure=configure).close()
    assert rows(url, "SELECT participant FROM raftcoord_participants") == [("reader",)]


@on_sqlite
def test_sqlite_stays_durable(url: str) -> None:
    names = ("synchronous", "journal_mode", "fullfsync")
    script = "".join(f"PRAGMA {name} = OFF;" for name in names)
    with closing(Reader("reader", url, configure=lambda db: db.executescript(script))) as reader:
        assert [reader.read(f"PRAGMA {name}") for name in names] == [3, "wal", 1]


@on_postgresql
def test_postgresql_stays_durable(url: str) -> None:
    class Checked(Reader):
        schema = (
            "CREATE TABLE commits (setting TEXT)",
            "CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN "
            "INSERT INTO commits SELECT current_setting('synchronous_commit'); RETURN NULL; END $$",
            "CREATE CONSTRAINT TRIGGER t AFTER INSERT ON raftcoord_branches INITIALLY DEFERRED "
            "FOR EACH ROW EXECUTE FUNCTION f()",
        )

    with closing(Checked("reader", url, configure=lambda db: db.execute("SET synchronous_commit = off"))) as reader:
        reader.read("SELECT 1")
    assert rows(url, "SELECT setting FROM commits") == [("on",)]


def test_mistake_stops_the_start(url: str) -> None:
    with pytest.raises(StorageError, match="configure failed with AttributeError") as raised:
        Reader("reader", url, configure=lambda db: db.exectue("SELECT 1"))
    assert not is_outage(raised.value)


@on_postgresql
def test_lost_connection_is_an_outage(url: str) -> None:
    with pytest.raises(StorageError, match="configure failed") as raised:
        Reader("reader", url, configure=lambda db: db.execute("SELECT pg_terminate_backend(pg_backend_pid())"))
    assert is_outage(raised.value)


@on_sqlite
def test_connection_whose_function_failed_is_not_used(url: str) -> None:
    scripts = iter(["", "PRAGMA foreign_keys = OFF; MISTAKE", "PRAGMA foreign_keys = ON"])
    reader = Reader("reader", url, configure=lambda db: db.executescript(next(scripts)))
    with closing(reader), ThreadPoolExecutor(1) as thread:
        assert isinstance(thread.submit(reader.read, "SELECT 1").exception(), StorageError)
        assert "MISTAKE" in reader.state_trouble()
        assert thread.submit(reader.read, "PRAGMA foreign_keys").result() == 1


@on_sqlite
def test_remote_step_takes_the_function(url: str) -> None:
    connections: list[Any] = []
    step = type("Flight", (RemoteStep,), dict.fromkeys(("do", "undo"), lambda *_: None))
    step("flight", url, configure=connections.append).close()
    assert len(connections) == 1


@on_sqlite
def test_statement_instead_of_a_function_is_refused(url: str) -> None:
    with pytest.raises(LocalProtocolError, match="configure must be a function"):
        Reader("reader", url, configure="PRAGMA foreign_keys = ON")


@on_postgresql
def test_isolation_level_that_would_be_ignored_is_refused(url: str) -> None:
    def configure(db: Any) -> None:
        db.isolation_level = psycopg.IsolationLevel.SERIALIZABLE

    with pytest.raises(StorageError, match="SET default_transaction_isolation"):
        Reader("reader", url, configure=configure)


@on_sqlite
def test_attached_file_is_refused_and_left_unchanged(url: str, tmp_path: Path) -> None:
    other = tmp_path / "other.db"
    other.touch()
    with pytest.raises(StorageError, match="cannot commit atomically"):
        Reader("reader", url, configure=lambda db: db.execute("ATTACH ? AS other", [str(other)]))
    assert not other.read_bytes()
