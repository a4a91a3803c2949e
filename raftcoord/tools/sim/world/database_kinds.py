"""The simulated PostgreSQL and MariaDB."""

import re
from typing import Any, Final

from raftcoord.databases.mariadb.dialect import NO_SUCH_SESSION, XAER_NOTA, XAER_OUTSIDE, XAER_RMFAIL
from raftcoord.databases.postgresql.dialect import FAILED_TRANSACTION, NEGATIVE_LENGTH, UNDEFINED_OBJECT
from raftcoord.databases.protocols import Result, SqlError
from raftcoord.tools.sim.world.database import (
    SimBranch,
    SimConnection,
    SimServer,
    command_result,
    compile_handlers,
    query_result,
)


class PostgreSqlServer(SimServer):
    """Simulated PostgreSQL. Any session can finish a prepared branch; a second attempt fails with error 42704."""

    kind = "postgresql"

    def _set_local(self, connection: SimConnection, gid: str) -> Result:
        self.ensure_transaction(connection).gid = gid
        return command_result(0, "SET")

    def _pg_set_branch_name(self, connection: SimConnection, gid: str) -> Result:
        self.ensure_transaction(connection).gid = gid
        return query_result([("0", "0", 0, "", True, gid)])

    def _pg_verify_name(self, connection: SimConnection, name: str, gid: str) -> Result:
        if name not in self.marks:
            raise SqlError(UNDEFINED_OBJECT, "unrecognized configuration parameter")
        return self._set_local(connection, gid)

    def _pg_insert_marker(self, connection: SimConnection, gid: str) -> Result:
        self._pg_require_branch(connection, gid).marked = gid
        return command_result(1, "INSERT 0 1")

    def _pg_select_branch_name(self, connection: SimConnection, gid: str) -> Result:
        self._pg_require_branch(connection, gid)
        return query_result([(gid,)])

    def _pg_select_if_read_only(self, connection: SimConnection, gid: str) -> Result:
        if connection.branch is not None and connection.branch.has_written:
            return query_result([])
        return self._pg_select_branch_name(connection, gid)

    def _pg_require_branch(self, connection: SimConnection, gid: str) -> SimBranch:
        branch = connection.branch
        if branch is None or branch.gid != gid:
            raise SqlError(NEGATIVE_LENGTH, "negative substring length not allowed")
        return branch

    def _pg_prepare(self, connection: SimConnection, gid: str) -> Result:
        branch, connection.branch = connection.branch, None
        if branch is None:
            raise SqlError(FAILED_TRANSACTION, "no transaction")
        branch.owner = None
        return self.prepare(branch)

    def _pg_is_prepared(self, connection: SimConnection, gid: str) -> Result:
        return query_result([(1,)] if gid in self.prepared else [])

    def _pg_require_prepared(self, connection: SimConnection, gid: str) -> SimBranch:
        if gid not in self.prepared:
            raise SqlError(UNDEFINED_OBJECT, f'prepared transaction with identifier "{gid}" does not exist')
        return self.prepared[gid]

    def _pg_commit_prepared(self, connection: SimConnection, gid: str) -> Result:
        return self.commit(self._pg_require_prepared(connection, gid), connection.by)

    def _pg_rollback_prepared(self, connection: SimConnection, gid: str) -> Result:
        return self.roll_back(self._pg_require_prepared(connection, gid), connection.by)

    def _pg_commit(self, connection: SimConnection) -> Result:
        branch, connection.branch = connection.branch, None
        if branch is not None and branch.has_written:
            self.commit(branch, connection.by)
        return command_result(0, "COMMIT")

    def _pg_rollback(self, connection: SimConnection) -> Result:
        branch, connection.branch = connection.branch, None
        self.release_snapshot(connection)
        if branch is not None and branch.gid:
            self.roll_back(branch, connection.by)
        return command_result(0, "ROLLBACK")

    def _pg_list_prepared(self, connection: SimConnection, beginning: str) -> Result:
        now = self.loop.now
        return query_result(
            [
                (branch.gid, now - branch.prepared_at, self.name, True)
                for branch in self.prepared.values()
                if branch.gid.startswith(beginning)
            ]
        )


