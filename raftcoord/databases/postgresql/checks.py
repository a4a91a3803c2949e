"""The doctor's checks of a PostgreSQL server."""

from collections.abc import Iterator
from typing import Final

from raftcoord.databases import gid as gids
from raftcoord.databases.database import CONNECTION_NAME, ConnectionLimit
from raftcoord.databases.postgresql.dialect import (
    MARKER_LOOKUP,
    MAX_PREPARED_ADVICE,
    RAISE_MAX_PREPARED_ADVICE,
    RESTART_ORDER,
)
from raftcoord.databases.postgresql.durability import read_lossy_settings
from raftcoord.databases.protocols import (
    INIT_COMMAND,
    Finding,
    PrepareFinding,
    SqlError,
    SqlProgram,
    Statement,
    to_text,
)
from raftcoord.databases.server_checks import DEAD_SESSION_RISK, LockHolder, ServerChecks, needs_lowering

_USE_PRIMARY_ADVICE: Final = (
    "use the primary's host in the resource's URL, or list all hosts and add ?target_session_attrs=read-write"
)
PREPARE_DISABLED: Final = PrepareFinding("max_prepared_transactions is 0", MAX_PREPARED_ADVICE, True)
"""A server with this finding still supports reads and one-phase commits."""
_MAJOR_MIN: Final = 12
_KNOWN_BUGS: Final = (
    ("the server may fail to start after a crash during a checkpoint", {12: 16, 13: 12, 14: 9, 15: 4}),
    (
        "a standby may lose changes that a prepared transaction made after a savepoint",
        {12: 20, 13: 16, 14: 13, 15: 8, 16: 4},
    ),
    (
        "COMMIT PREPARED may leave a file behind that prevents the server from starting after a crash",
        {12: 21, 13: 17, 14: 14, 15: 9, 16: 5, 17: 1},
    ),
    (
        (
            "after a crash during a checkpoint, the server may fail to start, or may restore a rolled-back "
            "transaction as prepared"
        ),
        {15: 20, 16: 16, 17: 12, 18: 7},
    ),
)
"""Bugs with prepared transactions, and the minor release of each version that fixes them. From the release notes:

15.4: Avoid double replay of prepared transactions during crash recovery
15.8: Fix handling of subtransactions of prepared transactions when starting a hot standby server
15.9: Fix race condition in COMMIT PREPARED that resulted in orphaned 2PC files
15.20: Ensure that state files for pending prepared transactions are written out atomically during a checkpoint
15.20: Do not start a checkpoint in the middle of aborting a prepared transaction
"""
_SETTINGS_QUERY: Final = f"""SELECT current_setting('server_version_num')::int, pg_is_in_recovery(),
    current_setting('default_transaction_read_only')::bool, current_setting('max_prepared_transactions')::int,
    current_setting('max_connections')::int, (SELECT count(*) FROM pg_prepared_xacts),
    EXISTS (SELECT FROM {MARKER_LOOKUP}), current_setting('synchronous_commit'), quote_ident(current_user),
    current_setting('synchronous_standby_names') <> '',
    format('ALTER ROLE %I IN DATABASE %I', session_user, current_database())"""
"""Settings belong to the login, even if it has a default role. Those for one database override all others."""
_PRIVILEGES_QUERY: Final = f"""SELECT has_schema_privilege('raftcoord', 'USAGE'), has_table_privilege(c.oid, 'SELECT'),
    has_table_privilege(c.oid, 'INSERT'), has_table_privilege(c.oid, 'DELETE')
    FROM {MARKER_LOOKUP}"""
_LIMITS_QUERY: Final = """\
SELECT extract(epoch FROM pg_postmaster_start_time())::text, current_setting('application_name'),
    quote_ident(rolname), quote_ident(datname), current_setting('max_connections')::int,
    current_setting('superuser_reserved_connections')::int
        + coalesce(current_setting('reserved_connections', true)::int, 0),
    CASE WHEN rolsuper THEN -1 ELSE rolconnlimit END, datconnlimit
    FROM pg_roles, pg_database WHERE rolname = session_user AND datname = current_database()"""
_CLIENTS_QUERY: Final = f"""SELECT starts_with(application_name, '{CONNECTION_NAME}'), usename = session_user,
    datname = current_database() FROM pg_stat_activity
    WHERE coalesce(backend_type = 'client backend', datid IS NOT NULL AND usesysid IS NOT NULL)"""
