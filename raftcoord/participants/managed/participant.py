"""The base class for participants that call user-defined functions and manage the branch records for them.

It schedules the requests, calls the functions and checks their results. Subclasses store the branches:
participants/database.py in a SQL database, and optimistic.py in Redis or MongoDB.
"""

import abc
import inspect
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from enum import Enum
from functools import cached_property, partial
from typing import Any, ClassVar, Final, Protocol

from raftcoord import limits
from raftcoord._internal.abort_reasons import retryable_reason
from raftcoord._internal.enclosures import FunctionEnclosure
from raftcoord._internal.env import monotonic
from raftcoord._internal.logs.sanitize import RateLimitedLogger
from raftcoord.api.payloads import ResultTooLarge, validate_result
from raftcoord.core import participant as table
from raftcoord.core.participant import COPY_ADVICE, TABLE, Action, Ask, BranchState, Rule
from raftcoord.databases.error_descriptions import describe_error, mark_quoted
from raftcoord.databases.failures import group_members, transient_cause
from raftcoord.errors import AbortCause, LocalProtocolError, RaftcoordError, broken
from raftcoord.participants.interface import (
    Abort,
    AlreadyCommitted,
    BranchLost,
    Commit,
    GetClient,
    NotPrepared,
    ParticipantFailed,
    Prepare,
    RepeatedVote,
    Reply,
    Request,
    WrongCluster,
    failure_of,
    votes,
)
from raftcoord.participants.interface.clusters import SeveralClusters
from raftcoord.participants.interface.history import StoreHistory
from raftcoord.participants.interface.outages import RETRY_DELAYS_S, DatabaseBusy, NotStarted, QueryInterrupted
from raftcoord.participants.interface.queue_order import sort_into_turns
from raftcoord.participants.interface.running_calls import RunningCalls
from raftcoord.participants.interface.signatures import check_parameters, result_arguments
from raftcoord.participants.interface.votes import VoteNo, payload_mismatch_vote
from raftcoord.participants.managed import deadlines
from raftcoord.participants.managed.deadlines import Deadline, FunctionCancelled
from raftcoord.participants.managed.dispatch import Dispatcher, Replies, RequestSource
from raftcoord.participants.managed.pending import BlockedPrepare, BlockedPrepares, PreparedCache
from raftcoord.participants.payloads.stored import StoredBranch, decode_for_operator
from raftcoord.participants.payloads.typed import UndefinedType, make_payload_reader
from raftcoord.types import Payload, TxId, Vote, VoteKind, validate_name
from raftcoord.values.typed import DoesNotFit

_log: Final = logging.getLogger("raftcoord.participants")
_NEWEST_FIRST_S: Final = 2.0
"""How long new transactions take priority after a commit or abort has failed for the first time (s)."""
_OWN_BRANCHES_MAX: Final = 10_000
"""How many of its latest prepares an instance remembers."""
_INVALID_PAYLOAD_INTERVAL_S: Final = 60.0
"""The time between log lines about invalid payloads, after the first few (s)."""
_POLL_MS: Final = 20
"""How long a reply can wait for others while requests wait for a thread. Sending them together saves CPU time."""

GROUP_COMMIT_S: Final = 0.05
"""The group commit window, in seconds. Requests in one group share a local transaction and wait for its commit."""


class TransactionEnded(Exception):
    """Raised when ``request`` makes the local transaction unusable.

    ``reply`` is sent as the response. The user's function is not retried for this request.
    """

    def __init__(self, request: Request, reply: Vote | RaftcoordError) -> None:
        super().__init__(str(reply))
        self.request = request
        self.reply = reply


class DefaultSeconds(float):
    """A time limit that the user's class has not set."""


class FunctionTransaction(Protocol):
    """The SQL transaction in which a function runs. See sql/local_transaction.py."""

    can_stop: bool
    hold_s: float

    def call(
        self, limit_s: float, function: Callable[..., Any], arguments: Sequence[Any], keywords: Mapping[str, Any]
    ) -> Any: ...


