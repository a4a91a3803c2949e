"""A participant that keeps its state in a database. You write three functions: reserve, confirm and cancel.

    class Seats(DatabaseParticipant):
        def reserve(self, connection, payload): ...     # hold the seat, or raise VoteNo("why")
        def confirm(self, connection, payload): ...     # the transaction is committed: sell the seat
        def cancel(self, connection, payload): ...      # the transaction is aborted: release the seat

Each function runs in a local transaction that also records the state of the branch, so that both are stored or neither
is. This class meets all obligations of ``interface``: after any crash, each ``reserve`` that succeeded is followed by
one ``confirm`` or one ``cancel`` that takes effect.

If a function raises an exception, its changes are rolled back. A function must not commit or roll back: doing so
discards the savepoint around the call, and the branch fails.
"""

from __future__ import annotations

import abc
import logging
from collections.abc import Collection, Mapping, Sequence
from types import MappingProxyType
from typing import Any, ClassVar, Final

from raftcoord import limits
from raftcoord._internal.env import monotonic
from raftcoord.core.participant import Action, BranchState
from raftcoord.databases.failures import transient_cause
from raftcoord.databases.programs import ConnectionLost, SqlError
from raftcoord.databases.session import DriverSession, execute
from raftcoord.errors import RaftcoordError, StorageError
from raftcoord.participants import votes
from raftcoord.participants.dispatch import Replies
from raftcoord.participants.durable import commit_durably
from raftcoord.participants.interface import (
    Abort,
    AlreadyCommitted,
    Commit,
    NotPrepared,
    ParticipantFailed,
    Prepare,
    Reply,
    Request,
    failure_of,
)
from raftcoord.participants.managed import (
    GROUP_COMMIT_S,
    ManagedParticipant,
    TransactionEnded,
    clock_ms,
    outcome_transition,
    vote_from_record,
)
from raftcoord.participants.records import (
    RETRY_DELAYS_S,
    CommitUnconfirmed,
    Records,
    StateRecord,
    ThreadSessions,
    begin,
    statement_timeout,
    write,
)
from raftcoord.participants.stored import StoredBranch
from raftcoord.participants.votes import VoteNo
from raftcoord.types import TxId, Vote, VoteKind, validate_cluster_id

__all__ = ["DatabaseParticipant", "VoteNo"]

_log: Final = logging.getLogger("raftcoord.participants")
_SAVEPOINT: Final = "raftcoord_branch"


class _ConcurrentChange(Exception):
    """Another instance of the participant has changed the branch's row since this instance read it."""


