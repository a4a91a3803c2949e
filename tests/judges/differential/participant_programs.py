"""A participant's functions, which are correct if each call has its own transaction on a plain connection."""

import sqlite3
from contextlib import suppress
from typing import Any, ClassVar

import psycopg
import pymysql
import sqlalchemy

from raftcoord.participants.database import VoteNo

EVERY_DATABASE = ("postgresql", "mariadb", "mysql", "sqlite")
ENTRIES = "CREATE TABLE entries (number INT, note VARCHAR(40))"

programs: list[type[Program]] = []


def run(connection: Any, sql: str) -> list[Any]:
    cursor = connection.cursor()
    cursor.execute(sql)
    return list(cursor.fetchall()) if cursor.description else []


def at_commit(body: str) -> tuple[str, str]:
    """Return the statements that create a deferred trigger for new entries."""
    return (
        f"CREATE FUNCTION check_entry() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body}; RETURN NULL; END $$",
        "CREATE CONSTRAINT TRIGGER check_entry AFTER INSERT ON entries INITIALLY DEFERRED "
        "FOR EACH ROW EXECUTE FUNCTION check_entry()",
    )


def tenant_of(number: int) -> str:
    return "odd" if number % 2 else "even"


class Program:
    """Stores one entry per request. Each subclass changes the tables, or a part of the functions."""

    databases: ClassVar[tuple[str, ...]] = ("postgresql",)
    tables: ClassVar[tuple[str, ...]] = (ENTRIES,)
    payloads: ClassVar[tuple[int, ...]] = (1, 2, 3, 4, 5, 6)
    votes = "yyyyyy"
    """The votes without raftcoord, so that a program that always fails cannot pass."""
    query = "SELECT number, note FROM entries ORDER BY 1, 2"
    differs = ""
    """The title of an accepted difference, which lone requests have too."""
    differs_if_shared = ""
    """The title of a difference that only shared transactions have."""
    configure: Any = None

    def __init_subclass__(cls) -> None:
        if not cls.__name__.startswith("_"):
            programs.append(cls)

    def enter(self, connection: Any, number: int) -> None:
        """Run at the start of each function."""

    def note(self, connection: Any, number: int) -> object:
        return "reserved"

    def reserve(self, connection: Any, number: int) -> Any:
        self.enter(connection, number)
        run(connection, f"INSERT INTO entries (number, note) VALUES ({number}, '{self.note(connection, number)}')")
        return {"number": number}

    def confirm(self, connection: Any, number: int) -> None:
        self.enter(connection, number)
        run(connection, f"UPDATE entries SET number = number + 100 WHERE number = {number}")

    def cancel(self, connection: Any, number: int) -> None:
        self.enter(connection, number)
        run(connection, f"DELETE FROM entries WHERE number = {number}")

    def start_observing(self, connection: Any) -> None:
        """Run on the observer's connection before the first request."""

    def observe(self, connection: Any) -> object:
        return run(connection, self.query)


# -- every database


class Constraints(Program):
    databases = EVERY_DATABASE
    tables = ("CREATE TABLE entries (number INT UNIQUE CHECK (number <> 3), note TEXT)",)
    payloads = (1, 2, 3, 5, 6, 2)
    votes = "yynyyn"


class OwnSavepoint(Program):
    databases = EVERY_DATABASE

    def enter(self, connection: Any, number: int) -> None:
        for sql in ("SAVEPOINT own", "DELETE FROM entries", "ROLLBACK TO own"):
            run(connection, sql)


class ForeignKeys(Program):
    databases = EVERY_DATABASE
    tables = (
        "CREATE TABLE entries (number INT PRIMARY KEY, note TEXT)",
        "CREATE TABLE legs (entry INT, "
        "FOREIGN KEY (entry) REFERENCES entries (number) ON DELETE CASCADE ON UPDATE CASCADE)",
    )
    votes = "ynyyyy"
    query = "SELECT entry FROM legs ORDER BY 1"

    def configure(self, connection: Any) -> None:
        if isinstance(connection, sqlite3.Connection):
            connection.execute("PRAGMA foreign_keys = ON")

    def reserve(self, connection: Any, number: int) -> None:
        super().reserve(connection, number)
        run(connection, f"INSERT INTO legs VALUES ({99 if number == 2 else number})")