class _ClusterBranches:
    """One cluster's branches and requests. ``backlog`` queues the requests when ``concurrency`` is 1."""

    def __init__(self, name: str, serve: Callable[[Request], Replies]) -> None:
        self.known = PreparedCache()
        self.history = StoreHistory(name)
        self.blocked = BlockedPrepares()
        self.source = RequestSource(serve)
        self.backlog: deque[Request] = deque()
        self.newest_first_until = 0.0
        self.own: deque[TxId] = deque(maxlen=_OWN_BRANCHES_MAX)
        """The branches whose prepare this instance has answered. All others are inherited."""
        self.is_retrying = False
        self.is_served = False
        """Whether a worker is attached, and will call ``run`` again to collect deferred replies."""
        self.has_more_to_prune = False
        """Whether the last sweep has left expired branches. The first must not be repeated early; see pruning.py."""
        self._was_swept = False

    def begin_sweep(self) -> bool:
        """Record a call of ``prepared``, and return whether it is a worker's first sweep; see interface/pruning.py.

        A failed sweep counts too, because a full Redis cannot list its branches until some are deleted.
        """
        is_first = self.is_served and not self._was_swept
        self._was_swept = self.is_served
        self.has_more_to_prune = False
        return is_first


class _CurrentCall(threading.local):
    """The cluster that this thread is serving, and the deadline of its prepare (Unix time, ms)."""

    cluster = ""
    deadline_ms: int | None = None
    begun: TxId | None = None
    """The txid of a RemoteStep's prepare, if no earlier request had recorded its branch."""
    needs_confirm = False
    """Whether a RemoteStep's commit has skipped ``confirm``, because it has found no prepared branch."""


