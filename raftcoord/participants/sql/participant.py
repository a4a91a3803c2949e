"""The base class of the participants with a SQL database: what the path of a request (requests.py) needs from them."""

import abc
import logging
from functools import cached_property
from typing import Any, ClassVar, Final

from raftcoord.core.participant import BranchState
from raftcoord.databases.error_descriptions import describe_error
from raftcoord.databases.failures import is_driver_error, transient_cause, unwrap_error
from raftcoord.databases.protocols import ConnectionLost, SqlError
from raftcoord.databases.session import DriverSession
from raftcoord.errors import LocalProtocolError
from raftcoord.participants.interface import (
    Abort,
    Commit,
    ParticipantFailed,
    Prepare,
    Request,
    votes,
)
from raftcoord.participants.interface.outages import QueryInterrupted, error_chain
from raftcoord.participants.interface.votes import VoteNo
from raftcoord.participants.managed.participant import (
    ManagedParticipant,
    TransactionEnded,
)
from raftcoord.participants.payloads.passive import is_passive
from raftcoord.participants.sql import marks
from raftcoord.participants.sql.connections import CommitUnconfirmed, ThreadSessions
from raftcoord.participants.sql.local_transaction import LocalTransaction
from raftcoord.participants.sql.queues import Plan
from raftcoord.participants.sql.records import Records, get_records
from raftcoord.participants.sql.statements import DatabaseNotReady
from raftcoord.types import TxId, Vote

_log: Final = logging.getLogger("raftcoord.participants")
_VIOLATION_CODES: Final = ("23", "SQLITE_CONSTRAINT")
"""The prefixes of the error codes for a violated constraint. MariaDB has no deferred constraints."""
_TRIGGER_CODES: Final = ("P0", "45")
"""The prefixes for PL/pgSQL's own errors, and for user-defined exceptions."""
REFUSAL_CODES: Final = (*_VIOLATION_CODES, *_TRIGGER_CODES)


class ConcurrentChange(Exception):
    """Another instance of the participant has changed the branch's row since this instance read it."""


def _is_outdated_plan(error: Exception) -> bool:
    """Return whether a migration has changed the result columns of a statement that the driver has prepared.

    psycopg discards such statements after its own rollback, but not after ours. A retry replaces the connection.
    The SQLSTATE only means "not supported". The name of PostgreSQL's routine identifies the error.
    """
    cause = unwrap_error(error)
    of_psycopg = getattr(getattr(cause, "diag", None), "source_function", None)
    of_asyncpg = getattr(cause, "server_source_function", None)
    return "RevalidateCachedQuery" in (of_psycopg, of_asyncpg)