class DictRows(Program):
    databases = EVERY_DATABASE

    def configure(self, connection: Any) -> None:
        if isinstance(connection, sqlite3.Connection):
            connection.row_factory = lambda cursor, row: dict(sqlite3.Row(cursor, row))
        elif isinstance(connection, psycopg.Connection):
            connection.row_factory = psycopg.rows.dict_row
        else:
            connection.cursorclass = pymysql.cursors.DictCursor

    def note(self, connection: Any, number: int) -> object:
        return run(connection, "SELECT count(*) AS earlier FROM entries")[0]["earlier"]


class SecondConnection(Program):
    """Checks through another connection, as a service's models do, that the number is free."""

    databases = EVERY_DATABASE
    payloads = (1, 2, 3, 5, 6, 2)
    votes = "yyyyyn"
    differs_if_shared = "Participants: a second connection"

    def start_observing(self, connection: Any) -> None:
        self.second = connection

    def note(self, connection: Any, number: int) -> object:
        if run(self.second, f"SELECT 1 FROM entries WHERE number = {number}"):
            raise VoteNo("taken")
        return "reserved"


class SqlAlchemyCore(Program):
    """Creates an engine on the participant's connection in ``configure``."""

    databases = EVERY_DATABASE
    votes = "yyyyyn"

    def configure(self, connection: Any) -> None:
        urls = {sqlite3.Connection: "sqlite://", psycopg.Connection: "postgresql+psycopg://"}
        url = next((urls[kind] for kind in urls if isinstance(connection, kind)), "mysql+pymysql://")
        engine = sqlalchemy.create_engine(
            url, creator=lambda: connection, poolclass=sqlalchemy.StaticPool, pool_reset_on_return=None
        )
        self.core = engine.connect()
        self.core.begin()

    def reserve(self, connection: Any, number: int) -> None:
        with suppress(sqlalchemy.exc.StatementError):  # without begin(), SQLAlchemy would roll back
            self.core.execute(sqlalchemy.text("SELECT :missing"))
        self.core.execute(sqlalchemy.table("entries", sqlalchemy.column("number")).insert().values(number=number))
        if number == 6:
            raise VoteNo("after its write")


# -- what PostgreSQL keeps per transaction


class _TransactionState(Program):
    differs_if_shared = "Participants: shared transactions in PostgreSQL"


class DeferredCheckPerTenant(_TransactionState):
    tables = (
        ENTRIES,
        *at_commit(
            "IF EXISTS (SELECT FROM entries WHERE number < 0 AND note = current_setting('app.tenant')) "
            "THEN RAISE check_violation; END IF"
        ),
    )
    payloads = (1, 2, -3, 4, 5, 6)
    votes = "yynyyy"

    def note(self, connection: Any, number: int) -> object:
        return run(connection, f"SELECT set_config('app.tenant', '{tenant_of(number)}', true)")[0][0]


class AuditByTransactionId(_TransactionState):
    tables = (ENTRIES, "CREATE TABLE actors (id BIGINT PRIMARY KEY, name TEXT)")

    def note(self, connection: Any, number: int) -> object:
        run(connection, f"INSERT INTO actors VALUES (txid_current(), 'user {number}') ON CONFLICT DO NOTHING")
        return run(connection, "SELECT name FROM actors WHERE id = txid_current()")[0][0]


class LocalSetting(_TransactionState):
    votes = "nynnnn"

    def note(self, connection: Any, number: int) -> object:
        if number == 2:
            run(connection, "SET LOCAL app.overdraft = 'on'")
        if not run(connection, "SELECT current_setting('app.overdraft', true)")[0][0]:
            raise VoteNo("no overdraft")
        return "overdrawn"


class TimeAsKey(_TransactionState):
    tables = ("CREATE TABLE entries (number INT, note TEXT, at TIMESTAMPTZ DEFAULT now() PRIMARY KEY)",)


