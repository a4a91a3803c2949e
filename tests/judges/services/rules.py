"""The rules. They use what the application has observed and the ledger's verdicts, but no receipt's content."""

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from raftcoord import Aborted, Declined, InDoubt
from raftcoord.api import operations
from raftcoord.errors import AbortCause
from tests.judges.services.application import Bug, Conflict, Refusal, Response, Status, Unsendable, Visit, Work
from tests.judges.services.stories import Call, Hook, Step, Task, Write
from tests.judges.steps.process import Crash
from tests.judges.steps.stories import find

if TYPE_CHECKING:
    from tests.judges.services.play import Play


def problems(play: Play) -> Iterator[str]:
    kept = [visit for root in play.committed for visit in _tree(root)]
    yield from _differences("rows", _values(kept, Write), play.world.rows())
    yield from _differences("charges", _values(kept, Step), {key for key, undos in play.refunds.items() if not undos})
    if twice := [key for key, undos in play.refunds.items() if len(undos) > 1]:
        yield f"a step is undone twice: {twice}"
    yield from _tasks_and_hooks(play, kept)
    yield from _calls(play, kept)
    yield from _outcomes(play)
    if twice_used := [
        key for key, count in Counter((each.service, each.key) for each in kept if each.key).items() if count > 1
    ]:
        yield f"a key commits twice: {twice_used}"
    if damages := play.world.operator.ask(operations.DAMAGES).shown:
        yield f"damage is recorded: {damages}"


def _tree(visit: Visit) -> list[Visit]:
    """The visits that must commit with this one. A stored response belongs to an earlier transaction."""
    called = [each.visit for each in visit.kept(Call) if each.visit and each.content == b"%d" % each.visit.number]
    return [visit, *(each for child in called for each in _tree(child))]


def _values(visits: list[Visit], kind: Any) -> set[Any]:
    return {value for each in visits for value in each.kept(kind)}


def _differences(what: str, expected: set[Any], found: set[Any]) -> Iterator[str]:
    if expected - found:
        yield f"committed {what} are missing: {sorted(expected - found)}"
    if found - expected:
        yield f"there are {what} that were not committed: {sorted(found - expected)}"


def _tasks_and_hooks(play: Play, kept: list[Visit]) -> Iterator[str]:
    ran = Counter(label for label, _ in play.ran)
    lost = _values([each for each in play.committed if each.run.outcome is not each], Hook)  # the caller has crashed
    yield from _differences("tasks or hooks", _values(kept, (Task, Hook)) - lost, set(ran) - lost)
    if twice := [label for label in _values(kept, Hook) if ran[label] > 1]:
        yield f"a hook runs twice: {twice}"
    for tree in map(_tree, play.committed):
        for label, rows in play.ran:
            if label in _values(tree, (Task, Hook)) and (missing := _values(tree, Write) - rows):
                yield f"a task or hook runs too early: {label}, without {missing}"


def _calls(play: Play, kept: list[Visit]) -> Iterator[str]:
    for visit in play.visits:
        if any(each in kept for each in visit.follows):
            yield f"a view runs although its branch is prepared or committed: {visit}"
        if visit.is_too_late and (visit.work or visit.has_returned):
            yield f"a late view runs although its transaction is decided: {visit}"
        for work in visit.work:
            yield from _reports(play, visit, work)
            if isinstance(work.error, Declined) and not _is_refusal(work):
                yield f"a call is declined without a clean refusal by its view: {visit} gets {work.response}"
            if visit in kept and isinstance(work.error, Aborted):
                yield f"a transaction commits after a failed call: {visit}"
    for response in (each for visit in kept for each in visit.kept(Call)):
        if not response.content.isdigit() or play.visits[int(response.content)] not in kept:
            yield f"a successful call is not committed: {response}"


