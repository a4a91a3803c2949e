"""Detects the jobs that came with a dump or a copy. The original database may have committed or finished them since.

A server's identity cannot show that: a failover may change it, and a restore into the same tables does not. So each
row carries its own evidence, which is written and read with the row:

    seal      a value that storage and replication keep, but whose text in a dump is inexact (``SchemaSql.seal``)
    origin    the writer's RAFTCOORD_COPY, and the id of its database or file

The seal is the column's default, so a migration gives it to the existing rows. They get an origin when a program
migrates the tables or a worker starts. Another id shows a copy only while the original exists, because a database can
be moved.

Without RAFTCOORD_COPY, these copies look like a failover, so their jobs run: a disk snapshot, a base backup, a
point-in-time recovery, a binary COPY, a subscription with ``binary = true``, and SQLite files that replace the original
or are on another machine. jobs/restores.py holds the undos that were due before such a server started.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

from raftcoord.databases.protocols import to_text
from raftcoord.databases.session import DriverSession, execute
from raftcoord.steps.home.pool import SessionPool

COPY_ENV_VAR: Final = "RAFTCOORD_COPY"
ANY_ORIGIN: Final = "released"
"""An origin that every worker accepts.

A copied job gets this origin when it is held, and keeps it until its next attempt. The command that releases the job
cannot set the real origin, because it lacks the workers' environment.
"""

_ADVICE: Final = (
    "If the original database takes care of it, use `raftcoord job give-up ID`, else `raftcoord job release ID`"
)
DUMPED_MESSAGE: Final = f"it was restored from a dump. {_ADVICE}"
_COPIED_MESSAGE: Final = f"it was copied from another database. {_ADVICE}"
_LABEL_CHANGED_MESSAGE: Final = f"it was not stored with this value of {COPY_ENV_VAR}. {_ADVICE}"


class Origin:
    """Identifies the database in which this process stores jobs, and detects jobs copied from another one.

    The constructor and methods may query ``pool``, and raise SqlError or ConnectionLost.
    """

    def __init__(self, pool: SessionPool, file: Path | None) -> None:
        self._pool = pool
        self._file = file
        self._label = quote(os.fsencode(os.environ.get(COPY_ENV_VAR, "")))
        self._place = pool.run(_database_id) if file is None else _get_file_id(file)
        self.text = f"{self._label}@{self._place}"
        self.without_label = f"@{self._place}"

    def get_hold_reason(self, origin: str | None) -> str:
        """Return the reason to hold a job with this origin, or ""."""
        if origin in (self.text, ANY_ORIGIN):
            return ""
        label, _, place = (origin or "").partition("@")
        if label != self._label:
            return _LABEL_CHANGED_MESSAGE
        return _COPIED_MESSAGE if place and self._is_other_location(place) else ""

    def _is_other_location(self, place: str) -> bool:
        if self._file is None:
            return self._pool.run(lambda session: _is_another_database(session, place))
        path = Path(unquote(place.partition(":")[2], errors="surrogateescape"))
        with suppress(OSError):
            return _get_file_id(path) == place and not path.samefile(self._file)
        return False


def _get_file_id(file: Path) -> str:
    """Return an id made of the file's inode and path, or "" if the file cannot be accessed.

    The path alone is not enough, because a file can be moved and a new file created in its place.
    """
    with suppress(OSError):
        return f"{file.stat().st_ino}:{quote(bytes(file.resolve()))}"
    return ""


def _database_id(session: DriverSession) -> str:
    return to_text(execute(session, session.database.statements.steps.own_id, reads=True).rows[0][0])


def _is_another_database(session: DriverSession, place: str) -> bool:
    sql = session.database.statements
    return bool(execute(session, sql.steps.other_database.format(sql.literal(place)), reads=True).rows)