class DatabaseBacked(ManagedParticipant):
    """The base class of ``DatabaseParticipant`` and the saga steps.

    Args:
        name: The participant's name, under which its rows are stored.
        url: The database URL, which begins with postgresql://, mariadb:// or sqlite:///.

    Raises:
        ConfigError: The URL is invalid, or its driver is not installed.
        LocalProtocolError: The ``payload`` class uses an unsupported type.
    """

    schema: ClassVar[Sequence[str]] = ()
    """Statements that run at each start, such as CREATE TABLE IF NOT EXISTS ... for your own tables."""

    def __init__(self, name: str, url: str, *, retention_ms: int = limits.PARTICIPANT_RETENTION_MS) -> None:
        super().__init__(name, retention_ms)
        is_quick = self._first_parameter != "connection"
        self._sessions = ThreadSessions(name, url, self._is_transient, is_quick=is_quick)
        self._sessions.retry(self._create_tables)

    @abc.abstractmethod
    def _run_branch_work(self, session: DriverSession, request: Prepare, payload: Any) -> Any:
        """Run the branch's work and return its result.

        The same local transaction also records the branch as prepared.
        """

    @abc.abstractmethod
    def _apply_outcome(self, session: DriverSession, request: Commit | Abort, stored: StoredBranch) -> None:
        """Commit or undo the branch's work, in the same local transaction that records the outcome."""

    # -- the interface --------------------------------------------------------------------------------------------

    def identity(self) -> str:
        """Return the identity of the stored state: 32 hex digits."""
        return self._read_state_record().identity

    def cluster(self) -> str:
        """Return the id of the cluster that the participant has joined, or ""."""
        return self._read_state_record().cluster

    def join(self, cluster: str) -> None:
        """Store the cluster's id, or raise WrongCluster if another one is stored."""
        validate_cluster_id(cluster)
        self._sessions.retry(lambda session: self._records.join(session, cluster))
        self._check_joined(cluster, self._read_state_record().cluster)

    def cluster_named(self, name: str) -> str:
        """Return the id of the cluster with this name, or "" if none is stored."""
        found = self._sessions.retry(self._records.for_cluster(name).read_state)
        return "" if found is None else found.cluster

    def name_of(self, cluster: str) -> str:
        """Return the stored name of the cluster with this id, or "". If the name was too long, return the id."""
        identity = self.identity()
        return self._sessions.retry(lambda session: self._records.read_cluster_name(session, identity, cluster))

    def name_cluster(self, name: str, cluster: str) -> None:
        """Store the id of the cluster ``name``, unless an id is already stored."""
        records, identity = self._records.for_cluster(name), self.identity()
        self._sessions.retry(lambda session: records.store_cluster_id(session, identity, validate_cluster_id(cluster)))

    def count_prepared(self) -> Mapping[str, int]:
        """Return the number of prepared branches for each cluster id."""
        identity = self.identity()
        return self._sessions.retry(lambda session: self._records.count_prepared(session, identity))

    @property
    def _records(self) -> Records:
        records, cluster = Records(self._name), self._current_call.cluster
        return records.for_cluster(cluster) if cluster else records

    def prepared(self) -> Collection[TxId]:
        """Return the txids of all prepared branches, and delete branches whose retention period has ended."""

        def read(session: DriverSession) -> set[TxId]:
            self._records.prune_finished(session, clock_ms() - self._retention_ms)
            return self._records.list_prepared(session)

        return self._prepared_cache.refresh(lambda: self._sessions.retry(read), self.state_trouble)

    def state_trouble(self) -> str:
        """Return the reason why the database is unavailable, or ""."""
        return self._sessions.trouble

    def close(self) -> None:
        """Close the connections. Prepared branches stay prepared."""
        self._request_dispatcher.close(wait=True)
        self._sessions.close()

    # -- batches --------------------------------------------------------------------------------------------------

    def _serve_as_group(self, batch: Sequence[Request]) -> Replies:
        """Serve several requests in one local transaction, so that they share one disk sync.

        Requests that have not started within GROUP_COMMIT_S are left for a later call. If one request makes the
        transaction unusable, only that request gets a reply, and the other requests are retried later. After any other
        error, this method falls back to serving the requests one at a time.
        """
        if len(batch) > 1:
            try:
                return self._sessions.retry(
                    lambda session: self._serve_in_transaction(session, batch), RETRY_DELAYS_S[:1]
                )
            except TransactionEnded as error:
                # Only the other requests are retried. This request's function may have committed some of its work, or
                # may be slow.
                return [(error.request, error.reply)]
            except Exception as error:
                _log.debug("running the batch's requests one at a time after the error %r", error)
        return self._serve_each(batch)

    def _find_branch(self, txid: TxId) -> tuple[BranchState, str]:
        return self._sessions.retry(lambda session: self._records.find(session, txid))

    def _serve_single(self, request: Request, delays_s: Sequence[float] = RETRY_DELAYS_S) -> Reply:
        """Serve one request and return its reply. An error is raised instead of returned."""
        try:
            ((_, reply),) = self._sessions.retry(
                lambda session: self._serve_in_transaction(session, [request]), delays_s
            )
        except TransactionEnded as error:
            reply = error.reply
        if isinstance(reply, RaftcoordError):
            raise reply
        return reply

    def _serve_in_transaction(self, session: DriverSession, batch: Sequence[Request]) -> Replies:
        """Serve requests in one local transaction, until the batch is done or GROUP_COMMIT_S has passed."""
        begin(session, max(map(self._time_limit_s, batch)))
        replies: Replies = []
        until = monotonic() + GROUP_COMMIT_S
        for request in batch:
            try:
                replies.append((request, self._serve_in_savepoint(session, request)))
            except Exception as error:
                if len(batch) == 1 or isinstance(error, TransactionEnded) or self._is_transient(session, error):
                    raise
                raise TransactionEnded(request, failure_of(self, request, error)) from None
            if monotonic() >= until:
                break
        commit_durably(session, max(self._time_limit_s(request) for request, _ in replies))
        for request, reply in replies:
            if isinstance(reply, Vote) and reply.kind is VoteKind.YES:
                self._prepared_cache.add(request.txid)
            elif reply is None:
                self._prepared_cache.discard(request.txid)
        return replies

    def _serve_in_savepoint(self, session: DriverSession, request: Request) -> Reply:
        """Serve one request inside a savepoint.

        If the savepoint no longer exists afterwards, the user's function has committed or rolled back.
        """
        reply: Reply = None
        try:
            if isinstance(request, Prepare):
                reply = self._handle_prepare(session, request)
            else:
                self._handle_outcome(session, request)
        except (NotPrepared, AlreadyCommitted) as error:
            reply = error
        is_no = isinstance(reply, Vote) and reply.kind is VoteKind.NO
        try:
            execute(session, f"{'ROLLBACK TO' if is_no else 'RELEASE'} SAVEPOINT {_SAVEPOINT}")
        except SqlError as error:
            why = (
                f"{self._functions[type(request)]} of participant {self._name} has ended its transaction, or "
                f"continued after an error ({error}): remove commit, rollback and `with connection:` from the "
                "function, and do not catch database errors"
            )
            raise TransactionEnded(request, ParticipantFailed(why)) from None
        return reply

    # -- one branch, inside a transaction -------------------------------------------------------------------------

    def _handle_prepare(self, session: DriverSession, request: Prepare) -> Vote:
        txid, now_ms = request.txid, clock_ms()
        state, text = self._set_savepoint_and_read_branch(session, txid, now_ms)
        if (vote := vote_from_record(request, state, text)) is not None:
            if vote.kind is VoteKind.YES:
                self._touch_branch(session, txid, state)
            return vote
        try:
            stored, payload = self._new_branch(request)
            if request.deadline_ms <= now_ms:
                return votes.late_vote()
            self._insert_branch(session, txid, BranchState.PREPARED, now_ms, stored.text)
            returned = self._run_branch_work(session, request, payload)
            if returned is not None:
                stored = self._with_result(stored, returned)
        except VoteNo as refused:
            return votes.refusal_vote(refused, self._name)
        except Exception as error:
            if isinstance(error, TransactionEnded) or self._is_transient(session, error):
                raise
            return votes.failure_vote(self._functions[Prepare], self._name, error)
        if stored.result:
            self._records.store_result(session, txid, stored.text)
        return Vote.yes(stored.plain_result())

    def _handle_outcome(self, session: DriverSession, request: Commit | Abort) -> None:
        txid, now_ms = request.txid, clock_ms()
        state, text = self._set_savepoint_and_read_branch(session, txid, now_ms)
        action, after = outcome_transition(request, state)
        match action:
            case Action.TOMBSTONE:
                self._insert_branch(session, txid, after, now_ms)
            case Action.DONE:
                self._touch_branch(session, txid, state)
            case Action.COMMIT | Action.UNDO:
                if not self._records.end(session, txid, after, now_ms):
                    raise _ConcurrentChange
                self._apply_outcome(session, request, StoredBranch.parse(text))

    def _touch_branch(self, session: DriverSession, txid: TxId, state: BranchState) -> None:
        """Rewrite the branch's row, so that the next commit waits for the standby.

        This is needed before a reply is repeated, because the original commit may not have been replicated.
        """
        if not self._records.touch(session, txid, state):
            raise _ConcurrentChange

    def _set_savepoint_and_read_branch(
        self, session: DriverSession, txid: TxId, now_ms: int
    ) -> tuple[BranchState, str]:
        """Set the request's savepoint, and return the branch's state and stored text."""
        return self._records.find(session, txid, now_ms, self._retention_ms, f"SAVEPOINT {_SAVEPOINT}")

    def _insert_branch(
        self, session: DriverSession, txid: TxId, state: BranchState, now_ms: int, text: str = ""
    ) -> None:
        try:
            self._records.add(session, txid, state, now_ms, text)
        except SqlError as error:
            raise _ConcurrentChange(str(error)) from None

    def _is_transient(self, session: DriverSession, error: Exception) -> bool:
        """Return whether a retry may succeed."""
        if isinstance(error, TransactionEnded | ParticipantFailed):
            return False
        is_known = isinstance(error, _ConcurrentChange | CommitUnconfirmed | SqlError | ConnectionLost)
        return is_known or transient_cause(error) is not None or session.is_closed()

    def _create_tables(self, session: DriverSession) -> None:
        self._records.create(session)
        with statement_timeout(session, None):  # CREATE INDEX can take any time
            for sql in self.schema:
                write(session, sql)

    def _read_state_record(self) -> StateRecord:
        own = self._sessions.retry(self._records.read_state)
        if own is None:
            raise StorageError(
                f"the table raftcoord_participants has no row for participant {self._name}; stop the participant. If "
                "your own tables are intact, copy only that table's rows from a backup. Otherwise, restore the "
                "database, which discards its later commits"
            )
        return own


