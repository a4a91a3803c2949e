"""Shared code of the integrations: savepoints for calls, the reason of an abort, and attempts."""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final, TypeVar

from raftcoord._frameworks.http import after_commit
from raftcoord.client.asynchronous import AsyncClient
from raftcoord.client.synchronous import Client
from raftcoord.client.txn.request import Request
from raftcoord.client.txn.retry import RetryPolicy, run_request, work_done
from raftcoord.client.txn.transaction import Transaction
from raftcoord.databases.failures import transient_cause, unavailable
from raftcoord.errors import LocalProtocolError

_T = TypeVar("_T")
_JITTER: Final = random.SystemRandom()


class CallLog:
    """The calls of one transaction, for savepoints that a framework sets and rolls back.

    Such a savepoint can be older than the Transaction, and the savepoints of different connections can end in any
    order. So a savepoint is a position in this log, which only grows.
    """

    def __init__(self) -> None:
        self._marks: list[Callable[[], None]] = []

    @property
    def position(self) -> int:
        """The number of calls so far."""
        return len(self._marks)

    def before_call(self, tx: Transaction) -> None:
        """Add the call that ``tx`` makes next."""
        self._marks.append(tx.mark_calls())

    def take_back(self, position: int) -> None:
        """Undo the calls from ``position`` on. Their participants are released in the background."""
        for take_back in self._marks[position:]:
            take_back()


def roll_back(tx: Transaction, error: BaseException | None) -> None:
    """Roll ``tx`` back, and record ``error`` as the reason. None: the application rolled back without an exception."""
    cause = None if error is None else error.__cause__
    if cause is not None and transient_cause(cause):  # frameworks wrap the driver's error, such as a deadlock
        error = cause
    tx.__exit__(Exception, error)


def synchronous_client(client: object, function: str) -> Client:
    """``client``, or LocalProtocolError if it is not a Client. ``function``: the name of the caller."""
    if isinstance(client, Client):
        return client
    found = "an AsyncClient" if isinstance(client, AsyncClient) else type(client).__name__
    raise LocalProtocolError(
        f"{function} needs a raftcoord.Client, even in asynchronous code, but got {found}. Nothing was changed"
    )


def run_in_blocks(
    request: Request,
    block: Callable[[], AbstractContextManager[Transaction]],
    work: Callable[[], _T],
    attempts: int,
    wrapped: type[Exception],
) -> _T:
    """``Client.run`` for a framework, whose ``block`` begins a transaction for ``request`` and ends it.

    ``wrapped``: the framework's class for errors of drivers.
    """
    last: Transaction | None = None

    def once() -> _T:
        nonlocal last
        last = None
        try:
            with block() as last:
                result = work_done(last, work())
        except Exception as error:
            if last is not None and last._coordinator.has_committed:  # it must not be retried or answered as a refusal
                raise after_commit(error) from error
            if not isinstance(error, wrapped) or error.__cause__ is None or not transient_cause(error.__cause__):
                raise
            raise unavailable(error) from error
        return result

    result = run_request(request, once, RetryPolicy(attempts, _JITTER), lambda: last)
    if (run_hooks := request.if_committed.get(request.committed_by)) is not None:
        try:
            run_hooks()
        except Exception as error:
            raise after_commit(error) from error
    return result
