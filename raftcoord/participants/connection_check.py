"""Checks a new connection before a participant uses it, because the database may have changed.

    another database    The participant's row is missing, or has another identity. The abort of a reservation would be
                        acknowledged there without ``cancel``, so the connection is refused.
    an older state      The row of this instance's last commit is missing. Replication loses the newest commits first,
                        so that row stands for all. The participant logs an error, and keeps serving.
    a lost standby      The server keeps the session of each COMMIT that the participant gives up. No connection is used
                        until those commits have ended, so each thread leaves at most one such session.

A connection is also refused if raftcoord's tables are missing.

One query covers the first two. The others run only after it has found something, or after a COMMIT was given up.
"""

from __future__ import annotations

import logging
import threading
from contextlib import suppress
from typing import Final, NamedTuple
from weakref import WeakSet

from raftcoord._internal.env import monotonic
from raftcoord._internal.log_once import warn_once
from raftcoord.core.participant import BranchState
from raftcoord.databases.programs import NO_TABLE_CODES, SqlError, to_text
from raftcoord.databases.session import DriverSession, execute
from raftcoord.databases.stalled_commits import StalledCommits
from raftcoord.errors import StorageError
from raftcoord.participants.connections import STATEMENT_TIMEOUT_S, DatabaseNotReady
from raftcoord.participants.records import Records
from raftcoord.types import TxId

_log: Final = logging.getLogger("raftcoord.participants")

_STALLED_S: Final = STATEMENT_TIMEOUT_S / 2
"""A COMMIT that the participant gives up at its time limit has waited at least this long (s)."""
_STALLED_PAUSE_S: Final = 0.5
"""The time between new connections while commits are waiting (s). Every retry of every request would open one."""
_UNKNOWN_VARIABLE: Final = "1193"
"""The error of a server that was built without Galera."""
_DROP_ADVICE: Final = (
    "A migration may have dropped it, as Alembic's autogenerate does; see 'The participant's tables are missing' in "
    "the manual"
)
_MOVE_ADVICE: Final = (
    "Correct the database's address. If you have moved the data, copy the rows of raftcoord_branches, and then those "
    "of raftcoord_participants, replacing any new ones there"
)


class WrongDatabase(StorageError):
    """The database does not have the participant's state. ``identity`` is that of the state that it has, or ""."""

    identity = ""


class _LastCommit(NamedTuple):
    records: Records
    txid: TxId
    state: BranchState

    def is_missing(self, found: BranchState) -> bool:
        """Return whether a branch in the state ``found`` lacks this commit. A pruned branch is EXPIRED."""
        is_behind = self.state is BranchState.COMMITTED and found is BranchState.PREPARED
        return is_behind or found is BranchState.UNKNOWN


def verify_not_prepared(session: DriverSession, records: Records, txid: TxId) -> None:
    """Raise DatabaseNotReady if a branch that could not be committed may have been missed by a stale read.

    The nodes would record damage, and the operator would apply a commit that ``confirm`` later applies too.
    """
    if session.run(session.dialect.may_be_behind()) or session.run(session.dialect.is_following()):
        raise DatabaseNotReady(
            f"the server is read-only or follows another one, and has not received transaction {txid}. Use the "
            "primary, or stop this server's replication if it has been promoted"
        )
    if _read_current_state(session, records, txid) in (BranchState.PREPARED, BranchState.COMMITTED):
        raise DatabaseNotReady(f"the server had not received transaction {txid} yet")


def _read_current_state(session: DriverSession, records: Records, txid: TxId) -> BranchState:
    """Read a branch's state outside a transaction. A Galera node first applies the commits of the others."""
    try:
        for sql in session.database.statements.own.catch_up:  # only the last of combined statements may return rows
            execute(session, sql)
    except SqlError as error:
        if error.code != _UNKNOWN_VARIABLE:
            raise
    return records.find(session, txid)[0]


def _read_place(session: DriverSession) -> str | None:
    """Return the database and the run of the server that ``session`` has reached, or None if they are hidden."""
    statements = session.database.statements
    with suppress(SqlError):
        row = execute(session, f"SELECT ({statements.steps.identity}), {statements.own.place}", reads=True).rows[0]
        return " ".join(map(to_text, row))
    return None