class SqlParticipant(ManagedParticipant):
    """Turns errors into replies. ``DatabaseBacked`` adds the connections, batches and interface."""

    locks_rows: ClassVar[bool] = False
    """Whether your functions lock the rows that they check, so that several instances can run them at the same time.

    By default, one function runs at a time across all instances. A ``concurrency`` above 1 implies True.
    """

    _sessions: ThreadSessions
    _changes_isolation = False
    """Whether a function has been found to select an isolation level in some of its calls."""
    _lock_awaited_since: float | None = None
    """When a wait for another instance first timed out, or infinity after the warning. None after a commit."""

    def _check_class(self) -> None:
        super()._check_class()
        if not isinstance(self.locks_rows, bool):
            raise LocalProtocolError(f"{type(self).__name__}.locks_rows must be True or False, got {self.locks_rows!r}")

    def _run_branch_work(self, local: LocalTransaction, request: Prepare, payload: Any) -> Any:
        """Run the branch's work and return its result. The same transaction also records the branch as prepared."""
        return self._call_user_function(local, request, local.session.connection, payload)

    def _apply_outcome(self, local: LocalTransaction, request: Commit | Abort, plan: Plan) -> None:
        """Commit or undo the branch's work, in the same transaction that records the outcome."""
        if plan.calls_function:
            assert plan.stored is not None
            self._finish_with_connection(local, request, local.session.connection, plan.stored, plan.restored)

    @abc.abstractmethod
    def _pause_groups_after_conflict(self, error: BaseException) -> None:
        """Stop grouping requests for a while, if a deadlock or a lock timeout has led to ``error``."""

    @property
    def _records(self) -> Records:
        return get_records(self._name, self._current_call.cluster)

    @cached_property
    def _has_passive_payload(self) -> bool:
        return self.payload is None or is_passive(self.payload)

    # -- errors ---------------------------------------------------------------------------------------------------

    def _report_refused_commit(self, txid: TxId, error: Exception | None = None) -> Vote:
        """Log that the first function has committed and failed, and return its final vote.

        This is not rate-limited, because the log is the only list of these transactions.
        """
        function = f"{self._functions[Prepare]} of participant {self._name}"
        _log.error("transaction %s: %s", txid, marks.describe_refusal(function), exc_info=error)
        for each in () if error is None else error_chain(error):
            if isinstance(each, VoteNo) and not each.cause.retryable:
                return votes.refusal_vote(each, self._name)
        return marks.make_refusal(function)

    def _report_held_branch(self, txid: TxId, mark: str, error: Exception | None = None) -> ParticipantFailed:
        """Log that an outcome's function has committed and failed, and return the reply to that outcome."""
        phase = Commit if marks.get_final_state(mark) is BranchState.COMMITTED else Abort
        reply = marks.make_hold_error(f"{self._functions[phase]} of participant {self._name}", self._name, txid)
        log = self._failed_outcome_log if error is None else _log  # each retry of the outcome would repeat the line
        log.error("transaction %s is held: %s", str(txid), str(reply), exc_info=error)
        return reply

    def _reply_after_lost_transaction(self, error: Exception) -> Vote | ParticipantFailed | None:
        """Return the reply to a first function whose transaction has ended, if its ``error`` explains that."""
        if isinstance(error, LocalProtocolError):  # the refusal of its COMMIT or ROLLBACK, which has the remedy
            return self._vote_after_error(error)
        function = f"{self._functions[Prepare]} of participant {self._name}"
        if not isinstance(error, VoteNo):
            _log.error("%s failed, and has ended its transaction", function, exc_info=error)
        if (cause := next(filter(is_driver_error, error_chain(error)), None)) is None:
            return None
        # The database may have rolled back, as SQLite does after RAISE(ROLLBACK) or on a full disk.
        return ParticipantFailed(
            f"{function} failed with {describe_error(cause)}. Its whole transaction was ended, by that error or "
            "by a commit or rollback in the function"
        )

    def _raise_if_whole_transaction_failed(self, session: DriverSession, error: Exception) -> None:
        """Raise the error of a first function, unless it is a reason to vote no."""
        if isinstance(error, TransactionEnded) or (
            not isinstance(error, VoteNo) and self._is_transient(session, error)
        ):
            raise error

    def _vote_after_error(self, error: Exception) -> Vote:
        self._pause_groups_after_conflict(error)  # the function may have caught the database's error
        if isinstance(error, VoteNo):
            return votes.refusal_vote(error, self._name)
        return votes.failure_vote(self._functions[Prepare], self._name, error)

    def _vote_after_interruption(self, error: QueryInterrupted) -> Vote:
        """Return the no vote for the function's own exception, unless that is only a bare timeout."""
        cause = self._unwrap_group(error.__cause__) if isinstance(error.__cause__, Exception) else error
        if isinstance(cause, VoteNo):
            return votes.refusal_vote(cause, self._name)
        return votes.failure_vote(self._functions[Prepare], self._name, error if type(cause) is TimeoutError else cause)

    def _vote_after_violation(self, error: SqlError) -> Vote:
        """Return the same no vote for a deferred constraint or trigger as for an immediate one."""
        if error.code.startswith(_TRIGGER_CODES):
            return votes.failure_vote(self._functions[Prepare], self._name, error)
        return votes.violation_vote(error)

    def _ended_by(self, request: Request, error: SqlError) -> TransactionEnded:
        """Return the exception for a function whose savepoint cannot be ended."""
        why = (
            f"{self._functions[type(request)]} of participant {self._name} has ended its transaction, or "
            f"continued after an error ({describe_error(error)}): remove BEGIN, COMMIT, ROLLBACK and DDL from the "
            "function, and let errors that end the transaction propagate"
        )
        return TransactionEnded(request, ParticipantFailed(why))

    def _is_transient(self, session: DriverSession, error: Exception) -> bool:
        """Return whether a retry may succeed."""
        if isinstance(error, TransactionEnded | ParticipantFailed):
            return False
        is_known = isinstance(
            error, ConcurrentChange | CommitUnconfirmed | DatabaseNotReady | SqlError | ConnectionLost
        )
        return is_known or transient_cause(error) is not None or _is_outdated_plan(error) or session.is_closed()
