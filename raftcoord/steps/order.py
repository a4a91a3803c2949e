"""Decides which earlier call a step reuses, and which steps are undone before it is called. It performs no I/O.

An earlier attempt's step is reused if it has the same function and arguments, and this attempt has reused the steps
that it followed. Before the first new call, all other steps of earlier attempts are undone. Otherwise an old "revoke"
could arrive after the new "grant". For the same reason, a step that this transaction has rolled back is undone before
its function is called again.

calls.py applies these decisions in the home database, and django/rehearsal.py in memory.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final, NamedTuple, Protocol, Self

from raftcoord import limits
from raftcoord.errors import LocalProtocolError, Unavailable
from raftcoord.steps import context
from raftcoord.steps.functions import STEPS, Step, dump_step_arguments, is_strict
from raftcoord.steps.origin import ANY_ORIGIN
from raftcoord.steps.states import Job, JobState
from raftcoord.steps.undo import KnownStep

_log: Final = logging.getLogger("raftcoord.steps")


class StepCall(NamedTuple):
    """The arguments of ``tx.step``. ``stored`` is their serialized form."""

    step: Step[..., Any]
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    stored: str
    context: str | None

    @classmethod
    def validate(cls, step: Step[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Self:
        return cls(step, args, kwargs, dump_step_arguments(step, args, kwargs), context.serialize_current())

    def matches(self, intent: Job) -> bool:
        """Return whether ``intent`` is an open call of the same function, with the same arguments and context."""
        if intent.state is not JobState.OPEN or intent.arguments is None:
            return False
        if intent.origin == ANY_ORIGIN:  # in a copied database, the original may have undone the step
            return False
        if context.required_values(intent.context) != context.required_values(self.context):
            return False
        is_same_function = intent.name == self.step.name and intent.source == self.step._source
        is_same_function = is_same_function or STEPS.find(intent.name, intent.source) is self.step
        return is_same_function and self.step._is_same_call(intent.arguments, self.stored)


class _Claim(Protocol):
    is_received: bool

    @property
    def is_rolled_back(self) -> bool: ...


class StepOrder:
    """The steps of one transaction. The caller maintains the arguments; see HomeBranch and Request for them."""

    def __init__(
        self, claims: Mapping[str, _Claim], known: Mapping[str, KnownStep], open_steps: Collection[str]
    ) -> None:
        self._claims = claims
        self._known = known
        self._open_steps = open_steps
        self._count = 0
        self.last_number = 0
        self.earlier: dict[str, Job] = {}
        """The unfinished steps of earlier attempts that were neither reused nor undone, oldest first."""
        self.own: dict[str, Job] = {}
        """The steps that this transaction has called or reused, and has not undone."""

    def count_call(self) -> None:
        """Raise LocalProtocolError if the transaction has too many steps."""
        if self._count >= limits.STEPS_MAX:
            raise LocalProtocolError(
                f"this step was not called, because a transaction can run at most {limits.STEPS_MAX} steps; split the "
                "work into smaller transactions"
            )
        self._count += 1

    def iter_reusable(self, call: StepCall) -> Iterator[Job]:
        """Yield the intents that ``call`` may reuse. It reuses the first that is still open and that it can claim."""
        for found in (*self.own.values(), *self.earlier.values()):
            # The cheapest test comes first, because each call checks every step.
            if self._has_same_predecessors(found) and call.matches(found) and not self._follows_rolled_back(found):
                yield found

    def _has_same_predecessors(self, intent: Job) -> bool:
        """Return whether the step recorded in ``intent`` follows the same steps now as in its first call."""
        claims, own = self._claims, self.own.values()
        if intent.id in self.own:
            later = (
                each for each in reversed(own) if each.number > intent.number and not claims[each.id].is_rolled_back
            )
            return not claims[intent.id].is_received or not any(later)
        if any(each.state is JobState.OPEN and intent.came_after(each) for each in self.earlier.values()):
            return False
        return not intent.follows or any(each.number == intent.follows for each in own)

    def _follows_rolled_back(self, intent: Job) -> bool:
        """Return whether an earlier call of the same function was rolled back, and still needs its undo."""
        return any(each.name == intent.name and intent.came_after(each) for each in self._list_rolled_back())

    def _list_rolled_back(self) -> list[Job]:
        """Return this transaction's rolled-back steps that still need an undo."""
        claims, open_steps = self._claims, self._open_steps
        return [each for each in self.own.values() if claims[each.id].is_rolled_back and each.id in open_steps]

    def list_undos_before_repeat(self, intent: Job) -> list[Job]:
        """Return the steps to undo before ``intent`` is reused.

        If it has no result, its function is called again, and that may be the first call that has an effect.
        """
        return [each for each in self.earlier.values() if intent.result is None and each.came_after(intent)]

    def may_supersede(self, step: Step[..., Any]) -> bool:
        """Return whether ``list_undos_before_call`` depends on which of this transaction's steps are rolled back."""
        return step._is_strict or any(self._must_precede(each, step) for each in self.own.values())

    def list_undos_before_call(self, step: Step[..., Any]) -> list[Job]:
        """Return the steps to undo before a new call of ``step``, oldest first.

        These are the steps of earlier attempts, and the rolled-back steps from the first that must precede the call.
        """
        rolled_back = self._list_rolled_back()
        numbers = [each.number for each in rolled_back if self._must_precede(each, step)]
        return [*self.earlier.values(), *(each for each in rolled_back if numbers and each.number >= min(numbers))]

    def _must_precede(self, job: Job, step: Step[..., Any]) -> bool:
        return step._is_strict or job.name == step.name or self._known[job.id].step._is_strict

    def find_required(self, jobs: list[Job], step: Step[..., Any] | None) -> set[str]:
        """Return the ids of the ``jobs`` whose undo must succeed before ``step`` is called."""
        known, needs_all = self._known, step is not None and step._is_strict
        return {job.id for job in jobs if job.id in self.earlier or needs_all or known[job.id].step._is_strict}

    def begin_undo(self, job: Job) -> None:
        """Exclude ``job`` from reuse. Until ``end_undos`` removes it, every new call must wait for its undo."""
        self.own.pop(job.id, None)
        self.earlier[job.id] = job._replace(state=JobState.UNDOING)

    def end_undos(self, jobs: list[Job], left: list[Job], required: set[str]) -> None:
        """Raise Unavailable if a ``required`` job is among those ``left`` in effect after the undo of ``jobs``."""
        blocking = {job.id: job for job in left if job.id in required}
        for job in jobs:
            if job.id not in blocking:
                del self.earlier[job.id]
        for job in blocking.values():
            raise Unavailable(
                f"the next step was not called, because an earlier call of step {job.name} ({job.id}) must be undone "
                "first. Try again later, or check the undo with `raftcoord job ls`"
            )
        for job in left:
            _log.warning(
                "step %s (%s) was rolled back, but its undo may not run until after the next step. If the undo and "
                "the next step change the same object, use @step(strict_order=True)",
                job.name,
                job.id,
            )


def is_held_undo(job: Job) -> bool:
    """Return whether ``job`` is an undo that is on hold, but must run before a new step call starts.

    This applies to a paused undo, and to the undo of a ``strict_order`` step that is waiting for an operator.
    """
    return job.is_paused or (job.needs_operator and is_strict(job.source))


def may_have_effect(job: Job) -> bool:
    """Return whether the step of ``job`` may still be in effect, so that a new call should wait for its undo."""
    is_owed = job.state in (JobState.OPEN, JobState.UNDOING) or is_held_undo(job)
    return is_owed and (is_strict(job.source) or not job.has_only_failed)
