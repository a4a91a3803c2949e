"""While another connection creates tables, SQLite can report SQLITE_SCHEMA for a missing table or an existing one."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord.databases.protocols import Result, SqlError, Statement
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import execute
from raftcoord.databases.sqlite import drivers
from raftcoord.integrations.shared.tasks import open_sqlite_table
from raftcoord.outbox import messages
from raftcoord.steps.home import setup, tables
from raftcoord.steps.home.choice import Home
from raftcoord.types import Branch


@pytest.fixture
def resource(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ResourceConfig]:
    """An empty file. The race for a missing table cannot be forced, so this changes the code of the real error."""

    def change_code(error: sqlite3.Error, *arguments: Any, **options: Any) -> Exception:
        errors.append(str(error))
        error.sqlite_errorname = "SQLITE_SCHEMA"
        return translate(error, *arguments, **options)

    errors: list[str] = []
    translate = drivers._translate_error
    monkeypatch.setattr(drivers, "_translate_error", change_code)
    (tmp_path / "shop.db").touch()
    yield ResourceConfig(Branch("shop"), f"sqlite:///{tmp_path}/shop.db")
    assert errors


def test_first_task_creates_the_tables(resource: ResourceConfig) -> None:
    def run(statement: Statement) -> Result:
        return execute(session, statement.sql, reads=statement.reads)

    with setup.open_session(resource) as session:
        open_sqlite_table(run, resource, SqlError)
        assert setup.find_tables(session) == ""


def test_client_creates_the_tables(resource: ResourceConfig) -> None:
    with closing(Home([resource])) as home, setup.open_session(resource) as session:
        home.open()
        assert setup.find_tables(session) == ""


@pytest.fixture
def migrating(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ResourceConfig]:
    """A home that gets another table each time that a query of its keys or messages is compiled."""

    def create_table(action: int, table: str | None, *_: object) -> int:
        if action == sqlite3.SQLITE_READ and table in (tables.KEYS, messages.TABLE):
            migration.executescript("DROP TABLE IF EXISTS added; CREATE TABLE added (id INTEGER)")
        return sqlite3.SQLITE_OK

    def connect_and_watch(*arguments: Any, **options: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = connect(*arguments, **options)
        connection.set_authorizer(create_table)
        return connection

    connect = sqlite3.connect
    with closing(connect(tmp_path / "shop.db", check_same_thread=False)) as migration:
        migration.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF")
        shop = ResourceConfig(Branch("shop"), f"sqlite:///{tmp_path}/shop.db")
        with setup.open_session(shop) as session:
            setup.create_tables(session, shop)
        monkeypatch.setattr(sqlite3, "connect", connect_and_watch)
        yield shop


def test_home_is_found_during_a_migration(migrating: ResourceConfig, tmp_path: Path) -> None:
    """A second home would lack the keys, so a repeated request would run again."""
    (tmp_path / "bank.db").touch()
    bank = ResourceConfig(Branch("bank"), f"sqlite:///{tmp_path}/bank.db")
    with closing(Home([bank, migrating])) as home:
        assert home.choose_resource() == migrating


def test_outbox_does_not_appear_empty_during_a_migration(migrating: ResourceConfig) -> None:
    with setup.open_session(migrating) as session, pytest.raises(SqlError) as raised:
        messages.read_unsent_messages(session)
    assert raised.value.code == "SQLITE_SCHEMA"
