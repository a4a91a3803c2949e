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
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from enum import Enum
from functools import partial
from types import MappingProxyType
from typing import Any, ClassVar, Final

from raftcoord import limits
from raftcoord._internal.env import monotonic
from raftcoord._internal.sanitize import sanitize
from raftcoord._internal.user_code import run_to_end
from raftcoord.api.object_snapshots import DoesNotFit
from raftcoord.api.payloads import checked_result
from raftcoord.core import participant as table
from raftcoord.core.participant import TABLE, Action, Ask, BranchState
from raftcoord.databases.failures import transient_cause
from raftcoord.databases.programs import ConnectionLost, SqlError
from raftcoord.databases.session import DriverSession, execute
from raftcoord.databases.timeouts import within
from raftcoord.errors import LocalProtocolError, RaftcoordError, StorageError, broken
from raftcoord.participants import votes
from raftcoord.participants.clusters import SeveralClusters
from raftcoord.participants.dispatch import Dispatcher, Replies, RequestSource
from raftcoord.participants.durable import commit_durably
from raftcoord.participants.functions import check_parameters, result_arguments
from raftcoord.participants.interface import (
    Abort,
    AlreadyCommitted,
    Commit,
    NotPrepared,
    ParticipantFailed,
    Prepare,
    Reply,
    Request,
    WrongCluster,
    failure_of,
)
from raftcoord.participants.pending import BlockedPrepares, PreparedCache
from raftcoord.participants.records import (
    PAUSES_S,
    CommitUnconfirmed,
    DatabaseBusy,
    Records,
    StateRecord,
    ThreadSessions,
    answer_within,
)
from raftcoord.participants.stored import StoredBranch
from raftcoord.participants.typed import reader_of
from raftcoord.participants.votes import VoteNo
from raftcoord.types import Payload, TxId, Vote, VoteKind, checked_cluster_id, checked_name

__all__ = ["DatabaseParticipant", "VoteNo"]

_log: Final = logging.getLogger("raftcoord.participants")
_SAVEPOINT: Final = "raftcoord_branch"
_GROUP_S: Final = 0.05
"""How long requests are added to one local transaction (s). Their replies wait for its commit."""


class _ConcurrentChange(Exception):
    """Another instance has changed the branch since it was read."""


class _TransactionEnded(Exception):
    """The local transaction cannot continue because of ``request``, whose function is not called again for
    this ``reply``.
    """

    def __init__(self, request: Request, reply: Vote | RaftcoordError) -> None:
        super().__init__(str(reply))
        self.request = request
        self.reply = reply


class _ClusterBranches:
    """The branches and requests of one cluster. ``backlog``: the requests that wait if ``concurrency`` is 1."""

    def __init__(self, records: Records, serve: Callable[[Request], Replies]) -> None:
        self.records = records
        self.known = PreparedCache()
        self.blocked = BlockedPrepares()
        self.source = RequestSource(serve)
        self.backlog: deque[Request] = deque()
        self.is_retrying = False
        self.is_served = False
        """Whether a worker calls ``run`` again for the replies that are not ready."""


class _CurrentCall(threading.local):
    """The cluster that this thread is serving, and the deadline of its prepare (Unix time, ms)."""

    cluster = ""
    deadline_ms: int | None = None


