"""Builds the exceptions that the application receives when its transaction cannot commit."""

from raftcoord.client.txn.abort_reason import make_abort_reason
from raftcoord.client.txn.branches import EnlistedBranch
from raftcoord.client.txn.decision import Decision
from raftcoord.client.txn.rollback_only import RollbackOnly
from raftcoord.client.txn.time_limits import TimeLimits
from raftcoord.databases.error_descriptions import ErrorText, mark_quoted, quote_error
from raftcoord.databases.failures import as_aborted, is_driver_error
from raftcoord.databases.protocols import (
    BranchEnded,
    CannotPrepare,
    ConnectionLost,
    NotSetUp,
    Occupied,
    PrepareDisabled,
    SqlError,
)
from raftcoord.errors import AbortCause, Aborted, ConfigError, LocalProtocolError, RaftcoordError, Unavailable
from raftcoord.types import TxId


class TransactionErrors:
    """Builds the exceptions of one transaction."""

    def __init__(self, txid: TxId, decision: Decision, time_limits: TimeLimits, rollback_only: RollbackOnly) -> None:
        self._txid = txid
        self._decision = decision
        self._time_limits = time_limits
        self._rollback_only = rollback_only

    def make_aborted(self, reason: str, branch: str | None = None, cause: AbortCause = AbortCause.OTHER) -> Aborted:
        return Aborted(self._txid, reason, branch, cause)

    def set_rollback_only(self, error: RaftcoordError) -> None:
        """Mark the transaction rollback-only, so that it aborts even if the application catches ``error``."""
        reason = make_abort_reason(error)
        text = ErrorText(error.reason if isinstance(error, Aborted) else str(error), reason.reason)
        aborted = Aborted(self._txid, str(text), reason.branch, reason.cause, reason.code)
        self._rollback_only.set(mark_quoted(aborted, text))

    def convert(self, error: RaftcoordError, branch: EnlistedBranch | None) -> RaftcoordError:
        """Return the exception that the application receives for an ``error`` that prevented the commit."""
        quoted = quote_error(error, error.reason if isinstance(error, Aborted) else str(error))
        return mark_quoted(self._convert(error, branch), quoted)  # the result may be raised without the error's chain

    def _convert(self, error: RaftcoordError, branch: EnlistedBranch | None) -> RaftcoordError:
        name = None if branch is None else branch.gid.branch
        if isinstance(error, Aborted):
            return Aborted(self._txid, error.reason, error.branch, error.cause, error.code)
        if isinstance(error, PrepareDisabled):
            return ConfigError(f"branch {name!r} cannot be prepared, so nothing was committed: {error}")
        if isinstance(error, BranchEnded):
            return LocalProtocolError(
                f"branch {name!r} of {self._decision.format_name()}: {error}. The other branches were rolled "
                "back. Any changes that the application committed directly on the connection remain committed"
            )
        if isinstance(error, ConnectionLost) and self._time_limits.has_expired_with_idle_limit():
            return self.make_aborted(f"{self._time_limits.format_expiry()}: {error}", name, AbortCause.TIMEOUT)
        if isinstance(error, ConnectionLost):
            return self.make_aborted(
                f"{error}. Nothing was committed; try the transaction again", name, AbortCause.NOT_CONNECTED
            )
        cause = error.cause if isinstance(error, CannotPrepare) else AbortCause.OTHER
        if isinstance(error, SqlError) and branch is not None:
            cause = branch.session.dialect.classify_error(error)
        aborted = self.make_aborted(str(error), name, cause)
        return as_aborted(aborted, error.__cause__) if is_driver_error(error.__cause__) else aborted


def convert_connection_error(error: RaftcoordError, what: str) -> RaftcoordError:
    """Convert a failure to use a connection into a public exception, with ``what`` as the message prefix."""
    text = f"{what}: {error}"
    if isinstance(error, NotSetUp):
        return ConfigError(text)
    if isinstance(error, (Occupied, ConnectionLost)):
        return Unavailable(text)
    return LocalProtocolError(text)
