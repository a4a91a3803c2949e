"""The rows of steps and tasks, outside of the transactions that created them.

A worker leases a row before it calls its function: it writes a random ``owner``, and moves ``due_ms`` to the end of the
lease. A lease only avoids needless repeats. Undos and tasks have stable keys, so a repeat is harmless. A lease that
has expired counts as a failed try. The next owner then ends with one "!" for each such try in a row.

A row that an operator has held keeps its lease, or the owner that shows that it was never tried. Otherwise its owner is
PAUSED or PAUSED_RECHECK. The same applies to a row that came with a copy, except for its lease. A step that was open
has the owner PAUSED_OPEN until it has a claim. A row that raftcoord has held after a try has no owner.

Every statement can be repeated, because the pool does that after a lost connection.
"""

from __future__ import annotations

import enum
import logging
import random
import secrets
from collections.abc import Callable, Collection
from typing import Any, Final, NamedTuple, TypeVar

from raftcoord import limits
from raftcoord._internal.backoff import backoff
from raftcoord._internal.env import monotonic
from raftcoord._internal.sanitize import RateLimitedLogger, sanitize
from raftcoord.databases.programs import SqlProgram
from raftcoord.steps.origin import ANY_ORIGIN, DUMPED, Origin
from raftcoord.steps.pool import SessionPool
from raftcoord.steps.tables import FINISHED, UNFINISHED, JobState, RequestId, Table, Value, has_state

_T = TypeVar("_T")

_COMMON: Final = (
    "id, request_key, scope, name, arguments, state, owner, txid, at_ms, due_ms, failures, last_error, changed_ms, "
    "source"
)
_WITHOUT_VALUES: Final = _COMMON.replace("arguments", "NULL")
_IS_DUMPED: Final = "is_dumped"
_TASK_COLUMNS: Final = f"{_COMMON}, origin, {_IS_DUMPED}, context, branches"
_STEP_COLUMNS: Final = (
    f"{_COMMON}, origin, {_IS_DUMPED}, context, NULL, number, digest, result, settled_ms, follows, undo_ms"
)

IN_LINE: Final = "in-line"
"""The owner of a step whose undo has its first try as soon as the later steps allow it."""
BY_OPERATOR: Final = "operator"
"""The owner of a held step that an operator has released for one try."""
PAUSED: Final = "paused"
PAUSED_RECHECK: Final = "paused-recheck"
PAUSED_OPEN: Final = "paused-open"
UNTRIED: Final = f"owner IN (txid, '{IN_LINE}')"
HELD_OWNER: Final = (
    f"CASE WHEN state = '{JobState.OPEN}' THEN '{PAUSED_OPEN}' WHEN {UNTRIED} THEN owner "
    f"WHEN state = '{JobState.RECHECK}' THEN '{PAUSED_RECHECK}' ELSE '{PAUSED}' END"
)
"""The owner from which a release restores the row's state."""

Function = tuple[str, str | None]
"""The name and source of a job."""

_LEASE_LENGTHS: Final = range(16, 32)
"""The lengths of the owner of a lease. A txid is longer, and the other owners are shorter."""
HAS_LEASE: Final = f"LENGTH(owner) BETWEEN {_LEASE_LENGTHS[0]} AND {_LEASE_LENGTHS[-1]}"
_END_LEASE: Final = f"owner = CASE WHEN state = '{JobState.HELD}' THEN '{PAUSED}' ELSE '' END"
_CAN_END: Final = f"({has_state(*UNFINISHED)} OR ({has_state(JobState.HELD)} AND owner <> ''))"
"""The condition that the end of a try is recorded."""
_DIED: Final = "its process ended or lost the database while the job was leased"


class Stage(enum.IntEnum):
    """Why a row is due."""

    FIRST = 0
    """It has not failed, or an operator has removed its pause."""
    REPEAT = 1
    EXPIRED = 2
    """Its lease has expired."""

    @property
    def condition(self) -> str:
        return f"{_STAGE} = {self}"


_STAGE: Final = (
    f"CASE WHEN {HAS_LEASE} THEN {Stage.EXPIRED} "
    f"WHEN failures > 0 AND due_ms > changed_ms THEN {Stage.REPEAT} ELSE {Stage.FIRST} END"
)
_GROUPS: Final = (
    "SELECT name, source, stage, MIN(due_ms), MAX(due_ms), COUNT(*) FROM ({}) AS page GROUP BY name, source, stage"
)