"""A query that lists client sessions. For an ordinary user, backend_type is NULL in other users' sessions."""
_LOCK_HOLDERS_QUERY: Final = """\
WITH locks AS (SELECT * FROM pg_locks),
    blockers AS (SELECT unnest(pg_blocking_pids(pid)) FROM locks WHERE NOT granted),
    holders AS (
        SELECT pid, virtualtransaction, pid IN (TABLE blockers) AS has_waiters,
            string_agg(DISTINCT relname::text, ' and ') AS tables
        FROM locks LEFT JOIN pg_class c ON c.oid = relation AND relkind = 'r' AND mode <> 'AccessShareLock'
        GROUP BY pid, virtualtransaction HAVING bool_and(granted))
SELECT pid, virtualtransaction, floor(extract(epoch FROM clock_timestamp() - xact_start))::int,
    concat_ws(', ', 'user ' || usename, 'application ' || nullif(application_name, ''),
        'from ' || host(client_addr), state, 'locks in ' || left(tables, 200)), has_waiters
    FROM holders JOIN pg_stat_activity USING (pid)
    WHERE datname = current_database() AND usename IS NOT NULL AND (has_waiters OR tables IS NOT NULL)
        AND coalesce(state, '') <> 'idle' AND coalesce(wait_event, '') <> 'SyncRep'
"""
"""Omits sessions that wait for a standby, because ending one would expose a commit that a failover can lose."""
_END_SESSION: Final = "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE pid = {} AND virtualxid = '{}'"
"""Does nothing if the session has begun another transaction, for example for another client of a pooler."""
_KEEPALIVE_SETTINGS: Final = {
    "tcp_keepalives_idle": 15,
    "tcp_keepalives_interval": 5,
    "tcp_keepalives_count": 3,
    "tcp_user_timeout": 30_000,
    "client_connection_check_interval": 2_000,
}
_KEEPALIVE_QUERY: Final = f"SELECT name, reset_val::int FROM pg_settings WHERE name IN {tuple(_KEEPALIVE_SETTINGS)}"
"""Reads reset_val, because raftcoord's own sessions change these settings for themselves."""
_USER_TIMEOUT_RISK: Final = "tcp_user_timeout (ms) also ends a client that stops reading a large result for that long"
_POOLER_KEEPALIVE: Final = Finding(
    "the server cannot detect a lost client behind a pooler, and the pooler's settings were not checked. "
    + _USER_TIMEOUT_RISK,
    "for PgBouncer, make sure that pgbouncer.ini has: tcp_keepalive = 1, tcp_keepidle = 15, tcp_keepintvl = 5, "
    "tcp_keepcnt = 3, tcp_user_timeout = 30000",
    False,
)


