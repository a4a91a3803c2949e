"""Creates and migrates raftcoord's tables in application databases.

A migration only adds nullable columns, so stored rows stay valid and running processes keep working. The version is
derived from the columns that exist: a table for it would need new grants, and could disagree with the columns after a
crash.
"""

import math
import textwrap
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord.databases.database import Database
from raftcoord.databases.protocols import Occupied, Result, SqlError, Statement, run, to_text
from raftcoord.databases.session import DriverSession, execute
from raftcoord.errors import ConfigError

GRANT_EXPOSURE: Final = (
    "These privileges let the user read and change the stored results, jobs and messages of all tenants"
)
_LISTED_ROLES_MAX: Final = 5


class Published(ConfigError):
    """Tables were not created or altered, because the change would break logical replication to subscribers."""


class Column(NamedTuple):
    """A column that was added in schema version ``version``."""

    version: int
    table: str
    name: str
    type: str

    def definition(self, database: Database) -> str:
        sql = database.statements.schema
        types = {"TEXT": sql.text, "SEAL": f"{sql.seal.type} DEFAULT {sql.seal.value}"}
        return f"{self.name} {types.get(self.type, self.type)}"


MIGRATIONS: Final = (
    Column(2, "rc_steps", "source", "TEXT"),
    Column(2, "rc_steps", "follows", "INTEGER"),
    Column(2, "rc_steps", "undo_ms", "BIGINT"),
    Column(2, "rc_steps", "context", "TEXT"),
    Column(2, "rc_tasks", "source", "TEXT"),
    Column(2, "rc_tasks", "branches", "TEXT"),
    Column(2, "rc_tasks", "context", "TEXT"),
    Column(2, "rc_keys", "operation", "TEXT"),
    Column(2, "rc_steps", "origin", "TEXT"),
    Column(2, "rc_steps", "seal", "SEAL"),
    Column(2, "rc_tasks", "origin", "TEXT"),
    Column(2, "rc_tasks", "seal", "SEAL"),
)
"""The added columns, in migration order. This list is append-only."""
VERSION: Final = MIGRATIONS[-1].version


def infer_version(missing: Iterable[Column]) -> int:
    """Return the schema version of a database that lacks the ``missing`` columns."""
    return min((column.version - 1 for column in missing), default=VERSION)


def read_columns(session: DriverSession, prefix: str, table: str) -> list[str]:
    """Return the column names of ``table``, or [] if it does not exist. ``prefix`` is "schema." or ""."""
    statements = session.database.statements
    sql = statements.schema.columns.format(prefix=statements.outbox.text(prefix), table=table)
    return [to_text(name) for (name,) in execute(session, sql, reads=True).rows]


def find_missing_columns(session: DriverSession, prefix: str, tables: Collection[str]) -> list[Column]:
    """Return the columns in ``MIGRATIONS`` that ``tables`` do not have yet. A missing table is skipped."""
    wanted = [each for each in MIGRATIONS if each.table in tables]
    present = {table: read_columns(session, prefix, table) for table in {each.table for each in wanted}}
    return [each for each in wanted if present[each.table] and each.name not in present[each.table]]


def create(session: DriverSession, prefix: str, statements: Iterable[str]) -> None:
    """Run ``statements``, which create missing tables in the schema ``prefix``. Raises Published or SqlError."""
    statements = list(statements)
    check_unpublished(session, prefix, statements)
    for sql in statements:
        execute(session, sql)


def create_marker_table(session: DriverSession, related: Iterable[str] = ()) -> None:
    """Create the marker table if it is missing.

    Raises Published if that could break logical replication. The error message contains the SQL to run manually,
    including the ``related`` statements.
    """
    dialect = session.dialect
    if dialect.home and not read_columns(session, dialect.home, dialect.marks.removeprefix(dialect.home)):
        # A row that a subscriber has inserted itself would conflict with the replicated one.
        definitions = [sql for sql in marker_table_sql(session.database) if not sql.startswith("INSERT")]
        check_unpublished(session, dialect.home, [*definitions, *related])
    session.run(dialect.create_marker_table())


def marker_table_sql(database: Database) -> list[str]:
    """Return the statements that create the marker table in a new database on a server."""
    statements: list[str] = []

    def record(statement: Statement) -> Result:
        if not statement.reads and statement.sql not in statements:
            statements.append(statement.sql)
        return Result([(True,)], None, -1)

    run(database.dialect.create_marker_table(), record)
    return statements


def check_unpublished(session: DriverSession, prefix: str, statements: Iterable[str]) -> None:
    """Raise Published if a publication would include the tables that ``statements`` create."""
    if names := session.run(session.dialect.list_publications(prefix)):
        first = [f"CREATE SCHEMA IF NOT EXISTS {prefix[:-1]}"] if prefix else []
        sql = format_script(dict.fromkeys([*first, *statements]))
        raise Published(
            f"raftcoord has not created its tables, because publication {', '.join(names)} would include them, and a "
            "subscriber that lacks them stops replicating. Limit the publication to your own tables. Or run this SQL "
            f"on each subscriber, and then here as your program's user:\n\n{sql}"
        )