class DueRows(NamedTuple):
    """The due rows of one function and stage, with the range of their ``due_ms``."""

    name: str
    source: str | None
    stage: Stage
    first_ms: int
    last_ms: int
    rows: int


class Job(NamedTuple):
    """A step or a task. ``id`` is also its idempotency key, and ``txid`` the last attempt that ran or scheduled it.

    ``arguments`` and ``result`` are erased when it is finished. Only steps have the fields from ``number`` on.
    """

    id: str
    request_key: str
    scope: str
    name: str
    arguments: str | None
    state: JobState
    owner: str
    txid: str
    at_ms: int
    due_ms: int
    failures: int
    last_error: str | None
    changed_ms: int = 0
    """When it last failed or was finished, or when the first try of its undo began."""
    source: str | None = None
    """Identifies its function among those with the same name."""
    origin: str | None = None
    is_dumped: int = 0
    """See origin.py for both."""
    context: str | None = None
    """The values of ``job_context``."""
    branches: str | None = None
    """The other databases of a task's transaction, separated by spaces."""
    number: int = 0
    """The order within the request."""
    digest: str = ""
    """A hash of the arguments, by which release 0.3.0 compares them."""
    result: str | None = None
    settled_ms: int = 0
    """An empty lookup is final after this time and after the lifetime of the key."""
    follows: int | None = None
    """The highest number among the steps that had ended when this one began, or 0."""
    undo_ms: int | None = None
    """When the key of its undo was first used."""

    @property
    def request(self) -> RequestId:
        return RequestId(self.request_key, self.scope)

    @property
    def was_tried(self) -> bool:
        """Whether the undo of this step was ever leased."""
        return self.owner not in (self.txid, IN_LINE)

    @property
    def has_only_failed(self) -> bool:
        """Whether neither the step nor its repeats have returned a result."""
        return self.result is None and self.undo_ms is None and self.failures > self.deaths

    @property
    def deaths(self) -> int:
        """How many leases in a row had expired before the present one."""
        return self.owner.count("!")

    @property
    def is_pending(self) -> bool:
        return self.state not in FINISHED

    @property
    def is_paused(self) -> bool:
        """Whether it would run, if an operator had not held it."""
        return self.state is JobState.HELD and self.owner not in ("", PAUSED_RECHECK)

    @property
    def was_held_open(self) -> bool:
        """Whether it is held, and no claim has shown the outcome of its transaction."""
        return self.state is JobState.HELD and self.owner == PAUSED_OPEN

    @property
    def has_lease(self) -> bool:
        """Whether the end of a try is not recorded. It may be running even if the lease has expired."""
        return len(self.owner) in _LEASE_LENGTHS

    def is_leased(self, now_ms: int) -> bool:
        return self.has_lease and self.due_ms > now_ms

    def came_after(self, other: Job) -> bool:
        """Whether this step may depend on ``other``."""
        return other.number < self.number if self.follows is None else other.number <= self.follows

    def row(self, *, is_step: bool) -> dict[str, Value]:
        """The columns for an INSERT."""
        names = (_STEP_COLUMNS if is_step else _TASK_COLUMNS).split(", ")
        return {name: getattr(self, name) for name in names if name not in ("NULL", _IS_DUMPED)}


