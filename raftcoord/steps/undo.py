"""Undoes the steps of a request that were not committed, newest first. The program and the worker both use it."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, Final, NamedTuple

from raftcoord import limits
from raftcoord._internal import user_code
from raftcoord._internal.env import wall_ms
from raftcoord.errors import LocalProtocolError, RaftcoordError, Refused
from raftcoord.steps import values
from raftcoord.steps.functions import STEPS, Step
from raftcoord.steps.jobs import Job, error_text
from raftcoord.steps.store import Store
from raftcoord.steps.tables import UNDO, UNFINISHED, JobState, RequestId

log: Final = logging.getLogger("raftcoord.steps")

UNKNOWN: Final = object()
"""Stands for the result of a call whose response was not received."""


class KnownStep(NamedTuple):
    """A step that the program has called itself, with its result or UNKNOWN."""

    step: Step[..., Any]
    result: Any


class Undoer:
    """``known``: the program's own steps, by id. ``leasing``: surrounds the work on a leased row."""

    def __init__(
        self,
        store: Store,
        known: Mapping[str, KnownStep] | None = None,
        leasing: Callable[[Job], AbstractContextManager[None]] = lambda job: nullcontext(),
    ) -> None:
        self._store = store
        self._steps = store.steps
        self._known = known or {}
        self._leasing = leasing

    def undo_due(self, request: RequestId, until_ms: int) -> None:
        """Undo the request's steps that are due by ``until_ms``. They wait for later steps that are not undone yet."""
        jobs = self._steps.unfinished_of(request)
        blocked_until = None
        for job in reversed(jobs):
            if job.state is JobState.RECHECK:  # probably nothing was done, so earlier steps need not wait
                if job.due_ms <= until_ms:
                    self._undo(job)
            elif blocked_until is not None:
                self._postpone(job, blocked_until)
            elif job.due_ms > until_ms:
                blocked_until = job.due_ms
            else:
                blocked_until = self._undo(job)

    def undo_now(self, request: RequestId, ids: Collection[str], attempts: Collection[str]) -> None:
        """Undo the open steps ``ids``. A worker repeats the undos that fail.

        The steps of the txids ``attempts`` lose their grace period. Those that a duplicate has taken over keep it.
        """
        jobs = [job for job in self._steps.unfinished_of(request) if job.id in ids and job.state is JobState.OPEN]
        while jobs and self._undo(jobs[-1], postpones=False) is None:
            jobs.pop()
        if left := [job.id for job in jobs]:
            self._steps.update(self._steps.table.where(id=left, owner=attempts, state=JobState.OPEN), due_ms=wall_ms())

    def _postpone(self, job: Job, until_ms: int) -> None:
        unchanged = self._steps.table.where(id=job.id, owner=job.owner, state=UNFINISHED)
        self._steps.update(f"{unchanged} AND due_ms < {until_ms}", due_ms=until_ms)

    def _undo(self, job: Job, *, postpones: bool = True) -> int | None:
        """Returns None if the step needs no more work now, and otherwise the time of the next try."""
        soon_ms = wall_ms() + limits.JOB_RETRY_MS_MIN
        step = self._known[job.id].step if job.id in self._known else STEPS.get(job.name)
        if step is None:  # it stays due for a worker that has the function
            return wall_ms() + limits.JOB_LEASE_MS
        if job.state is JobState.OPEN:
            owner = self._store.claim_for_undo(job.id)
            if owner is None:
                if postpones:
                    self._postpone(job, soon_ms := wall_ms() + limits.CLAIM_WAIT_MS)
                return soon_ms
            if owner != UNDO:
                self._steps.finish([job.id], JobState.COMMITTED, self._steps.table.where(state=JobState.OPEN))
                return None
        leased = self._steps.lease([job], JobState.UNDOING if job.state is JobState.OPEN else None)
        if not leased:
            current = self._steps.get(job.id)
            return soon_ms if current is not None and current.state in UNFINISHED else None
        with self._leasing(job := leased[0]):
            try:
                self._call_undo(job, step)
            except Exception as error:
                log.warning("the undo of step %s (%s) failed, and is repeated: %s", job.name, job.id, error_text(error))
                return self._steps.fail(job, error_text(error))
        return None

    def _call_undo(self, job: Job, step: Step[..., Any]) -> None:
        if step._undo is None:
            raise LocalProtocolError(f"the step has no undo function; add one with @{step.name}.undo")
        result = self._known[job.id].result if job.id in self._known else UNKNOWN
        if result is UNKNOWN and job.result is not None:
            result = values.load(job.result)
        if result is UNKNOWN and (result := self._find_result(job, step)) is UNKNOWN:
            return
        user_code.call(step._undo, f"{job.id}-undo", result)
        self._steps.finish([job.id], JobState.UNDONE)

    def _find_result(self, job: Job, step: Step[..., Any]) -> Any:
        """Ask the provider for the result. UNKNOWN: it has done nothing, and the row was updated."""
        assert job.arguments is not None
        args, kwargs = values.load(job.arguments)
        if step._lookup is not None:
            is_final = wall_ms() >= job.settled_ms
            result = user_code.call(step._lookup, job.id, *args, **kwargs)
            if result is None:
                self._not_found(job, is_final=is_final)
                return UNKNOWN
        elif not may_repeat(job, step):
            raise RaftcoordError(
                "the result of the call is unknown, and the provider may have forgotten its key, so it is not "
                f"repeated. Look for the key {job.id} at the provider, undo the call by hand, and use "
                "`raftcoord job give-up`"
            )
        else:
            try:
                result = user_code.call(step.function, job.id, *args, **kwargs)
            except Refused as refusal:
                self._steps.finish([job.id], JobState.REFUSED, last_error=error_text(refusal))
                return UNKNOWN
        with suppress(LocalProtocolError):  # a result that cannot be stored can still be undone
            store_result(self._store, job.id, values.dump(result, "the result", limits.STEP_VALUE_BYTES_MAX))
        return result

    def _not_found(self, job: Job, *, is_final: bool) -> None:
        """A program that was only paused can store a result at any moment. Then the row must stay."""
        still_unknown = self._steps.table.where(state=UNFINISHED, result=None)
        if is_final:
            self._steps.finish([job.id], JobState.NOT_CALLED, still_unknown)
        else:
            condition = f"{self._steps.table.where(id=job.id)} AND {still_unknown}"
            self._steps.update(condition, state=JobState.RECHECK, owner="", due_ms=job.settled_ms)


def may_repeat(job: Job, step: Step[..., Any]) -> bool:
    """Whether the provider still remembers the key of the call."""
    return wall_ms() - job.at_ms < step._key_lifetime_ms


def store_result(store: Store, step_id: str, result: str) -> None:
    """Store the result of a call. If a look-up has overtaken that call, the step must be undone after all."""
    where = store.steps.table.where
    overtaken = where(state=(JobState.RECHECK, JobState.NOT_CALLED))
    store.steps.update(
        where(id=step_id, state=(*UNFINISHED, JobState.NOT_CALLED)),
        f"due_ms = CASE WHEN {overtaken} THEN {wall_ms()} ELSE due_ms END",
        f"state = CASE WHEN {overtaken} THEN '{JobState.UNDOING}' ELSE state END",
        result=result,
    )