class DatabaseBacked(SeveralClusters):
    """The common part of ``DatabaseParticipant`` and the steps in steps.py.

    ``name``: the participant's name, which is the key of its rows. ``url``: postgresql://, mariadb:// or
    sqlite:///FILE. Raises ConfigError for a wrong URL or a missing driver, LocalProtocolError if ``payload`` is a type
    that no payload can have.
    """

    _functions: ClassVar[Mapping[type[Request], str]]
    """The names of the author's functions."""
    _first_parameter: ClassVar = "connection"
    _always_passes_result: ClassVar = False

    payload: ClassVar[type | None] = None
    """A dataclass, pydantic model or msgspec Struct that your functions get. An invalid payload gets a no vote.

    None: your functions get the payload as the client sent it.
    """

    schema: ClassVar[Sequence[str]] = ()
    """Statements that run at each start, such as CREATE TABLE IF NOT EXISTS ... for your own tables."""

    concurrency: ClassVar[int] = 1
    """How many transactions run at a time, each on its own connection. With more than 1, your functions run in several
    threads, and their statements must be safe to run at the same time.
    """

    outcome_timeout: ClassVar[float] = 60.0
    """How long a function of the second phase may run (s). The first phase has the deadline of its transaction.

    Then a warning is logged. With PostgreSQL and MariaDB the function's connection is closed, and it is called again
    later. The limit also ends the wait for a primary that hangs.
    """

    def __init__(self, name: str, url: str, *, retention_ms: int = limits.PARTICIPANT_RETENTION_MS) -> None:
        self._name = checked_name(name, "participant")
        self._check_class()
        self._retention_ms = retention_ms
        self._current_call = _CurrentCall()
        self._parts = {"": _ClusterBranches(Records(name), partial(self._serve_for, ""))}
        self._read = reader_of(self.payload) if self.payload else lambda payload: payload
        is_quick = self._first_parameter != "connection"
        self._sessions = ThreadSessions(name, url, self._is_transient, is_quick=is_quick)
        self._has_threads = self.concurrency > 1
        threads = max(self.concurrency, 1)
        self._request_dispatcher = Dispatcher(ThreadPoolExecutor(threads, f"participant {name}"), threads)
        self._sessions.retry(self._create)

    def _check_class(self) -> None:
        """Raise LocalProtocolError for a function or setting that would fail only after a vote."""
        if not isinstance(self.outcome_timeout, int | float) or not self.outcome_timeout > 0:
            raise LocalProtocolError(
                f"{type(self).__name__}.outcome_timeout must be a positive number of seconds, got "
                f"{self.outcome_timeout!r}"
            )
        for phase, name in self._functions.items():
            if name == "commit":  # a step has no function for it
                continue
            function, parameters = getattr(self, name), [self._first_parameter, "payload"]
            if phase is Prepare or not callable(function):
                check_parameters(function, parameters)
            else:
                more, keywords = result_arguments(function, "result", always=self._always_passes_result)
                check_parameters(function, [*parameters, *more], list(keywords))

    @abc.abstractmethod
    def _perform(self, session: DriverSession, request: Prepare, payload: Any) -> Any:
        """Do the work of a branch, in the transaction that records it as prepared. Returns its result."""

    @abc.abstractmethod
    def _finish(self, session: DriverSession, request: Commit | Abort, stored: StoredBranch) -> None:
        """Carry out the outcome, in the transaction that records it."""

    # -- the interface --------------------------------------------------------------------------------------------

    def identity(self) -> str:
        """The identity of the stored state: 32 hex digits."""
        return self._own().identity

    def cluster(self) -> str:
        """The cluster that the state belongs to."""
        return self._own().cluster

    def join(self, cluster: str) -> None:
        """Store the cluster's id, or raise WrongCluster if another one is stored."""
        checked_cluster_id(cluster)
        self._sessions.retry(lambda session: self._records.join(session, cluster))
        if (known := self._own().cluster) != cluster:
            raise WrongCluster(
                f"the state of participant {self._name} belongs to cluster {known}, not to {cluster}; connect the "
                "participant to its original cluster, or use another database"
            )

    def cluster_named(self, name: str) -> str:
        """See ``SeveralClusters``."""
        found = self._sessions.retry(self._records.of_cluster(name).own)
        return "" if found is None else found.cluster

    def name_of(self, cluster: str) -> str:
        """See ``SeveralClusters``. A long name is not stored as such; this returns the id of its cluster."""
        identity = self.identity()
        return self._sessions.retry(lambda session: self._records.name_of(session, identity, cluster))

    def name_cluster(self, name: str, cluster: str) -> None:
        """See ``SeveralClusters``."""
        records, identity = self._records.of_cluster(name), self.identity()
        self._sessions.retry(lambda session: records.name_cluster(session, identity, checked_cluster_id(cluster)))

    def count_prepared(self) -> Mapping[str, int]:
        """See ``SeveralClusters``."""
        identity = self.identity()
        return self._sessions.retry(lambda session: self._records.count_prepared(session, identity))

    def _use(self, name: str) -> None:
        if name not in self._parts:
            records = self._parts[""].records.of_cluster(name)
            self._parts.setdefault(name, _ClusterBranches(records, partial(self._serve_for, name)))
        self._current_call.cluster = name

    @property
    def _branches_in_use(self) -> _ClusterBranches:
        return self._parts[self._current_call.cluster]

    @property
    def _records(self) -> Records:
        return self._branches_in_use.records

    @property
    def _known(self) -> PreparedCache:
        return self._branches_in_use.known

    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        """Call ``reserve`` and vote. A yes is returned after the reservation is synced to disk."""
        deadline_ms = self._current_call.deadline_ms or _now_ms() + limits.TIMEOUT_MS_MAX
        vote = self._serve_alone(Prepare(txid, payload, deadline_ms))
        return vote if isinstance(vote, Vote) else broken("prepare did not return a vote")

    def commit(self, txid: TxId) -> None:
        """Call ``confirm``, unless the branch is already committed."""
        self._serve_alone(Commit(txid))

    def abort(self, txid: TxId) -> None:
        """Call ``cancel``, unless the branch is already aborted. An unknown txid is stored as aborted."""
        self._serve_alone(Abort(txid))

    def prepared(self) -> Collection[TxId]:
        """The txids of all prepared branches.

        Also deletes the records of branches that ended before the retention period.
        """

        def read(session: DriverSession) -> set[TxId]:
            self._records.forget(session, _now_ms() - self._retention_ms)
            return self._records.prepared(session)

        return self._known.refresh(lambda: self._sessions.retry(read))

    def run(self, batch: Sequence[Request]) -> Sequence[tuple[Request, Reply]]:
        """Serve quick requests with one commit, or ``concurrency`` transactions at a time. Requests of one txid
        stay in order.

        A prepare that another program blocks is retried later, so that it does not delay the others. A worker gets each
        reply as soon as it is ready. Any other caller waits for the whole batch.
        """
        part = self._branches_in_use
        due = part.blocked.due(_now_ms())
        if self._has_threads:
            self._request_dispatcher.submit(part.source, [*batch, *due])
            if not part.is_served:
                self._request_dispatcher.wait(part.source)
            return self._request_dispatcher.collect(part.source)
        part.backlog += [*batch, *due]
        replies = self._serve_backlog(part)
        while part.backlog and not part.is_served:
            replies += self._serve_backlog(part)
        return replies

    def _start_threads(self, on_reply: Callable[[], None]) -> bool:
        part = self._branches_in_use
        part.source.on_reply, part.is_served = on_reply, True
        return self._has_threads

    def _stop_threads(self) -> Sequence[tuple[Request, Reply]]:
        part = self._branches_in_use
        self._request_dispatcher.drop_waiting(part.source)
        self._request_dispatcher.wait(part.source)
        part.backlog.clear()
        part.source.on_reply, part.is_served, part.blocked = None, False, BlockedPrepares()
        return self._request_dispatcher.collect(part.source)

    def state_trouble(self) -> str:
        """Why the database cannot be used, or ""."""
        return self._sessions.trouble

    def due_ms(self) -> int | None:
        """Now if requests wait for the only thread, else when the next blocked prepare is retried."""
        part = self._branches_in_use
        return _now_ms() if part.backlog else part.blocked.next_ms()

    def close(self) -> None:
        """Close the connections. Prepared branches stay prepared."""
        self._request_dispatcher.close(wait=True)
        self._sessions.close()

    # -- batches --------------------------------------------------------------------------------------------------

    def _serve_for(self, cluster: str, request: Request) -> Replies:
        """Serve one request in a thread of the dispatcher."""
        with self.using(cluster):
            return self._serve_each([request])

    def _serve_backlog(self, part: _ClusterBranches) -> Replies:
        """Serve the next group of new requests, or retried ones, which are committed separately.

        The two kinds take turns.
        """
        new: list[Request] = []
        retried: list[Request] = []
        for request in part.backlog:
            (retried if request in part.source.failed or request in part.blocked else new).append(request)
        part.is_retrying = bool(retried) and not (new and part.is_retrying)
        replies = self._serve_each(retried) if part.is_retrying else self._serve_together(new)
        answered = {id(request) for request, _ in replies}
        part.backlog = deque(
            each for each in part.backlog if id(each) not in answered and not part.blocked.pauses(each)
        )
        for request, reply in replies:
            part.source.failed.note(request, reply)
        return replies

    def _serve_together(self, batch: Sequence[Request]) -> Replies:
        """Serve the start of the batch with one commit, which syncs the disk once.

        If that fails, commit each separately.
        """
        if len(batch) > 1:
            try:
                return self._sessions.retry(lambda session: self._transaction(session, batch), PAUSES_S[:1])
            except _TransactionEnded as error:
                # The other requests are served again. This function may have committed some of its work, or
                # may be slow.
                return [(error.request, error.reply)]
            except Exception as error:
                _log.debug("running the batch's requests one at a time after the error %r", error)
        return self._serve_each(batch)

    def _serve_each(self, requests: Iterable[Request]) -> Replies:
        """Commit the first requests separately, for as long as a group may take.

        Prepares that are blocked now are left out.
        """
        replies: Replies = []
        until = monotonic() + _GROUP_S
        for request in requests:
            if not isinstance(request, Prepare):
                replies.append((request, self._serve(request)))
            elif (reply := self._attempt(request)) is not None:
                replies.append((request, reply))
            if monotonic() >= until:
                break
        return replies

    def _attempt(self, request: Prepare) -> Reply:
        """Serve one prepare. If another program blocks it, schedule a retry and return None."""
        blocked = self._branches_in_use.blocked
        last = blocked.take(request)
        try:
            if last and request.deadline_ms - limits.LOCK_REFUSAL_MS <= _now_ms():
                return self._reply_to_blocked(request.txid, last.error)
            return self._serve_alone(request, PAUSES_S[:1])
        except DatabaseBusy as error:
            if last and request.deadline_ms <= _now_ms():
                return error
            blocked.add(request, error, _now_ms(), last)
            return None
        except Exception as error:
            return failure_of(self, request, error)

    def _reply_to_blocked(self, txid: TxId, error: DatabaseBusy) -> Vote | RaftcoordError:
        """The reply to a prepare that stayed blocked.

        It is a no only if the branch is not prepared: a no gets no abort.
        """
        if error.may_be_done or self._find_branch(txid)[0] is BranchState.PREPARED:
            return error
        return votes.busy(str(error))

    def _find_branch(self, txid: TxId) -> tuple[BranchState, str]:
        return self._sessions.retry(lambda session: self._records.find(session, txid))

    def _serve_alone(self, request: Request, pauses_s: Sequence[float] = PAUSES_S) -> Reply:
        """Serve one request. Raises the reply if it is an error."""
        try:
            ((_, reply),) = self._sessions.retry(lambda session: self._transaction(session, [request]), pauses_s)
        except _TransactionEnded as error:
            reply = error.reply
        if isinstance(reply, RaftcoordError):
            raise reply
        return reply

    def _transaction(self, session: DriverSession, batch: Sequence[Request]) -> Replies:
        """Serve the first requests in one local transaction, each inside its own savepoint."""
        execute(session, session.database.statements.own.begin)
        replies: Replies = []
        until = monotonic() + _GROUP_S
        for request in batch:
            try:
                replies.append((request, self._serve_inside(session, request)))
            except Exception as error:
                if len(batch) == 1 or isinstance(error, _TransactionEnded) or self._is_transient(session, error):
                    raise
                raise _TransactionEnded(request, failure_of(self, request, error)) from None
            if monotonic() >= until:
                break
        commit_durably(session, max(self._time_limit_s(request) for request, _ in replies))
        for request, reply in replies:
            if isinstance(reply, Vote) and reply.kind is VoteKind.YES:
                self._known.add(request.txid)
            elif reply is None:
                self._known.discard(request.txid)
        return replies

    def _serve_inside(self, session: DriverSession, request: Request) -> Reply:
        """Serve one request inside a savepoint.

        If the savepoint is gone afterwards, the author's function has ended it.
        """
        reply: Reply = None
        try:
            if isinstance(request, Prepare):
                reply = self._reserve(session, request)
            else:
                self._end(session, request)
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
            raise _TransactionEnded(request, ParticipantFailed(why)) from None
        return reply

    # -- one branch, inside a transaction -------------------------------------------------------------------------

    def _reserve(self, session: DriverSession, request: Prepare) -> Vote:
        txid, now_ms = request.txid, _now_ms()
        state, text = self._enter(session, txid, now_ms)
        action = TABLE[state, Ask.PREPARE].action
        if action is Action.REFUSE:
            return votes.finished(state, txid)
        if action is Action.VOTE_AGAIN:
            stored = StoredBranch.parse(text)
            if not stored.has_payload(request.payload):
                return Vote.no(table.other_payload(txid))
            self._touch_branch(session, txid, state)
            return Vote.yes(stored.plain_result())
        stored = StoredBranch.of(request.payload)
        try:
            payload = self._read(stored.sent_payload())  # a copy: the function may change it, and be called again
            if request.deadline_ms <= now_ms:
                return votes.late()
            if self.payload:
                stored = stored.with_typed_payload(payload)
            self._add(session, txid, BranchState.PREPARED, now_ms, stored.text)
            returned = self._perform(session, request, payload)
            if returned is not None:
                stored = self._with_result(stored, returned)
        except VoteNo as refused:
            return votes.raised(refused, self._name)
        except Exception as error:
            if isinstance(error, _TransactionEnded) or self._is_transient(session, error):
                raise
            return votes.failed(self._functions[Prepare], self._name, error)
        if stored.result:
            self._records.store_result(session, txid, stored.text)
        return Vote.yes(stored.plain_result())

    def _end(self, session: DriverSession, request: Commit | Abort) -> None:
        txid, now_ms = request.txid, _now_ms()
        state, text = self._enter(session, txid, now_ms)
        action, after = TABLE[state, Ask.COMMIT if isinstance(request, Commit) else Ask.ABORT]
        match action:
            case Action.NOT_PREPARED:
                raise NotPrepared(table.not_prepared(state, txid))
            case Action.ALREADY_COMMITTED:
                raise AlreadyCommitted(table.already_committed(txid))
            case Action.TOMBSTONE:
                self._add(session, txid, after, now_ms)
            case Action.DONE:
                self._touch_branch(session, txid, state)
            case Action.COMMIT | Action.UNDO:
                if not self._records.end(session, txid, after, now_ms):
                    raise _ConcurrentChange
                self._finish(session, request, StoredBranch.parse(text))

    def _touch_branch(self, session: DriverSession, txid: TxId, state: BranchState) -> None:
        """Before a reply is repeated. The commit that wrote the row may never have reached the synchronous standby."""
        if not self._records.touch(session, txid, state):
            raise _ConcurrentChange

    def _enter(self, session: DriverSession, txid: TxId, now_ms: int) -> tuple[BranchState, str]:
        """Set the savepoint, and find the branch."""
        return self._records.find(session, txid, now_ms, self._retention_ms, f"SAVEPOINT {_SAVEPOINT}")

    def _add(self, session: DriverSession, txid: TxId, state: BranchState, now_ms: int, text: str = "") -> None:
        try:
            self._records.add(session, txid, state, now_ms, text)
        except SqlError as error:
            raise _ConcurrentChange(str(error)) from None

    # -- the author's functions -----------------------------------------------------------------------------------

    def _time_limit_s(self, request: Request) -> float:
        """How long the function for ``request`` may run if it starts now."""
        if isinstance(request, Prepare):
            return max(request.deadline_ms - _now_ms(), 0) / 1000
        return self.outcome_timeout

    def _call(self, session: DriverSession | None, request: Request, /, *arguments: Any, **keywords: Any) -> Any:
        """Call the author's function for ``request``. At its time limit, the connection of ``session`` is closed."""
        name, limit_s = self._functions[type(request)], self._time_limit_s(request)
        can_stop = session is not None and session.fileno() >= 0
        until = monotonic() + limit_s
        try:
            with within(session, limit_s) if session else nullcontext():
                return run_to_end(getattr(self, name), *arguments, **keywords)
        finally:
            if monotonic() >= until:
                self._report_overrun(request, limit_s, is_stopped=can_stop)

    def _report_overrun(self, request: Request, limit_s: float, *, is_stopped: bool) -> None:
        """Log that a function has reached its time limit, and end the local transaction if its connection is closed."""
        is_first = isinstance(request, Prepare)
        limit = "the transaction's timeout" if is_first else f"outcome_timeout of {type(self).__name__}"
        why = (
            f"{self._functions[type(request)]} of participant {self._name} ran longer than {limit_s:.3g} s"
            f"{', and was rolled back' if is_stopped else ''}: make it faster, or raise {limit}"
        )
        _log.warning("transaction %s: %s", request.txid, why)
        if is_stopped:
            reply = votes.late(why) if is_first else ParticipantFailed(why)
            raise _TransactionEnded(request, reply)

    def _call_to_finish(
        self, session: DriverSession | None, request: Commit | Abort, first: object, payload: Any, result: Any
    ) -> Any:
        """Call the author's function of the second phase, and pass ``result`` if it takes it."""
        name = self._functions[type(request)]
        more, keywords = result_arguments(getattr(self, name), result, always=self._always_passes_result)
        try:
            return self._call(session, request, first, payload, *more, **keywords)
        except VoteNo as refused:
            raise ParticipantFailed(
                f"{name}() raised VoteNo for transaction {request.txid} ({refused}), but only "
                f"{self._functions[Prepare]}() can vote no. Correct the method; the call will be retried"
            ) from None

    def _finish_inside(self, session: DriverSession, request: Commit | Abort, stored: StoredBranch) -> None:
        """Call a function that gets the connection. It must return None: a Vote or False is probably meant as a no."""
        returned = self._call_to_finish(session, request, session.connection, *self._stored_arguments(request, stored))
        if returned is not None:
            raise ParticipantFailed(
                f"the {self._functions[type(request)]}() method of participant {self._name} returned "
                f"{sanitize(repr(returned))}, but must return nothing"
            )

    def _stored_arguments(self, request: Request, stored: StoredBranch) -> tuple[Any, Any]:
        """The payload that the first phase got, and the result that it returned."""
        what = "payload"
        try:
            payload = stored.payload(self.payload, self._read)
            what = "result"
            return payload, stored.returned()
        except (DoesNotFit, VoteNo) as error:
            raise ParticipantFailed(
                f"the stored {what} of transaction {request.txid} no longer matches its class ({error}), so "
                f"{self._functions[type(request)]} was not called. Give new fields a default and keep the old ones, "
                f"or run the previous release of participant {self._name} until its prepared branches are finished"
            ) from None

    def _with_result(self, stored: StoredBranch, returned: object, *, in_list: bool = False) -> StoredBranch:
        """``stored`` with what the author's function ``returned``, if that can be sent and stored."""
        name = self._functions[Prepare]
        if isinstance(returned, Vote):
            raise ParticipantFailed(
                f"the {name}() method of participant {self._name} returned a vote, which is not supported; raise "
                "VoteNo to vote no"
            )
        try:
            result = checked_result(returned, self._name)
            return stored.with_result([returned], [result]) if in_list else stored.with_result(returned, result)
        except LocalProtocolError as error:
            raise ParticipantFailed(
                f"the {name}() method of participant {self._name} returned a value that cannot be sent: {error}"
            ) from None

    def _is_transient(self, session: DriverSession, error: Exception) -> bool:
        """Whether a retry may succeed."""
        if isinstance(error, _TransactionEnded | ParticipantFailed):
            return False
        is_known = isinstance(error, _ConcurrentChange | CommitUnconfirmed | SqlError | ConnectionLost)
        return is_known or transient_cause(error) is not None or session.is_closed()

    def _create(self, session: DriverSession) -> None:
        self._records.create(session)
        with answer_within(session, None):  # CREATE INDEX can take any time
            for sql in self.schema:
                execute(session, sql)

    def _own(self) -> StateRecord:
        own = self._sessions.retry(self._records.own)
        if own is None:
            raise StorageError(
                f"the table raftcoord_participants has no row for participant {self._name}; stop the participant, and "
                "restore the database from a backup"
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

    def _perform(self, session: DriverSession, request: Prepare, payload: Any) -> Any:
        result = self._call(session, request, session.connection, payload)
        is_pair = isinstance(result, tuple | list) and bool(result) and result[0] is False  # return False, "sold out"
        if is_pair or isinstance(result, Vote | int | float | str | bytes | Enum):  # these may be meant as a no
            raise ParticipantFailed(
                f"the reserve() method of participant {self._name} must return a dict or None, got "
                f"{sanitize(repr(result))}. To vote no, raise VoteNo"
            )
        return result

    def _finish(self, session: DriverSession, request: Commit | Abort, stored: StoredBranch) -> None:
        self._finish_inside(session, request, stored)


def _now_ms() -> int:
    return int(time.time() * 1000)
