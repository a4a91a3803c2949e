"""Transactions inside a Django TestCase, which rolls everything back. They need no cluster and no tables.

A block is a savepoint in each database. Steps follow the rules of steps/transaction/order.py, but their rows are kept
in memory. No worker retries an undo that fails, and earlier steps wait for it only with ``strict_order``. A task
becomes an ``on_commit`` hook, so ``captureOnCommitCallbacks`` can run it. Keys last until the end of the test.
"""

import contextlib
import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from contextvars import copy_context
from typing import Any, Final, cast

from django.db import connections, transaction

from raftcoord import limits
from raftcoord._internal import no_nodes
from raftcoord._internal.concurrency import user_code
from raftcoord._internal.enclosures import Enclosure, separately
from raftcoord.client.transport.runtime import run_now
from raftcoord.client.txn.integration import Integration
from raftcoord.client.txn.joined.calls import CallRules
from raftcoord.client.txn.joined.sending import OutgoingRequest
from raftcoord.client.txn.operations import ConnectionLock, Operation, Operations
from raftcoord.client.txn.rollback_only import RollbackOnly
from raftcoord.client.txn.running_step import ConnectionWatch
from raftcoord.client.txn.stages import Lifecycle
from raftcoord.client.txn.transaction import Transaction
from raftcoord.databases import drivers
from raftcoord.databases.session import NO_BRANCH
from raftcoord.django import private
from raftcoord.django.connections import NEEDS_ROLLBACK_MESSAGE, check_before_step
from raftcoord.errors import Aborted, LocalProtocolError
from raftcoord.outbox.messages import PendingMessage
from raftcoord.steps.functions import context, values
from raftcoord.steps.functions.decorators import Step, Task, dump_task_arguments
from raftcoord.steps.home.states import Job, JobState
from raftcoord.steps.jobs.undo import UNKNOWN, KnownStep, fetch_provider_result, has_strict_order
from raftcoord.steps.keys.request import KeyOptions, fingerprint_digests, make_key_reused_error, validate_request_id
from raftcoord.steps.transaction.calls import load_result
from raftcoord.steps.transaction.order import StepCall, StepOrder, may_have_effect
from raftcoord.types import Payload, TxId, validate_branch
lazy from raftcoord.client.locks import Lock

_log: Final = logging.getLogger("raftcoord.steps")

_TICKET_TTL_S: Final = 10.0

STUBS: Final[dict[str, Callable[[Any], Any]]] = {}
"""The stub functions, keyed by participant name."""


class RolledBackError(Exception):
    """A placeholder exception that makes an Atomic or savepoint roll back when no real exception was raised."""


class _Row:
    """Stands in for a row that the transaction writes: a step's claim, a task, or a joined service's work.

    It is registered as an ``on_commit`` hook to detect rollbacks: Django drops hooks of rolled-back savepoints.
    """

    def __init__(self, aliases: Collection[str], operation: Operation, older: _Row | None = None) -> None:
        self._aliases = aliases
        self._operation = operation
        self.older = older
        """The previous claim on the same step."""
        self.has_failed = self.is_received = False
        for alias in aliases:
            transaction.on_commit(self, using=alias)

    def __call__(self) -> None:
        """Do nothing. The hook exists only so that its removal reveals a rollback."""

    @property
    def exists(self) -> bool:
        return all(any(hook is self for _, hook, _ in connections[alias].run_on_commit) for alias in self._aliases)

    @property
    def is_rolled_back(self) -> bool:
        return self.has_failed or self._operation.has_failed or not self.exists

    @property
    def can_be_replaced(self) -> bool:
        """Whether ``HomeBranch.claim`` would succeed. It fails if a rollback has restored an older claim."""
        if self.exists:
            return self.is_rolled_back
        older = self.older
        while older is not None and not older.exists:
            older = older.older
        return older is None