PostgreSqlServer.statements = compile_handlers(
    (r"SELECT .* gid = '([^']+)'\); ROLLBACK AND CHAIN; .*\.branch = '([^']+)'$", PostgreSqlServer._pg_verify_name),
    (r"(?:SELECT .*; END AND CHAIN; .*; )?SET LOCAL raftcoord\.branch = '([^']+)'$", PostgreSqlServer._set_local),
    (r"SELECT .*set_config\('raftcoord\.branch', '([^']+)', true\)", PostgreSqlServer._pg_set_branch_name),
    (r"INSERT INTO raftcoord\.marks \(gid\) VALUES \(substr\('([^']+)'", PostgreSqlServer._pg_insert_marker),
    (r"CALL raftcoord\.mark\('([^']+)'\)$", PostgreSqlServer._pg_insert_marker),
    (r"SELECT 1 FROM pg_proc ", lambda server, connection: query_result([(1,)])),
    (r"SELECT substr\('([^']+)', .* END\) WHERE txid_current", PostgreSqlServer._pg_select_if_read_only),
    (r"SELECT 1 WHERE NOT EXISTS \(SELECT FROM pg_locks ", lambda server, connection: query_result([(1,)])),
    (r"SELECT 1 WHERE current_setting\('max_prepared_transactions'\)", lambda server, connection: query_result([(1,)])),
    (r"SELECT substr\('([^']+)'", PostgreSqlServer._pg_select_branch_name),
    (r"PREPARE TRANSACTION '([^']+)'$", PostgreSqlServer._pg_prepare),
    (r"COMMIT PREPARED '([^']+)'$", PostgreSqlServer._pg_commit_prepared),
    (r"ROLLBACK PREPARED '([^']+)'$", PostgreSqlServer._pg_rollback_prepared),
    (r"SELECT .* WHERE wait_event = 'SyncRep' ", lambda server, connection: query_result([])),
    (r"SELECT pg_is_in_recovery\(\)$", lambda server, connection: query_result([(False,)])),
    (
        r"DO \$\$ BEGIN IF current_setting\('synchronous_standby_names'\)",
        lambda server, connection: command_result(0, "DO"),
    ),
    (r"SET LOCAL lock_timeout = ", lambda server, connection: command_result(0, "SET")),
    (r"SET CONSTRAINTS ALL IMMEDIATE$", lambda server, connection: command_result(0, "SET CONSTRAINTS")),
    (r"SELECT l\.relation::regclass::text FROM pg_locks ", lambda server, connection: query_result([])),
    (r"COMMIT$", PostgreSqlServer._pg_commit),
    (r"ROLLBACK$", PostgreSqlServer._pg_rollback),
    (r"SELECT 1 FROM pg_prepared_xact(?:s|\(\)) WHERE gid = '([^']+)'", PostgreSqlServer._pg_is_prepared),
    (r"SELECT gid::text, .*starts_with\(gid, '([^']+)'\)", PostgreSqlServer._pg_list_prepared),
    (
        r"INSERT INTO raftcoord\.marks \(gid\) VALUES \('([^']+)'\) ON CONFLICT DO NOTHING$",
        PostgreSqlServer.insert_standalone_marker,
    ),
    (r"DELETE FROM raftcoord\.marks WHERE gid >= '([^']+)' AND gid < '([^']+)'$", PostgreSqlServer.delete_markers),
)


_DISCONNECT_RACE_WINDOW_S: Final = 2.0
"""How long after a disconnect MariaDB may return wrong results for that session's branches (s)."""

_LOG_FLUSH_INTERVAL_S: Final = 1.0
"""How long after its confirmation a one-phase commit can still be lost (s): innodb_flush_log_at_timeout."""

_UNKNOWN_XID_RATE: Final = 0.3
_LOST_COMMIT_RATE: Final = 0.5
"""The probability that XA COMMIT reports success without committing, shortly after a disconnect.

``_UNKNOWN_XID_RATE`` is the probability of error 1397 in the same period. A real server misbehaves far less often and
for a much shorter time.
"""


