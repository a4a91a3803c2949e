"""Reads a request's history from the home database, for operators.

It changes no row, and never returns arguments or results, which can contain customers' data.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftcoord import limits
from raftcoord._internal.logs.sanitize import is_printable, sanitize_error
from raftcoord.api.messages.lookups import ROWS_MAX, HomeRow, RowKind
from raftcoord.errors import LocalProtocolError
from raftcoord.steps.home.jobs import Jobs
from raftcoord.steps.home.states import UNFINISHED, Job, JobState, Value
from raftcoord.steps.home.store import Store
from raftcoord.types import TxId

_UNCOMMITTED_STATES: Final = (JobState.UNDOING, JobState.UNDONE, JobState.RECHECK, JobState.NOT_CALLED)
_STOPPED_STATES: Final = (JobState.HELD, JobState.GIVEN_UP)
"""States that imply an abort only if the step also has a failed undo.

Without a failure, the step may have been held after a restore, and its transaction may have committed.
"""

DEFAULT_RETENTION_MS: Final = round(limits.REQUEST_KEY_S_DEFAULT * 1000)
"""The retention period for operator commands, which have no access to the application's ``key_ttl``."""


class JobRow(NamedTuple):
    """A step or task, as shown to operators.

    ``id`` is its provider idempotency key. ``due_ms`` is its next run time, or None if it is finished or held.
    """

    id: str
    kind: str
    name: str
    state: str
    resource: str
    key: str
    scope: str
    txid: str
    at_ms: int
    due_ms: int | None
    failures: int
    last_error: str | None
    changed_ms: int
    running: bool = False
    """Whether a worker has leased the job and not yet recorded a result."""


class AttemptRow(NamedTuple):
    """One attempt of a request. ``state`` is "committed", "failed", or "unknown" (still running or crashed)."""

    txid: str
    at_ms: int
    state: str
    reason: str


class RequestHistory(NamedTuple):
    """The attempts and jobs that a home database stores for one key and scope."""

    resource: str
    scope: str
    attempts: list[AttemptRow]
    jobs: list[JobRow]

    @property
    def is_committed(self) -> bool:
        return any(each.state == "committed" for each in self.attempts)

    def infer_failure(self, attempt: AttemptRow) -> AttemptRow:
        """Return ``attempt``, changing an unknown state to "failed" if its steps show an abort.

        The steps show an abort if none is open and at least one has reached its undo. This is only an inference,
        because a prepared transaction may have rolled its steps back to a savepoint. An outcome in the ledger takes
        precedence.
        """
        rows = [row for row in self.jobs if row.txid == attempt.txid]
        is_undone = any(
            row.state in _UNCOMMITTED_STATES or (row.state in _STOPPED_STATES and row.failures) for row in rows
        )
        if attempt.state == "unknown" and is_undone and all(row.state != JobState.OPEN for row in rows):
            return attempt._replace(state="failed", reason="its program ended before the commit")
        return attempt

    def to_json(self) -> dict[str, Any]:
        rows = {"attempts": [each._asdict() for each in self.attempts], "jobs": [each._asdict() for each in self.jobs]}
        return {"resource": self.resource, "scope": self.scope, "committed": self.is_committed, **rows}


def summarize_error(last_error: str) -> str:
    """Return the part of a job's last error that a node may receive. A foreign text always follows a colon."""
    summary, colon, _ = last_error.partition(": ")
    return sanitize_error(f"{summary}; see `raftcoord job ls`" if colon else summary)


def look_up(store: Store, text: str) -> list[HomeRow]:
    """Return up to ROWS_MAX attempts, steps and tasks of the requests whose txid or key is ``text``.

    Rows with that txid come first, and the rest are sorted newest first.
    """
    wanted: list[dict[str, Value]] = [{"request_key": text}] if text and is_printable(text) else []
    with suppress(LocalProtocolError):  # it is not a txid
        wanted += [request.columns() for request in store.find_requests(TxId.parse(text))]
    rows = []
    for columns in wanted:
        key = str(columns["request_key"])
        for history in read_histories(store, columns):
            scope = history.scope if key else ""
            for txid, at_ms, state, reason in (
                history.infer_failure(each) if key else each for each in history.attempts
            ):
                rows.append(
                    HomeRow(RowKind.ATTEMPT, TxId.parse(txid), key, scope, state, at_ms, sanitize_error(reason))
                )
            for job in history.jobs:
                error = job.last_error or ""
                is_refusal = job.kind is RowKind.TASK and job.state == JobState.REFUSED  # a step may declare any class
                details = (
                    sanitize_error(error) if is_refusal else summarize_error(error),
                    job.name,
                    job.id,
                    job.failures,
                    job.changed_ms,
                )
                rows.append(HomeRow(job.kind, TxId.parse(job.txid), key, scope, job.state, job.at_ms, *details))
    return sorted(rows, key=lambda row: (str(row.txid) != text, -row.txid.ms))[:ROWS_MAX]


def _apply_committed_claims(store: Store, jobs: list[Job]) -> list[Job]:
    """Return a copy of ``jobs`` in which each open step with a committed claim has the state COMMITTED."""
    committed = store.find_committed_steps([job.id for job in jobs if job.state is JobState.OPEN])
    return [job._replace(state=JobState.COMMITTED) if job.id in committed else job for job in jobs]


def read_histories(store: Store, columns: dict[str, Value]) -> Iterator[RequestHistory]:
    """Yield one history per scope for the rows that match ``columns``."""
    tables = (store.steps, store.tasks)
    rows = [
        make_job_row(store, jobs, job)
        for jobs in tables
        for job in _apply_committed_claims(store, jobs.select(jobs.table.where(**columns), has_values=False))
        if jobs is store.steps or job.state is not JobState.NOT_CALLED  # skip rolled-back tasks
    ]
    states = {(row.scope, row.txid): ("unknown", "") for row in rows}
    states |= {(each.scope, each.txid): ("failed", each.reason) for each in store.select_attempts(**columns)}
    proofs = [row for row in rows if row.kind == "task" or row.state == JobState.COMMITTED]  # the key may have expired
    states |= {(row.scope, row.txid): ("committed", "") for row in proofs}
    states |= {(each.scope, each.txid): ("committed", "") for each in store.select_keys(**columns)}
    for scope in sorted({scope for scope, _ in states}):
        txids = sorted(txid for its, txid in states if its == scope)
        attempts = [AttemptRow(txid, TxId.parse(txid).ms, *states[scope, txid]) for txid in txids]
        yield RequestHistory(store.resource.name, scope, attempts, sorted(row for row in rows if row.scope == scope))


def make_job_row(store: Store, jobs: Jobs, job: Job) -> JobRow:
    return JobRow(
        id=job.id,
        kind="step" if jobs is store.steps else "task",
        name=job.name,
        state=str(job.state),
        resource=store.resource.name,
        key=job.request_key,
        scope=job.scope if job.request_key else "",
        txid=job.txid,
        at_ms=job.at_ms,
        due_ms=job.due_ms if job.state in UNFINISHED else None,
        failures=job.failures,
        last_error=job.last_error,
        changed_ms=job.changed_ms,
        running=job.has_lease,
    )
