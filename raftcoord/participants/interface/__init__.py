"""The interface of a participant, and the rules that every participant must follow.

A participant is a service that votes on its branch of a transaction and then applies the decision. Derive from
``Participant``, follow the obligations below, and test your class with ``raftcoord.participants.conformance``.

``serve`` calls all methods from one thread, one call at a time. All except ``state_trouble`` can be ``async def``;
each call then has its own event loop. The methods are called as follows:

    identity()         once at each start, before anything else
    join(cluster)      once at each start, before the calls below
    prepare            may be repeated after a yes, and in a saga after an exception or a retryable no
    commit or abort    once the outcome is decided; repeated until it returns, and perhaps again days later
    prepared()         at the start and every 30 seconds, to find branches in doubt

Obligations

1. ``prepare`` votes yes only after the branch is synced to disk. From then on only ``commit`` or ``abort`` ends the
   branch: no timeout, restart or lost connection may release its locks.
2. After voting yes, the participant must wait for the outcome, which ``serve`` can fetch from any node.
3. ``commit`` of a prepared branch must succeed. If it cannot succeed now (the disk is full), raise an exception; the
   call is retried. Return only when the effect is durable, because the coordinator then forgets the branch.
4. ``commit`` of a txid that is neither prepared nor committed here raises ``NotPrepared``. If it returned without an
   error, the transaction would count as complete although this part of it is missing.
5. ``abort`` of an unknown txid stores the txid as aborted (a tombstone), so that a ``prepare`` that arrives later is
   refused.
6. ``prepare``, ``commit`` and ``abort`` must be idempotent, and a repeated yes vote must have the same result.
   ``prepare`` votes no for a finished txid. An exception or a retryable no must not finish the txid.
7. For an invalid payload, ``prepare`` votes no with a reason. It must not raise an exception or change anything.
8. ``abort`` of a txid that is committed here raises ``AlreadyCommitted`` and changes nothing.
9. ``join`` durably stores the first cluster id it receives, and raises ``WrongCluster`` for any other. Another cluster
   does not have this cluster's transactions, and would report ABORTED for a committed one.
10. ``identity`` returns 32 random hex digits that belong to the stored state. Generate them when the state is created,
    store them before you return them, and never change them. Instances that share the state return the same digits. The
    cluster accepts one identity per name, so that an empty or restored state cannot take over branches that it does not
    contain. A copy of the state has the same identity, so never run it while the original is running.
11. While the store is unavailable, methods raise ``StorageError`` or the driver's connection error, and ``serve``
    waits. They must work again when the store is back, without a restart. ``run`` returns such errors as replies.

``raftcoord.core.participant.TABLE`` lists the state transitions for obligations 4, 5, 6 and 8.
"""

import abc
import inspect
import logging
from collections.abc import Callable, Collection, Sequence
from functools import cached_property
from typing import Any, Final, NamedTuple

from raftcoord._internal.concurrency.user_code import call_in_new_loop
from raftcoord._internal.env import monotonic
from raftcoord._internal.logs.sanitize import RateLimitedLogger
from raftcoord.core.participant import FAILING_OUTCOME_ADVICE, ParticipantFailed
from raftcoord.databases.error_descriptions import describe_error, mark_quoted, quote_error
from raftcoord.errors import ConfigError, LocalProtocolError, RaftcoordError
from raftcoord.participants.interface.history import StoreHistory
from raftcoord.participants.interface.outages import StoreUnavailable, is_outage
from raftcoord.participants.interface.running_calls import RunningCalls
from raftcoord.participants.interface.signatures import check_parameters
from raftcoord.types import Payload, TxId, Vote

__all__ = [
    "Abort",
    "AlreadyCommitted",
    "Commit",
    "NotPrepared",
    "Participant",
    "ParticipantFailed",
    "Prepare",
    "Reply",
    "Request",
    "WrongCluster",
    "check_methods",
    "failure_of",
]

_log = logging.getLogger("raftcoord.participants")

_TRACEBACK_INTERVAL_S: Final = 60.0
"""Seconds between tracebacks of failed commits or aborts with one exception type, after the first few."""


class NotPrepared(LocalProtocolError):
    """``commit`` was called for a transaction that is not prepared here.

    Nothing was changed. An operator must investigate.
    """


class BranchLost(NotPrepared):
    """The store has lost the branch, so its outcome cannot be applied. The nodes record a loss; see history.py."""


class AlreadyCommitted(LocalProtocolError):
    """``abort`` was called for a transaction that is committed here. Nothing was changed."""


class WrongCluster(ConfigError):
    """The participant's stored state belongs to another cluster.

    Never connect a copy of the state to that cluster, because it would receive real requests. If the state is the
    original, correct the nodes' addresses. Otherwise, start with a new state.
    """


