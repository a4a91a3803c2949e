"""A feature that needs a later SQLite names both versions, and changes nothing.

tests/repo/test_readme.py runs the README on a real SQLite 3.34.
"""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from raftcoord.databases import drivers
from raftcoord.databases.sqlite.file import create_tables
from raftcoord.errors import ConfigError
from raftcoord.outbox import is_new
from tests.storage.sample_data import opened


@pytest.fixture(autouse=True)
def old_sqlite(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.26.0")
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 26, 0))


def test_node(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"3\.33 or later.* 3\.26\.0"):
        opened(tmp_path / "n1")
    assert not list(tmp_path.iterdir())


def test_is_new(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.execute("BEGIN")
        with pytest.raises(ConfigError, match=r"3\.35 or later.* 3\.26\.0"):
            is_new(connection, "mail", "1")
        assert not connection.execute("SELECT name FROM sqlite_master").fetchall()


def test_resource_with_a_virtual_table(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.execute("CREATE VIRTUAL TABLE notes USING fts5(text)")
        with (
            closing(drivers.connect(f"sqlite:///{tmp_path}/shop.db")) as session,
            pytest.raises(ConfigError, match=r"3\.37 or later.* 3\.26\.0"),
        ):
            session.run(create_tables())
        assert not connection.execute("SELECT name FROM sqlite_master WHERE name LIKE 'raftcoord%'").fetchall()
