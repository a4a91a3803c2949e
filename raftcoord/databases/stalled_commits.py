"""Keeps a program from filling a server's connections while commits wait for a lost synchronous standby.

The server keeps the session of a waiting commit, even after the program has given up and closed the connection. If the
program then reconnected and wrote again, it would leave another session behind at each time limit.
"""

from contextlib import suppress
from typing import Final

from raftcoord._internal.env import monotonic
from raftcoord.databases.protocols import ConnectionLost, SqlError, to_text
from raftcoord.databases.session import DriverSession, execute

_POSTGRESQL_QUERY: Final = (
    "SELECT 'a synchronous standby (synchronous_standby_names: ' || current_setting('synchronous_standby_names') "
    "|| ')' FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND datname = current_database() "
    "AND usename = session_user AND query_start < now() - interval '{seconds} s' "
    "AND ({always_waits} OR current_setting('synchronous_commit') NOT IN ('off', 'local')) LIMIT 1"
)
# Only its state shows that a write in autocommit mode waits, for the standby or behind another commit.
# Another database's commits do not count, because binlog_ignore_db may exempt this one from waiting.
_MARIADB_QUERY: Final = (
    "SELECT 'a semi-synchronous standby, or for the disk' FROM information_schema.processlist "
    "WHERE (UPPER(info) REGEXP '(^|;) *COMMIT$|^XA (COMMIT|ROLLBACK) ' OR state LIKE 'Waiting for semi-sync ACK%' "
    "OR state IN ('Commit', 'waiting for handler commit')) AND db <=> DATABASE() AND time >= {seconds} LIMIT 1"
)
_QUERIES: Final = {"postgresql": _POSTGRESQL_QUERY, "mariadb": _MARIADB_QUERY, "mysql": _MARIADB_QUERY}
"""Each describes the standby, or returns no row unless a commit of this user has been waiting for ``{seconds}``."""


class CommitsStalled(ConnectionLost):
    """A new connection was closed unused, because earlier commits are still waiting."""


class StalledCommits:
    """Tracks the commits that a program may have left waiting on one database. Several threads can use it.

    A commit counts if it had waited for ``stalled_s`` when a connection was lost, so that must be less than the
    program's time limit. Later commits do not count, because a slow standby always has some.

    ``always_waits`` means that the program overrides PostgreSQL's ``synchronous_commit``. Otherwise that setting may
    keep its commits from waiting, and then the waiting ones belong to other programs.
    """

    def __init__(self, stalled_s: float, *, always_waits: bool = True) -> None:
        self._stalled_s = stalled_s
        self._always_waits = always_waits
        self._lost_at = 0.0
        self._cleared_loss_at = 0.0
        """The last value of ``_lost_at`` for which no commit was waiting."""

    def record_lost_connection(self) -> None:
        """Record that a statement has lost its connection, possibly at its time limit."""
        self._lost_at = monotonic()

    def describe(self, session: DriverSession) -> str:
        """Return what the commits are waiting for and the remedy, or "". Raises ConnectionLost.

        This sends a query only if a connection was lost since it last returned "".
        """
        lost_at = self._lost_at
        query = _QUERIES.get(session.database.name)
        if lost_at == self._cleared_loss_at or query is None:
            return ""
        with suppress(SqlError):  # a shared server may hide its sessions
            sql = query.format(seconds=int(monotonic() - lost_at + self._stalled_s), always_waits=self._always_waits)
            if rows := execute(session, sql, reads=True).rows:
                return f"its commits are waiting for {to_text(rows[0][0])}. Start the standby if it is down"
        self._cleared_loss_at = lost_at
        return ""

    def admit(self, session: DriverSession) -> DriverSession:
        """Return a new session, or close it and raise CommitsStalled or another ConnectionLost."""
        try:
            if trouble := self.describe(session):
                session.host.record_failure()  # another host of the URL may be promoted
                raise CommitsStalled(trouble)
        except BaseException:
            session.close()
            raise
        return session