class RepeatedVote(Vote):
    """A yes vote for a branch that was already prepared, perhaps by another instance, which then finishes it."""

    __slots__ = ()


class Prepare(NamedTuple):
    """A request to vote on a branch.

    The transaction is aborted if the vote has not arrived by ``deadline_ms``, a Unix time in milliseconds.
    """

    txid: TxId
    payload: Payload
    deadline_ms: int


class Commit(NamedTuple):
    """A request to make a committed branch's effects durable and visible."""

    txid: TxId


class Abort(NamedTuple):
    """A request to undo a branch, or to refuse it if it has not been prepared yet."""

    txid: TxId


Request = Prepare | Commit | Abort
"""A request that ``Participant.run`` handles."""
Reply = Vote | RaftcoordError | None
"""The reply to a request: a Vote for Prepare, None for Commit and Abort, or the error if the request failed."""
GetClient = Callable[[TxId], int | None]
"""Returns the tag of the client that asked for a branch's vote, or None if the branch is inherited."""


class Participant(abc.ABC):
    """A service that takes part in transactions. Subclass it and implement the five abstract methods.

    Override ``run`` to handle a batch of requests with a single disk sync. The numbered obligations are listed at the
    top of this module.
    """

    _reconnects_by_itself = False
    """Whether the participant is known to reconnect after an outage. ``serve`` recreates any other."""

    _can_return_payloads = False
    """Whether the participant implements ``_read_for_operator``."""

    _reports_repeats = False
    """Whether ``prepare`` always returns a RepeatedVote for a branch that was already prepared."""

    _parallel_calls = 1
    """How many requests the participant serves at once. One that fails slowly occupies only a part of it."""

    _calls_service = False
    """Whether the participant is a RemoteStep, whose effects are outside its own store."""

    def identity(self) -> str:
        """Return the identity of the stored state as 32 hexadecimal digits (obligation 10).

        The default is "". The cluster accepts such a participant only if no identity is registered under its name.
        """
        return ""

    def cluster(self) -> str:
        """Return the cluster id that ``join`` stored, or "" if there is none.

        Nodes use this id to detect a participant that has the same name but belongs to another cluster.
        """
        return ""

    @abc.abstractmethod
    def join(self, cluster: str) -> None:
        """Store the cluster id, which has 16 hexadecimal digits (obligation 9).

        Raises:
            WrongCluster: A different cluster id is already stored.
            StorageError: The id cannot be stored now. ``serve`` retries the call.
        """

    @abc.abstractmethod
    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        """Durably prepare the branch so that it can be committed or aborted, and return a vote (obligation 1)."""

    @abc.abstractmethod
    def commit(self, txid: TxId) -> None:
        """Durably commit the prepared branch.

        Raises:
            NotPrepared: The branch is neither prepared nor committed (obligation 4).
        """

    @abc.abstractmethod
    def abort(self, txid: TxId) -> None:
        """Undo the prepared branch.

        If the txid is unknown, store it as aborted so that a late prepare is refused (obligation 5).

        Raises:
            AlreadyCommitted: The branch is committed (obligation 8).
        """

    @abc.abstractmethod
    def prepared(self) -> Collection[TxId]:
        """Return the txids of all branches that are prepared and have no outcome yet."""

    def run(self, batch: Sequence[Request]) -> Sequence[tuple[Request, Reply]]:
        """Handle a batch of requests in order. Override this method to use one disk sync per batch.

        To defer a request, for example while it waits for a lock, omit it from the result and return it from a later
        call. A Prepare must be answered no later than the first call after its deadline. ``serve`` calls ``run`` with
        an empty list at the time that ``due_ms`` returns.

        An exception stops ``serve``, so raise one only if the participant must be restarted. If it reports an
        outage and ``serve`` was given a function, ``serve`` creates a new participant instead of exiting.

        Returns:
            A list of ``(request, reply)`` pairs, where ``request`` is the same object that was passed in a batch. The
                reply to a failed request is its error.
        """
        return [(request, self._serve(request)) for request in batch]

    def due_ms(self) -> int | None:
        """Return the Unix time (ms) at which to call ``run([])``, or None if no request is deferred."""
        return None

    def state_trouble(self) -> str:
        """Return the reason why the state is unavailable, such as "the database is down", or "" if it is available.

        The nodes show this reason to every observer, so do not quote an exception. ``serve`` calls this method from a
        different thread after each ``run`` and ``prepared`` call.
        """
        return ""

    def close(self) -> None:  # noqa: B027 - optional on purpose
        """Release connections and files. Prepared transactions stay prepared."""

    @cached_property
    def _failed_outcome_log(self) -> RateLimitedLogger:
        """The log for failed commits and aborts, which are retried without a limit."""
        return RateLimitedLogger(_log, lambda: monotonic() / _TRACEBACK_INTERVAL_S)

    def _get_store_history(self) -> StoreHistory | None:
        """Return what the store must contain, or None if the participant cannot detect lost commits."""
        return None

    def _verify_store_history(self) -> None:  # noqa: B027 - only participants with a history need it
        """Call ``StoreHistory.verify`` with the store's current state. Raises the errors of ``prepared``."""

    def _get_running_calls(self) -> RunningCalls | None:
        """Return the calls of the user's functions, or None if they have no time limits."""
        return None

    def _describe_durability_risk(self) -> str:
        """Return why the store's settings forbid new votes, with the remedy, or "".

        This is the result of the last check. Any thread can call it, and it must not block.
        """
        return ""

    def _list_for_operator(self) -> Collection[TxId]:
        """Like ``prepared``, but without the effects of a sweep."""
        txids: Collection[TxId] = call_in_new_loop(self.prepared)
        return txids

    def _read_for_operator(self, txid: TxId) -> dict[str, Any] | None:
        """Return a prepared branch's ``payload`` and ``result`` as plain values, or None if it is not prepared."""
        return None

    def _release_held(self, txid: TxId, *, calls_again: bool) -> bool:
        """Let a held branch finish at its next commit or abort. Returns False if the branch is not held."""
        return False

    def _has_more_to_prune(self) -> bool:
        """Return whether the last call of ``prepared`` has left expired branches, and should be repeated soon."""
        return False

    def _count_invalid_payloads(self) -> int:
        """Return how many payloads this instance has refused because they do not fit its ``payload`` class."""
        return 0

    def _set_client_lookup(self, get_client: GetClient) -> None:  # noqa: B027 - only participants with a queue need it
        """Register the function by which the participant orders its own queue; see queue_order.py."""

    def _start_threads(self, on_reply: Callable[[], None]) -> bool:
        """Register ``on_reply``, and return whether the participant runs requests in its own threads.

        If it does, its methods are thread-safe and ``run`` does not block. The participant calls ``on_reply``, from any
        thread, when ``run([])`` has replies to return.
        """
        return False

    def _return_queued_prepares(self) -> Sequence[tuple[Request, Reply]]:
        """Drop the prepares that have not started, and return NotStarted for each. Other requests continue."""
        return ()

    def _stop_threads(self) -> Sequence[tuple[Request, Reply]]:
        """Undo ``_start_threads``. Return the replies to the running requests, and NotStarted for the queued ones."""
        return ()

    def _serve(self, request: Request) -> Reply:
        try:
            match request:
                case Prepare(txid, payload):
                    vote = call_in_new_loop(self.prepare, txid, payload)
                    if not isinstance(vote, Vote | RaftcoordError):
                        raise ParticipantFailed(
                            f"prepare must return Vote.yes() or Vote.no(reason), got {type(vote).__name__}"
                        )
                    return vote
                case Commit(txid):
                    call_in_new_loop(self.commit, txid)
                case Abort(txid):
                    call_in_new_loop(self.abort, txid)
        except Exception as error:
            return self._reply_to_error(request, error)
        return None

    def _reply_to_error(self, request: Request, error: Exception) -> RaftcoordError:
        if not isinstance(error, RaftcoordError) and is_outage(error):
            why = quote_error(error)
            return mark_quoted(StoreUnavailable(f"{type(self).__name__} failed with {why}"), why)
        return failure_of(self, request, error)


