"""The rows of steps and tasks, outside of the transactions that created them.

A worker leases a row before it calls its function: it writes a random ``owner``, and moves ``due_ms`` to the end of the
lease. A lease only avoids needless repeats. Undos and tasks have stable keys, so a repeat is harmless.

Every statement can be repeated, because the pool does that after a lost connection.
"""

from __future__ import annotations

import random
import secrets
from collections.abc import Callable, Collection
from typing import Any, Final, NamedTuple, TypeVar

from raftcoord import limits
from raftcoord._internal.backoff import backoff
from raftcoord._internal.sanitize import sanitize
from raftcoord.databases.steps import Steps
from raftcoord.steps.pool import SessionPool
from raftcoord.steps.tables import FINISHED, UNFINISHED, JobState, RequestId, Table, Value

_T = TypeVar("_T")

_COMMON: Final = (
    "id, request_key, scope, name, arguments, state, owner, txid, at_ms, due_ms, failures, last_error, changed_ms, "
    "source"
)
_WITHOUT_VALUES: Final = _COMMON.replace("arguments", "NULL")
_TASK_COLUMNS: Final = f"{_COMMON}, context, branches"
_STEP_COLUMNS: Final = f"{_COMMON}, context, NULL, number, digest, result, settled_ms, follows, undo_ms"

IN_LINE: Final = "in-line"
"""The owner of a step whose undo has its first try as soon as the later steps allow it."""
BY_OPERATOR: Final = "operator"
"""The owner of a held step that an operator has released for one try."""

Function = tuple[str, str | None]
"""The name and source of a job."""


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
        return self.result is None and self.undo_ms is None and self.failures > 0

    def is_leased(self, now_ms: int) -> bool:
        return self.was_tried and self.owner not in ("", BY_OPERATOR) and self.due_ms > now_ms

    def came_after(self, other: Job) -> bool:
        """Whether this step may depend on ``other``."""
        return other.number < self.number if self.follows is None else other.number <= self.follows

    def row(self, *, is_step: bool) -> dict[str, Value]:
        """The columns for an INSERT."""
        names = (_STEP_COLUMNS if is_step else _TASK_COLUMNS).split(", ")
        return {name: getattr(self, name) for name in names if name != "NULL"}


class Jobs:
    """One table of steps or tasks. The methods block, and raise SqlError or ConnectionLost.

    ``kept_ms``: how long a finished row stays, for operators.
    """

    def __init__(
        self, pool: SessionPool, table: Table, kept_ms: int, now_ms: Callable[[], int], *, is_step: bool
    ) -> None:
        self._pool = pool
        self.table = table
        self._kept_ms = kept_ms
        self._now_ms = now_ms
        self._is_step = is_step
        self._unfinished = table.where(state=UNFINISHED)

    def _run(self, protocol: Callable[..., Steps[_T]], *args: Any, **kwargs: Any) -> _T:
        return self._pool.run(lambda session: session.run(protocol(*args, **kwargs)))

    def select(self, condition: str, *, has_values: bool = True) -> list[Job]:
        """``has_values``: False omits the arguments and the fields that only steps have."""
        columns = _STEP_COLUMNS if self._is_step else _TASK_COLUMNS
        rows: list[Any] = self._run(self.table.select, columns if has_values else _WITHOUT_VALUES, condition)
        return [Job(*row)._replace(state=JobState(row[5])) for row in rows]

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

    def of_function(self, name: str, *sources: str | None) -> str:
        """The condition that a row has this name and one of these sources."""
        listed = ", ".join(self.table.literal(each or "-") for each in sources)
        return self.table.where(name=name) + f" AND COALESCE(source, '-') IN ({listed})" * self.table.has("source")

    def functions(self, condition: str) -> list[Function]:
        """The functions of the rows that meet ``condition``."""
        found: list[Any] = self._run(self.table.select, "DISTINCT name, source", condition)
        return found

    def due(self, names: Collection[str], skipped: Collection[Function], limit: int) -> list[Job]:
        """The unfinished rows of the functions ``names`` that are due, except those of ``skipped``."""
        if not names:
            return []
        which = self.table.where(name=names)
        for name in {name for name, _ in skipped}:
            which += f" AND NOT ({self.of_function(name, *(source for its, source in skipped if its == name))})"
        return self.select(
            f"{self._unfinished} AND due_ms <= {self._now_ms()} AND {which} ORDER BY due_ms LIMIT {limit}"
        )

    def lease(self, jobs: Collection[Job], **changes: Value) -> list[Job]:
        """Lease those of ``jobs`` that were not leased or taken over since they were read. Returns the new rows."""
        if not jobs:
            return []
        owner, where = secrets.token_hex(8), self.table.where
        unchanged = " OR ".join(f"({where(id=job.id, owner=(job.owner, owner))})" for job in jobs)
        self.update(
            f"({unchanged}) AND {self._unfinished}", owner=owner, due_ms=self._now_ms() + limits.JOB_LEASE_MS, **changes
        )
        return self.select(f"{where(id=[job.id for job in jobs], owner=owner)} AND {self._unfinished}")

    def renew(self, jobs: Collection[Job]) -> None:
        """Extend the leases."""
        leased = self.table.where(id=[job.id for job in jobs], owner=[job.owner for job in jobs])
        self.update(f"{leased} AND {self._unfinished}", due_ms=self._now_ms() + limits.JOB_LEASE_MS)

    def fail(self, job: Job, error: str, **columns: Value) -> None:
        """Record a failure of a leased row, and end its lease."""
        pause_ms = backoff(job.failures, limits.JOB_RETRY_MS_MIN, limits.JOB_RETRY_MS_MAX)
        # The attempts of a retry skip the pauses, so many failures do not prove a long outage.
        pause_ms = min(pause_ms, limits.JOB_RETRY_MS_MIN + max(0, self._now_ms() - job.at_ms))
        self.update(
            self.unchanged(job),
            owner="",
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
        condition = f"{self.table.where(id=ids)} AND {only or self._unfinished}"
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
