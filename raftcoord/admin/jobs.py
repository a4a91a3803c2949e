"""Undos and tasks for operators: list, retry and give up, and the history of a request key.

This reads the home databases directly and creates no table. It never returns arguments or results, which can contain
customers' data.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial

from raftcoord import limits
from raftcoord.config import Config
from raftcoord.errors import ConfigError, LocalProtocolError
from raftcoord.steps.history import KEPT_MS, JobRow, RequestHistory, histories, row_of
from raftcoord.steps.home import homes_among
from raftcoord.steps.jobs import BY_OPERATOR, IN_LINE, Job, Jobs, error_text
from raftcoord.steps.store import Store
from raftcoord.steps.tables import FINISHED, UNDO, UNFINISHED, JobState, RequestId, Value


class Homes:
    """The home databases of a cluster. ``unreachable``: the error of each resource that may be another one."""

    def __init__(self, stores: list[Store], unreachable: dict[str, str]) -> None:
        self._stores = stores
        self.unreachable = unreachable

    def unfinished(self, limit: int, *, only_problems: bool) -> list[JobRow]:
        """The oldest unfinished rows. A problem has failed, waits for a failure, is not taken in time, or may hang."""
        found: list[JobRow] = []
        for store in self._stores:
            now_ms = store.now_ms()
            hangs = f"at_ms < {now_ms - limits.JOB_RUNNING_MS_MAX} AND (state <> '{JobState.RECHECK}' OR owner <> '')"
            problem = f"last_error IS NOT NULL OR due_ms < {now_ms - limits.JOB_UNSERVED_MS} OR ({hangs})"
            with store.reporting():
                _settle(store)
                for jobs in (store.steps, store.tasks):
                    wanted = jobs.table.where(state=(*UNFINISHED, JobState.HELD)) + f" AND ({problem})" * only_problems
                    rows = jobs.select(f"{wanted} ORDER BY at_ms LIMIT {limit}")
                    found += [row_of(store, jobs, job) for job in rows]
        return sorted(found, key=lambda row: row.at_ms)[:limit]

    def retry(self, ids: Collection[str] | None, *, by_name: bool = False) -> int:
        """End the pause of these failed rows, or of all. Returns their number.

        A held row gets one try, but only if ``ids`` names it. ``by_name``: any function with the job's name may run it.
        """
        count = 0
        for store, jobs, job in [self._find(each) for each in ids or ()]:
            with store.reporting():
                where, now_ms = partial(jobs.table.where, id=job.id), store.now_ms()
                is_changed = by_name and job.source is not None and jobs.update(where(), source=None)
                if job.state is JobState.HELD:
                    count += jobs.update(
                        where(state=job.state), state=JobState.UNDOING, owner=BY_OPERATOR, due_ms=now_ms
                    )
                else:
                    count += jobs.update(f"{where()} AND {_paused(jobs)}", due_ms=now_ms) or is_changed
        for store in self._stores if ids is None else ():
            with store.reporting():
                count += sum(jobs.update(_paused(jobs), due_ms=store.now_ms()) for jobs in (store.steps, store.tasks))
        return count

    def find(self, job_id: str) -> JobRow:
        """An unfinished row. Raises LocalProtocolError."""
        return row_of(*self._find(job_id))

    def give_up(self, job_id: str, who: str, why: str) -> JobRow:
        """Finish a row without running it. Raises LocalProtocolError if its transaction can still commit."""
        store, jobs, job = self._find(job_id)
        with store.reporting():
            has_grace = job.due_ms > store.now_ms() and job.owner != IN_LINE
            if job.state is JobState.OPEN and (has_grace or store.claim_for_undo(job.id) != UNDO):
                raise LocalProtocolError(
                    f"step {job.id} does not need an undo yet, because its transaction or a retry can still commit "
                    "it. Nothing was changed"
                )
            note = f"given up by {who}: {why}" + (f" (last error: {job.last_error})" if job.last_error else "")
            pending = jobs.table.where(state=(*UNFINISHED, JobState.HELD))
            jobs.finish([job.id], JobState.GIVEN_UP, pending, last_error=error_text(note))
            return row_of(store, jobs, jobs.get(job.id) or job)

    def _find(self, job_id: str) -> tuple[Store, Jobs, Job]:
        for store in self._stores:
            with store.reporting():
                _settle(store)
                for jobs in (store.steps, store.tasks):
                    if (job := jobs.get(job_id.strip().lower().removesuffix("-undo"))) is None:
                        continue
                    if job.state in FINISHED:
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
            f"keys, steps and tasks are stored in a database, but {config.path} lists no resources. For Client.local "
            "or Django, pass the data directory, such as -c raftcoord-data"
        )
    found, errors = homes_among(config.resources)
    if errors and not found:
        raise next(iter(errors.values()))
    with ExitStack() as stack:
        stores = [stack.enter_context(closing(Store(each, prefix, KEPT_MS))) for each, prefix in found.items()]
        yield Homes(stores, {each.name: str(error) for each, error in errors.items()})


def _paused(jobs: Jobs) -> str:
    return f"{jobs.table.where(state=UNFINISHED, owner='')} AND (failures > 0 OR state = '{JobState.RECHECK}')"


def _settle(store: Store) -> None:
    """Without a worker, committed steps would look as if they had to be undone."""
    while store.settle_claims():
        pass
