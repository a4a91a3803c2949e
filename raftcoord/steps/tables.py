"""The tables for keys, steps and tasks, and the statements that a transaction runs on them in its own branch.

    rc_keys       the result for each request key
    rc_claims     the claims of steps
    rc_tasks      the tasks
    rc_steps      the intents of steps
    rc_attempts   the failed attempts of requests with a key, for operators

The last two are written outside of the transaction. SQLite allows only one writer, so there they are in a second file.

In all tables, ``due_ms`` is the time at which a worker next handles the row. For a finished row, that means deleting
it. The names do not begin with raftcoord_, because a SQLite branch does not record changes of such tables.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord.databases.database import Database
from raftcoord.databases.steps import SqlError, Statement, Steps, text_of

KEYS: Final = "rc_keys"
CLAIMS: Final = "rc_claims"
TASKS: Final = "rc_tasks"
STEPS: Final = "rc_steps"
ATTEMPTS: Final = "rc_attempts"

UNDO: Final = "undo"
"""The owner of a claim that was committed in order to undo the step."""

Value = str | int | None


class JobState(enum.StrEnum):
    """The state of a step or a task. The values are stored: never change them."""

    OPEN = "open"
    """The step's transaction is running or has died, or its commit was not noted yet. A retry can take it over."""
    UNDOING = "undoing"
    """The step must be undone."""
    RECHECK = "recheck"
    """The step's look-up found no call. It is repeated later, because the call may still arrive at the provider."""
    WAITING = "waiting"
    """The task must run."""
    COMMITTED = "committed"
    UNDONE = "undone"
    REFUSED = "refused"
    """The step or task raised Refused."""
    NOT_CALLED = "not-called"
    DONE = "done"
    GIVEN_UP = "given-up"
    """An operator has decided that it is not tried again."""


UNFINISHED: Final = (JobState.OPEN, JobState.UNDOING, JobState.RECHECK, JobState.WAITING)
FINISHED: Final = tuple(state for state in JobState if state not in UNFINISHED)


class RequestId(NamedTuple):
    """Names a request across its attempts. Without a key, ``key`` is "" and ``scope`` is random."""

    key: str
    scope: str

    def columns(self) -> dict[str, Value]:
        return {"request_key": self.key, "scope": self.scope}


def home_tables(database: Database, prefix: str) -> list[str]:
    """The statements that create the tables of the home database. ``prefix``: their schema with a dot, or "".

    rc_keys comes last, so that its existence shows that all exist.
    """
    sql = _Columns(database)
    return [
        *([] if database.statements.steps.has_one_writer else journal_tables(database, prefix)),
        sql.table(prefix + CLAIMS, f"id {sql.id} PRIMARY KEY, owner {sql.word}"),
        sql.table(prefix + TASKS, f"{sql.job}, {sql.job_indexes}"),
        sql.table(
            prefix + KEYS,
            f"{sql.request}, fingerprint {sql.word}, txid {sql.id}, result {sql.text}, at_ms BIGINT NOT NULL, "
            "due_ms BIGINT NOT NULL, PRIMARY KEY (request_key, scope), UNIQUE (due_ms, txid)",
        ),
    ]


def journal_tables(database: Database, prefix: str) -> list[str]:
    """The statements that create the tables that are written outside of transactions."""
    sql = _Columns(database)
    return [
        sql.table(
            prefix + ATTEMPTS,
            f"txid {sql.id} PRIMARY KEY, {sql.request}, reason {sql.text}, at_ms BIGINT NOT NULL, "
            "due_ms BIGINT NOT NULL, UNIQUE (request_key, scope, txid), UNIQUE (due_ms, txid)",
        ),
        sql.table(
            prefix + STEPS,
            f"{sql.job}, number INTEGER NOT NULL, digest {sql.word}, result {sql.text}, settled_ms BIGINT NOT NULL, "
            f"{sql.job_indexes}",
        ),
    ]


