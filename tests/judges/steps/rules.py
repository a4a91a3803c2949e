"""The rules for a story that has been played.

Each effect at the provider belongs to a committed request, or is undone exactly once, or is listed as a problem. The
last is allowed only while the provider's behaviour leaves no safe action. The application's own rows show which
attempts have committed.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from raftcoord import Aborted, KeyReused, LocalProtocolError, Unavailable
from raftcoord.steps.home.history import JobRow
from tests.judges.steps.application import OWN_ERRORS, Attempt, Bug, Refusal, Run, lifetime
from tests.judges.steps.entries import ErrorStatus
from tests.judges.steps.provider import STORED_ERRORS, Key
from tests.judges.steps.stories import (
    HOUR,
    Gather,
    Interrupt,
    Publish,
    Raise,
    Reserve,
    Savepoint,
    Step,
    Task,
    Timeout,
    Write,
    find,
)

if TYPE_CHECKING:
    from tests.judges.steps.world import Play


def is_ordered(step: str, other: str) -> bool:
    """Whether the undos of these steps keep their order even while one fails."""
    return "strict" in (step, other)


class Audit:
    """``jobs``: the unfinished ones. ``ended_at``: the provider's time from which workers have run regularly."""

    def __init__(self, play: Play, jobs: dict[str, JobRow], listed: set[str], ended_at: int) -> None:
        self.play, self.provider, self.rows = play, play.provider, play.rows()
        self.jobs, self.listed, self.ended_at = jobs, listed, ended_at
        self.committed = [each for each in play.attempts if self.rows_of(each)]
        self.received = {work.value for each in play.attempts for work in each.received(Step)}

    def problems(self) -> Iterator[str]:
        yield from (f"a key is used for two different calls: {call}" for call in self.provider.misused)
        for attempt in self.committed:
            yield from self.commit(attempt)
        yield from self.effects()
        yield from self.tasks()
        yield from self.calls_and_messages()
        yield from self.unfinished_jobs()
        for run in self.play.runs:
            yield from self.response(run)
            if self.is_undisturbed(run):
                yield from self.progress(run)
        for attempt in self.play.attempts:
            if not any(run.is_duplicate or find(run.request, Gather) for run in self.runs_of(attempt.run.customer)):
                yield from self.order(attempt)

    def commit(self, attempt: Attempt) -> Iterator[str]:
        name = f"attempt {attempt.number}"
        if not attempt.has_returned:
            yield f"a function that raised is committed: {name}"
        if self.rows_of(attempt) != {work.value for work in attempt.kept(Write)}:
            yield f"the wrong rows are committed: {self.rows_of(attempt)}"
        if sum(each.run.customer == attempt.run.customer for each in self.committed) > 1:
            yield f"a request is committed twice: {name}"
        if any(work.is_forgotten for work in attempt.work):
            yield f"a transaction with a forgotten await is committed: {name}"

    def effects(self) -> Iterator[str]:
        for effect in self.provider.booked("step"):
            owners = [work for each in self.committed for work in each.kept(Step) if work.value == effect.id]
            certain = [work for work in owners if not work.is_undecided]
            undos = self.provider.booked("undo", effect.id)
            if len(certain) > 1 or any(work.call != effect.call for work in owners):
                yield f"a step returns the result of another call: {effect}"
            if any(undo.call.account != effect.call.account for undo in undos):
                yield f"another function's undo runs: {effect}"
            if len(undos) > 1:
                yield f"an effect is undone twice: {effect}"
            if certain and (undos or effect.key in self.jobs):
                yield f"a committed effect is undone: {effect}"
            if effect.key in self.jobs:
                continue
            if not owners and not undos:
                yield f"an effect is not committed, undone or listed: {effect}"
            needs_row = effect.call.account == "recorded" and effect.id not in self.play.undone_inside
            if undos and needs_row and f"refund {effect.id}" not in self.rows:
                yield f"the row that an undo wrote is lost: {effect}"

    def tasks(self) -> Iterator[str]:
        wanted = {work.call: work for each in self.committed for work in each.kept(Task)}
        done = {effect.call for effect in self.provider.booked("task")}
        sent = [key.call for key in self.provider.keys.values() if key.call.kind == "task"]
        for call in sent:
            if call not in wanted:
                yield f"a task runs that was not committed: {call}"
            if sent.count(call) > 1:
                yield f"a task runs under two keys: {call}"
        for call, work in wanted.items():
            if call not in done and not work.is_undecided:
                yield f"a committed task does not run: {call}"

    def calls_and_messages(self) -> Iterator[str]:
        found = [] if self.play.in_testcase else self.play.world.labels()
        wanted = {work.value: work for each in self.committed for work in each.kept(Reserve | Publish)}
        for label in found:
            if label not in wanted or found.count(label) > 1:
                yield f"a call or message takes effect without its commit, or twice: {label}"
        for label, work in wanted.items():
            if label not in found and not work.is_undecided:
                yield f"a transaction commits without a call or message that succeeded: {label}"

    def unfinished_jobs(self) -> Iterator[str]:
        for job in self.jobs.values():
            if job.state == "recheck" and not self.should_be_found(job):
                continue
            if not self.has_no_safe_action(job) and not self.waits_in_strict_order(job):
                yield f"a job is unfinished although it can be done safely: {job.name} {job.id}"
            elif job.id not in self.listed:
                yield f"a job that cannot be finished is not listed: {job.name} {job.id}"

    def should_be_found(self, job: JobRow) -> bool:
        """Whether the lookups have had enough time, with their backoff, to find the effect or to end."""
        has_effect = any(effect.key == job.id for effect in self.provider.effects)
        return self.provider.now - self.ended_at > (3 if has_effect else 25) * HOUR

    def has_no_safe_action(self, job: JobRow) -> bool:
        if job.kind == "task":
            return False
        call, undo = self.provider.keys.get(job.id), self.provider.keys.get(f"{job.id}-undo")

        def has_expired(key: Key | None) -> bool:
            # A crash can come between the record of a key's first use and that use.
            first_at = 0 if key is None or self.play.has_crashed else key.first_at
            return self.ended_at - first_at > lifetime(job.name) - HOUR

        if undo is not None:
            return undo.stored in STORED_ERRORS or has_expired(undo)
        if "searchable" in job.name or (call is not None and call.stored in self.received):
            return self.play.has_crashed and has_expired(None)
        return (call is not None and call.stored in STORED_ERRORS) or has_expired(call)

    def waits_in_strict_order(self, job: JobRow) -> bool:
        others = [each for each in self.jobs.values() if each != job and (each.key, each.scope) == (job.key, job.scope)]
        return any(each.at_ms >= job.at_ms and is_ordered(job.name, each.name) for each in others)

    def response(self, run: Run) -> Iterator[str]:
        if isinstance(run.outcome, int):
            attempt = self.play.attempts[run.outcome]
            if attempt not in self.committed or attempt.run.customer != run.customer:
                yield f"the caller gets a result that is not committed: attempt {attempt.number}"
            if attempt.run.request.function != run.request.function and "run" not in self.play.story.entry:
                yield f"the caller gets the result of another function: attempt {attempt.number}"
            if attempt.run is run and attempt.tx.on_commit and len(attempt.hooks) != 1:
                yield f"on_commit does not run once after a success: attempt {attempt.number}"
        has_failed = isinstance(run.outcome, (*OWN_ERRORS, Aborted, LocalProtocolError))
        if has_failed and any(attempt in self.committed for attempt in run.attempts):
            yield f"a committed request is reported as failed: {run.outcome!r}"
        if any(attempt.hooks and attempt not in self.committed for attempt in run.attempts):
            yield f"on_commit runs without a commit: {run.customer}"

    def is_undisturbed(self, run: Run) -> bool:
        """Whether the program is well-formed, and nothing fails but the provider and the program's own code."""
        request = run.request
        if request.decision or find(request, Interrupt | Timeout):
            return False
        can_fail = self.has_faults(run.customer) or find(request, Raise)
        for gather in find(request, Gather):
            if find(gather, Savepoint | Raise) or self.has_faults(run.customer):
                return False
            if can_fail and any(gather in find(each, Gather) for each in find(request, Savepoint)):
                return False
        return all(each.is_awaited for each in find(request, Step | Task))

    def progress(self, run: Run) -> Iterator[str]:
        errors: list[object] = [error for attempt in run.attempts for error in attempt.errors]
        steps = self.steps_of(run.customer)
        waits_for_undo = run.meets_undo or any(self.undo_can_fail(step) or step.call for step in steps)
        if waits_for_undo and errors and isinstance(errors[0], Unavailable):
            return
        status = run.outcome.args[0] if isinstance(run.outcome, ErrorStatus) else None
        functions = {each.run.request.function for each in self.committed if each.run.customer == run.customer}
        if functions - {run.request.function} and (isinstance(run.outcome, KeyReused) or status == 422):
            return
        has_raised = run.attempts and not run.attempts[-1].has_returned
        if not isinstance(run.outcome, (*OWN_ERRORS, ErrorStatus) if has_raised else int):
            errors.append(run.outcome)
        if errors:
            yield f"a request fails without a reason: {errors[0]!r}"
        elif isinstance(run.outcome, Bug | Refusal) and not self.has_faults(run.customer) and not run.meets_undo:
            for work in run.attempts[-1].received(Step):
                if self.undone_at(work.value) >= run.effects_at_end:
                    yield f"the caller gets its exception before the undo: effect {work.value}"

    def order(self, attempt: Attempt) -> Iterator[str]:
        """The rules for steps that depend on each other."""
        effects, own = self.provider.effects, [work.value for work in attempt.received(Step)]
        is_smooth = not self.has_faults(attempt.run.customer) and not self.is_interrupted(attempt.run.customer)
        for work in attempt.received(Step):
            first = next(old for each in self.play.attempts for old in each.received(Step) if old.value == work.value)
            if not set(first.after) <= set(own):
                yield f"a retry reuses a step without the steps before it: effect {work.value}"
            for earlier in set(work.after) & set(first.after):
                is_strict = is_ordered(effects[earlier].call.account, work.statement.function)
                if (is_smooth or is_strict) and self.undone_at(earlier) < self.undone_at(work.value) < float("inf"):
                    yield f"undos are not in reverse order: effects {earlier} and {work.value}"
        for work in attempt.kept(Step) if attempt in self.committed else ():
            for old in self.provider.booked("step", attempt.run.customer):
                if (old.call.account, work.statement.function) != ("grant", "grant"):
                    continue
                if old.id < work.value < self.undone_at(old.id) < float("inf"):
                    yield f"an old undo revokes a committed grant: effects {old.id} and {work.value}"

    def undone_at(self, effect: int) -> float:
        return min((undo.id for undo in self.provider.booked("undo", effect)), default=float("inf"))

    def rows_of(self, attempt: Attempt) -> set[str]:
        return {row for row in self.rows if row.startswith(f"row {attempt.number}.")}

    def runs_of(self, customer: str) -> list[Run]:
        return [run for run in self.play.runs if run.customer == customer]

    def steps_of(self, customer: str) -> list[Step]:
        return [step for run in self.runs_of(customer) for step in find(run.request, Step)]

    def has_faults(self, customer: str) -> bool:
        return any(step.call or self.undo_can_fail(step) for step in self.steps_of(customer))

    def undo_can_fail(self, step: Step) -> bool:
        """In SQLite, an undo cannot write its row while the transaction that waits for it has locked the file."""
        return bool(step.undo) or (step.function, self.play.world.kind) == ("recorded", "sqlite")

    def is_interrupted(self, customer: str) -> bool:
        return self.play.has_crashed or any(find(run.request, Interrupt | Timeout) for run in self.runs_of(customer))