class PostgreSqlChecks(ServerChecks):
    version = "SELECT current_setting('server_version')"
    runs = "PostgreSQL"

    def check(self) -> SqlProgram[list[Finding]]:
        result = yield Statement(_SETTINGS_QUERY, reads=True, outside=True)
        version, standby, read_only, allowed, connections, prepared, marks = result.rows[0][:7]
        commits, user, has_standby, alter_role = result.rows[0][7:]
        found = list(_check_version(version))
        if standby:
            found.append(
                Finding(
                    "the server is a standby, where no branch can be prepared or finished", _USE_PRIMARY_ADVICE, True
                )
            )
        elif read_only:
            fix = f"{alter_role} SET default_transaction_read_only = off"
            found.append(Finding("default_transaction_read_only is on for this user", fix, True))
        if not allowed:
            found.append(PREPARE_DISABLED)
        elif allowed < connections:
            what = (
                f"max_prepared_transactions is {allowed}, below max_connections ({connections}); {prepared} are in use"
            )
            found.append(PrepareFinding(what, RAISE_MAX_PREPARED_ADVICE.format(connections), False))
        if marks:
            found += yield from _check_privileges(user)
        else:
            found.append(Finding("there is no table raftcoord.marks", INIT_COMMAND, True))
        found += yield from read_lossy_settings()
        if commits == "off" or (commits == "local" and has_standby):
            loss = "a crash" if commits == "off" else "a failover"
            what = f"synchronous_commit is {commits}: {loss} loses the latest commits that were not prepared"
            found.append(Finding(what, f"{alter_role} SET synchronous_commit = on", False))
        return sorted(found, key=lambda finding: not finding.fatal)

    def check_durability(self) -> SqlProgram[list[Finding]]:
        return read_lossy_settings()

    def read_connection_limits(self) -> SqlProgram[list[ConnectionLimit]]:
        (row,) = (yield Statement(_LIMITS_QUERY, reads=True, outside=True)).rows
        server, own_name, user, database = map(to_text, row[:4])
        most, reserved, of_user, of_database = row[4:]
        clients = (yield Statement(_CLIENTS_QUERY, reads=True, outside=True)).rows
        limits = (
            (
                f"max_connections is {most}, with {reserved} reserved",
                most - reserved,
                [is_ours for is_ours, _, _ in clients],
                f"raise max_connections and max_prepared_transactions, and restart the server: {RESTART_ORDER}",
            ),
            (
                f"CONNECTION LIMIT of role {user}",
                of_user,
                [is_ours for is_ours, same_user, _ in clients if same_user],
                f"raise the limit with ALTER ROLE {user} CONNECTION LIMIT",
            ),
            (
                f"CONNECTION LIMIT of database {database}",
                of_database,
                [is_ours for is_ours, _, same_database in clients if same_database],
                f"raise the limit with ALTER DATABASE {database} CONNECTION LIMIT",
            ),
        )
        unknown = "" if own_name.startswith(CONNECTION_NAME) else "its connections have another application_name"
        return [
            ConnectionLimit(server, name, allowed, len(used), unknown or used.count(True), fix)
            for name, allowed, used, fix in limits
            if allowed >= 0
        ]

    def list_lock_holders(self) -> SqlProgram[list[LockHolder]]:
        result = yield Statement(_LOCK_HOLDERS_QUERY, reads=True, outside=True)
        return [
            LockHolder(pid, to_text(xid), age_s, to_text(details), has_waiters, _END_SESSION.format(pid, to_text(xid)))
            for pid, xid, age_s, details, has_waiters in result.rows
        ]

    def check_keepalive(self, *, is_pooled: bool) -> SqlProgram[list[Finding]]:
        rows = (yield Statement(_KEEPALIVE_QUERY, reads=True, outside=True)).rows
        unset = {to_text(name) for name, value in rows if needs_lowering(value, _KEEPALIVE_SETTINGS[to_text(name)])}
        found = [_POOLER_KEEPALIVE] if is_pooled else []
        if sql := [f"ALTER SYSTEM SET {name} = {to}" for name, to in _KEEPALIVE_SETTINGS.items() if name in unset]:
            what = DEAD_SESSION_RISK + (f". {_USER_TIMEOUT_RISK}" if "tcp_user_timeout" in unset else "")
            fix = f"use your provider's settings, or run one at a time: {'; '.join(sql)}; SELECT pg_reload_conf()"
            found.append(Finding(what, fix, False))
        return found

    def list_foreign_transactions(self) -> SqlProgram[list[str]]:
        result = yield Statement("SELECT gid::text FROM pg_prepared_xacts ORDER BY prepared", reads=True, outside=True)
        return [str(text) for (text,) in result.rows if gids.parse(text) is None]

    def read_unprivileged_user(self) -> SqlProgram[str]:
        result = yield Statement(
            "SELECT CASE WHEN rolsuper THEN '' ELSE rolname::text END FROM pg_roles WHERE rolname = current_user",
            reads=True,
            outside=True,
        )
        return str(result.rows[0][0])

    def read_branch_owners(self) -> SqlProgram[dict[str, str]]:
        result = yield Statement("SELECT gid::text, owner::text FROM pg_prepared_xacts", reads=True, outside=True)
        return {str(gid): str(owner) for gid, owner in result.rows}


def _check_privileges(user: str) -> SqlProgram[list[Finding]]:
    """Report missing privileges on the marker table. Clients need SELECT and INSERT; the resolver also needs DELETE."""
    try:
        result = yield Statement(_PRIVILEGES_QUERY, reads=True, outside=True)
    except SqlError as error:
        return [Finding(f"the privileges on raftcoord.marks cannot be read: {error}", INIT_COMMAND, False)]
    usage, *held = result.rows[0]
    names = ("SELECT", "INSERT", "DELETE")
    missing = [name for name, has in zip(names, held, strict=True) if not has]
    if usage and not missing:
        return []
    grants = [] if usage else [f"GRANT USAGE ON SCHEMA raftcoord TO {user}"]
    if missing:
        grants.append(f"GRANT {', '.join(missing)} ON raftcoord.marks TO {user}")
    what = f"user {user} lacks privileges on raftcoord.marks: {', '.join(missing) or 'USAGE of its schema'}"
    if usage and missing == ["DELETE"]:
        what += ": old markers are never deleted"
    what += ". The markers show only the ids and times of transactions"
    return [Finding(what, "; ".join(grants), not usage or missing != ["DELETE"])]


def _check_version(number: int) -> Iterator[Finding]:
    """Yield the known problems of the version whose server_version_num is ``number``."""
    major, minor = divmod(number, 10_000)
    bugs = {what: fixed[major] for what, fixed in _KNOWN_BUGS if minor < fixed.get(major, 0)}
    if major < _MAJOR_MIN:
        what = f"server {major}.{minor} is older than the versions that raftcoord supports"
        yield Finding(what, f"use PostgreSQL {_MAJOR_MIN} or later", True)
    elif bugs:
        what = f"server {major}.{minor} has bugs with prepared transactions: {'; '.join(bugs)}"
        yield PrepareFinding(what, f"update the server to {major}.{max(bugs.values())} or later", False)
