"""Databases with one account each, and functions to read them from outside of a transaction."""

import itertools
import os
import secrets
import sqlite3
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any, ClassVar

import psycopg
import pymysql

from raftcoord.databases import drivers
from raftcoord.databases.gid import Gid
from raftcoord.databases.protocols import BranchStatus, SqlError, Statement
from raftcoord.databases.registry import get_database
from raftcoord.databases.session import DriverSession
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.support.until import until

CLUSTER, OTHER_CLUSTER = secrets.token_hex(8), secrets.token_hex(8)
"""Each test worker has its own cluster id, because a server lists the branches of all clusters."""

OTHER_SESSIONS = {
    "postgresql": "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()",
    "mariadb": "SELECT id FROM information_schema.processlist WHERE db = DATABASE() AND id <> CONNECTION_ID()",
}

CREATE = "CREATE TABLE accounts (name VARCHAR(20) PRIMARY KEY, amount BIGINT NOT NULL)"


class Bank:
    """A new database with an ``accounts`` table in which alice has 100. Use ``url`` to open more sessions."""

    kind = ""

    def __init__(self, url: str, *, marks: bool = True) -> None:
        self._open(url)
        self.sql(CREATE)
        self.sql("INSERT INTO accounts VALUES ('alice', 100)")
        if marks:
            self.other.run(self.dialect.create_marker_table())

    def _open(self, url: str) -> None:
        self.url = url
        self.dialect = get_database(self.kind).dialect
        self.other = drivers.connect(url)

    def sql(self, text: str) -> list[tuple[Any, ...]]:
        """Run a statement outside of any branch."""
        return self.other.execute(Statement(text, reads=True, outside=True)).rows

    def balance(self) -> int:
        """Return alice's committed balance."""
        ((amount,),) = self.sql("SELECT amount FROM accounts WHERE name = 'alice'")
        return int(amount)

    def prepared(self, branch: str = "") -> list[TxId]:
        """Return the txids that have a prepared branch in this database, optionally filtered by branch name."""
        return [gid.txid for gid in self.prepared_gids() if branch in ("", gid.branch)]

    def prepared_gids(self) -> list[Gid]:
        """Return the branches that are prepared in this database."""
        return [each.gid for each in self.other.run(self.dialect.list_prepared(None)) if each.here]

    def connect(self) -> Any:
        """Open a connection as an application would."""
        raise NotImplementedError

    def add(self, connection: Any, amount: int) -> None:
        """Change alice's amount, in a branch."""
        cursor = connection.cursor()
        cursor.execute(f"UPDATE accounts SET amount = amount + {amount} WHERE name = 'alice'")
        cursor.close()

    def commit_by_hand(self, gid: Gid) -> None:
        """Commit a prepared branch as an operator does."""
        assert self.other.run(self.dialect.commit_prepared(gid)) is BranchStatus.COMMITTED

    def roll_back_by_hand(self, gid: Gid) -> None:
        """Roll back a prepared branch as an operator does."""
        assert self.other.run(self.dialect.rollback_prepared(gid)) is BranchStatus.ABSENT

    def other_sessions(self) -> list[int]:
        """Return the server's ids for the other sessions in this database."""
        return [number for (number,) in self.sql(OTHER_SESSIONS[self.kind])]

    def end_other_sessions(self) -> None:
        """Terminate the other sessions, and wait until they are gone."""
        for number in self.other_sessions():
            with suppress(SqlError):  # it has already ended
                self.sql(f"SELECT pg_terminate_backend({number})" if self.kind == "postgresql" else f"KILL {number}")
        until(lambda: not self.other_sessions(), "the sessions have ended")
        self.until_released()

    def disconnect(self, session: DriverSession) -> None:
        """Close the session. When this returns, any other session can end the branch that it has prepared."""
        session.close()

    def until_released(self) -> None:
        """Wait until any session can end the prepared branches, after the other sessions of this database
        were closed.
        """

    def close(self) -> None:
        self.other.close()


numbers = itertools.count(1)


def new_database() -> str:
    """Return a name that no other worker uses on this server."""
    return f"bank{os.getpid()}_{next(numbers)}"


SCHEMA = """
SELECT md5(string_agg(found, ' ' ORDER BY found)) FROM (
    SELECT concat_ws(' ', relname, relnatts, relacl) FROM pg_class WHERE oid >= 16384
    UNION ALL SELECT concat_ws(' ', proname, proacl) FROM pg_proc WHERE oid >= 16384 OR proacl IS NOT NULL
    UNION ALL SELECT concat_ws(' ', nspname, nspacl) FROM pg_namespace WHERE nspname !~ '^pg_'
    UNION ALL SELECT rolname::text FROM pg_roles WHERE strpos(rolname, current_database()) > 0
    UNION ALL SELECT gid FROM pg_prepared_xacts WHERE database = current_database()
    UNION ALL SELECT pubname::text FROM pg_publication
    UNION ALL SELECT evtname::text FROM pg_event_trigger
    UNION ALL SELECT tgname::text FROM pg_trigger
    UNION ALL SELECT conname::text FROM pg_constraint WHERE oid >= 16384
    UNION ALL SELECT defaclacl::text FROM pg_default_acl
    UNION ALL SELECT concat_ws(' ', datacl, datconnlimit, setconfig)
        FROM pg_database LEFT JOIN pg_db_role_setting ON setdatabase = oid WHERE datname = current_database()
) AS objects (found)
"""
"""A digest of everything in a database except the rows of its tables.

PostgreSQL's own objects have oids below 16384.
"""


