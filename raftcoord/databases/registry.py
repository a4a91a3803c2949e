"""The supported kinds of databases."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftcoord.databases.database import Database
from raftcoord.databases.mariadb import DATABASE as MARIADB
from raftcoord.databases.mariadb import MYSQL
from raftcoord.databases.postgresql import DATABASE as POSTGRESQL
from raftcoord.databases.sqlite import DATABASE as SQLITE

DATABASES: Final[tuple[Database, ...]] = (
    POSTGRESQL,
    MARIADB,
    SQLITE,
)

VARIANTS: Final = (MYSQL,)
"""Servers that use the URLs and drivers of one of DATABASES."""


def named(name: str) -> Database:
    """The kind ``name``. Raises KeyError."""
    return {database.name: database for database in (*DATABASES, *VARIANTS)}[name]


def of_url(url: str) -> Database | None:
    """The kind of database that ``url`` leads to, or None if it is not supported."""
    scheme, separator, _ = url.partition("://")
    scheme = scheme.partition("+")[0]
    return next((each for each in DATABASES if separator and scheme in each.place.schemes), None)


def beginnings() -> str:
    """The beginnings of supported URLs, for messages."""
    return either(database.place.beginning for database in DATABASES)


def examples() -> str:
    """A URL of each kind, for messages."""
    return either(database.place.example for database in DATABASES)


def either(words: Iterable[str], conjunction: str = "or") -> str:
    """``a, b or c``."""
    *most, last = words
    return f"{', '.join(most)} {conjunction} {last}" if most else last