class _Steps:
    """Stands in for StepCalls and the worker."""

    def __init__(self, aliases: Collection[str], operations: Operations) -> None:
        self._aliases = aliases
        self._operations = operations
        self._claims: dict[str, _Row] = {}
        self._known: dict[str, KnownStep] = {}
        self._open: dict[str, Job] = {}
        """The steps that were neither refused nor undone, oldest first."""
        self._order = StepOrder(self._claims, self._known, self._open)

    def run(self, call: StepCall) -> Any:
        step, order, operations, operation = call.step, self._order, self._operations, self._operations.current()
        order.count_call()
        free = (each.id for each in order.iter_reusable(call) if self._claims[each.id].can_be_replaced)
        reused = next((self._open[each] for each in free if each in self._open), None)
        job = reused or self._create_intent(call, operation.follows)
        claim = self._claims[job.id] = _Row(self._aliases, operation, self._claims.get(job.id))
        try:
            result = self._call(call, job) if job.result is None else load_result(step, job.result)
            operations.check()
        except BaseException as error:
            claim.has_failed = True
            if reused is None and isinstance(error, step._refusals):
                del self._open[job.id], order.own[job.id]
            raise
        finally:
            operations.last_step = max(operations.last_step, job.number)
        claim.is_received = True
        return result

    def _create_intent(self, call: StepCall, follows: int) -> Job:
        step, order = call.step, self._order
        jobs = order.list_undos_before_call(step)
        required = order.find_required(jobs, step)
        for job in jobs:
            order.begin_undo(job)
        order.end_undos(jobs, [each for each in self._undo(jobs) if may_have_effect(each)], required)
        order.last_number += 1
        job = Job(str(TxId.new()), "", "", step.name, call.stored, JobState.OPEN, "", "", 0, 0, 0, None)
        job = job._replace(source=step._source, context=call.context, number=order.last_number, follows=follows)
        self._known[job.id] = KnownStep(step)
        order.own[job.id] = self._open[job.id] = job
        return job

    def _call(self, call: StepCall, job: Job) -> Any:
        step, known = call.step, self._known[job.id]
        with self._operations.step_context(step.name, ()), contextlib.ExitStack() as stack:
            for alias in self._aliases:
                stack.enter_context(connections[alias].execute_wrapper(self._report_statement))
            known.result = user_code.call(step.function, job.id, *call.args, **call.kwargs)
        stored = values.dump(known.result, f"the result of step {step.name}", limits.STEP_VALUE_BYTES_MAX)
        self._open[job.id] = job._replace(result=stored)
        return values.copy_value(known.result, stored)

    def _report_statement(self, execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any) -> Any:
        """Show a step's statement to its RunningStep. A test's connections are not branches, which would do that."""
        if (step := self._operations.running_step) is None:
            return execute(sql, params, many, context)
        session = drivers.session(context["connection"].connection, NO_BRANCH)
        watch = ConnectionWatch(session, ConnectionLock(False, None))
        run_now(watch.switch_to(step))
        result = execute(sql, params, many, context)
        run_now(watch.leave(step))
        return result

    def would_keep_any(self) -> bool:
        return any(each.is_received and not each.is_rolled_back for each in self._claims.values())

    def list_rolled_back(self) -> list[Job]:
        return [
            each
            for each in self._open.values()
            if each.id not in self._order.own or self._claims[each.id].is_rolled_back
        ]

    def finish(self, rolled_back: list[Job]) -> None:
        """Undo steps as ``Request.undo`` does: those that have blocked a call, and then those that were never tried."""
        self._undo(list(self._order.earlier.values()))
        self._undo(rolled_back, may_retry=False)

    def _undo(self, jobs: list[Job], *, may_retry: bool = True) -> list[Job]:
        """Undo the open steps among ``jobs``, newest first. Return those that still need an undo."""
        left: list[Job] = []
        ids = {each.id for each in jobs}
        for job in reversed([each for each in self._open.values() if each.id in ids]):
            is_blocked = not job.failures and any(has_strict_order(self._known, each, job) for each in left)
            if not is_blocked and (may_retry or not job.failures):
                copy_context().run(self._try_undo, job)
            if job.id in self._open:
                left.append(self._open[job.id])
        return left[::-1]

    def _try_undo(self, job: Job) -> None:
        known = self._known[job.id]
        assert known.step._undo is not None
        try:
            with context.activate(job.context), separately():
                if known.result is UNKNOWN:
                    known.result = fetch_provider_result(known.step, job.id, job.arguments or "")
                if known.result is not UNKNOWN:
                    job = job._replace(undo_ms=0)  # the step has had an effect; see Job.has_only_failed
                    user_code.call(known.step._undo, f"{job.id}-undo", known.result)
        except Exception:
            _log.warning(
                "the undo of step %s failed; outside a TestCase, the undo would be retried", job.name, exc_info=True
            )
            self._open[job.id] = job._replace(failures=job.failures + 1)
        else:
            del self._open[job.id]