class MariaDbServer(SimServer):
    """Simulated MariaDB, including the known defects of its XA implementation.

    A prepared branch belongs to its session until the server detects that the session has ended. For a short time
    afterwards, XA COMMIT can still fail with error 1397, or report success without committing. After such a false
    success, the branch is missing from the list of prepared branches until the server restarts.

    A real server can lose a branch if one session finishes the branch while the session that owns it still exists. Any
    such attempt fails the simulation. The simulation also fails if a named lock outlives its branch, or if KILL targets
    a session that has no prepared branch.

    The simulation assumes that the binary log is enabled. A one-phase commit then reaches the disk up to a second after
    the server confirms it. If the server is killed in that interval, it lists the branch as prepared after the restart.
    """

    kind = "mariadb"

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._in_one_phase: list[tuple[float, SimBranch]] = []
        """The one-phase commits since the last crash, as (commit time, branch) pairs."""

    def kill(self) -> None:
        super().kill()
        for at, branch in self._in_one_phase:
            if self.loop.now < at + _LOG_FLUSH_INTERVAL_S:
                self.revert_to_prepared(branch)
        self._in_one_phase.clear()

    def _execute_compound(self, connection: SimConnection, statements: str) -> Result:
        """Execute the statements in order until one fails."""
        for sql in statements.split("; "):
            self._execute_sql(connection, sql)
        return command_result(0)

    def _execute_with_comments(self, connection: SimConnection, sql: str) -> Result:
        """Execute a statement, including its MariaDB-only /*M! */ comments."""
        return self._execute_sql(connection, re.sub(r"/\*M! | \*/", "", sql).replace(" ;", ";"))

    def _raise_unknown_variable(self, connection: SimConnection) -> Result:
        raise SqlError("1193", "Unknown system variable")

    def _get_lock(self, connection: SimConnection, name: str) -> Result:
        if self._find_lock_holder(name) is None:
            connection.locks.add(name)
        return command_result(0)

    def _release_lock(self, connection: SimConnection, name: str) -> Result:
        connection.locks.discard(name)
        return command_result(0)

    def _find_lock_holder(self, name: str) -> SimConnection | None:
        return next((each for each in self._connections if name in each.locks), None)

    def _select_lock_holders(self, connection: SimConnection, columns: str) -> Result:
        found = [self._find_lock_holder(name) for name in re.findall(r"'([^']+)'", columns)]
        return query_result([tuple(each and each.id for each in found)])

    def _select_process_list(self, connection: SimConnection) -> Result:
        return query_result([(each.id, 0) for each in self._connections if each is not connection])

    def _kill_lock_holder(self, connection: SimConnection, name: str) -> Result:
        holder = self._find_lock_holder(name)
        if holder is None:
            raise SqlError(NO_SUCH_SESSION, "Unknown thread id: 0")
        assert name in self.prepared, f"a {connection.by} ended a session that does not hold {name}"
        self._end_session(holder)
        self.loop.schedule_at(self.loop.now + self.draw_latency_s(), holder.process, holder.mark_closed)
        return command_result(0)

    def _xa_start(self, connection: SimConnection, gtrid: str, bqual: str) -> Result:
        if connection.branch is not None:
            prepared = connection.branch.gid in self.prepared
            raise SqlError(XAER_RMFAIL if prepared else XAER_OUTSIDE, "a transaction is open")
        assert not connection.locks, f"the locks {connection.locks} have outlived their branches"
        connection.branch = SimBranch(f"{gtrid}.{bqual}", connection)
        return command_result(0)

    def _count_markers(self, connection: SimConnection, first: str, last: str) -> Result:
        return query_result([(sum(first <= mark < last for mark in self.marks),)])

    def _insert_marker(self, connection: SimConnection, gid: str) -> Result:
        self.ensure_transaction(connection).marked = gid
        return command_result(1)

    def _xa_require_own_branch(self, connection: SimConnection, gid: str) -> SimBranch:
        branch = connection.branch
        if branch is None or branch.gid != gid:
            raise SqlError(XAER_NOTA, "XAER_NOTA")
        return branch

    def _xa_end(self, connection: SimConnection, gtrid: str, bqual: str) -> Result:
        branch = self._xa_require_own_branch(connection, f"{gtrid}.{bqual}")
        if branch.ended:
            raise SqlError(XAER_RMFAIL, "XAER_RMFAIL")
        branch.ended = True
        return command_result(0)

    def _xa_prepare(self, connection: SimConnection, gtrid: str, bqual: str) -> Result:
        branch = self._xa_require_own_branch(connection, f"{gtrid}.{bqual}")
        if not branch.ended or branch.gid in self.prepared:
            raise SqlError(XAER_RMFAIL, "XAER_RMFAIL")
        return self.prepare(branch)

    def _xa_commit_one_phase(self, connection: SimConnection, gtrid: str, bqual: str) -> Result:
        branch = self._xa_require_own_branch(connection, f"{gtrid}.{bqual}")
        connection.branch = None
        self._in_one_phase.append((self.loop.now, branch))
        return self.commit(branch, connection.by)

    def _xa_commit(self, connection: SimConnection, gtrid: str, bqual: str) -> Result:
        branch = self._xa_take_prepared(connection, f"{gtrid}.{bqual}")
        if branch.owner is None and self._hits_disconnect_race(branch, _LOST_COMMIT_RATE):
            branch.listed = False
            self.on_unlisted(self, branch.gid)
            return command_result(0)
        return self.commit(branch, connection.by)

    def _xa_rollback(self, connection: SimConnection, gtrid: str, bqual: str) -> Result:
        gid = f"{gtrid}.{bqual}"
        if connection.branch is not None and connection.branch.gid == gid:
            branch, connection.branch = connection.branch, None
            is_empty = (
                not branch.has_written and branch.marked is None
            )  # the branch only read the marker table's owner, and may be restarted
            return command_result(0) if is_empty else self.roll_back(branch, connection.by)
        return self.roll_back(self._xa_take_prepared(connection, gid), connection.by)

    def _xa_take_prepared(self, connection: SimConnection, gid: str) -> SimBranch:
        """Return the prepared branch ``gid``. Raise XAER_NOTA if this session cannot finish it now."""
        branch = self.prepared.get(gid)
        if branch is None or not branch.listed:
            raise SqlError(XAER_NOTA, "XAER_NOTA: Unknown XID")
        assert branch.owner in (None, connection), f"a {connection.by} tried to end {gid}, whose session still exists"
        if branch.owner is None and self._hits_disconnect_race(branch, _UNKNOWN_XID_RATE):
            raise SqlError(XAER_NOTA, "XAER_NOTA: Unknown XID")
        if branch.owner is connection:
            connection.branch = None
        return branch

    def _hits_disconnect_race(self, branch: SimBranch, rate: float) -> bool:
        return self.loop.now < branch.gone_at + _DISCONNECT_RACE_WINDOW_S and self.rng.random() < rate

    def _xa_recover(self, connection: SimConnection) -> Result:
        listed = [branch.gid.rpartition(".") for branch in self.prepared.values() if branch.listed]
        return query_result([(1, len(gtrid), len(bqual), gtrid + bqual) for gtrid, _, bqual in listed])


