"""Finds and creates raftcoord's tables. If privileges are missing, the error includes the SQL to run."""

from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Final

from raftcoord.databases import drivers, schema
from raftcoord.databases.database import Database
from raftcoord.databases.protocols import NO_TABLE_CODES, ConnectionLost, SqlError
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import DriverSession, execute
from raftcoord.errors import ConfigError
from raftcoord.outbox import messages
from raftcoord.steps.home import tables
from raftcoord.steps.home.store import convert_database_error

STRANDED_ADVICE: Final = (
    "If they remain, start the nodes that you used before, and finish them with: RAFTCOORD_URL=raftcoord://HOST "
    "RAFTCOORD_RESOURCES=NAME=URL raftcoord resolver run --once. List every database that you used before, separated "
    "by spaces. For a local node, run: raftcoord up -c raftcoord-data. If the nodes' data is gone, start a new "
    "cluster, and run `raftcoord resource finish-lost` with the 16 digits after rc1"
)


@contextmanager
def open_session(resource: ResourceConfig) -> Iterator[DriverSession]:
    """Yield a temporary session, converting database errors to Unavailable or ConfigError."""
    try:
        with closing(drivers.connect(resource.url())) as session:
            yield session
    except (SqlError, ConnectionLost) as error:
        raise convert_database_error(resource, error) from None


def describe_stranded_branches(session: DriverSession, resource: ResourceConfig) -> str:
    """Describe the database's prepared branches for a program without nodes. Return "" if there are none."""
    if not (gids := [each.gid for each in session.run(session.dialect.list_prepared(None)) if each.here]):
        return ""
    return (
        f"the database {resource.name!r} has prepared transactions ({len(gids)}, such as {min(gids)}). They keep their "
        "locks, and a program without nodes cannot finish them"
    )


def find_tables(session: DriverSession) -> str | None:
    """Return the schema prefix of the key, step and task tables, or None if they do not exist."""
    return find_schema_prefix(session, tables.KEYS)


def find_schema_prefix(session: DriverSession, table: str) -> str | None:
    """Return the table's schema prefix ("schema." or ""), or None if the table does not exist."""
    if session.dialect.home:  # ask the catalog, because PostgreSQL would log each query of a missing table
        return next(iter(session.run(session.dialect.find_table_prefixes(table, found_by_name=True))), None)
    try:
        execute(session, f"SELECT 1 FROM {table} WHERE 1 = 0", reads=True)
    except SqlError as error:
        if error.code == "SQLITE_SCHEMA":  # the schema is changing, and the table may or may not exist
            found = execute(session, "SELECT 1 FROM sqlite_master WHERE name = ?", params=(table,), reads=True)
            return "" if found.rows else None
        # MariaDB and MySQL deny access to a table whether or not it exists.
        if error.code in NO_TABLE_CODES or error.code in session.database.statements.steps.denied:
            return None
        raise
    return ""


def create_tables(session: DriverSession, resource: ResourceConfig) -> str:
    """Create the missing tables of a home database, including the outbox, and return their prefix."""
    database = session.database
    for is_last in (False, False, True):  # PostgreSQL refuses a table that another process creates at the same moment
        if (prefix := find_tables(session)) is not None:
            return prefix
        try:
            prefix = session.run(session.dialect.ensure_schema())
            statements = tables.home_tables_sql(database, prefix)
            outbox = [] if find_schema_prefix(session, messages.TABLE) else messages.table_statements(database, prefix)
            schema.check_unpublished(session, prefix, [*outbox, *statements])  # one error with all of the SQL
            messages.ensure_tables(session)
            schema.create(session, prefix, statements)
            execute(session, f"SELECT 1 FROM {prefix}{tables.KEYS} WHERE 1 = 0", reads=True)  # may be denied
        except SqlError as error:
            if error.code in database.statements.steps.denied:
                raise _make_permission_error(session, resource, error, home_sql(database)) from None
            if is_last or tables.is_lock_conflict(database, error):
                raise
    prefix = find_tables(session)
    assert prefix is not None
    return prefix


def create_missing_marker_tables(resources: Iterable[ResourceConfig]) -> None:
    """Create the missing marker tables on reachable database servers. Raise ConfigError if privileges are missing.

    Databases without a synchronous driver are skipped. So is SQLite, where the first branch creates the table.
    """
    for resource in resources:
        database = resource.database()
        if database.server is not None and database.synchronous_driver() is not None:
            with suppress(ConnectionLost), closing(drivers.connect(resource.url())) as session:
                _create_marker_table(session, resource)


def _create_marker_table(session: DriverSession, resource: ResourceConfig) -> None:
    """Create the marker table if it is missing."""
    dialect = session.dialect
    for is_last in (False, True):
        with suppress(SqlError):
            execute(session, f"SELECT 1 FROM {dialect.marks} WHERE 1 = 0", reads=True)
            return
        try:
            schema.create_marker_table(session, home_sql(session.database))
        except SqlError as error:
            if error.code in session.database.statements.steps.denied:
                database = session.database
                raise _make_permission_error(
                    session, resource, error, [*schema.marker_table_sql(database), *home_sql(database)]
                ) from None
            if is_last:  # such as a read-only server; the first transaction reports the missing table
                return


def home_sql(database: Database) -> list[str]:
    """Return the statements that create a home database's tables. In PostgreSQL, the marker schema must exist."""
    prefix = database.dialect.home
    return [*messages.table_statements(database, prefix), *tables.home_tables_sql(database, prefix)]


def _make_permission_error(
    session: DriverSession, resource: ResourceConfig, error: SqlError, statements: list[str]
) -> ConfigError:
    dialect = session.dialect
    names = (*tables.NAMES, *messages.TABLES, dialect.marks.removeprefix(dialect.home))
    sql = schema.format_script([*statements, *schema.grant_statements(session, dict.fromkeys(names, dialect.home))])
    return ConfigError(
        f"raftcoord cannot create its tables in {resource.name!r} ({resource.shown()}): {resource.scrub(str(error))}. "
        f"The SQL below also grants privileges. {schema.GRANT_EXPOSURE}. "
        f"Run this SQL as a user who may create tables:\n\n{sql}"
    )
