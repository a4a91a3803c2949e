"""Undos and tasks for operators: list, retry and give up, and the history of a request key.

This reads the home databases directly and creates no table. It never returns arguments or results, which can contain
customers' data.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any, NamedTuple

from raftcoord import limits
from raftcoord._internal.env import wall_ms
from raftcoord.config import Config
from raftcoord.errors import ConfigError, LocalProtocolError
from raftcoord.steps.home import homes_among
from raftcoord.steps.jobs import Job, Jobs, error_text
from raftcoord.steps.store import Store
from raftcoord.steps.tables import UNDO, UNFINISHED, JobState, RequestId, Value
from raftcoord.types import TxId


class JobRow(NamedTuple):
    """A step or task. ``id`` is its idempotency key at the provider. ``due_ms``: the next try; None if finished."""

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


class AttemptRow(NamedTuple):
    """One transaction of a request. ``state``: committed, failed, or unknown if it is running or its program died."""

    txid: str
    at_ms: int
    state: str
    reason: str


class RequestHistory(NamedTuple):
    """Everything that one home database has about a key in one scope."""

    resource: str
    scope: str
    attempts: list[AttemptRow]
    jobs: list[JobRow]

    @property
    def is_committed(self) -> bool:
        return any(each.state == "committed" for each in self.attempts)

    def to_json(self) -> dict[str, Any]:
        rows = {"attempts": [each._asdict() for each in self.attempts], "jobs": [each._asdict() for each in self.jobs]}
        return {"resource": self.resource, "scope": self.scope, "committed": self.is_committed, **rows}


class Homes:
    """The home databases of a cluster. ``unreachable``: the error of each resource that may be another one."""

    def __init__(self, stores: list[Store], unreachable: dict[str, str]) -> None:
        self._stores = stores
        self.unreachable = unreachable

    def unfinished(self, limit: int, *, only_problems: bool) -> list[JobRow]:
        """The oldest unfinished rows. A problem is a row that has failed, or that no worker has taken in time."""
        problem = f" AND (last_error IS NOT NULL OR due_ms < {wall_ms() - limits.JOB_UNSERVED_MS})" * only_problems
        found: list[JobRow] = []
        for store in self._stores:
            with store.reporting():
                _settle(store)
                for jobs in (store.steps, store.tasks):
                    rows = jobs.select(f"{jobs.table.where(state=UNFINISHED)}{problem} ORDER BY at_ms LIMIT {limit}")
                    found += [_row(store, jobs, job) for job in rows]
        return sorted(found, key=lambda row: row.at_ms)[:limit]

    def retry(self, ids: Collection[str] | None) -> int:
        """End the pause of these failed rows, or of all. Returns their number."""
        chosen = None if ids is None else [self._find(each)[2].id for each in ids]
        count = 0
        for store in self._stores:
            with store.reporting():
                for jobs in (store.steps, store.tasks):
                    paused = jobs.table.where(state=UNFINISHED, owner="", **({} if chosen is None else {"id": chosen}))
                    count += jobs.update(f"{paused} AND failures > 0", due_ms=wall_ms())
        return count

    def find(self, job_id: str) -> JobRow:
        """An unfinished row. Raises LocalProtocolError."""
        return _row(*self._find(job_id))

    def give_up(self, job_id: str, who: str, why: str) -> JobRow:
        """Finish a row without running it. Raises LocalProtocolError if its transaction can still commit."""
        store, jobs, job = self._find(job_id)
        with store.reporting():
            if job.state is JobState.OPEN and (job.due_ms > wall_ms() or store.claim_for_undo(job.id) != UNDO):
                raise LocalProtocolError(
                    f"step {job.id} needs no undo yet: its transaction or a retry can still commit it. Nothing was "
                    "changed"
                )
            note = f"given up by {who}: {why}" + (f" (last error: {job.last_error})" if job.last_error else "")
            jobs.finish([job.id], JobState.GIVEN_UP, last_error=error_text(note))
            return _row(store, jobs, jobs.get(job.id) or job)

    def _find(self, job_id: str) -> tuple[Store, Jobs, Job]:
        for store in self._stores:
            with store.reporting():
                _settle(store)
                for jobs in (store.steps, store.tasks):
                    if (job := jobs.get(job_id.strip().lower().removesuffix("-undo"))) is None:
                        continue
                    if job.state not in UNFINISHED:
                        raise LocalProtocolError(f"{job.name} {job.id} is finished ({job.state}). Nothing was changed")
                    return store, jobs, job
        raise LocalProtocolError(f"there is no undo or task with the id {job_id!r:.60}; `raftcoord job ls` lists them")

    def history(self, key: str, scope: str | None) -> list[RequestHistory]:
        """The requests with this key. ``scope``: None for all."""
        columns: dict[str, Value] = {"request_key": key} if scope is None else RequestId(key, scope).columns()
        found: list[RequestHistory] = []
        for store in self._stores:
            with store.reporting():
                found += _histories(store, columns)
        return found


@contextmanager
def homes_of(config: Config) -> Iterator[Homes]:
    """Raises ConfigError or Unavailable if no home is found while a resource cannot be reached."""
    if not config.resources:
        raise ConfigError(
            f"keys, steps and tasks are stored in a database, and {config.path} lists no resources. For Client.local "
            "or Django, pass the data directory, such as -c raftcoord-data"
        )
    found, errors = homes_among(config.resources)
    if errors and not found:
        raise next(iter(errors.values()))
    kept_ms = round(limits.REQUEST_KEY_S_DEFAULT * 1000)
    with ExitStack() as stack:
        stores = [stack.enter_context(closing(Store(each, prefix, kept_ms))) for each, prefix in found.items()]
        yield Homes(stores, {each.name: str(error) for each, error in errors.items()})


def _settle(store: Store) -> None:
    """Without a worker, committed steps would look as if they had to be undone."""
    while store.settle_claims():
        pass


def _histories(store: Store, columns: dict[str, Value]) -> Iterator[RequestHistory]:
    _settle(store)
    tables = (store.steps, store.tasks)
    rows = [_row(store, jobs, job) for jobs in tables for job in jobs.select(jobs.table.where(**columns))]
    states = {(row.scope, row.txid): ("unknown", "") for row in rows}
    states |= {(each.scope, each.txid): ("failed", each.reason) for each in store.attempts(**columns)}
    proofs = [row for row in rows if row.kind == "task" or row.state == JobState.COMMITTED]  # the key may have expired
    states |= {(row.scope, row.txid): ("committed", "") for row in proofs}
    states |= {(each.scope, each.txid): ("committed", "") for each in store.keys(**columns)}
    for scope in sorted({scope for scope, _ in states}):
        txids = sorted(txid for its, txid in states if its == scope)
        attempts = [AttemptRow(txid, TxId.parse(txid).ms, *states[scope, txid]) for txid in txids]
        yield RequestHistory(store.resource.name, scope, attempts, sorted(row for row in rows if row.scope == scope))


def _row(store: Store, jobs: Jobs, job: Job) -> JobRow:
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
    )
