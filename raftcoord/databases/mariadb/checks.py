"""The doctor's checks of a MariaDB or MySQL server."""

import re
from collections.abc import Iterator
from typing import Final

from raftcoord.databases import gid as gids
from raftcoord.databases.database import CONNECTION_NAME, ConnectionLimit
from raftcoord.databases.mariadb.dialect import (
    MISSING_TABLE_CODES,
    NO_MARKER_TABLE_MESSAGE,
    NO_XA_ADVICE,
    NO_XA_CODES,
    NONTRANSACTIONAL_TABLES_QUERY,
    READ_ONLY_VARIABLES,
    RECOVER_EXPOSURE,
    quote_account,
    quote_name,
)
from raftcoord.databases.mariadb.durability import (
    is_binlog_in_innodb,
    is_setting_enabled,
    list_lossy_settings,
    read_lossy_settings,
)
from raftcoord.databases.protocols import INIT_COMMAND, Finding, SqlError, SqlProgram, Statement, to_text
from raftcoord.databases.server_checks import (
    DEAD_SESSION_RISK,
    LockHolder,
    NontransactionalTable,
    ServerChecks,
    needs_lowering,
)

NO_XA: Final = Finding("the server rejects XA statements", NO_XA_ADVICE, True)
ACCESS_DENIED_CODES: Final = ("1142", "1143", "1044")
"""Access denied to a table, a column or a database."""
_MISSING_PRIVILEGE_CODE: Final = "1227"
_CONVERTIBLE_ENGINES: Final = ("myisam", "aria")
"""Engines that only store rows. Others forward, discard or export them, which would end with a conversion to InnoDB."""
_MARKER_WRITE_STATEMENTS: Final = (
    "INSERT INTO raftcoord_marks (gid) VALUES ('')",
    "DELETE FROM raftcoord_marks WHERE gid = ''",
)
_SETTINGS_QUERY: Final = (
    "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('version', 'innodb_flush_log_at_trx_commit', 'innodb_flush_method', "
    "'log_bin', 'sync_binlog', 'binlog_format', 'read_only', 'innodb_read_only', 'wsrep_on', 'binlog_storage_engine', "
    "'legacy_xa_rollback_at_disconnect', 'tcp_keepalive_time', 'tcp_keepalive_interval', 'tcp_keepalive_probes', "
    "'wait_timeout')"
)
_DETACHED_TRANSACTIONS_QUERY: Final = (
    "SELECT trx_id FROM information_schema.innodb_trx WHERE trx_mysql_thread_id = 0 AND trx_state = 'RUNNING' "
    "AND trx_rows_modified > 0"
)
_REPLICA_STATUS_QUERY: Final = "SHOW GLOBAL STATUS LIKE 'Slaves_running'"
_CONNECTION_LIMITS_QUERY: Final = (
    "SELECT CONCAT_WS(' ', @@hostname, @@port, @@datadir), CURRENT_USER(), CONNECTION_ID(), @@max_connections, "
    "@@max_user_connections"
)
"""In this query, @@max_user_connections is the account's limit if it has one, otherwise the global limit."""
_CONNECTION_COUNT_QUERY: Final = "SHOW GLOBAL STATUS LIKE 'Threads_connected'"
"""Counts all sessions. The process list would omit other users' sessions without the PROCESS privilege."""
_OWN_SESSIONS_QUERY: Final = (
    "SELECT PROCESSLIST_ID FROM performance_schema.session_connect_attrs WHERE ATTR_NAME = 'program_name' "
    f"AND ATTR_VALUE = '{CONNECTION_NAME}'"
)
_LOCK_HOLDERS_QUERY: Final = (
    "SELECT p.ID, trx_id, TIMESTAMPDIFF(SECOND, trx_started, CONVERT_TZ(NOW(), @@time_zone, 'SYSTEM')), "
    "CONCAT('user ', p.USER, ', from ', p.HOST, ', ', p.COMMAND, ' for ', p.TIME, ' s') "
    "FROM information_schema.innodb_trx JOIN information_schema.PROCESSLIST AS p ON p.ID = trx_mysql_thread_id "
    "WHERE p.DB = DATABASE() AND trx_state = 'RUNNING' AND trx_lock_structs > 0"
)
"""Needs the PROCESS privilege. InnoDB reports trx_started in the system's time zone."""
_MARIADB_BLOCKERS_QUERY: Final = "SELECT blocking_trx_id FROM information_schema.innodb_lock_waits"
_MYSQL_BLOCKERS_QUERY: Final = "SELECT BLOCKING_ENGINE_TRANSACTION_ID FROM performance_schema.data_lock_waits"
_KEEPALIVE_SETTINGS: Final = {"tcp_keepalive_time": 15, "tcp_keepalive_interval": 5, "tcp_keepalive_probes": 3}
_DEFAULT_WAIT_TIMEOUT_S: Final = 28_800
_MYSQL_KEEPALIVE: Final = Finding(
    f"{DEAD_SESSION_RISK}. MySQL uses the operating system's keepalive settings, which were not checked",
    "on the server's host, set net.ipv4.tcp_keepalive_time = 15, net.ipv4.tcp_keepalive_intvl = 5 and "
    "net.ipv4.tcp_keepalive_probes = 3 with sysctl. Or, if your programs replace connections that were idle for 10 "
    "minutes, run: SET PERSIST wait_timeout = 600",
    False,
)


