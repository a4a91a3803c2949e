"""Code shared by the integrations: savepoints for participant calls, abort reasons, and retries."""

import random
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final

from raftcoord.client.asynchronous import AsyncClient
from raftcoord.client.synchronous import Client
from raftcoord.client.txn.completion import Completion
from raftcoord.client.txn.integration import Integration
from raftcoord.client.txn.retry import RetryPolicy, finalize_result, run_request
from raftcoord.client.txn.transaction import Transaction
from raftcoord.databases.failures import as_unavailable, transient_cause, unwrap_error
from raftcoord.errors import LocalProtocolError, RaftcoordError
from raftcoord.integrations.shared.http import mark_as_committed
from raftcoord.steps.keys.request import Request

_JITTER: Final = random.SystemRandom()


class CallLog:
    """Records a transaction's calls, so that a framework's savepoints can roll them back.

    Each savepoint is represented by a position in this log, and entries are never removed. Positions are needed because
    the framework can create a savepoint before the Transaction exists. Savepoints on different connections can also end
    in any order.
    """

    def __init__(self) -> None:
        self._marks: list[Callable[[], None]] = []

    @property
    def position(self) -> int:
        """The number of calls so far."""
        return len(self._marks)

    def before_call(self, tx: Transaction) -> None:
        """Record a rollback point before the next participant call, step, task or message of ``tx``."""
        self._marks.append(tx.mark_calls())

    def roll_back_to(self, position: int) -> None:
        """Roll back the call at ``position`` and all later calls.

        The participants that these calls prepared are released in the background.
        """
        for take_back in self._marks[position:]:
            take_back()


def roll_back(tx: Transaction, error: BaseException | None) -> None:
    """Roll back ``tx`` with ``error`` as the reason. ``error`` is None if the application rolled back explicitly."""
    if error is not None and transient_cause(error):
        Integration(tx).add_deadlock_advice(error)  # the application catches the framework's error
        error = unwrap_error(error)
    tx.__exit__(Exception, error)


@contextmanager
def roll_back_if_interrupted(tx: Transaction | None) -> Iterator[None]:
    """Guard the code that ends ``tx``. Otherwise a signal handler's exception could leave it open, with its locks."""
    try:
        yield
    except GeneratorExit:
        raise
    except BaseException as error:
        if tx is not None and not tx.is_over:
            roll_back(tx, error)
        raise


def require_sync_client(client: object, function: str) -> Client:
    """Return ``client`` if it is a Client. Otherwise raise LocalProtocolError, naming the calling ``function``."""
    if isinstance(client, Client):
        return client
    found = "an AsyncClient" if isinstance(client, AsyncClient) else type(client).__name__
    raise LocalProtocolError(
        f"{function} needs a raftcoord.Client, even in asynchronous code, but got {found}. Nothing was changed"
    )


class FailedAfterCommit(Exception):
    """Carries the application's exception past the retries, which would repeat the committed writes."""

    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.error = error


def run_with_retries[T](
    request: Request,
    block: Callable[[], AbstractContextManager[Transaction]],
    work: Callable[[], T],
    attempts: int,
    wrapped: type[Exception],
    completion: Completion | None = None,
) -> T:
    """Run ``work`` with the same retry rules as ``Client.run``.

    ``block`` opens the framework's transaction for each attempt. ``wrapped`` is the exception class in which the
    framework wraps driver errors.
    """
    last: Transaction | None = None

    def run_attempt() -> T:
        nonlocal last
        last = None
        try:
            with block() as last:
                result = finalize_result(last, work())
        except Exception as error:
            if last is not None and Integration(last).has_committed:  # never retry a commit or report it as refused
                raise FailedAfterCommit(mark_as_committed(error)) from None
            is_translated = isinstance(error, RaftcoordError) or not isinstance(error, wrapped)
            if is_translated or not transient_cause(error):
                raise
            raise as_unavailable(error) from error
        return result

    try:
        result = run_request(request, run_attempt, RetryPolicy(attempts, _JITTER), lambda: last, completion)
    except FailedAfterCommit as failure:
        raise failure.error from failure.error.__cause__
    if (run_hooks := request.if_committed.get(request.committed_by)) is not None:
        try:
            run_hooks()
        except Exception as error:
            raised = mark_as_committed(error)
            raise raised from raised.__cause__
    return result
