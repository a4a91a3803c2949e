"""Undos and tasks for operators: list, retry and give up, and the history of a request key.

This reads the home databases directly and creates no table. It never returns arguments or results, which can contain
customers' data.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import ExitStack, closing, contextmanager

from raftcoord import limits
from raftcoord._internal.env import wall_ms
from raftcoord.config import Config
from raftcoord.errors import ConfigError, LocalProtocolError
from raftcoord.steps.history import KEPT_MS, JobRow, RequestHistory, histories, row_of
from raftcoord.steps.home import homes_among
from raftcoord.steps.jobs import Job, Jobs, error_text
from raftcoord.steps.store import Store
from raftcoord.steps.tables import UNDO, UNFINISHED, JobState, RequestId, Value


class Homes:
    """The home databases of a cluster. ``unreachable``: the error of each resource that may be another one."""

    def __init__(self, stores: list[Store], unreachable: dict[str, str]) -> None:
        self._stores = stores
        self.unreachable = unreachable

    def unfinished(self, limit: int, *, only_problems: bool) -> list[JobRow]:
        """The oldest unfinished rows. A problem is a row that has failed, is not taken in time, or may hang."""
        late = f"due_ms < {wall_ms() - limits.JOB_UNSERVED_MS} OR at_ms < {wall_ms() - limits.JOB_RUNNING_MS_MAX}"
        problem = f" AND (last_error IS NOT NULL OR {late})" * only_problems
        found: list[JobRow] = []
        for store in self._stores:
            with store.reporting():
                _settle(store)
                for jobs in (store.steps, store.tasks):
                    rows = jobs.select(f"{jobs.table.where(state=UNFINISHED)}{problem} ORDER BY at_ms LIMIT {limit}")
                    found += [row_of(store, jobs, job) for job in rows]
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
        return row_of(*self._find(job_id))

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
            return row_of(store, jobs, jobs.get(job.id) or job)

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
                found += histories(store, columns)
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
    with ExitStack() as stack:
        stores = [stack.enter_context(closing(Store(each, prefix, KEPT_MS))) for each, prefix in found.items()]
        yield Homes(stores, {each.name: str(error) for each, error in errors.items()})


def _settle(store: Store) -> None:
    """Without a worker, committed steps would look as if they had to be undone."""
    while store.settle_claims():
        pass