class MariaDbChecks(ServerChecks):
    version = "SELECT VERSION()"
    runs = "server"

    def check(self) -> SqlProgram[list[Finding]]:
        settings = yield from _read_settings()
        version = settings.get("version", "")
        found = list(_check_version(version, is_setting_enabled(settings, "log_bin")))
        if is_setting_enabled(settings, "wsrep_on"):
            what = "the server is a node of a Galera cluster (wsrep_on), which does not replicate XA transactions"
            found.append(Finding(what, "specify a server without Galera in the resource's URL", True))
        if any(is_setting_enabled(settings, name) for name in READ_ONLY_VARIABLES):
            fix = (
                "use the current primary's host in the resource's URL. Switch read_only off only if this server is "
                "that primary: writes to a replica or a former primary are missing from the other servers"
            )
            found.append(Finding("the server is read_only, so no branch can be prepared", fix, True))
        running = yield Statement(_REPLICA_STATUS_QUERY, reads=True, outside=True)
        if any(str(value) != "0" for _, value in running.rows):
            what = "the server is a replica: ending a branch there would stop its replication"
            found.append(Finding(what, "use the primary's host in the resource's URL", True))
        if is_setting_enabled(settings, "legacy_xa_rollback_at_disconnect"):
            what = (
                "legacy_xa_rollback_at_disconnect is on: a prepared branch is rolled back when its program disconnects"
            )
            found.append(Finding(what, "SET GLOBAL legacy_xa_rollback_at_disconnect = 0, and in my.cnf", True))
        found += yield from _check_marker_table()
        found += yield from _check_storage_engines()
        try:
            yield Statement("XA RECOVER", reads=True, outside=True)
        except SqlError as error:
            if error.code in NO_XA_CODES:
                return [NO_XA, *found]
            what = f"this user has no permission to list prepared branches: {error}. {RECOVER_EXPOSURE}"
            found.append(Finding(what, (yield from _build_grant("XA_RECOVER_ADMIN ON *.*")), True))
        else:
            found += yield from _check_unlisted_transactions()
        found += list_lossy_settings(settings)
        if is_setting_enabled(settings, "log_bin"):
            found += _check_xa_replication(settings)
            found += yield from _check_binlog_filters()
        return found

    def check_durability(self) -> SqlProgram[list[Finding]]:
        return read_lossy_settings()

    def read_connection_limits(self) -> SqlProgram[list[ConnectionLimit]]:
        ((server, account, own_id, most, of_user),) = (
            yield Statement(_CONNECTION_LIMITS_QUERY, reads=True, outside=True)
        ).rows
        try:
            ours = {number for (number,) in (yield Statement(_OWN_SESSIONS_QUERY, reads=True, outside=True)).rows}
            unknown = "" if own_id in ours else "performance_schema is off, or the driver sends no program_name"
        except SqlError:
            ours, unknown = set(), "this user cannot read performance_schema.session_connect_attrs"
        ((_, used),) = (yield Statement(_CONNECTION_COUNT_QUERY, reads=True, outside=True)).rows
        fix = "raise max_connections with SET GLOBAL, and in my.cnf"
        found = [ConnectionLimit(_to_str(server), "max_connections", most, int(used), unknown or len(ours), fix)]
        if of_user > 0:
            users = {row[0]: row[1] for row in (yield Statement("SHOW PROCESSLIST", reads=True, outside=True)).rows}
            same = {number for number, user in users.items() if user == users.get(own_id)}
            name = f"max_user_connections of {_to_str(account)}"
            fix = "raise the limit with ALTER USER ... WITH MAX_USER_CONNECTIONS"
            found.append(ConnectionLimit(_to_str(server), name, of_user, len(same), unknown or len(ours & same), fix))
        return found

    def list_nontransactional_tables(self) -> SqlProgram[list[NontransactionalTable]]:
        result = yield Statement(NONTRANSACTIONAL_TABLES_QUERY, reads=True)
        rows = [(to_text(name), to_text(engine)) for name, engine in result.rows]
        # A MERGE table stops working when one of its parts is converted.
        has_merge_table = any(engine.lower() == "mrg_myisam" for _, engine in rows)
        tables = []
        for name, engine in rows:
            can_convert = engine.lower() in (*_CONVERTIBLE_ENGINES, "memory") and not has_merge_table
            sql = f"ALTER TABLE {quote_name(name)} ENGINE = InnoDB" if can_convert else ""
            tables.append(NontransactionalTable(name, engine, sql))
        return tables

    def list_lock_holders(self) -> SqlProgram[list[LockHolder]]:
        try:
            holders = (yield Statement(_LOCK_HOLDERS_QUERY, reads=True, outside=True)).rows
        except SqlError as error:
            if error.code != _MISSING_PRIVILEGE_CODE:
                raise
            advice = "if a key or a participant is blocked, run the doctor as a user with the PROCESS privilege"
            raise SqlError(error.code, advice) from error
        if not holders:
            return []
        settings = yield from _read_settings()
        sql = _MARIADB_BLOCKERS_QUERY if "mariadb" in settings.get("version", "").lower() else _MYSQL_BLOCKERS_QUERY
        try:
            blockers = {xid for (xid,) in (yield Statement(sql, reads=True, outside=True)).rows}
        except SqlError:  # performance_schema needs another privilege
            blockers = set()
        end = "KILL CONNECTION {}" if _is_disconnect_safe(settings) else ""
        return [
            LockHolder(number, str(xid), age_s, _to_str(details), xid in blockers, end.format(number))
            for number, xid, age_s, details in holders
        ]

    def check_keepalive(self, *, is_pooled: bool) -> SqlProgram[list[Finding]]:
        settings = yield from _read_settings()
        if "tcp_keepalive_time" not in settings:
            return [_MYSQL_KEEPALIVE] if int(settings.get("wait_timeout", 0)) >= _DEFAULT_WAIT_TIMEOUT_S else []
        sql = [
            f"SET GLOBAL {name} = {to}"
            for name, to in _KEEPALIVE_SETTINGS.items()
            if needs_lowering(int(settings.get(name, to)), to)
        ]
        fix = f"add these values to my.cnf or your provider's settings, and run: {'; '.join(sql)}"
        return [Finding(DEAD_SESSION_RISK, fix, False)] if sql else []

    def list_foreign_transactions(self) -> SqlProgram[list[str]]:
        result = yield Statement("XA RECOVER", reads=True, outside=True)
        return [_to_str(row[3]) for row in result.rows if gids.parse_xa(*row[:4]) is None]