class Rehearsal:
    """Stands in for the Transaction in a TestCase. Its ``txid`` is not recorded anywhere, and ``outcome`` is None.

    If the cluster URL is ``none``, it refuses the calls that need a node, as the Transaction does.
    """

    outcome = None

    def __init__(self, branches: Mapping[str, str], *, has_nodes: bool = True) -> None:
        self._has_nodes = has_nodes
        self._own_txid = TxId.new()
        self._branches = {alias: validate_branch(name) for alias, name in branches.items()}
        self._tasks: dict[_Row, Callable[[], None]] = {}
        self._rollback_only = RollbackOnly()
        self._calls = CallRules(self._own_txid, self._rollback_only, Lifecycle())
        self._services: dict[str, _Row] = {}
        self.operations = Operations(ConnectionLock(False, None))
        self.enclosure = Enclosure(is_open=True)
        self._steps = _Steps(self._branches, self.operations)
        self._savepoints = contextlib.ExitStack()
        self._savepoints.enter_context(self.savepoint())
        self._depths = {alias: len(connections[alias].atomic_blocks) for alias in branches}

    @property
    def txid(self) -> TxId | None:
        """See Transaction.txid."""
        return self._own_txid if no_nodes.can_reveal_txid(self._has_nodes, is_over=self.operations.is_closed) else None

    @staticmethod
    def is_on(branches: Mapping[str, str]) -> bool:
        """Return whether all these aliases are in transactions that only a TestCase has started."""
        return bool(branches) and all(
            set(map(private.is_from_testcase, connections[alias].atomic_blocks)) == {True} for alias in branches
        )

    @contextlib.contextmanager
    def savepoint(self) -> Iterator[None]:
        """See Transaction.savepoint."""
        with contextlib.ExitStack() as stack:
            for alias in self._branches:
                stack.enter_context(transaction.atomic(using=alias))
            yield

    def fence(self, branch: str, lock: Lock) -> None:
        """Emulate ``Transaction.fence`` by checking that the lock is still held.

        No fence is written, because the TestCase rolls back all changes anyway.
        """
        no_nodes.require_nodes(self._has_nodes, no_nodes.LOCK)
        lock.check()

    def call(self, participant: str, payload: object, timeout: float | None = None) -> Payload:
        """Call the stub that replaces the participant in tests.

        A real participant cannot be used, because a TestCase never commits its transaction.
        """
        no_nodes.require_nodes(self._has_nodes, no_nodes.PARTICIPANT)
        self.operations.note_work()
        if participant not in STUBS:
            raise LocalProtocolError(
                f"participant {participant!r} cannot be called in a TestCase, which rolls everything back; use a "
                f"TransactionTestCase, or replace the participant with raftcoord.django.testing.stub({participant!r}, "
                "function)"
            )
        return user_code.call(STUBS[participant], payload)

    def http[T](self, service: str, send: Callable[..., T], /, *args: Any, **options: Any) -> T:
        """Emulate ``Transaction.http`` by sending the request with a dummy ticket.

        The service must be mocked. A real service refuses the ticket, because it is not signed with a node's key.
        """
        self.operations.note_work()
        sending = OutgoingRequest(send, args, options)
        no_nodes.require_nodes(self._has_nodes, no_nodes.JOINED_CALL)
        call = self._calls.add(service, self._branches.values(), _TICKET_TTL_S, "0" * 16, "")
        try:
            try:
                response = user_code.call(sending.with_ticket(call.ticket))
            except Exception as error:
                raise self._calls.end_with_error(call, error) from error
            self._calls.end(call, response)
        except Aborted as error:
            error.add_note("In a TestCase, mock the service with raftcoord.testing.receipt")
            raise
        self._services[service] = _Row(self._branches, self.operations.current())
        return cast("T", response)

    def step[**P, T](self, step: Step[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """See Transaction.step."""
        check_before_step(self.aborted, self._branches, self._depths)
        self.operations.note_work()
        call = StepCall.validate(step, args, kwargs)
        self.operations.check()
        if failure := self._rollback_only.failure():
            raise failure.error
        return cast("T", self._steps.run(call))

    @property
    def would_keep_steps(self) -> bool:
        """See Integration.would_keep_steps."""
        return self._steps.would_keep_any()

    def aborted(self, reason: str, branch: str | None = None) -> Aborted:
        """See Transaction.aborted."""
        return Aborted(self._own_txid, reason, branch)

    def after_commit[**P](self, task: Task[P], /, *args: P.args, **kwargs: P.kwargs) -> None:
        """See Transaction.after_commit."""
        self.operations.check()
        self.operations.note_work()
        stored = dump_task_arguments(task, args, kwargs), context.serialize_current()
        key = str(TxId.new())
        self._tasks[_Row(self._branches, self.operations.current())] = lambda: run_task(task, key, *stored)

    def publish(self, topic: str, key: str, message: Payload) -> None:
        """Emulate ``Transaction.publish`` by validating the message.

        The message is not stored, because the TestCase would roll it back anyway.
        """
        self.operations.note_work()
        PendingMessage(topic, key, message)

    def end(self, kind: type[BaseException] | None) -> None:
        """Release the savepoints, or roll them back after an error.

        Raises Aborted or LocalProtocolError in the same cases as a real transaction.
        """
        self.operations.close()
        self.enclosure.is_open = False
        try:
            with contextlib.suppress(RolledBackError), self._savepoints:
                if kind is not None:
                    raise RolledBackError
                for alias, name in self._branches.items():
                    if connections[alias].needs_rollback:
                        raise self.aborted(NEEDS_ROLLBACK_MESSAGE, name)
                self._calls.close(self._branches.values)
                if failure := self._rollback_only.failure():
                    raise failure.error
                for service, row in self._services.items():
                    if not row.exists:
                        raise self.aborted("a savepoint around its call was rolled back", service)
                self.operations.check_finished(self.aborted)
        finally:
            self._undo_steps_and_schedule_tasks()

    def _undo_steps_and_schedule_tasks(self) -> None:
        tasks = [run for row, run in self._tasks.items() if not row.is_rolled_back]
        rolled_back = self._steps.list_rolled_back()
        for alias in self._branches:
            hooks = connections[alias].run_on_commit
            hooks[:] = [each for each in hooks if not isinstance(each[1], _Row)]
        self._steps.finish(rolled_back)
        for run in tasks:
            transaction.on_commit(run, using="default" if "default" in self._branches else next(iter(self._branches)))


def operations_of(tx: Transaction | Rehearsal) -> Operations:
    return tx.operations if isinstance(tx, Rehearsal) else Integration(tx).operations


def run_task(task: Task[...], key: str, arguments: str, saved: str | None) -> None:
    """Call a task with its stored arguments and context, as a worker does."""
    args, kwargs = task._load_arguments(arguments)
    copy_context().run(context.call_job, saved, task.function, key, *args, **kwargs)


def run_once(
    alias: str, options: KeyOptions, block: contextlib.AbstractContextManager[Any], work: Callable[[], Any]
) -> Any:
    """Emulate an idempotency key in a TestCase.

    The first call with a key runs ``work`` inside ``block``. Later calls return the stored result. Raises KeyReused if
    the key was used with a different fingerprint.
    """
    of_test = [each for each in connections[alias].atomic_blocks if private.is_from_testcase(each)]
    results = vars(of_test[-1]).setdefault("_raftcoord_results", {})
    request, fingerprint = validate_request_id(options.key, options.scope), fingerprint_digests(options.fingerprint)[0]
    if request not in results:
        with block:
            result = values.dump(work(), "the result of a function with a key", limits.REQUEST_RESULT_BYTES_MAX)
        results[request] = fingerprint, result
    if results[request][0] != fingerprint:
        raise make_key_reused_error(request)
    return values.load(results[request][1])