class ConnectionCheck:
    """Checks the connections of participant ``name``, against what its ``first`` one has found.

    All of the participant's threads use it.
    """

    def __init__(self, name: str, first: DriverSession) -> None:
        self._name = name
        self._place = _read_place(first)
        self._identity = self._read_identity(first)
        self._passed: WeakSet[DriverSession] = WeakSet([first])
        self._last_commit: _LastCommit | None = None
        self._stalled = StalledCommits(_STALLED_S)
        self._paused_until = 0.0
        self._lock = threading.Lock()
        self.trouble = ""
        """Why the last connection was refused, or ""."""
        self.losses = 0
        """How often the database was found to have lost commits."""

    def record_commit(self, records: Records, txid: TxId, state: BranchState) -> None:
        """Remember a confirmed commit, which has made a branch PREPARED or COMMITTED.

        An abort does not count. If only that is lost, the branch is prepared again, and is aborted again.
        """
        self._last_commit = _LastCommit(records, txid, state)

    def record_unconfirmed_commit(self) -> None:
        self._stalled.record_lost_connection()

    def find_reason_to_wait(self) -> DatabaseNotReady | None:
        """Return an error instead of a new connection, while commits are waiting and it is too early to look again."""
        trouble = self.trouble
        if not (trouble and self._paused_until):
            return None
        if monotonic() < self._paused_until:
            return DatabaseNotReady(trouble)
        self._paused_until = monotonic() + _STALLED_PAUSE_S  # the other threads wait for this one's result
        return None

    def is_due(self, session: DriverSession) -> bool:
        """Return whether ``session`` needs a check. In an outage all do, so that a sweep detects its end."""
        return bool(self.trouble) or session not in self._passed

    def run(self, session: DriverSession) -> None:
        """Check a connection outside a transaction. Raises WrongDatabase, DatabaseNotReady or the driver's errors."""
        if missing := self._check_state_or_find_missing_table(session):
            # This is raised outside the except block, because an error with a SqlError in its chain is not an outage.
            self.trouble = f"a table of participant {self._name} is missing ({missing}). {_DROP_ADVICE}"
            if not self._is_first_place(session):
                self.trouble += f". Otherwise, this is not its database. {_MOVE_ADVICE}"
            raise WrongDatabase(self.trouble)
        self._check_stalled_commits(session)
        self.trouble = ""
        self._paused_until = 0.0
        self._passed.add(session)

    def _read_identity(self, session: DriverSession) -> str:
        own = Records(self._name).read_state(session)
        return "" if own is None else own.identity

    def _check_state_or_find_missing_table(self, session: DriverSession) -> SqlError | None:
        try:
            self._check_state(session)
        except SqlError as error:
            if error.code not in NO_TABLE_CODES:
                raise
            return error
        return None

    def _is_first_place(self, session: DriverSession) -> bool:
        """Return whether ``session`` has reached the database that the participant started with."""
        return self._place is not None and _read_place(session) == self._place

    def _check_state(self, session: DriverSession) -> None:
        last = self._last_commit
        if last is None:
            self._check_identity(session, self._read_identity(session))
            return
        identity, found = last.records.find_with_identity(session, last.txid)
        self._check_identity(session, identity)
        if identity != self._identity or not last.is_missing(found):
            return
        if execute(session, f"SELECT {session.database.statements.own.is_read_only}", reads=True).rows[0][0]:
            raise DatabaseNotReady(f"the server is read-only, and has not received transaction {last.txid}")
        if last.is_missing(_read_current_state(session, last.records, last.txid)):
            self._report_loss(last)

    def _check_identity(self, session: DriverSession, identity: str) -> None:
        if identity == self._identity:
            return
        what = "has another identity for" if identity else "has no row for"
        why = f"the table raftcoord_participants {what} participant {self._name}"
        if self._is_first_place(session):
            warn_once(
                _log,
                f"{why}. The participant continues, because test suites empty their tables. If this is not a test, "
                "stop it, and see 'The participant's tables are missing' in the manual",
            )
            return
        self.trouble = f"{why}, so this is not its database. {_MOVE_ADVICE}"
        error = WrongDatabase(self.trouble)
        error.identity = identity
        raise error

    def _report_loss(self, lost: _LastCommit) -> None:
        with self._lock:
            if self._last_commit is not lost:  # another thread has reported it
                return
            self._last_commit = None
            self.losses += 1
        _log.error(
            "the database of participant %s has lost commits, for example in a failover. The last one was for "
            "transaction %s. The participant keeps serving. To list the transactions that need a repair, run "
            "`raftcoord doctor --audit --participant %s=URL`",
            self._name,
            lost.txid,
            self._name,
        )

    def _check_stalled_commits(self, session: DriverSession) -> None:
        if trouble := self._stalled.describe(session):
            self.trouble = trouble
            self._paused_until = monotonic() + _STALLED_PAUSE_S
            raise DatabaseNotReady(trouble)
