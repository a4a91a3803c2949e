"""A database with an outbox, and a connection to it."""

import hashlib
from collections.abc import Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from raftcoord.databases import drivers, registry
from raftcoord.databases.protocols import SqlError, Statement
from raftcoord.outbox import put


def made(request: pytest.FixtureRequest, kind: str, directory: Path) -> str:
    if kind == "sqlite":
        (directory / "shop.db").touch()
        return f"sqlite:///{directory}/shop.db"
    server = request.getfixturevalue(kind)
    name = "o" + hashlib.sha256(str(directory).encode()).hexdigest()[:16]
    session = drivers.connect(server.url(""))
    create = session.database.statements.create
    assert create is not None
    with suppress(SqlError):
        session.execute(Statement(create(name), outside=True))
    session.close()
    return str(server.url(name))


def program(url: str) -> Any:
    """Open a driver connection, as an application would."""
    kind = registry.database_for_url(url)
    assert kind is not None
    return kind.drivers[0].connect(url)


def write(url: str, keys: Iterable[str]) -> None:
    """Commit a message for each key, with its position as the body."""
    with closing(program(url)) as connection:
        for number, key in enumerate(keys):
            put(connection, "orders", key, number)
        connection.commit()