class ManagedParticipant(SeveralClusters):
    """A participant that calls one function per phase. Finished branches are kept for ``retention_ms``."""

    _functions: ClassVar[Mapping[type[Request], str]]
    """The name of the user-defined method for each request type."""
    _first_parameter: ClassVar = "connection"
    _always_passes_result: ClassVar = False
    _can_return_payloads = True
    _reports_repeats = True

    payload: ClassVar[type | None] = None
    """The payload class: a dataclass, pydantic model or msgspec Struct. An invalid payload gets a no vote.

    If it is None, your functions receive the payload as the client sent it.
    """

    concurrency: ClassVar[int] = 1
    """The number of transactions that run concurrently, each on its own connection.

    With more than 1, your functions run in several threads. Their statements must be safe to run at the same time.
    """

    outcome_timeout: ClassVar[float] = DefaultSeconds(60)
    """The time limit for a second-phase function, in seconds. The first phase uses its transaction's deadline.

    An asynchronous function that exceeds the limit is cancelled, and is retried later. For a plain function, a warning
    is logged. With PostgreSQL and MariaDB, its connection is also closed, and it is retried later.

    While several instances of a SQL participant take turns, each function of either phase has at most 5 seconds, unless
    your class sets a longer ``outcome_timeout``.

    The limit also applies to waiting for an unresponsive primary.
    """

    check_durability: ClassVar[bool] = True
    """Whether the participant refuses new votes while its server's settings can lose commits in a crash.

    Set it to False to accept that risk: in development, or if your provider's storage does not need those settings.
    """

    def __init_subclass__(cls, **options: Any) -> None:
        """Refuse an unsupported payload class at once, because a background thread may create the instance."""
        super().__init_subclass__(**options)
        if cls.payload and not inspect.isabstract(cls):
            with suppress(UndefinedType):  # the module may define it further down
                make_payload_reader(cls.payload)

    def __init__(self, name: str, retention_ms: int) -> None:
        self._name = validate_name(name, "participant")
        self._check_class()
        self._retention_ms = retention_ms
        self._current_call = _CurrentCall()
        self._parts = {"": _ClusterBranches(self._name, partial(self._serve_for_cluster, ""))}
        self._read = make_payload_reader(self.payload) if self.payload else lambda payload: payload
        self._invalid_payloads = 0
        self._refusing_since_ms = math.inf
        self._has_threads = self.concurrency > 1
        self._parallel_calls = threads = max(self.concurrency, 1)
        self._calls = RunningCalls(threads)
        self._request_dispatcher = Dispatcher(ThreadPoolExecutor(threads, f"participant {name}"), threads)

    def _check_class(self) -> None:
        """Validate the class attributes and the signatures of the user's methods. Raises LocalProtocolError."""
        if not isinstance(self.check_durability, bool):
            raise LocalProtocolError(
                f"{type(self).__name__}.check_durability must be True or False, got {self.check_durability!r}"
            )
        if not isinstance(self.outcome_timeout, int | float) or not self.outcome_timeout > 0:
            raise LocalProtocolError(
                f"{type(self).__name__}.outcome_timeout must be a positive number of seconds, got "
                f"{self.outcome_timeout!r}"
            )
        for phase, name in self._functions.items():
            if name == "commit":  # steps have no commit function
                continue
            function = getattr(self, name)
            parameters = [self._first_parameter, "payload"]
            if phase is Prepare or not callable(function):
                check_parameters(function, parameters)
            else:
                more, keywords = result_arguments(function, "result", always=self._always_passes_result)
                check_parameters(function, [*parameters, *more], list(keywords))

    @abc.abstractmethod
    def _find_branch(self, txid: TxId) -> tuple[BranchState, str]:
        """Return the branch's state, and its stored text if it is prepared."""

    @abc.abstractmethod
    def _serve_single(self, request: Request, delays_s: Sequence[float] = RETRY_DELAYS_S) -> Reply:
        """Serve one request and return its reply. An error is raised instead of returned.

        Raises DatabaseBusy if other writers still interfere after the backoffs in ``delays_s``.
        """

    def _check_joined(self, cluster: str, stored: str) -> None:
        if stored != cluster:
            raise WrongCluster(
                f"the state of participant {self._name} belongs to cluster {stored}, not to {cluster}. {COPY_ADVICE}. "
                "Otherwise, correct the addresses of the nodes, or use another database"
            )

    def _select_cluster(self, name: str) -> None:
        if name not in self._parts:
            self._parts.setdefault(name, _ClusterBranches(self._name, partial(self._serve_for_cluster, name)))
        self._current_call.cluster = name

    @property
    def _current_branches(self) -> _ClusterBranches:
        return self._parts[self._current_call.cluster]

    @property
    def _prepared_cache(self) -> PreparedCache:
        return self._current_branches.known

    def _get_store_history(self) -> StoreHistory:
        return self._current_branches.history

    def _get_running_calls(self) -> RunningCalls:
        return self._calls

    def _read_for_operator(self, txid: TxId) -> dict[str, Any] | None:
        state, text = self._find_branch(txid)
        return decode_for_operator(text) if state is BranchState.PREPARED else None

    def _has_more_to_prune(self) -> bool:
        return self._current_branches.has_more_to_prune

    def _may_have_lost(self, txid: TxId) -> bool:
        """Return whether the store has lost commits, and ``txid`` began before this instance refused votes for that."""
        return bool(self._describe_loss()) and txid.ms <= self._refusing_since_ms

    def _describe_loss(self) -> str:
        for part in tuple(self._parts.values()):
            if why := part.history.refusal:
                return f"{why} in each of its clusters" if len(self._parts) > 1 else why
        self._refusing_since_ms = math.inf
        return ""

    def _check_can_vote(self) -> None:
        """Raise a retryable VoteNo if the store has lost commits of any cluster, or if its settings can lose some."""
        if why := self._describe_loss():
            self._refusing_since_ms = min(self._refusing_since_ms, clock_ms())
        elif self._describe_durability_risk():
            why = f"the store of participant {self._name} has settings that can lose commits; see raftcoord status"
        if why:
            raise VoteNo(retryable_reason(why), cause=AbortCause.UNAVAILABLE)

    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        """Call ``reserve`` and vote. A yes is returned after the reservation is synced to disk."""
        deadline_ms = self._current_call.deadline_ms or clock_ms() + limits.TIMEOUT_MS_MAX
        vote = self._serve_single(Prepare(txid, payload, deadline_ms))
        return vote if isinstance(vote, Vote) else broken("prepare did not return a vote")

    def commit(self, txid: TxId) -> None:
        """Call ``confirm``, unless the branch is already committed."""
        self._serve_single(Commit(txid))

    def abort(self, txid: TxId) -> None:
        """Call ``cancel``, unless the branch is already aborted. An unknown txid is stored as aborted."""
        self._serve_single(Abort(txid))

    def run(self, batch: Sequence[Request]) -> Sequence[tuple[Request, Reply]]:
        """Serve a batch of requests, and return (request, reply) pairs.

        The requests either share a group commit, or run in up to ``concurrency`` parallel transactions. Requests for
        the same txid run in order. If another program blocks a prepare, that prepare is retried later so that it does
        not delay the other requests.

        Under ``serve``, a reply does not wait for the rest of its batch. Any other caller waits for the whole batch.
        """
        part = self._current_branches
        due = part.blocked.take_due(clock_ms())
        if self._has_threads:
            self._request_dispatcher.submit(part.source, [*batch, *due])
            if not part.is_served:
                self._request_dispatcher.wait(part.source)
            return self._request_dispatcher.collect(part.source, can_poll=part.is_served)
        part.backlog += [*batch, *due]
        replies = self._serve_backlog(part)
        while part.backlog and not part.is_served:
            replies += self._serve_backlog(part)
        return replies

    def _set_client_lookup(self, get_client: GetClient) -> None:
        self._current_branches.source.get_client = get_client

    def _start_threads(self, on_reply: Callable[[], None]) -> bool:
        part = self._current_branches
        part.source.on_reply, part.is_served = on_reply, True
        return self._has_threads

    def _return_queued_prepares(self) -> Sequence[tuple[Request, Reply]]:
        part = self._current_branches
        dropped = self._request_dispatcher.drop_waiting_prepares(part.source, lambda each: each in part.blocked)
        queued, part.backlog = part.backlog, deque()
        for request in queued:
            is_unstarted = isinstance(request, Prepare) and request not in part.blocked
            (dropped if is_unstarted else part.backlog).append(request)
        return [(request, NotStarted("not started")) for request in dropped]

    def _stop_threads(self) -> Sequence[tuple[Request, Reply]]:
        part = self._current_branches
        dropped = [*self._request_dispatcher.drop_waiting(part.source), *part.backlog]
        self._request_dispatcher.wait(part.source)
        # A blocked prepare has run before, and may have taken effect.
        returned = [(request, NotStarted("not started")) for request in dropped if request not in part.blocked]
        part.backlog.clear()
        part.source.on_reply, part.is_served, part.blocked = None, False, BlockedPrepares()
        return [*self._request_dispatcher.collect(part.source), *returned]

    def due_ms(self) -> int | None:
        """Return the Unix time (ms) at which to call ``run`` next, or None.

        Queued requests are due immediately. A blocked prepare is due when its backoff expires.
        """
        part = self._current_branches
        if part.source.is_polled:
            return clock_ms() + _POLL_MS
        return clock_ms() if part.backlog else part.blocked.next_retry_ms()

    # -- batches --------------------------------------------------------------------------------------------------

    def _serve_for_cluster(self, cluster: str, request: Request) -> Replies:
        """Serve one request for ``cluster`` in a dispatcher thread."""
        with self.using(cluster):
            return _serve_timed(self._serve_each, [request])

    def _serve_backlog(self, part: _ClusterBranches) -> Replies:
        """Serve part of the backlog. Successive calls alternate between a group of new requests and the retries."""
        new: list[Request] = []
        retried: list[Request] = []
        for request in part.backlog:
            (retried if request in part.source.failed or request in part.blocked else new).append(request)
        if (get_client := part.source.get_client) is not None:
            new = sort_into_turns(new, get_client)
            retried = sort_into_turns(retried, get_client, are_retries=True)
        in_turns = retried + new  # the next call continues the round from this order
        if monotonic() < part.newest_first_until:
            new = _put_inherited_last(new, part.own)
        part.is_retrying = bool(retried) and not (new and part.is_retrying)
        if part.is_retrying:
            replies = _serve_timed(self._serve_each, retried)
            replies += _answer_duplicates(replies, retried)
        else:
            replies = _serve_timed(self._serve_as_group, new)
        answered = {id(request) for request, _ in replies}
        part.backlog = deque(
            each for each in in_turns if id(each) not in answered and not part.blocked.is_backing_off(each)
        )
        for request, reply in replies:
            part.source.failed.record(request, reply)
            if isinstance(request, Prepare):
                part.own.append(request.txid)
            elif not part.is_retrying and request in part.source.failed:
                part.newest_first_until = monotonic() + _NEWEST_FIRST_S
        return replies

    def _serve_each(self, requests: Iterable[Request]) -> Replies:
        """Serve requests one at a time, each with its own commit.

        No further request is started after GROUP_COMMIT_S. A blocked prepare gets no reply until it is retried.
        """
        replies: Replies = []
        until = monotonic() + GROUP_COMMIT_S
        for request in requests:
            if not isinstance(request, Prepare):
                replies.append((request, self._serve(request)))
            elif (reply := self._attempt_prepare(request)) is not None:
                replies.append((request, reply))
            if monotonic() >= until:
                break
        return replies

    def _attempt_prepare(self, request: Prepare) -> Reply:
        """Serve one prepare. If another program blocks it, schedule a retry and return None."""
        last = self._current_branches.blocked.pop_previous_attempt(request)
        try:
            if last and request.deadline_ms - limits.LOCK_REFUSAL_MS <= clock_ms():
                return self._reply_to_blocked(request.txid, last.error)
            return self._serve_single(request, RETRY_DELAYS_S[:1])
        except Exception as error:
            return self._reply_to_failed_prepare(request, error, last)

    def _reply_to_failed_prepare(self, request: Prepare, error: Exception, last: BlockedPrepare | None) -> Reply:
        """Return the reply, or schedule a retry and return None. ``last`` is the prepare's previous attempt."""
        if not isinstance(error, DatabaseBusy) or (last and request.deadline_ms <= clock_ms()):
            return failure_of(self, request, error)
        self._current_branches.blocked.add(request, error, clock_ms(), last)
        return None

    def _reply_to_blocked(self, txid: TxId, error: DatabaseBusy) -> Vote | RaftcoordError:
        """Return the reply to a prepare that stayed blocked until its deadline.

        The coordinator sends no abort after a no vote. If the branch may be prepared, the reply is therefore an error.
        """
        if error.may_be_done or self._find_branch(txid)[0] is BranchState.PREPARED:
            return error
        if describe_error(error) != str(error):
            self._failed_outcome_log.warning("transaction %s was refused: %s", str(txid), error)
        return votes.busy_vote(error)

    def _serve_as_group(self, batch: Sequence[Request]) -> Replies:
        """Serve requests from the start of the batch. Subclasses can override this to implement group commit."""
        return self._serve_each(batch)

    def _reply_to_error(self, request: Request, error: Exception) -> RaftcoordError:
        """Return the reply to a request that failed with ``error``.

        A connection error that reaches this method was raised by user code. It therefore does not count as an outage of
        the participant's store.
        """
        return failure_of(self, request, error)

    # -- the user's functions -------------------------------------------------------------------------------------

    def _time_limit_s(self, request: Request) -> float:
        """Return the time limit in seconds for the function that handles ``request``, if it starts now."""
        if isinstance(request, Prepare):
            return max(request.deadline_ms - clock_ms(), 0) / 1000
        return self.outcome_timeout

    def _call_user_function(
        self, local: FunctionTransaction | None, request: Request, /, *arguments: Any, **keywords: Any
    ) -> Any:
        """Call the user's function for ``request``, and return its result.

        At its time limit, the socket of ``local``, if any, is closed, and an asynchronous function is cancelled.
        """
        name = self._functions[type(request)]
        own_limit_s = self._time_limit_s(request)
        limit_s = own_limit_s if local is None else min(own_limit_s, local.hold_s)
        now = monotonic()
        deadline = Deadline(f"{name} of participant {self._name}", now + limit_s)
        # A blocking function keeps SQLite's file locked, so no other instance could take over at the shorter limit.
        hung_after_s = limit_s if local is not None and local.can_stop else own_limit_s
        self._calls.hung_at[request.txid] = now + max(hung_after_s, limits.LOCK_HOLD_MS / 1000)
        try:
            with deadline, self._make_enclosure(request):
                if local is None:
                    return self._invoke(getattr(self, name), *arguments, **keywords)
                return local.call(limit_s, getattr(self, name), arguments, keywords)
        except ExceptionGroup as group:
            error = self._unwrap_group(group)
        finally:
            self._calls.hung_at.pop(request.txid, None)
            if deadline.has_cancelled or monotonic() >= deadline.until:
                is_stopped = deadline.has_cancelled or (local is not None and local.can_stop)
                self._report_overrun(local, request, limit_s, is_stopped=is_stopped)
        raise error  # outside the handler, which would replace the error's context

    def _make_enclosure(self, request: Request) -> FunctionEnclosure:
        """Describe which transactions the user's function for ``request`` must not start."""
        function = f"{self._functions[type(request)]}() of participant {self._name}"
        if isinstance(request, Prepare) and self._first_parameter != "txid":  # a RemoteStep's undo reverses its calls
            return FunctionEnclosure(
                f"{function}, because it would stay committed after an abort",
                "Add its participants to the caller's transaction",
            )
        return FunctionEnclosure(
            f"{function} without a key, because that function can run more than once",
            "Pass a key that is the same in each run",
            allows_keys=True,
        )

    def _unwrap_group(self, error: Exception) -> Exception:
        """Return the member that decides for a group: a failure before a VoteNo, and that before a transient error."""
        members = map(self._unwrap_group, group_members(error))
        return min(members, key=lambda each: (self._is_transient_error(each), isinstance(each, VoteNo)), default=error)

    def _is_transient_error(self, error: Exception) -> bool:
        return transient_cause(error) is not None

    def _invoke(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        return deadlines.call_in_own_loop(function, *arguments, **keywords)

    def _report_overrun(
        self, local: FunctionTransaction | None, request: Request, limit_s: float, *, is_stopped: bool
    ) -> None:
        """Log that a function has timed out. If it was stopped, raise TransactionEnded or FunctionCancelled."""
        is_first = isinstance(request, Prepare)
        limit = "the transaction's timeout" if is_first else f"outcome_timeout of {type(self).__name__}"
        if local is not None and limit_s == local.hold_s:
            limit = f"outcome_timeout of {type(self).__name__}, which limits how long its other instances wait"
        effect = "cancelled" if self._first_parameter == "txid" else "rolled back"  # a remote call may have succeeded
        why = (
            f"{self._functions[type(request)]} of participant {self._name} ran longer than {limit_s:.3g} s"
            f"{f', and was {effect}' if is_stopped else ''}: make it faster, or raise {limit}"
        )
        _log.warning("transaction %s: %s", request.txid, why)
        if not is_stopped:
            return
        if local is None:
            raise mark_quoted(FunctionCancelled(why), "")
        raise TransactionEnded(request, votes.late_vote(why) if is_first else ParticipantFailed(why))

    def _call_second_phase(
        self, local: FunctionTransaction | None, request: Commit | Abort, first: object, payload: Any, result: Any
    ) -> Any:
        """Call the user's second-phase function, passing ``result`` if the function accepts it."""
        name = self._functions[type(request)]
        more, keywords = result_arguments(getattr(self, name), result, always=self._always_passes_result)
        try:
            return self._call_user_function(local, request, first, payload, *more, **keywords)
        except QueryInterrupted as error:  # its message names only the type of the function's exception
            self._failed_outcome_log.error("transaction %s: %s", str(request.txid), str(error), exc_info=error)
            raise
        except VoteNo as refused:
            raise ParticipantFailed(
                f"{name}() raised VoteNo for transaction {request.txid} ({refused}), but only "
                f"{self._functions[Prepare]}() can vote no. Correct the method; the call will be retried"
            ) from None

    def _finish_with_connection(
        self,
        local: FunctionTransaction | None,
        request: Commit | Abort,
        connection: object,
        stored: StoredBranch,
        restored: tuple[Any, Any] | None = None,
    ) -> None:
        """Call a second-phase function with ``connection``, and with ``restored`` if that has its other arguments.

        The function must return None, because a Vote or False is probably a mistaken attempt to vote no.
        """
        payload, result = restored or self._stored_arguments(request, stored)
        returned = self._call_second_phase(local, request, connection, payload, result)
        if returned is not None:
            raise ParticipantFailed(
                f"the {self._functions[type(request)]}() method of participant {self._name} returned "
                f"{votes.describe_returned(returned)}, but must return nothing"
            )

    def _stored_arguments(self, request: Request, stored: StoredBranch) -> tuple[Any, Any]:
        """Restore the first phase's payload and result from the stored branch."""
        function = self._functions[type(request)]
        what = "payload"
        try:
            payload = stored.payload(self.payload, self._convert_stored_payload if stored.typed_payload else self._read)
            what = "result"
            result = stored.decode_return_value()
        except (DoesNotFit, VoteNo) as error:
            failure = ParticipantFailed(
                f"the stored {what} of transaction {request.txid} no longer matches its class ({error}), so "
                f"{function} was not called. The branch is finished when an instance of participant {self._name} "
                "has a class that fits. Give new fields a default, and keep the old ones"
            )
            raise mark_quoted(failure, "") from None
        return payload, result

    def _convert_stored_payload(self, payload: Payload) -> Any:
        """Convert the payload of a branch whose snapshot shows which fields the first phase has received.

        A sent field that the snapshot lacks was never used, so it must not keep the branch prepared.
        """
        try:
            return self._read(payload)
        except VoteNo:
            assert self.payload is not None
            return make_payload_reader(self.payload, is_lenient=True)(payload)

    def _with_result(self, stored: StoredBranch, returned: object, *, in_list: bool = False) -> StoredBranch:
        """Return a copy of ``stored`` that includes the value that the first-phase function ``returned``.

        Raises ResultTooLarge, or ParticipantFailed if the value is a Vote or cannot be serialized.
        """
        name = self._functions[Prepare]
        if isinstance(returned, Vote):
            raise ParticipantFailed(
                f"the {name}() method of participant {self._name} returned a vote, which is not supported; raise "
                "VoteNo to vote no"
            )
        try:
            result = validate_result(returned, self._name)
            return stored.with_result([returned], [result]) if in_list else stored.with_result(returned, result)
        except ResultTooLarge:
            raise
        except LocalProtocolError as error:
            raise ParticipantFailed(
                f"the {name}() method of participant {self._name} returned a value that cannot be sent: {error}"
            ) from None

    def _new_branch(self, request: Prepare) -> tuple[StoredBranch, Any]:
        """Return the record of a new branch, and the payload for its function.

        Raises VoteNo if the payload is invalid, or if the participant refuses new votes.
        """
        self._check_can_vote()
        try:
            return self._make_stored_branch(request)
        except VoteNo:
            self._report_invalid_payload(request.txid)
            raise

    def _make_stored_branch(self, request: Prepare) -> tuple[StoredBranch, Any]:
        stored = StoredBranch.from_payload(request.payload)
        payload = self._read(stored.sent_payload())  # a copy: the function may change it, and be called again
        return stored.with_typed_payload(payload, self._read) if self.payload else stored, payload

    def _report_invalid_payload(self, txid: TxId) -> None:
        """Count and log the refusal. Its reason is omitted, because the class's own VoteNo can quote a secret."""
        self._invalid_payloads += 1
        self._invalid_payload_log.warning(
            "participant %s refused the invalid payload of transaction %s. The caller and `raftcoord txn why` show "
            "the reason. If a caller sends a new field, deploy the participant first",
            self._name,
            str(txid),
        )

    @cached_property
    def _invalid_payload_log(self) -> RateLimitedLogger:
        return RateLimitedLogger(_log, lambda: monotonic() / _INVALID_PAYLOAD_INTERVAL_S)

    def _count_invalid_payloads(self) -> int:
        return self._invalid_payloads

    def _validate_reserve_result(self, result: Any) -> Any:
        """Return the result of ``reserve``, or raise ParticipantFailed if it looks like a vote, such as False."""
        is_pair = isinstance(result, tuple | list) and bool(result) and result[0] is False  # return False, "sold out"
        if is_pair or isinstance(result, Vote | int | float | str | bytes | Enum):  # these may be meant as a no
            raise ParticipantFailed(
                f"the reserve() method of participant {self._name} must return a dict or None, got "
                f"{votes.describe_returned(result)}. To vote no, raise VoteNo"
            )
        return result


def _serve_timed(serve: Callable[[list[Request]], Replies], requests: list[Request]) -> Replies:
    """Record the call's duration in each error. At most GROUP_COMMIT_S of it belongs to other requests."""
    began = monotonic()
    replies = serve(requests)
    for _, reply in replies:
        if isinstance(reply, RaftcoordError):
            reply._took_s = monotonic() - began
    return replies


def _put_inherited_last(requests: list[Request], own: Iterable[TxId]) -> list[Request]:
    """Move the outcomes of inherited branches to the end, newest first.

    An instance can inherit hundreds of failing outcomes from another one, and cannot recognise them before they fail.
    The other requests keep their order, because a client's transaction may depend on its previous one.
    """
    inherited = {each.txid for each in requests}
    inherited.difference_update(own, (each.txid for each in requests if isinstance(each, Prepare)))
    last = sorted((each for each in requests if each.txid in inherited), key=lambda each: each.txid, reverse=True)
    return [each for each in requests if each.txid not in inherited] + last


def _answer_duplicates(replies: Replies, waiting: Sequence[Request]) -> Replies:
    """Return the same reply for each waiting duplicate of a commit or abort in ``replies``.

    An unanswered outcome is sent again. If each duplicate called a slow, failing function, they would fill the queue.
    """
    answered = {id(request) for request, _ in replies}
    outcomes = {(type(request), request.txid): reply for request, reply in replies if not isinstance(request, Prepare)}
    return [
        (request, outcomes[key])
        for request in waiting
        if id(request) not in answered and (key := (type(request), request.txid)) in outcomes
    ]


def vote_from_record(request: Prepare, state: BranchState, text: str) -> Vote | None:
    """Return the vote for a repeated or late prepare, or None if the branch is new."""
    action = TABLE[state, Ask.PREPARE].action
    if action is Action.VOTE:
        return None
    if action is Action.REFUSE:
        return votes.already_finished_vote(state, request.txid, text)
    stored = StoredBranch.parse(text)
    if not stored.has_payload(request.payload):
        return payload_mismatch_vote(request.txid)
    return RepeatedVote(VoteKind.YES, "", stored.plain_result())


def outcome_transition(request: Commit | Abort, state: BranchState) -> Rule:
    """Return the state transition for a commit or abort of a branch in ``state``.

    Raises NotPrepared or AlreadyCommitted if the request contradicts that state. A COMMIT needs this participant's yes
    vote, so an unknown branch is lost.
    """
    rule = TABLE[state, Ask.COMMIT if isinstance(request, Commit) else Ask.ABORT]
    if rule.action is Action.NOT_PREPARED:
        error = BranchLost if state is BranchState.UNKNOWN else NotPrepared
        raise error(table.not_prepared_message(state, request.txid))
    if rule.action is Action.ALREADY_COMMITTED:
        raise AlreadyCommitted(table.already_committed_message(request.txid))
    return rule


def clock_ms() -> int:
    """Return the Unix time in milliseconds. Unlike ``wall_ms``, it is affected by tests that patch ``time.time``."""
    return int(time.time() * 1000)