def _reports(play: Play, visit: Visit, call: Work) -> Iterator[str]:
    """Check how a call has ended for its caller."""
    if (response := call.response) is None:
        if call.error and isinstance(call.error.__cause__, Unsendable):
            yield f"a bug is reported as {call.error!r}"
        return
    if call.value is not None and response.visit and 300 <= response.status_code < 400:
        has_replayed = response.content != b"%d" % response.visit.number
        can_tell = play.world.kind in ("postgresql", "sqlite") and not has_replayed
        is_idle = not response.visit.kept(Write) and all(
            isinstance(each.statement, Write | Hook) for each in response.visit.work
        )
        if response.status_code == 307 or (can_tell and is_idle):
            yield f"a redirect without work is success: {visit} gets {response}"
    if _is_outage(response) and isinstance(call.error, Aborted) and not call.error.cause.retryable:
        yield f"an outage is reported as a refusal: {visit} gets {response}"


def _is_outage(response: Response) -> bool:
    """Whether a gateway has reported an outage, in this call or in the view's only call."""
    if not response.headers:
        return response.status_code in (429, 500, 502)
    calls = [each for each in response.visit.work if isinstance(each.statement, Call)] if response.visit else []
    is_only_call = len(calls) == 1 and not calls[0].is_rolled_back
    return is_only_call and calls[0].response is not None and _is_outage(calls[0].response)


def _has_refused(visit: Visit) -> bool:
    return isinstance(visit.error, Refusal | Status | Declined)


def _is_refusal(call: Work) -> bool:
    visit = call.response and call.response.visit
    if not visit or not _has_refused(visit):
        return False
    return all(isinstance(each.error, Declined) for each in visit.work if each.response)


def _forbids_retry(visit: Visit) -> bool:
    """Whether it has a bug, was told that a view may have committed alone, or has refused after a successful call."""
    if any(isinstance(each.error, Unsendable) for each in visit.work):
        return True
    for response in (each.response for each in visit.work if each.response):
        called = response.visit
        if not response.headers or (called and _forbids_retry(called)):
            return True
        if called and _has_refused(called) and _has_called(called) and not called.key:
            return True
    return False


def _has_called(visit: Visit) -> bool:
    """Whether one of its calls has succeeded, and none has failed."""
    calls = [each for each in visit.work if isinstance(each.statement, Call) and not isinstance(each.error, Declined)]
    return bool(calls) and all(each.value and not (each.is_rolled_back and each.statement.thread) for each in calls)


def _has_written(call: Work) -> bool:
    """Whether the view has done work, and has not asked for the request again."""
    visit = call.response and call.response.visit
    return bool(visit and visit.kept((Write, Step, Task, Call))) and call.statement.status != 307


def _outcomes(play: Play) -> Iterator[str]:
    for run in play.runs:
        outcome, committed = run.outcome, [each for each in run.attempts if each in play.committed]
        if isinstance(outcome, Visit) and outcome not in play.committed:
            yield f"a success is not committed: {outcome}"
        if committed not in ([], [outcome]) and not (isinstance(outcome, Crash | InDoubt) and len(committed) == 1):
            yield f"a failed attempt is committed: {committed}"
        if repeated := [each for each in run.attempts[:-1] if _forbids_retry(each)]:
            yield f"a fatal failure is retried: {repeated}"
        is_abandoned = (
            isinstance(outcome, Aborted) and outcome.cause is AbortCause.DECIDED_ELSEWHERE
        )  # on a busy machine
        if not isinstance(outcome, Visit) and not is_abandoned and _must_succeed(play):
            yield f"a request without faults fails: {outcome!r}"


def _must_succeed(play: Play) -> bool:
    """Whether there was no fault, and the application has neither failed nor broken a rule for calls."""
    if not play.story.is_calm or (len(play.runs) > 1 and any(each.key for each in find(play.story, Call))):
        return False
    for visit in play.visits:
        calls = [each for each in visit.work if isinstance(each.statement, Call)]
        names = [
            work.statement.service
            for each in play.visits
            if each.root is visit
            for work in each.work
            if isinstance(work.statement, Call) and (work.statement.thread or not isinstance(work.error, Declined))
        ]
        if "order" in names or len(set(names)) < len(names) or isinstance(visit.error, Bug | Conflict):
            return False
        if any(each.is_rolled_back or (each.statement.thread and not each.response) for each in calls):
            return False
        if any(each.statement.status != 200 and not _has_written(each) for each in calls):
            return False
        if _has_refused(visit) and (calls or visit.root is visit):
            return False
    return True
