"""The ways in which a function can end its transaction, and some correct programs as controls.

Every function adds 1 to column A, and then performs the steps of its way. One of those steps adds 1 to column B.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from typing import Any

POSTGRESQL = ("postgresql",)
INNODB = ("mariadb", "mysql")
SQLITE = ("sqlite",)
SERVERS = POSTGRESQL + INNODB
ALL = SERVERS + SQLITE

DUPLICATE = "INTO locks VALUES (1, 0)"
BLOCKED_UPDATE = "UPDATE locks SET changes = changes + 1 WHERE id = 2"

POSTGRESQL_PROCEDURES = (
    "CREATE PROCEDURE commits() LANGUAGE plpgsql AS 'BEGIN COMMIT; END'",
    "CREATE PROCEDURE rolls_back() LANGUAGE plpgsql AS 'BEGIN ROLLBACK; END'",
)
INNODB_PROCEDURES = (
    "CREATE PROCEDURE commits() COMMIT",
    "CREATE PROCEDURE rolls_back() ROLLBACK",
    "CREATE PROCEDURE own_transaction() BEGIN START TRANSACTION; INSERT INTO notes VALUES (1); COMMIT; END",
    f"CREATE PROCEDURE catches() BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END; {BLOCKED_UPDATE}; END",
)


@dataclass
class Call:
    """What the steps can use during one call of a function."""

    run: Callable[[str], object]
    """Runs a statement through the function's connection or session."""
    driver: Any
    """The driver's own connection."""
    call_driver: Callable[..., object]
    """Calls the method of ``driver`` with the given name and arguments."""
    write_b: Callable[[], None]
    """Adds 1 to column B, or raises the function's failure instead."""
    deadlock: Callable[[], AbstractContextManager[None]]
    """In the function's first call, makes BLOCKED_UPDATE the victim of a deadlock inside the block."""


type Step = str | Callable[[Call], object]
"""A statement, or a function."""


@dataclass(frozen=True)
class Way:
    name: str
    databases: tuple[str, ...]
    steps: list[Step]
    is_control: bool = False
    commits_in_sql: bool = False
    """Whether MariaDB and MySQL commit A because of a statement, and no step rolls back or calls the driver."""
    lacking_drivers: tuple[str, ...] = ()

    def perform(self, call: Call) -> None:
        for step in self.steps:
            _perform(step, call)


def _perform(step: Step, call: Call) -> None:
    if isinstance(step, str):
        call.run(step)
    else:
        step(call)


def write_b(call: Call) -> None:
    call.write_b()


def write_b_in_block(call: Call) -> None:
    with call.driver:
        call.write_b()


def driver(method: str, *arguments: object) -> Step:
    return lambda call: call.call_driver(method, *arguments)


def caught(sql: str) -> Step:
    def run_and_catch(call: Call) -> None:
        with suppress(Exception):
            call.run(sql)

    return run_and_catch


def deadlocked(step: Step) -> Step:
    def lose(call: Call) -> None:
        with call.deadlock():
            _perform(step, call)

    return lose


def _control(name: str, databases: tuple[str, ...], steps: list[Step]) -> Way:
    return Way(f"({name})", databases, steps, is_control=True)


def _committing(name: str, databases: tuple[str, ...], steps: list[Step]) -> Way:
    return Way(name, databases, steps, commits_in_sql=True)


_USE_TEMPORARY_TABLE = ("CREATE TEMPORARY TABLE scratch (n INT)", "INSERT INTO scratch VALUES (1)")

NOTHING = _control("nothing", ALL, [write_b])
ROLLBACKS_BEFORE_COMMIT = [
    Way("ROLLBACK, B, COMMIT", ALL, ["ROLLBACK", write_b, "COMMIT"]),
    Way("ROLLBACK, BEGIN, B, COMMIT", ALL, ["ROLLBACK", "BEGIN", write_b, "COMMIT"]),
]
CHAINED_ROLLBACK = Way("ROLLBACK AND CHAIN, B, COMMIT", SERVERS, ["ROLLBACK AND CHAIN", write_b, "COMMIT"])
WAYS = (
    NOTHING,
    _control("savepoint", ALL, ["SAVEPOINT own", write_b, "ROLLBACK TO SAVEPOINT own", write_b]),
    _control("temporary table", POSTGRESQL + SQLITE, [*_USE_TEMPORARY_TABLE, "DROP TABLE scratch", write_b]),
    _control("temporary table", INNODB, [*_USE_TEMPORARY_TABLE, "DROP TEMPORARY TABLE scratch", write_b]),
    _control(
        "caught duplicate", ALL, ["SAVEPOINT own", caught(f"INSERT {DUPLICATE}"), "ROLLBACK TO SAVEPOINT own", write_b]
    ),
    _control("CLOSE ALL", POSTGRESQL, ["CLOSE ALL", write_b]),
    Way("commit()", ALL, [driver("commit"), write_b]),
    Way("rollback()", ALL, [driver("rollback"), write_b]),
    Way("begin()", INNODB, [driver("begin"), write_b]),
    Way("begin(), B, commit()", INNODB, [driver("begin"), write_b, driver("commit")]),
    Way("autocommit off and on", INNODB, [driver("autocommit", False), driver("autocommit", True), write_b]),
    _committing("BEGIN", ALL, ["BEGIN", write_b]),
    Way("BEGIN, B, commit()", ALL, ["BEGIN", write_b, driver("commit")]),
    _committing("BEGIN, B, COMMIT", ALL, ["BEGIN", write_b, "COMMIT"]),
    _committing("COMMIT", ALL, ["COMMIT", write_b]),
    _committing("COMMIT, error caught", ALL, [caught("COMMIT"), write_b]),
    _committing("B, COMMIT", ALL, [write_b, "COMMIT"]),
    _committing("COMMIT AND CHAIN", SERVERS, ["COMMIT AND CHAIN", write_b]),
    Way("ROLLBACK", ALL, ["ROLLBACK", write_b]),
    *ROLLBACKS_BEFORE_COMMIT,
    CHAINED_ROLLBACK,
    _committing("CREATE TABLE", ALL, ["CREATE TABLE IF NOT EXISTS notes (n INT)", write_b]),
    _committing("TRUNCATE", SERVERS, ["TRUNCATE TABLE notes", write_b]),
    Way("LOCK TABLES", POSTGRESQL, ["LOCK TABLE notes", write_b]),
    _committing("LOCK TABLES", INNODB, ["LOCK TABLES tally WRITE", write_b, "UNLOCK TABLES"]),
    _committing("procedure commits", SERVERS, ["CALL commits()", write_b]),
    _committing("procedure's own transaction", INNODB, ["CALL own_transaction()", write_b]),
    Way("procedure rolls back", SERVERS, ["CALL rolls_back()", write_b]),
    Way("caught deadlock", INNODB, [deadlocked(caught(BLOCKED_UPDATE)), write_b]),
    Way("procedure catches deadlock", INNODB, [deadlocked("CALL catches()"), write_b]),
    Way("caught OR ROLLBACK", SQLITE, [caught(f"INSERT OR ROLLBACK {DUPLICATE}"), write_b]),
    Way("executescript()", SQLITE, [driver("executescript", "SELECT 1"), write_b]),
    Way("with connection", SQLITE, [write_b_in_block], lacking_drivers=("aiosqlite",)),
)