def failure_of(participant: Participant, request: Request, error: Exception) -> RaftcoordError:
    """Return the reply for a request that raised ``error``. An unexpected error is logged."""
    if isinstance(error, RaftcoordError):
        return error
    if isinstance(request, Prepare):
        _log.error("Prepare of transaction %s failed", request.txid, exc_info=error)
    else:
        # Each format string has its own limit, so a frequent exception does not hide one of another type.
        line = f"{type(request).__name__} of transaction %s failed with {type(error).__name__}. %s"
        participant._failed_outcome_log.error(line, str(request.txid), FAILING_OUTCOME_ADVICE, exc_info=error)
    return ParticipantFailed(
        f"{type(participant).__name__} failed with {describe_error(error)}; see the participant's log"
    )


_PARAMETERS: Final = {
    "identity": (),
    "cluster": (),
    "join": ("cluster",),
    "prepare": ("txid", "payload"),
    "commit": ("txid",),
    "abort": ("txid",),
    "prepared": (),
    "run": ("batch",),
    "due_ms": (),
    "state_trouble": (),
}


def check_methods(participant: Participant) -> None:
    """Raise LocalProtocolError if ``serve`` cannot call a method of ``participant``."""
    for name, parameters in _PARAMETERS.items():
        check_parameters(getattr(participant, name), parameters)
    if inspect.iscoroutinefunction(participant.state_trouble):
        raise LocalProtocolError(
            f"{type(participant).__name__}.state_trouble is asynchronous, but must return immediately; remove `async`"
        )
