"""The journal file of a SQLite home database, which holds the tables written outside transactions.

It is next to the real database file, so that all symbolic links to that file share it.
"""

from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import quote

from raftcoord._internal.files import permissions
from raftcoord.databases import drivers, schema
from raftcoord.databases.database import Database
from raftcoord.databases.protocols import ConnectionLost
from raftcoord.databases.session import DriverSession
from raftcoord.steps.home import journal_merge, tables

SUFFIX: Final = ".steps"
"""The suffix appended to the database file name."""


def get_path(home: Path) -> Path:
    """Return the journal file's path, with symbolic links resolved."""
    return Path(f"{home.resolve()}{SUFFIX}").resolve()


def connect(database: Database, home: Path) -> DriverSession:
    """Open a session on the journal file of ``home``, creating the file if necessary."""
    path, former = get_path(home), Path(f"{home}{SUFFIX}")
    try:
        if not path.exists():
            permissions.make_file(path)
        if journal_merge.is_unmerged(former, path):
            journal_merge.merge(partial(_open_session, database), home, former, path)
    except OSError as error:
        raise ConnectionLost(f"the file {error.filename or path} cannot be written: {error.strerror}") from None
    session = _open_session(database, path)
    try:
        schema.create(session, "", tables.journal_tables_sql(database, ""))
    except BaseException:
        session.close()
        raise
    return session


def _open_session(database: Database, path: Path) -> DriverSession:
    return drivers.connect(f"{database.name}:///{quote(str(path))}")