class DatabaseParticipant(DatabaseBacked):
    """A participant that stores its state in a database.

    Subclasses implement ``reserve``, ``confirm`` and ``cancel``.

    Args:
        name: The participant's name.
        url: The database URL, which begins with postgresql://, mariadb:// or sqlite:///.
    """

    _functions = MappingProxyType({Prepare: "reserve", Commit: "confirm", Abort: "cancel"})

    @abc.abstractmethod
    def reserve(self, connection: Any, payload: Any) -> Any:
        """Reserve the resources that the transaction needs, so that ``confirm`` cannot fail.

        Args:
            connection: A psycopg, PyMySQL or sqlite3 connection in an open transaction. Do not commit or roll back.
            payload: The payload that the client sent for this branch.

        Returns:
            None, or a dict or dataclass that ``call`` returns to the client.

        Raises:
            VoteNo: The reservation is not possible. Any other exception is logged and also counts as a no vote.
        """

    @abc.abstractmethod
    def confirm(self, connection: Any, payload: Any) -> None:
        """Make the reservation final after the transaction commits.

        If this method raises an exception, the exception is logged and the call is retried. An optional third parameter
        receives the result of ``reserve``.
        """

    @abc.abstractmethod
    def cancel(self, connection: Any, payload: Any) -> None:
        """Release the reservation after the transaction aborts. The parameters are the same as for ``confirm``."""

    def _run_branch_work(self, session: DriverSession, request: Prepare, payload: Any) -> Any:
        return self._validate_reserve_result(self._call_user_function(session, request, session.connection, payload))

    def _apply_outcome(self, session: DriverSession, request: Commit | Abort, stored: StoredBranch) -> None:
        self._finish_with_connection(session, request, session.connection, stored)