class _Columns:
    """Column definitions. Indexes are written as UNIQUE constraints, whose syntax is the same in all databases."""

    def __init__(self, database: Database) -> None:
        self._suffix = database.statements.table
        exact = f"{database.statements.outbox.name} NOT NULL".format
        self.id, self.word, self.text = exact(32), exact(64), database.statements.own.text
        self.request = (
            f"request_key {exact(limits.REQUEST_KEY_LENGTH_MAX)}, scope {exact(limits.REQUEST_KEY_LENGTH_MAX)}"
        )
        self.job = (
            f"id {self.id} PRIMARY KEY, {self.request}, name {exact(limits.FUNCTION_NAME_LENGTH_MAX)}, "
            f"arguments {self.text}, state {exact(16)}, owner {self.word}, txid {self.id}, at_ms BIGINT NOT NULL, "
            f"due_ms BIGINT NOT NULL, failures INTEGER NOT NULL, last_error {self.text}, "
            "changed_ms BIGINT NOT NULL DEFAULT 0"
        )
        self.job_indexes = "UNIQUE (state, due_ms, id), UNIQUE (request_key, scope, id)"

    def table(self, name: str, columns: str) -> str:
        return f"CREATE TABLE IF NOT EXISTS {name} ({columns}){self._suffix}"


class Table:
    """Builds statements for one table. ``in_branch``: they run on a connection of the program."""

    def __init__(self, database: Database, name: str, *, in_branch: bool = False) -> None:
        self._database = database
        self._in_branch = in_branch
        self.name = name

    def literal(self, value: Value) -> str:
        """``value`` as SQL. It can contain any characters."""
        if value is None or isinstance(value, int):
            return "NULL" if value is None else str(value)
        if value.isascii() and value.replace("-", "").replace("_", "").isalnum():
            return f"'{value}'"
        return self._database.statements.outbox.text(value)

    def where(self, **columns: Value | Iterable[str]) -> str:
        """The condition that each column has its value, or one of several."""
        return " AND ".join(self._condition(name, value) for name, value in columns.items())

    def _condition(self, name: str, value: Value | Iterable[str]) -> str:
        if value is None:
            return f"{name} IS NULL"
        if isinstance(value, str | int):
            return f"{name} = {self.literal(value)}"
        return f"{name} IN ({', '.join(map(self.literal, value)) or 'NULL'})"

    def insert_new(self, row: Mapping[str, Value], wait_ms: int | None = None) -> Steps[bool]:
        """Insert ``row``; False if its key exists. It waits for a transaction that has inserted the same key.

        ``wait_ms``: limits that wait, which then ends with an SqlError; None: the connection's limit applies.
        """
        values = ", ".join(map(self.literal, row.values()))
        sql = self._database.statements.steps.insert_new(f"{self.name} ({', '.join(row)})", values, wait_ms)
        try:
            return (yield Statement(sql, given=self._in_branch)).touched == 1
        except SqlError as error:
            if error.code not in self._database.statements.steps.taken:
                raise
            return False

    def select(self, columns: str, condition: str) -> Steps[list[tuple[Value, ...]]]:
        found = yield Statement(f"SELECT {columns} FROM {self.name} WHERE {condition}", reads=True)
        return [
            tuple(each if each is None or isinstance(each, int) else text_of(each) for each in row)
            for row in found.rows
        ]

    def update(self, condition: str, *expressions: str, **columns: Value) -> Steps[int]:
        """Returns the number of rows. MariaDB counts only those that it has changed.

        ``expressions``: assignments in SQL, which come first. MariaDB evaluates them from left to right.
        """
        changes = ", ".join([*expressions, *(f"{name} = {self.literal(value)}" for name, value in columns.items())])
        return (yield Statement(f"UPDATE {self.name} SET {changes} WHERE {condition}", given=self._in_branch)).touched

    def delete(self, condition: str) -> Steps[int]:
        return (yield Statement(f"DELETE FROM {self.name} WHERE {condition}", given=self._in_branch)).touched


def is_locked(database: Database, error: SqlError) -> bool:
    """Whether a statement failed because another transaction was in the way."""
    return error.code in database.statements.locked or error.code in database.transient
