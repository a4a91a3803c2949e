"""Transactions inside a Django TestCase, which rolls everything back. They need no cluster and no tables.

A block is a savepoint in each database. A step is called directly, and undone at the end unless the block keeps it.
Each undo is attempted once, and a failure is logged.
A task becomes an ``on_commit`` hook, so ``captureOnCommitCallbacks`` can run it. Keys last until the end of the test.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar, cast

from django.db import connections, transaction

from raftcoord import limits
from raftcoord._internal import user_code
from raftcoord.client.txn.integration import Integration
from raftcoord.client.txn.joined.calls import CallRules
from raftcoord.client.txn.joined.sending import OutgoingRequest
from raftcoord.client.txn.operations import ConnectionLock, Operation, Operations
from raftcoord.client.txn.rollback_only import RollbackOnly
from raftcoord.client.txn.stages import Lifecycle
from raftcoord.client.txn.transaction import Transaction
from raftcoord.django import handover, private
from raftcoord.django.connections import NEEDS_ROLLBACK_MESSAGE
from raftcoord.django.transaction import guard_step
from raftcoord.errors import Aborted, LocalProtocolError
from raftcoord.outbox.messages import PendingMessage
from raftcoord.steps import context, values
from raftcoord.steps.functions import Step, Task, dump_step_arguments, dump_task_arguments
from raftcoord.steps.request import KeyOptions, fingerprint_digests, make_key_reused_error, validate_request_id
from raftcoord.steps.undo import UNKNOWN, fetch_provider_result
from raftcoord.types import Payload, TxId, validate_branch

if TYPE_CHECKING:
    from raftcoord.client.locks import Lock

_P = ParamSpec("_P")
_T = TypeVar("_T")

_log: Final = logging.getLogger("raftcoord.steps")

_TICKET_TTL_S: Final = 10.0

STUBS: Final[dict[str, Callable[[Any], Any]]] = {}
"""The stub functions, keyed by participant name."""


class RolledBackError(Exception):
    """A placeholder exception that makes an Atomic or savepoint roll back when no real exception was raised."""


@dataclass(eq=False)
class _RecordedJob:
    """A step call or scheduled task in a TestCase.

    It is registered as an ``on_commit`` hook to detect rollbacks: Django drops hooks of rolled-back savepoints.
    """

    function: Step[..., Any] | Task[...]
    key: str
    arguments: str
    operation: Operation
    context: str | None
    result: Any = UNKNOWN
    has_failed: bool = False

    def __call__(self) -> None:
        """Do nothing. The hook exists only so that its removal reveals a rollback."""

    def run(self) -> None:
        assert isinstance(self.function, Task)
        run_task(self.function, self.key, self.arguments, self.context)

    def undo(self, step: Step[..., Any]) -> bool:
        """Undo the step, and return whether the undo succeeded."""
        assert step._undo is not None
        try:
            with context.activate(self.context):
                result = (
                    fetch_provider_result(step, self.key, self.arguments) if self.result is UNKNOWN else self.result
                )
                if result is not UNKNOWN:
                    user_code.call(step._undo, f"{self.key}-undo", result)
        except Exception:
            _log.warning(
                "the undo of step %s failed; outside a TestCase, the undo would be retried", step.name, exc_info=True
            )
            return False
        return True


class _PreparedCallMarker:
    """An ``on_commit`` hook that marks a successful service call. Django drops it if its savepoint is rolled back."""

    def __call__(self) -> None:
        """Do nothing. The hook exists only so that its removal reveals a rollback."""


class Rehearsal:
    """Stands in for the Transaction in a TestCase. Its ``txid`` is not recorded anywhere, and ``outcome`` is None."""

    outcome = None

    def __init__(self, branches: Mapping[str, str]) -> None:
        self.txid = TxId.new()
        self._branches = {alias: validate_branch(name) for alias, name in branches.items()}
        self._work: list[_RecordedJob] = []
        self._rollback_only = RollbackOnly()
        self._calls = CallRules(self.txid, self._rollback_only, Lifecycle())
        self._services: dict[str, _PreparedCallMarker] = {}
        self.operations = Operations(ConnectionLock(False, None))
        self._savepoints = contextlib.ExitStack()
        for block in filter(None, (handover.claim_block(connections[alias]) for alias in branches)):
            self._savepoints.push(block)
        self._savepoints.enter_context(self.savepoint())
        self._depths = {alias: len(connections[alias].atomic_blocks) for alias in branches}

    @staticmethod
    def is_on(branches: Mapping[str, str]) -> bool:
        """Return whether all these aliases are in transactions that only a TestCase has started."""
        return bool(branches) and all(
            {
                private.is_from_testcase(each)
                for each in connections[alias].atomic_blocks
                if not handover.is_offered(each)
            }
            == {True}
            for alias in branches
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
        lock.check()

    def call(self, participant: str, payload: object, timeout: float | None = None) -> Payload:
        """Call the stub that replaces the participant in tests.

        A real participant cannot be used, because a TestCase never commits its transaction.
        """
        if participant not in STUBS:
            raise LocalProtocolError(
                f"participant {participant!r} cannot be called in a TestCase, which rolls everything back; use a "
                f"TransactionTestCase, or replace the participant with raftcoord.django.testing.stub({participant!r}, "
                "function)"
            )
        return user_code.call(STUBS[participant], payload)

    def http(self, service: str, send: Callable[..., _T], /, *args: Any, **options: Any) -> _T:
        """Emulate ``Transaction.http`` by sending the request with a dummy ticket.

        The service must be mocked. A real service refuses the ticket, because it is not signed with a node's key.
        """
        sending = OutgoingRequest(send, args, options)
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
        self._services[service] = hook = _PreparedCallMarker()
        for alias in self._branches:
            transaction.on_commit(hook, using=alias)
        return cast("_T", response)

    def step(self, step: Step[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """See Transaction.step."""
        with guard_step(self, self._branches, self._depths):
            return self._call_step(step, *args, **kwargs)

    def _call_step(self, step: Step[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        arguments = dump_step_arguments(step, args, kwargs)
        self.operations.check()
        earlier = self._reuse_or_undo_earlier_call(step, arguments)
        work = self._record_job(step, arguments, earlier)
        work.has_failed = True
        try:
            if work.result is UNKNOWN:
                with self.operations.step_context(step.name):
                    work.result = user_code.call(step.function, work.key, *args, **kwargs)
        except step._refusals:
            if earlier is None:
                self._work.remove(work)
            raise
        stored = values.dump(work.result, f"the result of step {step.name}", limits.STEP_VALUE_BYTES_MAX)
        self.operations.check()
        work.has_failed = False
        copy: _T = values.copy_value(work.result, stored)
        return copy

    def _reuse_or_undo_earlier_call(self, step: Step[..., Any], arguments: str) -> _RecordedJob | None:
        """Return an earlier call of ``step`` that the new call can reuse, or None.

        The only candidate is the step's first failed or rolled-back call. If it cannot be reused, it is undone,
        together with all later steps that failed or were rolled back.
        """
        taken_back = [work for work in self._work if isinstance(work.function, Step) and not self._will_commit(work)]
        calls = [work for work in taken_back if work.function is step]
        for work in calls[:1]:
            is_last = not any(map(self._will_commit, self._work[self._work.index(work) :]))
            if step._is_same_call(work.arguments, arguments) and (work.has_failed or is_last):
                return work
        self._undo(taken_back[taken_back.index(calls[0]) :] if calls else [])
        return None

    def _undo(self, steps: list[_RecordedJob]) -> None:
        failed: list[Step[..., Any]] = []
        for work in reversed(steps):
            if isinstance(step := work.function, Step):
                self._work.remove(work)
                if any(step._is_strict or each._is_strict for each in failed) or not work.undo(step):
                    failed.append(step)

    def aborted(self, reason: str, branch: str | None = None) -> Aborted:
        """See Transaction.aborted."""
        return Aborted(self.txid, reason, branch)

    def after_commit(self, task: Task[_P], /, *args: _P.args, **kwargs: _P.kwargs) -> None:
        """See Transaction.after_commit."""
        self.operations.check()
        self._record_job(task, dump_task_arguments(task, args, kwargs))

    def publish(self, topic: str, key: str, message: Payload) -> None:
        """Emulate ``Transaction.publish`` by validating the message.

        The message is not stored, because the TestCase would roll it back anyway.
        """
        PendingMessage(topic, key, message)

    def _record_job(
        self, function: Step[..., Any] | Task[...], arguments: str, earlier: _RecordedJob | None = None
    ) -> _RecordedJob:
        work = _RecordedJob(
            function, str(TxId.new()), arguments, self.operations.current(), context.serialize_current()
        )
        if earlier is None:
            self._work.append(work)
        else:
            work.key, work.result = earlier.key, earlier.result
            self._work[self._work.index(earlier)] = work
        for alias in self._branches:
            transaction.on_commit(work, using=alias)
        return work

    def _will_commit(self, work: _RecordedJob) -> bool:
        return self._is_registered_hook(work) and not work.has_failed and not work.operation.has_failed

    def _is_registered_hook(self, work: object) -> bool:
        return all(any(hook is work for _, hook, _ in connections[alias].run_on_commit) for alias in self._branches)

    def end(self, kind: type[BaseException] | None) -> None:
        """Release the savepoints, or roll them back after an error.

        Raises Aborted or LocalProtocolError in the same cases as a real transaction.
        """
        self.operations.close()
        try:
            with contextlib.suppress(RolledBackError), self._savepoints:
                if kind is not None:
                    raise RolledBackError
                for alias, name in self._branches.items():
                    if connections[alias].needs_rollback:
                        raise self.aborted(NEEDS_ROLLBACK_MESSAGE, name)
                self._calls.close(self._branches.values())
                if failure := self._rollback_only.failure():
                    raise failure.error
                for service, hook in self._services.items():
                    if not self._is_registered_hook(hook):
                        raise self.aborted("a savepoint around its call was rolled back", service)
                self.operations.check_finished(self.aborted)
        finally:
            self._undo_steps_and_schedule_tasks()

    def _undo_steps_and_schedule_tasks(self) -> None:
        kept = [work for work in self._work if self._will_commit(work)]
        for alias in self._branches:
            hooks = connections[alias].run_on_commit
            hooks[:] = [each for each in hooks if not isinstance(each[1], _RecordedJob | _PreparedCallMarker)]
        self._undo([work for work in self._work if work not in kept])
        alias = "default" if "default" in self._branches else next(iter(self._branches))
        for work in kept:
            if isinstance(work.function, Task):
                transaction.on_commit(work.run, using=alias)


def operations_of(tx: Transaction | Rehearsal) -> Operations:
    return tx.operations if isinstance(tx, Rehearsal) else Integration(tx).operations


def run_task(task: Task[...], key: str, arguments: str, saved: str | None) -> None:
    """Call a task with its stored arguments and context, as a worker does."""
    args, kwargs = task._load_arguments(arguments)
    with context.activate(saved):
        user_code.call(task.function, key, *args, **kwargs)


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
