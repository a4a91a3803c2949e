"""The supported kinds of databases."""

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


def get_database(name: str) -> Database:
    """Return the database product called ``name``. Raises KeyError."""
    return {database.name: database for database in (*DATABASES, *VARIANTS)}[name]


def database_for_url(url: str) -> Database | None:
    """Return the database product for ``url``, or None if its scheme is not supported."""
    scheme, separator, _ = url.partition("://")
    scheme = scheme.partition("+")[0]
    return next((each for each in DATABASES if separator and scheme in each.place.schemes), None)


def format_url_prefixes() -> str:
    """List the supported URL prefixes for an error message."""
    return join_words(database.place.url_prefix for database in DATABASES)


def format_example_urls() -> str:
    """List an example URL for each database product, for an error message."""
    return join_words(database.place.example for database in DATABASES)


def join_words(words: Iterable[str], conjunction: str = "or") -> str:
    """Join ``words`` in the form "a, b or c"."""
    *most, last = words
    return f"{', '.join(most)} {conjunction} {last}" if most else last
