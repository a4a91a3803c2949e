"""The second file of a SQLite home, which has the tables that are written outside of transactions.

It is next to the real database file, so that all symbolic links to that file share it. Release 0.3 kept it next to the
link. Such a file is merged and replaced by a link, which running processes of that release then follow.
"""

from __future__ import annotations

import secrets
from contextlib import closing, suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

from raftcoord import limits
from raftcoord._internal import permissions
from raftcoord.databases import drivers, schema
from raftcoord.databases.database import Database
from raftcoord.databases.programs import ConnectionLost, SqlError
from raftcoord.databases.session import DriverSession, execute
from raftcoord.steps import tables
from raftcoord.steps.tables import UNDO, JobState, Table

SUFFIX: Final = ".steps"
"""Added to the name of the database file."""

_UNKNOWN: Final = (
    "raftcoord 0.3 used this database through a symbolic link, and may have lost the record of this step's commit. "
    "Retry the undo only if its request has failed, and otherwise give it up"
)


def path_of(home: Path) -> Path:
    """The real path of the second file."""
    return Path(f"{home.resolve()}{SUFFIX}").resolve()


def connect(database: Database, home: Path) -> DriverSession:
    """A session on the second file of ``home``. It is created if it is missing."""
    path, former = path_of(home), Path(f"{home}{SUFFIX}")
    try:
        if not path.exists():
            permissions.make_file(path)
        if not former.exists():
            with suppress(OSError):  # only processes of release 0.3 need it
                former.symlink_to(path)
        elif former.resolve() != path:
            _merge(database, home, former, path)
    except OSError as error:
        raise ConnectionLost(f"the file {error.filename or path} cannot be created: {error.strerror}") from None
    return _with_tables(_open(database, path))


def _open(database: Database, path: Path) -> DriverSession:
    return drivers.connect(f"{database.name}:///{quote(str(path))}")


def _with_tables(session: DriverSession) -> DriverSession:
    try:
        schema.create(session, "", tables.journal_tables(session.database, ""))
    except BaseException:
        session.close()
        raise
    return session


def _merge(database: Database, home: Path, former: Path, path: Path) -> None:
    """Copy the rows of ``former`` to ``path``, and replace it while it is locked. It can be repeated after a crash."""
    link = Path(f"{former}.{secrets.token_hex(8)}")
    link.symlink_to(path)
    try:
        with (
            closing(_open(database, home)) as session,
            closing(_open(database, former)) as source,
            closing(_with_tables(_open(database, path))) as target,
        ):
            try:
                execute(session, "BEGIN IMMEDIATE")  # a step of release 0.3 would fail if it wrote its intent now
            except SqlError:  # the caller may have that lock itself
                execute(session, "BEGIN")
            execute(source, "BEGIN IMMEDIATE")
            if former.resolve() == path:
                return
            execute(target, "BEGIN IMMEDIATE")
            for name in (tables.STEPS, tables.ATTEMPTS):
                table = Table(database, name)
                columns = [each for each in schema.columns_of(source, "", name) if each != "seal"]
                for row in source.run(table.select(", ".join(columns), "1 = 1")) if columns else ():
                    target.run(table.insert_new(dict(zip(columns, row, strict=True))))
            _check_open_steps(target, session)
            execute(target, "COMMIT")
            link.replace(former)
    except ConnectionLost:
        if former.resolve() != path:  # otherwise another process has merged it
            raise
    finally:
        link.unlink(missing_ok=True)


def _check_open_steps(journal: DriverSession, home: DriverSession) -> None:
    """A worker with another second file may have deleted their claims, so a missing claim does not prove an abort."""
    steps, claims, keys = (Table(home.database, name) for name in (tables.STEPS, tables.CLAIMS, tables.KEYS))
    now_ms = int(execute(journal, f"SELECT {home.database.statements.steps.now_ms}", reads=True).rows[0][0])
    ((shortest_ms,),) = home.run(keys.select("min(due_ms - at_ms)", "1 = 1"))
    kept_ms = int(shortest_ms or limits.REQUEST_KEY_S_DEFAULT * 1000)  # after that, a missing key proves nothing
    columns = f"id, request_key, scope, request_key <> '' AND at_ms > {now_ms - kept_ms}"
    is_called = f"{steps.where(state=JobState.OPEN)} AND (result IS NOT NULL OR due_ms <= {now_ms})"
    for step_id, key, scope, has_key in journal.run(steps.select(columns, is_called)):
        same = steps.where(id=step_id)
        owners = home.run(claims.select("owner", same))
        if owners and owners != [(UNDO,)]:
            due_ms = now_ms + kept_ms
            journal.run(steps.update(same, state=JobState.COMMITTED, arguments=None, result=None, due_ms=due_ms))
        elif not has_key or home.run(keys.select("1", keys.where(request_key=key, scope=scope))):
            journal.run(steps.update(same, state=JobState.HELD, owner="", last_error=_UNKNOWN, changed_ms=now_ms))
