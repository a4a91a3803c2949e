"""Tracks a participant's pending work while its store is unavailable or locked by another program."""

import logging
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord._internal.backoff import backoff
from raftcoord._internal.logs.sanitize import sanitize
from raftcoord.errors import StorageError
from raftcoord.participants.interface import ParticipantFailed, Prepare, Request
from raftcoord.participants.interface.outages import DatabaseBusy
from raftcoord.participants.payloads.stored import StoredBranch
from raftcoord.types import TxId

_log: Final = logging.getLogger("raftcoord.participants")

_BACKOFF_MS_MIN: Final = 20
_BACKOFF_MS_MAX: Final = 800
_RECORDS_MAX: Final = 4_096
_RECORD_LENGTH_MAX: Final = 16_384
"""The limits for the cached records. The outcome of any other branch reads its record in another round trip."""


class PreparedCache:
    """A cache of prepared txids, used while the participant's external store is unreachable.

    The worker keeps querying the nodes for their outcomes. The next successful refresh adds any missing branch.
    The cache also has the records that this instance has stored, so that their outcomes can be planned.
    """

    def __init__(self) -> None:
        self._txids: set[TxId] = set()
        self._records: dict[TxId, StoredBranch] = {}
        self.get_record: Final = self._records.get
        self._failed = False

    def __contains__(self, txid: TxId) -> bool:
        return txid in self._txids

    def add(self, txid: TxId, stored: StoredBranch | None = None) -> None:
        """Add a branch that has voted yes."""
        self._txids.add(txid)
        if stored is not None and len(self._records) < _RECORDS_MAX and sum(map(len, stored)) <= _RECORD_LENGTH_MAX:
            self._records[txid] = stored

    def discard(self, txid: TxId) -> None:
        """Remove a finished branch."""
        self._txids.discard(txid)
        self._records.pop(txid, None)

    def refresh(self, read: Callable[[], Collection[TxId]], trouble: Callable[[], str]) -> Collection[TxId]:
        """Update the cache with the txids that ``read()`` returns, and return the cached txids.

        If the store fails, the cache stays unchanged and a warning is logged once.

        ``trouble`` is the participant's ``state_trouble`` method. If ``trouble()`` returns a reason for the failure,
        the warning is omitted, because the worker already logs that reason.
        """
        try:
            before = self._txids.copy()  # other threads may add branches while the list is read
            found = set(read())
            for txid in before - found:
                self.discard(txid)
            self._txids |= found
            self._failed = False
        except (StorageError, ParticipantFailed) as error:
            if not self._failed and not trouble():
                _log.warning("the prepared branches cannot be listed; trying again: %s", sanitize(error))
            self._failed = True
        return tuple(self._txids)


class BlockedPrepare(NamedTuple):
    """A prepare request that failed with ``error`` and will be retried.

    ``due_ms`` is the Unix time of the retry, or None once the retry is queued. ``attempt`` counts from 0.
    """

    request: Prepare
    due_ms: int | None
    attempt: int
    error: DatabaseBusy


class BlockedPrepares:
    """Prepare requests that are blocked by another program's lock.

    They are retried until their deadline while other requests continue. Several threads can share an instance if each
    request belongs to one thread.
    """

    def __init__(self) -> None:
        self._blocked: dict[int, BlockedPrepare] = {}  # keyed by id(request)

    def __contains__(self, request: Request) -> bool:
        return id(request) in self._blocked

    def is_backing_off(self, request: Request) -> bool:
        """Return whether ``request`` is waiting for its backoff to expire."""
        return request in self and self._blocked[id(request)].due_ms is not None

    def add(self, request: Prepare, error: DatabaseBusy, now_ms: int, last: BlockedPrepare | None) -> None:
        """Schedule a retry of ``request``. ``last`` is the result of ``pop_previous_attempt``."""
        attempt = last.attempt + 1 if last else 0
        delay_ms = backoff(attempt, _BACKOFF_MS_MIN, _BACKOFF_MS_MAX)
        due_ms = min(now_ms + delay_ms, request.deadline_ms - limits.LOCK_REFUSAL_MS)
        error.may_be_done |= bool(last and last.error.may_be_done)
        self._blocked[id(request)] = BlockedPrepare(request, due_ms, attempt, error)

    def pop_previous_attempt(self, request: Prepare) -> BlockedPrepare | None:
        """Remove and return the record of ``request``'s previous attempt, or None if this is its first."""
        return self._blocked.pop(id(request), None)

    def take_due(self, now_ms: int) -> list[Prepare]:
        """Return the requests whose backoff has expired. Each is returned only once."""
        due = [each for each in tuple(self._blocked.values()) if each.due_ms is not None and each.due_ms <= now_ms]
        for each in due:
            self._blocked[id(each.request)] = each._replace(due_ms=None)
        return [each.request for each in due]

    def next_retry_ms(self) -> int | None:
        """Return the Unix time (ms) of the next retry, or None."""
        return min([each.due_ms for each in tuple(self._blocked.values()) if each.due_ms is not None], default=None)