class Jobs:
    """One table of steps or tasks. The methods block, and raise SqlError or ConnectionLost.

    ``kept_ms``: how long a finished row stays, for operators.
    """

    def __init__(
        self, pool: SessionPool, table: Table, kept_ms: int, now_ms: Callable[[], int], origin: Origin, *, is_step: bool
    ) -> None:
        self._pool = pool
        self.table = table
        self._kept_ms = kept_ms
        self._now_ms = now_ms
        self._is_step = is_step
        self._unfinished = has_state(*UNFINISHED)
        self._origin = origin
        self._log = RateLimitedLogger(logging.getLogger("raftcoord.steps"), monotonic)
        self.may_have_copies = True
        """Some copied rows may not be held yet."""
        self.noun = "undo of step" if is_step else "task"

    def _run(self, protocol: Callable[..., SqlProgram[_T]], *args: Any, **kwargs: Any) -> _T:
        return self._pool.run(lambda session: session.run(protocol(*args, **kwargs)))

    def select(self, condition: str, *, has_values: bool = True) -> list[Job]:
        """``has_values``: False omits the arguments and the fields that only steps have."""
        columns = _STEP_COLUMNS if self._is_step else _TASK_COLUMNS
        columns = columns.replace(_IS_DUMPED, f"CASE WHEN {self.table.is_dumped} THEN 1 ELSE 0 END")
        return _jobs(self._run(self.table.select, columns if has_values else _WITHOUT_VALUES, condition))

    def columns(self, columns: str, condition: str) -> list[Any]:
        return self._run(self.table.select, columns, condition)

    def update(self, condition: str, *expressions: str, **columns: Value) -> int:
        return self._run(self.table.update, condition, *expressions, **columns)

    def insert(self, job: Job) -> None:
        self._run(self.table.insert_new, job.row(is_step=self._is_step))

    def get(self, job_id: str) -> Job | None:
        return next(iter(self.select(self.table.where(id=job_id))), None)

    def unfinished_of(self, request: RequestId) -> list[Job]:
        """The unfinished and held rows of a request, oldest first."""
        rows = self.select(self.table.where(**request.columns(), state=(*UNFINISHED, JobState.HELD)))
        return sorted(rows, key=lambda job: (job.number, job.id))

    def unchanged(self, job: Job) -> str:
        """The condition that the row was not leased, taken over or finished since it was read."""
        return f"{self.table.where(id=job.id, owner=job.owner)} AND {self._unfinished}"

    def why_copied(self, job: Job) -> str:
        """The reason to hold a row that came with a dump or copy, or "". It must have been read with its values."""
        return DUMPED if job.is_dumped else self._origin.why_foreign(job.origin)

    def admit(self, job: Job) -> bool:
        """Hold the row and return False if it came with a dump or copy."""
        if reason := self.why_copied(job):
            self.hold(self.table.where(id=job.id, origin=job.origin), reason, origin=ANY_ORIGIN)
            self.may_have_copies = True
        elif job.origin == ANY_ORIGIN and job.state is not JobState.OPEN:  # the release must not apply to the next copy
            self.update(self.table.where(id=job.id), origin=self._origin.text)
        return not reason

    def hold(self, condition: str, reason: str, **changes: Value) -> None:
        """Leave unfinished rows to an operator, and log that. ``condition`` must name their ids."""
        changes |= {"state": JobState.HELD, "last_error": error_text(reason)}
        if self.update(f"{condition} AND {self._unfinished}", f"owner = {HELD_OWNER}", **changes):
            kind = "step" if self._is_step else "task"
            self._log.error("at least one %s is held (see `raftcoord job ls`), because %s", kind, reason)

    def of_function(self, name: str, *sources: str | None) -> str:
        """The condition that a row has this name and one of these sources."""
        listed = ", ".join(self.table.literal(each or "-") for each in sources)
        return self.table.where(name=name) + f" AND COALESCE(source, '-') IN ({listed})" * self.table.has("source")

    def functions(self, condition: str) -> list[Function]:
        """The functions of the rows that meet ``condition``."""
        return self.columns("DISTINCT name, source", condition)

    def due_between(self, state: JobState, first_ms: int, last_ms: int) -> str:
        """The condition for a range of the index."""
        return f"{self.table.where(state=state)} AND due_ms BETWEEN {first_ms} AND {last_ms}"

    def count_due(
        self, state: JobState, first_ms: int, last_ms: int, count: int | None, *, newest: bool = False
    ) -> list[DueRows]:
        """Group the oldest or newest ``count`` rows of a range by function and stage."""
        columns, due = f"name, source, {_STAGE} AS stage, due_ms", self.due_between(state, first_ms, last_ms)
        rows: list[Any] = self._run(self.table.select_due, columns, due, count, newest=newest, around=_GROUPS)
        return [DueRows(name, source, Stage(stage), *rest) for name, source, stage, *rest in rows]

    def oldest(self, condition: str, count: int) -> list[Job]:
        """The rows that are due first, without their values. ``condition`` must include ``due_between``."""
        return _jobs(self._run(self.table.select_due, _WITHOUT_VALUES, condition, count))

    def lease_oldest(self, condition: str, count: int) -> list[Job]:
        """Lease the tasks of ``oldest``, except those that another worker is leasing."""
        owner, until_ms = secrets.token_hex(8), self._now_ms() + limits.JOB_LEASE_MS
        self._run(self.table.update_due, condition, count, owner=owner, due_ms=until_ms)
        leased = self.select(self.table.where(state=JobState.WAITING, due_ms=until_ms, owner=owner))
        return sorted(leased, key=lambda job: job.at_ms)

    def deaths_of(self, job: Job) -> int:
        """How many leases of the row have expired in a row, or 0 if the present one has not."""
        return job.deaths + 1 if job.has_lease and job.due_ms <= self._now_ms() else 0

    def lease(self, job: Job, **changes: Value) -> Job | None:
        """Lease the row, unless it was leased or taken over since it was read. Returns the new row."""
        deaths, now_ms = self.deaths_of(job), self._now_ms()
        owner, unchanged = secrets.token_hex(8) + "!" * deaths, self.unchanged(job)
        if deaths:
            changes |= {"failures": job.failures + 1, "last_error": _DIED, "changed_ms": now_ms}
            unchanged += f" AND due_ms <= {now_ms}"  # its worker may have renewed it
        self.update(unchanged, owner=owner, due_ms=now_ms + limits.JOB_LEASE_MS, **changes)
        return next(iter(self.select(self.unchanged(job._replace(owner=owner)))), None)

    def renew(self, jobs: Collection[Job]) -> None:
        """Extend the leases."""
        self.update(self._still_leased(jobs), due_ms=self._now_ms() + limits.JOB_LEASE_MS)

    def give_back(self, jobs: Collection[Job]) -> None:
        """End the leases of tasks that were not started. They return to the front of the queue."""
        self.update(self._still_leased(jobs), "due_ms = at_ms", _END_LEASE)

    def end_held_lease(self, job: Job) -> None:
        """Record the end of a try that has sent no undo, if an operator has held the row during it."""
        self.update(self.table.where(id=job.id, owner=job.owner, state=JobState.HELD), _END_LEASE)

    def _still_leased(self, jobs: Collection[Job]) -> str:
        return f"{self.table.where(id=[job.id for job in jobs], owner={job.owner for job in jobs})} AND {_CAN_END}"

    def fail(self, job: Job, error: str, **columns: Value) -> None:
        """Record a failure of a leased row, and end its lease."""
        pause_ms = backoff(job.failures, limits.JOB_RETRY_MS_MIN, limits.JOB_RETRY_MS_MAX)
        # The attempts of a retry skip the pauses, so many failures do not prove a long outage.
        pause_ms = min(pause_ms, limits.JOB_RETRY_MS_MIN + max(0, self._now_ms() - job.at_ms))
        self.update(
            self._still_leased([job]),
            "owner = ''" if "state" in columns else _END_LEASE,
            due_ms=self._now_ms() + round(pause_ms * random.uniform(0.5, 1.0)),
            failures=job.failures + 1,
            last_error=error_text(error),
            changed_ms=self._now_ms(),
            **columns,
        )

    def finish(self, ids: Collection[str], state: JobState, only: str = "", **columns: Value) -> int:
        """Finish the rows that are unfinished and meet the condition ``only``, and erase their values."""
        columns |= {"result": None} if self._is_step else {}
        columns |= {} if state is JobState.NOT_CALLED else {"context": None}  # a late result revives that row
        condition = f"{self.table.where(id=ids)} AND {only or _CAN_END}"
        return self.update(
            condition,
            state=state,
            owner="",
            arguments=None,
            due_ms=self._now_ms() + self._kept_ms,
            changed_ms=self._now_ms(),
            **columns,
        )

    def delete_expired(self) -> bool:
        """Delete a page of old finished rows. Returns whether there may be more."""
        more = [delete_due(self._pool, self.table, self._now_ms(), self.table.where(state=state)) for state in FINISHED]
        return any(more)


def _jobs(rows: list[Any]) -> list[Job]:
    return [Job(*(*row[:5], JobState(row[5]), *row[6:])) for row in rows]


def delete_due(pool: SessionPool, table: Table, now_ms: int, condition: str = "1 = 1") -> bool:
    """Delete a page of the rows whose ``due_ms`` has passed. Returns whether there may be more."""
    page = f"{condition} AND due_ms <= {now_ms} ORDER BY due_ms LIMIT {limits.JOB_PAGE_ROWS}"
    rows = pool.run(lambda session: session.run(table.select("due_ms", page)))
    if rows:
        pool.run(lambda session: session.run(table.delete(f"{condition} AND due_ms <= {rows[-1][0]}")))
    return len(rows) == limits.JOB_PAGE_ROWS


def error_text(error: object) -> str:
    """One line for the column ``last_error``."""
    text = f"{type(error).__name__}: {error}" if isinstance(error, BaseException) else error
    return sanitize(text, limits.REASON_LENGTH_MAX)