class PostgreSqlBank(Bank):
    """A new bank takes over the database of a closed one: emptying a database takes 2 ms, creating and
    dropping one 100 ms.
    """

    kind = "postgresql"
    closed: ClassVar[defaultdict[Path, list[tuple[str, str]]]] = defaultdict(list)
    """For each server, the databases of closed banks with the schemas that they had when they were new."""

    def __init__(self, server: DatabaseServer, *, marks: bool = True) -> None:
        self.server = server
        while marks and self.closed[server.directory]:
            self.database, self._schema = self.closed[server.directory].pop()
            self._open(server.url(self.database))
            if self._restore():
                return
            self.other.close()
            self._drop()
        self.database = new_database()
        with psycopg.connect(server.url(), autocommit=True) as admin:
            admin.execute(f"CREATE DATABASE {self.database}")
        super().__init__(server.url(self.database), marks=marks)
        ((schema,),) = self.sql(SCHEMA)
        self._schema = (
            str(schema) if marks else ""
        )  # no later bank may take over this database, because new banks have a marker table

    def _restore(self) -> bool:
        """Return whether the database could be made as it was when it was new.

        Sessions that an earlier test left open may hold locks, so they are ended first.
        """
        if self.sql("SELECT 1 FROM pg_prepared_xacts WHERE database = current_database()"):
            return False
        self.sql(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
            "WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )
        if self.sql(SCHEMA) != [(self._schema,)] and not self._drop_added_tables():
            return False
        self.sql("DELETE FROM accounts; DELETE FROM raftcoord.marks; INSERT INTO accounts VALUES ('alice', 100)")
        self.other.run(self.dialect.create_marker_table())
        return True

    def _drop_added_tables(self) -> bool:
        """Return whether that has restored the schema."""
        added = self.sql(
            "SELECT format('%I.%I', schemaname, tablename) FROM pg_tables "
            "WHERE schemaname IN ('public', 'raftcoord') AND tablename NOT IN ('accounts', 'marks')"
        )
        if added:
            self.sql(f"DROP TABLE {', '.join(name for (name,) in added)} CASCADE")
        return self.sql(SCHEMA) == [(self._schema,)]

    def _drop(self) -> None:
        """Drop the database. PostgreSQL refuses that while a branch is prepared in it."""
        with suppress(psycopg.Error), psycopg.connect(self.server.url(), autocommit=True) as admin:
            admin.execute(f"DROP DATABASE {self.database} WITH (FORCE)")

    def close(self) -> None:
        super().close()
        self.closed[self.server.directory].append((self.database, self._schema))

    def connect(self) -> psycopg.Connection[Any]:
        return psycopg.connect(self.url)


class MariaDbBank(Bank):
    kind = "mariadb"

    def __init__(self, server: DatabaseServer, *, marks: bool = True) -> None:
        self.server, self.database = server, new_database()
        admin = drivers.connect(server.url())
        admin.connection.cursor().execute(f"CREATE DATABASE {self.database}")
        admin.close()
        super().__init__(server.url(self.database), marks=marks)

    def prepared_gids(self) -> list[Gid]:
        self.sql("SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED")
        marked = {gid for (gid,) in self.sql("SELECT gid FROM raftcoord_marks")}
        return [gid for gid in super().prepared_gids() if str(gid) in marked]

    def connect(self) -> Any:
        return pymysql.connect(host="127.0.0.1", port=self.server.port, user="root", database=self.database)

    def disconnect(self, session: DriverSession) -> None:
        thread = session.connection.thread_id()
        session.close()
        self.until_released(thread)

    def until_released(self, thread: int | None = None) -> None:
        """Wait until the server has ended the session ``thread``, or all other sessions of this database.

        While a session is listed, XA COMMIT and XA ROLLBACK of its branch fail with 1397. For a moment longer they can
        succeed and do nothing. The server does not show the end of that moment, hence the pause.
        """
        one = f"SELECT id FROM information_schema.processlist WHERE id = {thread}"
        listed = OTHER_SESSIONS[self.kind] if thread is None else one
        until(lambda: not self.sql(listed), "the sessions have ended")
        time.sleep(0.05)


class SqliteBank(Bank):
    kind = "sqlite"

    def __init__(self, path: Path, *, marks: bool = True) -> None:
        self.path = path
        sqlite3.connect(path).close()
        path.touch()
        super().__init__(f"sqlite:///{path}", marks=marks)

    def connect(self) -> sqlite3.Connection:
        return sqlite3.connect(self.path, timeout=2)
