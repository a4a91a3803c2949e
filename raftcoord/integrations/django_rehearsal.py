"""Transactions inside a Django TestCase, which rolls everything back. They need no cluster and no tables.

A block is a savepoint in each database. A step is called directly, and undone at the end unless the block succeeds.
A task becomes an ``on_commit`` hook, so ``captureOnCommitCallbacks`` can run it. Keys last until the end of the test.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple, ParamSpec, TypeVar

from django.db import connections, transaction

from raftcoord import limits
from raftcoord._internal import user_code
from raftcoord.client.txn.request import checked_id, fingerprint_digest, key_reused
from raftcoord.errors import Aborted, LocalProtocolError
from raftcoord.integrations.idempotency import KeyOptions
from raftcoord.outbox.messages import PendingMessage
from raftcoord.steps import values
from raftcoord.steps.functions import Step, Task, step_arguments, task_arguments
from raftcoord.types import Payload, TxId, checked_branch

if TYPE_CHECKING:
    from raftcoord.client.locks import Lock

_P = ParamSpec("_P")
_T = TypeVar("_T")

STUBS: Final[dict[str, Callable[[Any], Any]]] = {}
"""The functions that replace participants, by name."""


class RolledBackError(Exception):
    """Makes Django's Atomic and a savepoint roll back if there is no other exception."""


class _Work(NamedTuple):
    """A step or task. ``marker``: an ``on_commit`` hook, which Django drops at a rollback to an earlier savepoint."""

    marker: Callable[[], None]
    undo: Callable[[], object] | None
    task: Callable[[], object] | None


class Rehearsal:
    """Replaces the Transaction in a TestCase. ``txid``: a new one, which is recorded nowhere. ``outcome``: None."""

    outcome = None

    def __init__(self, branches: Mapping[str, str]) -> None:
        self.txid = TxId.new()
        self._branches = {alias: checked_branch(name) for alias, name in branches.items()}
        self._work: list[_Work] = []
        self._savepoints = contextlib.ExitStack()
        self._savepoints.enter_context(self.savepoint())

    @staticmethod
    def is_on(branches: Mapping[str, str]) -> bool:
        """Whether all these aliases are in transactions that only a TestCase has started."""
        return bool(branches) and all(
            connections[alias].in_atomic_block
            and all(block._from_testcase for block in connections[alias].atomic_blocks)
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
        """See Transaction.fence. It only checks the lock, because the changes are rolled back anyway."""
        lock.check()

    def call(self, participant: str, payload: object, timeout: float | None = None) -> Payload:
        """Call the participant's stub. A real one cannot take part in a transaction that is never committed."""
        if participant not in STUBS:
            raise LocalProtocolError(
                f"participant {participant!r} cannot be called in a TestCase, which rolls everything back; use a "
                f"TransactionTestCase, or replace it with raftcoord.django.testing.stub({participant!r}, function)"
            )
        return user_code.call(STUBS[participant], payload)

    def step(self, step: Step[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """See Transaction.step. A step that raises an exception is not undone here."""
        step_arguments(step, args, kwargs)
        key, undo = str(TxId.new()), step._undo
        assert undo is not None
        result = user_code.call(step.function, key, *args, **kwargs)
        self._add(undo=lambda: user_code.call(undo, f"{key}-undo", result))
        copy: _T = values.load(values.dump(result, f"the result of step {step.name}", limits.STEP_VALUE_BYTES_MAX))
        return copy

    def after_commit(self, task: Task[_P], /, *args: _P.args, **kwargs: _P.kwargs) -> None:
        """See Transaction.after_commit."""
        key, (stored_args, stored_kwargs) = str(TxId.new()), values.load(task_arguments(task, args, kwargs))
        self._add(task=lambda: user_code.call(task.function, key, *stored_args, **stored_kwargs))

    def publish(self, topic: str, key: str, message: Payload) -> None:
        """See Transaction.publish. It only checks the message, which a TestCase would roll back."""
        PendingMessage(topic, key, message)

    def _add(self, undo: Callable[[], object] | None = None, task: Callable[[], object] | None = None) -> None:
        self._work.append(work := _Work(lambda: None, undo, task))
        for alias in self._branches:
            transaction.on_commit(work.marker, using=alias)

    def end(self, kind: type[BaseException] | None) -> None:
        """Leave the savepoints. Raises Aborted where a real block would because of failed statements."""
        refused = next((name for alias, name in self._branches.items() if connections[alias].needs_rollback), None)
        error: Exception | None = None
        if kind is not None:
            error = RolledBackError()
        elif refused is not None:
            reason = "a statement failed and its error was swallowed, or set_rollback(True) was called"
            error = Aborted(self.txid, reason, refused)
        self._savepoints.__exit__(None if error is None else type(error), error, None)
        self._finish_work()
        if isinstance(error, Aborted):
            raise error

    def _finish_work(self) -> None:
        markers = kept = [work.marker for work in self._work]
        for alias in self._branches:
            hooks = connections[alias].run_on_commit
            kept = [hook for _, hook, _ in hooks if hook in kept]
            hooks[:] = [each for each in hooks if each[1] not in markers]
        for work in reversed(self._work):
            if work.undo is not None and work.marker not in kept:
                work.undo()
        alias = "default" if "default" in self._branches else next(iter(self._branches))
        for work in self._work:
            if work.task is not None and work.marker in kept:
                transaction.on_commit(work.task, using=alias)


def run_once(
    alias: str, options: KeyOptions, block: contextlib.AbstractContextManager[Any], work: Callable[[], Any]
) -> Any:
    """Call ``work`` in ``block``, unless this test has a result for the key already."""
    results = vars(connections[alias].atomic_blocks[-1]).setdefault("_raftcoord_results", {})
    request, fingerprint = checked_id(options.key, options.scope), fingerprint_digest(options.fingerprint)
    if request not in results:
        with block:
            result = values.dump(work(), "the result of a function with a key", limits.REQUEST_RESULT_BYTES_MAX)
        results[request] = fingerprint, result
    if results[request][0] != fingerprint:
        raise key_reused(request)
    return values.load(results[request][1])
