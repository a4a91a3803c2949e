"""Shared code of the integrations: savepoints for calls, the reason of an abort, and the check for a
synchronous client.
"""

from __future__ import annotations

from collections.abc import Callable

from raftcoord.client.asynchronous import AsyncClient
from raftcoord.client.synchronous import Client
from raftcoord.client.txn.transaction import Transaction
from raftcoord.databases.failures import transient_cause
from raftcoord.errors import LocalProtocolError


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
    found = "an AsyncClient" if isinstance(client, AsyncClient) else f"a {type(client).__name__}"
    raise LocalProtocolError(
        f"{function} needs a raftcoord.Client, even in asynchronous code, and got {found}. Nothing was changed"
    )