_XID: Final = r"'([^']+)','([^']+)'"
_OLD_MARKS: Final = r"FROM raftcoord_marks WHERE gid >= '([^']+)' AND gid < '([^']+)'"
MariaDbServer.statements = compile_handlers(
    (r"BEGIN NOT ATOMIC (.*); END$", MariaDbServer._execute_compound),
    (r"(/\*M! .*)$", MariaDbServer._execute_with_comments),
    (r"DO GET_LOCK\('([^']+)', 0\)$", MariaDbServer._get_lock),
    (r"DO RELEASE_LOCK\('([^']+)'\)$", MariaDbServer._release_lock),
    (r"SET .*@raftcoord_limit = ", lambda server, connection: command_result(0)),
    (r"SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED$", lambda server, connection: command_result(0)),
    (r"SELECT @@xa_detach_on_prepare$", MariaDbServer._raise_unknown_variable),
    (r"DO 0$", lambda server, connection: command_result(0)),
    (r"SELECT (/\*M! IS_USED_LOCK.*)$", MariaDbServer._select_lock_holders),
    (r"SELECT id, .* FROM information_schema\.processlist ", MariaDbServer._select_process_list),
    (r"KILL CONNECTION IS_USED_LOCK\('([^']+)'\)$", MariaDbServer._kill_lock_holder),
    (rf"XA START {_XID}$", MariaDbServer._xa_start),
    (rf"XA END {_XID}$", MariaDbServer._xa_end),
    (rf"XA PREPARE {_XID}$", MariaDbServer._xa_prepare),
    (rf"XA COMMIT {_XID} ONE PHASE$", MariaDbServer._xa_commit_one_phase),
    (rf"XA COMMIT {_XID}$", MariaDbServer._xa_commit),
    (rf"XA ROLLBACK {_XID}$", MariaDbServer._xa_rollback),
    (r"XA RECOVER$", MariaDbServer._xa_recover),
    (r"SHOW WARNINGS$|SELECT t\.TABLE_NAME", lambda server, connection: query_result([])),
    (r"SELECT .* 'Waiting for semi-sync ACK%'", lambda server, connection: query_result([])),
    (r"SELECT CAST\(@@read_only AS CHAR\)", lambda server, connection: query_result([(0,)])),
    (r"START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY$", MariaDbServer.take_snapshot),
    (r"ROLLBACK$", MariaDbServer.release_snapshot),
    (r"SELECT DATABASE\(\)$", lambda server, connection: query_result([(server.name,)])),
    (rf"SELECT COUNT\(\*\) {_OLD_MARKS}$", MariaDbServer._count_markers),
    # Without a LIMIT, the statement would wait for the next row.
    (rf"DELETE {_OLD_MARKS} ORDER BY gid LIMIT (\d+)$", MariaDbServer.delete_markers),
    (
        r"INSERT INTO (?:`.*`\.)?raftcoord_marks \(gid\) VALUES \((?:IF\(.* <=> '\w*', )?'([^']+)'",
        MariaDbServer._insert_marker,
    ),
    (r"INSERT IGNORE INTO raftcoord_marks \(gid\) VALUES \('([^']+)'\)$", MariaDbServer.insert_standalone_marker),
)
