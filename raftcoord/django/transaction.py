"""The Transaction of a block, whose steps, calls and savepoints follow Django's state."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from django.db import connections, transaction

from raftcoord._frameworks.common import CallLog
from raftcoord.client.synchronous import Client
from raftcoord.client.txn.request import Request
from raftcoord.client.txn.transaction import Transaction
from raftcoord.django.connections import NEEDS_ROLLBACK, BlockConnection
from raftcoord.steps.functions import Step
from raftcoord.types import Payload

if TYPE_CHECKING:
    from raftcoord.django.rehearsal import Rehearsal

_P = ParamSpec("_P")
_T = TypeVar("_T")


class BlockTransaction(Transaction):
    """``held``: the list to which the block adds its connections."""

    def __init__(
        self, client: Client, timeout: float, wait: str, request: Request | None, held: list[BlockConnection]
    ) -> None:
        super().__init__(client, timeout, wait=wait, request=request)
        self._held = held
        self._defers_undo = True
        self.calls = CallLog()
        self.before_work = functools.partial(self.calls.before_call, self)

    def call(self, participant: str, payload: Payload, timeout: float | None = None) -> Payload:
        """Transaction.call, which Django's savepoints can take back."""
        self.calls.before_call(self)
        return super().call(participant, payload, timeout)

    def step(self, step: Step[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """See Transaction.step."""
        branches = {held.wrapper.alias: held.branch for held in self._held}
        with around_step(self, branches, dict.fromkeys(branches, 1)):
            return super().step(step, *args, **kwargs)

    @contextmanager
    def savepoint(self) -> Iterator[None]:
        """Transaction.savepoint, which is also an inner atomic block for Django.

        A failed statement inside does not break the block, and hooks from inside do not run.
        """
        before = [(held.wrapper, held.wrapper.needs_rollback, len(held.wrapper.run_on_commit)) for held in self._held]
        try:
            with super().savepoint(), without_savepoint(held.wrapper.alias for held in self._held):
                yield
        except BaseException:
            for wrapper, is_broken, hooks in before:
                wrapper.needs_rollback = is_broken
                del wrapper.run_on_commit[hooks:]
            raise


@contextmanager
def without_savepoint(aliases: Iterable[str]) -> Iterator[None]:
    """Django's ``atomic(savepoint=False)`` on each alias."""
    with ExitStack() as stack:
        for alias in aliases:
            stack.enter_context(transaction.atomic(using=alias, savepoint=False))
        yield


@contextmanager
def around_step(tx: Transaction | Rehearsal, branches: Mapping[str, str], depths: Mapping[str, int]) -> Iterator[None]:
    """Respect ``needs_rollback``, and detect the step's own queries. ``depths``: those of the outermost block."""

    def watch(execute: Callable[..., Any], *statement: Any) -> Any:
        tx._operations.warn_in_step()
        return execute(*statement)

    with ExitStack() as stack:
        for alias, branch in branches.items():
            wrapper = connections[alias]
            if wrapper.needs_rollback and len(wrapper.atomic_blocks) == depths[alias]:
                raise tx.aborted(f"{NEEDS_ROLLBACK}. The step was not called", branch)
            wrapper.execute_wrappers.append(watch)
            stack.callback(wrapper.execute_wrappers.remove, watch)
        yield