def migration_sql(database: Database, prefix: str, missing: Collection[Column]) -> list[str]:
    """Return the statements that add these columns."""
    add = database.statements.schema.add_column
    return [add.format(table=prefix + each.table, column=each.definition(database)) for each in missing]


def migrate(session: DriverSession, prefix: str, table: str) -> None:
    """Add the missing columns to ``table``. This changes session settings, so close the session afterwards.

    Raises Published, SqlError, or Occupied if another transaction blocks the migration.
    """
    database, wait_ms = session.database, limits.MIGRATION_WAIT_MS
    begin = [sql.format(ms=wait_ms, s=math.ceil(wait_ms / 1000)) for sql in database.statements.schema.begin]
    missing = find_missing_columns(session, prefix, [table])
    if missing and (names := session.run(session.dialect.list_publications(prefix, table))):
        raise Published(f"publication {', '.join(names)} includes them")
    while missing:
        changes = [*migration_sql(database, prefix, missing), "COMMIT"]
        try:
            if not session.freezes:  # in one round trip, so that an application cannot stall while it has the lock
                execute(session, *begin, *changes)
                return
            execute(session, *begin)
            if session.run(session.dialect.list_prepared(None)):  # its stored rows would no longer fit the table
                execute(session, "ROLLBACK")
                raise Occupied("a transaction is prepared in the file")
            execute(session, *changes)
            return
        except SqlError as error:
            with suppress(SqlError):
                execute(session, "ROLLBACK")
            if error.code in database.transient:
                raise Occupied(f"a transaction is using {table}") from None
            before, missing = missing, find_missing_columns(session, prefix, [table])
            if missing == before:  # otherwise another process has added a column at the same time
                raise


def is_denied(session: DriverSession, prefix: str, table: str) -> bool:
    """Return whether the user lacks a required privilege on ``table``. Uses EXPLAIN, so no data is changed."""
    name, column = prefix + table, next(iter(read_columns(session, prefix, table)), "id")
    for sql in (
        f"INSERT INTO {name} ({column}) SELECT {column} FROM {name}",
        f"UPDATE {name} SET {column} = {column}",
        f"DELETE FROM {name}",
    ):
        try:
            execute(session, f"EXPLAIN {sql} WHERE 1 = 0", reads=True)
        except SqlError as error:
            if error.code in session.database.statements.steps.denied:
                return True
    return False


def grant_statements(session: DriverSession, tables: Mapping[str, str], user: str = "") -> list[str]:
    """Return the GRANT statements for ``user`` (default: the session's). ``tables`` maps names to schema prefixes."""
    sql = session.database.statements.schema
    if not sql.user:
        return []
    user = user or to_text(execute(session, sql.user, reads=True).rows[0][0])
    place = to_text(execute(session, sql.qualifier, reads=True).rows[0][0] or "") if sql.qualifier else ""
    names = [f"{at or place}{table}" for table, at in tables.items()]
    if names and not sql.qualifier:  # MariaDB needs one statement for each table; a short one fits into a log line
        names = [", ".join(names)]
    return [
        *(f"GRANT USAGE ON SCHEMA {prefix[:-1]} TO {user}" for prefix in sorted(set(tables.values())) if prefix),
        *(f"GRANT SELECT, INSERT, UPDATE, DELETE ON {each} TO {user}" for each in names),
    ]


def format_grant_advice(statements: Iterable[str]) -> str:
    """Return the advice to run these GRANT statements, or "" if there are none."""
    sql = "; ".join(statements)
    return sql and f"{GRANT_EXPOSURE}. To allow that, run: {sql}"


def advise_refused_role(session: DriverSession, login: str, tables: Mapping[str, str]) -> str:
    """Return advice for a transaction of ``login`` that was denied access to ``tables`` on another connection.

    PostgreSQL resets the role of a failed transaction, so that role cannot be read afterwards. It is one of the roles
    that ``login`` can set and that lack the privileges.
    """
    statements, roles = session.database.statements, [login]
    if query := statements.schema.denied_roles:
        names = ", ".join(statements.literal(prefix + table) for table, prefix in tables.items())
        found = execute(session, query.format(login=statements.literal(login), tables=names), reads=True)
        roles = [to_text(name) for (name,) in found.rows]
    others = [each for each in roles if each != login]
    listed = ", ".join(others[:_LISTED_ROLES_MAX]) + ", ..." * (len(others) > _LISTED_ROLES_MAX)
    if len(roles) == 1:
        role, who = roles[0], f"{roles[0]} lacks privileges on raftcoord's tables"
    elif login in roles:
        role, who = login, f"If the transaction sets a role ({listed}), name that role below instead of {login}"
    else:
        role, who = "<role>", f"Replace <role> below with the role that the transaction uses ({listed or login})"
    return f"{who}. {format_grant_advice(grant_statements(session, tables, role))}"


def format_script(statements: Iterable[str]) -> str:
    """Format the statements as an indented block for a message."""
    return textwrap.indent("".join(f"{each};\n" for each in statements), "    ")
