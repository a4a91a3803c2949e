"""The check of SQLite's version. Python uses the system's library, which is old on some distributions."""

import sqlite3

from raftcoord.errors import ConfigError


def require_sqlite(version: tuple[int, int], what: str) -> None:
    """Raise ConfigError if Python's SQLite is older than ``version``, which ``what`` needs."""
    if sqlite3.sqlite_version_info < version:
        raise ConfigError(
            f"{what} needs SQLite {version[0]}.{version[1]} or later, and this Python has {sqlite3.sqlite_version}. "
            "Nothing was changed. Use a Python that includes a later SQLite, such as one from uv or conda-forge"
        )