def _read_settings() -> SqlProgram[dict[str, str]]:
    result = yield Statement(_SETTINGS_QUERY, reads=True, outside=True)
    return {_to_str(name).lower(): _to_str(value) for name, value in result.rows}


def _is_disconnect_safe(settings: dict[str, str]) -> bool:
    """Return whether a prepared branch survives the end of its session."""
    is_outdated = any(each.fatal for each in _check_version(settings.get("version", ""), binlog=False))
    return not is_outdated and not is_setting_enabled(settings, "legacy_xa_rollback_at_disconnect")


def _to_str(value: object) -> str:
    return value.decode("latin-1") if isinstance(value, (bytes, bytearray)) else str(value)


def _check_marker_table() -> SqlProgram[list[Finding]]:
    """Check that the marker table exists, uses InnoDB, and is readable and writable by this user.

    Writes are tested with EXPLAIN, which needs the same privileges as the statement but does not execute it.
    """
    try:
        yield Statement("SELECT 1 FROM raftcoord_marks LIMIT 0", reads=True, outside=True)
    except SqlError as error:
        what = (
            NO_MARKER_TABLE_MESSAGE if error.code in MISSING_TABLE_CODES else f"raftcoord_marks cannot be read: {error}"
        )
        fix = INIT_COMMAND if error.code in MISSING_TABLE_CODES else (yield from _build_grant())
        return [Finding(what, fix, True)]
    found = []
    for sql in _MARKER_WRITE_STATEMENTS:
        try:
            yield Statement(f"EXPLAIN {sql}", reads=True, outside=True)
        except SqlError as error:
            if error.code in ACCESS_DENIED_CODES:
                what = f"a privilege on raftcoord_marks is missing: {error}"
                found.append(Finding(what, (yield from _build_grant()), sql.startswith("INSERT")))
    result = yield Statement(
        "SELECT ENGINE FROM information_schema.TABLES WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = "
        "'raftcoord_marks'",
        reads=True,
        outside=True,
    )
    if result.rows and str(result.rows[0][0]).lower() != "innodb":
        what = (
            f"raftcoord_marks uses the engine {result.rows[0][0]}, whose rows survive a rollback, so the markers are "
            "unreliable"
        )
        found.append(Finding(what, "ALTER TABLE raftcoord_marks ENGINE = InnoDB", True))
    return found