class OnCommitDrop(_TransactionState):
    def enter(self, connection: Any, number: int) -> None:
        run(connection, "CREATE TEMP TABLE work (number INT) ON COMMIT DROP")


class OnCommitDeleteRows(_TransactionState):
    def reserve(self, connection: Any, number: int) -> None:
        run(connection, "CREATE TEMP TABLE IF NOT EXISTS work (number INT) ON COMMIT DELETE ROWS")
        run(connection, f"INSERT INTO work VALUES ({number})")
        run(connection, "INSERT INTO entries TABLE work")


class EqualNotifications(_TransactionState):
    def start_observing(self, connection: Any) -> None:
        self.received: list[object] = []
        connection.add_notify_handler(self.received.append)
        run(connection, "LISTEN changed")

    def enter(self, connection: Any, number: int) -> None:
        run(connection, "NOTIFY changed")

    def observe(self, connection: Any) -> object:
        run(connection, "NOTIFY changed")  # its response follows all earlier notifications
        return len(self.received)


class ErrorsThatCancelOut(_TransactionState):
    tables = (ENTRIES, *at_commit("IF (SELECT sum(number) FROM entries) <> 0 THEN RAISE check_violation; END IF"))
    payloads = (0, 5, -5)
    votes = "ynn"


class SetConstraints(_TransactionState):
    tables = (
        "CREATE TABLE entries (number INT PRIMARY KEY, note TEXT)",
        "CREATE TABLE legs (entry INT REFERENCES entries ON DELETE CASCADE ON UPDATE CASCADE INITIALLY DEFERRED)",
    )

    def reserve(self, connection: Any, number: int) -> None:
        run(connection, f"INSERT INTO legs VALUES ({number})")
        super().reserve(connection, number)
        run(connection, "SET CONSTRAINTS ALL IMMEDIATE")


# -- other features of PostgreSQL


class DeferredUniqueKey(Program):
    tables = ("CREATE TABLE entries (number INT UNIQUE INITIALLY DEFERRED, note TEXT)",)
    payloads = (1, 2, 3, 1)
    votes = "yyyn"


class SessionSettings(Program):
    def configure(self, connection: Any) -> None:
        run(connection, "SET timezone = 'Asia/Tokyo'")
        run(connection, "SET default_transaction_isolation = 'serializable'")

    def note(self, connection: Any, number: int) -> object:
        return run(connection, "SELECT current_setting('timezone') || current_setting('transaction_isolation')")[0][0]