def _check_unlisted_transactions() -> SqlProgram[list[Finding]]:
    """Report InnoDB transactions that have no session and are missing from XA RECOVER.

    InnoDB does not expose XA ids, so the check compares only the number of transactions in the two lists. If InnoDB
    lists more, both lists are read again, because InnoDB caches its list for 0.1 s. The check is skipped if the user
    lacks the PROCESS privilege.
    """
    try:
        first = yield Statement(_DETACHED_TRANSACTIONS_QUERY, reads=True, outside=True)
    except SqlError:
        return []
    listed = yield Statement("XA RECOVER", reads=True, outside=True)
    if len(first.rows) <= len(listed.rows):
        return []
    yield Statement("DO SLEEP(0.25)", outside=True)
    listed = yield Statement("XA RECOVER", reads=True, outside=True)
    second = yield Statement(_DETACHED_TRANSACTIONS_QUERY, reads=True, outside=True)
    hidden = len(set(first.rows) & set(second.rows)) - len(listed.rows)
    if hidden <= 0:
        return []
    what = f"InnoDB has transactions that hold locks but have no session and are not listed by XA RECOVER: {hidden}"
    return [
        Finding(what, "restart the server so that it lists these transactions and the resolver can finish them", False)
    ]


def _check_storage_engines() -> SqlProgram[list[Finding]]:
    """Report tables whose storage engine does not support XA transactions."""
    result = yield Statement(
        "SELECT t.TABLE_NAME, t.ENGINE, DATABASE() FROM information_schema.TABLES AS t "
        "JOIN information_schema.ENGINES AS e ON e.ENGINE = t.ENGINE "
        "WHERE t.TABLE_SCHEMA = DATABASE() AND t.TABLE_TYPE = 'BASE TABLE' AND e.XA <> 'YES' "
        "AND t.TABLE_NAME <> 'raftcoord_marks' ORDER BY t.TABLE_NAME",
        reads=True,
        outside=True,
    )
    if not result.rows:
        return []
    name, engine, database = map(str, result.rows[0])
    more = f", and so do {len(result.rows) - 1} more tables" if len(result.rows) > 1 else ""
    what = f"table {name} uses the engine {engine}, which keeps the changes of aborted transactions{more}"
    engines = {str(row[1]).lower() for row in result.rows}
    # A MERGE table stops working when one of its parts is converted.
    if engine.lower() not in _CONVERTIBLE_ENGINES or "mrg_myisam" in engines:
        fix = "do not write to such tables in a transaction; converting a MERGE, remote or special table can break it"
        return [Finding(what, fix, False)]
    what += ". Converting a table blocks writes to it until it is copied"
    return [Finding(what, f"ALTER TABLE {quote_name(database)}.{quote_name(name)} ENGINE = InnoDB", False)]


def _build_grant(what: str = "") -> SqlProgram[str]:
    """Return a statement that grants the privileges ``what`` to the current user.

    The default is the privileges that are needed on the marker table.
    """
    result = yield Statement("SELECT CURRENT_USER(), DATABASE()", reads=True, outside=True)
    account, database = map(str, result.rows[0])
    what = what or f"SELECT, INSERT, DELETE ON {quote_name(database)}.raftcoord_marks"
    return f"GRANT {what} TO {quote_account(account)}"


def _check_xa_replication(settings: dict[str, str]) -> Iterator[Finding]:
    """Yield the settings of an enabled binary log that do not replicate XA transactions correctly."""
    if is_binlog_in_innodb(settings):
        what = "binlog_storage_engine is innodb, which does not replicate prepared branches: a failover loses them"
        fix = (
            "stop all writes and let the replicas catch up, because the server starts a new binary log; then remove "
            "binlog_storage_engine from my.cnf and restart the server"
        )
        yield Finding(what, fix, False)
    elif settings.get("binlog_format", "").upper() == "STATEMENT":
        what = (
            "binlog_format is STATEMENT, which is unsafe for XA: a replica may apply branches in another order, or stop"
        )
        yield Finding(what, "SET GLOBAL binlog_format = 'ROW', and in my.cnf", False)


def _check_binlog_filters() -> SqlProgram[list[Finding]]:
    """Report binary log filters, if the user is allowed to see them.

    Filters must not be used with XA (MySQL reference manual, Restrictions on XA Transactions). If a filter excludes a
    branch's changes, replicas receive an empty XA transaction.
    """
    for sql in ("SHOW MASTER STATUS", "SHOW BINARY LOG STATUS"):
        try:
            result = yield Statement(sql, reads=True, outside=True)
        except SqlError:  # access denied, or the statement has the other name on this server
            continue
        if any(any(row[2:4]) for row in result.rows):
            what = "the binary log has filters (binlog_do_db or binlog_ignore_db), which must not be used with XA"
            fix = (
                "copy the excluded databases to each replica, which otherwise stops at their first change; then "
                "remove the filters from my.cnf and restart the server"
            )
            return [Finding(what, fix, False)]
        break
    return []


def _check_version(version: str, binlog: bool) -> Iterator[Finding]:
    """Yield the known problems of a server version. ``binlog`` is whether the binary log is enabled.

    MariaDB
    - before 10.5: a prepared branch is rolled back when its session ends (MDEV-742, commit c8ae357341 of
      MariaDB/server)
    - the binary log is not crash-safe for XA (MDEV-21469)

    MySQL
    - before 5.7.7: a prepared branch is rolled back when its session ends (WL#6860, bug 12161, and MySQL 5.7 reference
      manual, Restrictions on XA Transactions)
    - before 8.0: the metadata locks of a prepared branch end with its session (WL#9335)
    - before 8.0.30: after a crash during XA PREPARE or XA COMMIT, the binary log may differ from InnoDB (WL#11300,
      commit c1401ad of mysql/mysql-server, and MySQL 8.0 reference manual, Restrictions on XA Transactions)
    - 9.7.4 with its binary log on did not list all prepared branches after kill -9 and a restart: usually one was
      missing, once 49 of 81. Their XA PREPARE was in the binary log, and nothing had rolled them back. 8.0.33, 8.4.2
      and 9.6.0 lost none.
    """
    read = re.match(r"(\d+)\.(\d+)(?:\.(\d+))?", version)
    if read is None:
        return
    number = tuple(int(part or 0) for part in read.groups())
    mariadb = "mariadb" in version.lower()
    if number < ((10, 5) if mariadb else (5, 7, 7)):
        what = f"server {version} loses prepared XA transactions when their session ends or the server restarts"
        yield Finding(what, "use MariaDB 10.11" if mariadb else "use MySQL 8.0 or later", True)
    elif mariadb and binlog:
        what = (
            f"server {version}: after a crash the binary log may disagree with InnoDB about XA transactions "
            "(MDEV-21469)"
        )
        yield Finding(what, "after a crash, compare the replicas with this server or rebuild them", False)
    elif not mariadb and number < (8, 0):
        what = (
            f"server {version} does not protect the tables of a prepared branch after its session has ended (WL#9335)"
        )
        yield Finding(what, "use MySQL 8.0 or later", True)
    elif not mariadb and binlog and number < (8, 0, 30):
        what = (
            f"server {version}: after a crash the binary log may disagree with InnoDB about XA transactions (WL#11300)"
        )
        yield Finding(what, "use MySQL 8.0.30 or later", False)
    if not mariadb and number >= (9, 7):
        what = (
            f"MySQL {version} is not supported: version 9.7 can lose prepared branches in a crash if the binary log "
            "is enabled"
        )
        yield Finding(
            what, "use MySQL 8.0 to 9.6; `raftcoord drill databases transfers --mysql` tests a release", False
        )