class SetTransaction(Program):
    differs = "Participants: SET TRANSACTION"

    def enter(self, connection: Any, number: int) -> None:
        run(connection, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")


class HeldCursor(Program):
    differs = "Participants: cursors in PostgreSQL"

    def note(self, connection: Any, number: int) -> object:
        run(connection, f"DECLARE held{number} CURSOR WITH HOLD FOR SELECT 1")
        return "reserved"

    def cancel(self, connection: Any, number: int) -> None:
        run(connection, "INSERT INTO entries SELECT 0, name FROM pg_cursors WHERE name LIKE 'held%'")


class SchemaPerTenant(Program):
    tables = (f"CREATE SCHEMA odd {ENTRIES}", f"CREATE SCHEMA even {ENTRIES}")
    query = "SELECT number, 'odd' FROM odd.entries UNION SELECT number, 'even' FROM even.entries ORDER BY 1"

    def enter(self, connection: Any, number: int) -> None:
        run(connection, f"SET LOCAL search_path = {tenant_of(number)}, public")


class SearchPathWithoutPublic(SchemaPerTenant):
    differs = "Participants: a result after a change of role or schema"

    def enter(self, connection: Any, number: int) -> None:
        run(connection, f"SET LOCAL search_path = {tenant_of(number)}")


class Role(Program):
    tables = (ENTRIES, "GRANT ALL ON entries TO pg_monitor")  # every server has this role
    differs = SearchPathWithoutPublic.differs

    def enter(self, connection: Any, number: int) -> None:
        run(connection, "SET LOCAL ROLE pg_monitor")

    def note(self, connection: Any, number: int) -> object:
        return run(connection, "SELECT current_user")[0][0]


class RoleThatIsReset(Role):
    differs = ""

    def reserve(self, connection: Any, number: int) -> Any:
        result = super().reserve(connection, number)
        run(connection, "SET LOCAL ROLE NONE")
        return result


class RoleWithGrant(Role):
    differs = ""

    def enter(self, connection: Any, number: int) -> None:
        run(connection, "SET LOCAL ROLE NONE")
        if run(connection, "SELECT to_regclass('raftcoord_branches')")[0][0]:
            rights = "SELECT (participant, txid, state, at_ms), UPDATE (payload, at_ms)"
            run(connection, f"GRANT {rights} ON raftcoord_branches TO pg_monitor")
        super().enter(connection, number)


# -- MariaDB and MySQL


class Signal(Program):
    databases = ("mariadb", "mysql")
    tables = (
        ENTRIES,
        "CREATE TRIGGER refuse BEFORE INSERT ON entries FOR EACH ROW "
        "IF NEW.number = 3 THEN SIGNAL SQLSTATE '45000'; END IF",
    )
    votes = "yynyyy"


class IsolationLevel(Program):
    databases = ("mariadb", "mysql")
    differs = "Participants: MariaDB's isolation level"

    def note(self, connection: Any, number: int) -> object:
        return run(connection, "SHOW VARIABLES WHERE variable_name IN ('tx_isolation', 'transaction_isolation')")[0][1]


class FullTextSearch(Program):
    databases = ("mariadb", "mysql")
    tables = ("CREATE TABLE entries (number INT, note VARCHAR(40), FULLTEXT (note))",)
    payloads = (1, 2, 3, 5, 6, 2)
    votes = "yyyyyn"
    differs_if_shared = "Participants: full-text search"

    def note(self, connection: Any, number: int) -> object:
        if run(connection, f"SELECT 1 FROM entries WHERE MATCH (note) AGAINST ('film{number}' IN BOOLEAN MODE)"):
            raise VoteNo("duplicate")
        return f"film{number}"


class HistoryByTime(Program):
    databases = ("mariadb",)
    tables = (f"{ENTRIES} WITH SYSTEM VERSIONING", "INSERT INTO entries VALUES (10, '')")
    query = "SELECT number FROM entries FOR SYSTEM_TIME ALL ORDER BY 1"

    def reserve(self, connection: Any, number: int) -> None:
        run(connection, "UPDATE entries SET number = number + 1")


class HistoryByTransaction(HistoryByTime):
    tables = (
        "CREATE TABLE entries (number INT, since BIGINT UNSIGNED AS ROW START, till BIGINT UNSIGNED AS ROW END, "
        "PERIOD FOR SYSTEM_TIME (since, till)) WITH SYSTEM VERSIONING",
        "INSERT INTO entries (number) VALUES (10)",
    )
    differs_if_shared = "Participants: history by transaction id in MariaDB"


# -- SQLite


class RaiseRollback(Program):
    databases = ("sqlite",)
    tables = (
        ENTRIES,
        "CREATE TRIGGER refuse BEFORE INSERT ON entries WHEN NEW.number = 3 BEGIN SELECT RAISE(ROLLBACK, 'no'); END",
    )
    votes = "yynyyy"
    differs = "Participants: statements that end SQLite's transaction"


class RaiseAbort(RaiseRollback):
    tables = tuple(sql.replace("ROLLBACK", "ABORT") for sql in RaiseRollback.tables)
    differs = ""


class Script(Program):
    databases = ("sqlite",)
    differs = RaiseRollback.differs

    def reserve(self, connection: Any, number: int) -> None:
        connection.executescript(f"INSERT INTO entries VALUES ({number}, '')")


class DeferredKeyOfLaterRequest(Program):
    """Each entry refers to the second one."""

    databases = ("sqlite",)
    tables = ("CREATE TABLE entries (number INT PRIMARY KEY, note INT REFERENCES entries ON UPDATE CASCADE)",)
    votes = "nyyyyy"
    configure = ForeignKeys.configure
    differs_if_shared = "Participants: deferred foreign keys in SQLite"

    def note(self, connection: Any, number: int) -> object:
        connection.execute("PRAGMA defer_foreign_keys = ON")
        return 2
