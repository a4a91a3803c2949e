"""The worker: runs tasks, undoes the steps of dead programs, and deletes old rows.

One thread polls the home database, and others call the functions. Any number of workers can serve one home, because
each leases a row before it calls its function. A worker only takes rows whose functions it has.
"""

from __future__ import annotations

import atexit
import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

from raftcoord import limits
from raftcoord._internal import user_code
from raftcoord._internal.env import monotonic
from raftcoord._internal.sanitize import RateLimitedLogger
from raftcoord.databases.steps import SqlError
from raftcoord.errors import RaftcoordError, Refused
from raftcoord.steps import context
from raftcoord.steps.functions import STEPS, TASKS
from raftcoord.steps.home import Home
from raftcoord.steps.jobs import Function, Job, Jobs, error_text
from raftcoord.steps.pending import unrunnable
from raftcoord.steps.siblings import Siblings
from raftcoord.steps.store import Store
from raftcoord.steps.tables import UNFINISHED, JobState, RequestId, is_locked
from raftcoord.steps.undo import Undoer

log: Final = logging.getLogger("raftcoord.steps")

_POLL_S: Final = 0.4
_GATHER_S: Final = 0.2
"""The shortest pause between two rounds, so that the tasks of several commits share their statements (s)."""
_HURRY_S: Final = 0.01
"""The same while work is waiting (s)."""
_RENEW_S: Final = limits.JOB_LEASE_MS / 3000
_CLEAN_S: Final = 10.0
"""How often old rows are deleted, and missing functions reported (s)."""
_ALWAYS_MS: Final = 1 << 62
_REGISTRIES: Final[dict[str, Any]] = {"step": STEPS, "task": TASKS}


class StepWorker:
    """The worker for ``home``. ``around``: surrounds each undo and task, in the thread that runs it."""

    def __init__(
        self,
        home: Home,
        around: Callable[[], AbstractContextManager[None]] = nullcontext,
        threads: int = limits.WORKER_THREADS_DEFAULT,
    ) -> None:
        home.check_resources()
        self._home = home
        self._around = around
        self._threads = threads
        self._siblings = Siblings(home.resources)
        self._pid = 0
        self._starting = threading.Lock()
        self._log = RateLimitedLogger(log, monotonic)
        self._reset()

    def _reset(self) -> None:
        self._queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._woken = threading.Event()
        self._stopping = threading.Event()
        self._stop_at = 0.0
        self._poller: threading.Thread | None = None
        self._tasks: dict[str, Job] = {}
        """The leased tasks, until their end is recorded."""
        self._undos: dict[str, Job] = {}
        """The leased steps."""
        self._requests: set[RequestId] = set()
        """The requests that wait for a thread. One whose undo is running can get another thread for its other steps."""
        self._undoing: list[RequestId] = []
        self._foreign: dict[str, set[Function]] = {"step": set(), "task": set()}
        """The functions of due rows that have the name of one of ours, but another source."""
        self._has_checked = False
        self._done: deque[str] = deque()
        """The tasks that have returned, to be recorded."""
        self._is_behind = False
        """More tasks were due than the threads could take."""
        self._renew_at = self._clean_at = self._settle_at = 0.0

    def start(self) -> None:
        """Start the threads, unless this process has done so. At exit, the process waits as in ``close``."""
        with self._starting:
            if self._pid == os.getpid():
                return
            self._pid = os.getpid()
            self._reset()
            for _ in range(self._threads):
                threading.Thread(target=self._serve, args=(self._queue,), name="raftcoord job", daemon=True).start()
            self._poller = threading.Thread(target=self._poll, name="raftcoord worker", daemon=True)
            self._poller.start()
            atexit.register(self.close)

    def wake(self) -> None:
        """Look for new work now."""
        self._woken.set()

    def close(self, seconds: float = limits.WORKER_STOP_MS / 1000) -> None:
        """Finish the work that is due, for at most ``seconds``, and end the threads. The rest stays in the database."""
        if self._pid != os.getpid() or self._poller is None:
            return
        atexit.unregister(self.close)
        poller, self._poller = self._poller, None
        self._stop_at = monotonic() + seconds
        self._stopping.set()
        self._woken.set()
        poller.join(seconds)
        for _ in range(self._threads):
            self._queue.put(None)
        self._siblings.close()

    def run_pending(self) -> list[Job]:
        """For tests: run all undos and tasks once in this thread, without their pauses and grace periods.

        Returns those that remain unfinished. Raises ConfigError or Unavailable.
        """
        store, tried = self._home.open(), set[str]()
        with store.reporting(), closing(self._siblings):
            while store.settle_claims():
                pass
            while jobs := [job for job in self._unfinished(store) if job.id not in tried]:
                tried.update(job.id for job in jobs)
                for request in dict.fromkeys(job.request for job in jobs if job.state is not JobState.WAITING):
                    Undoer(store).undo_due(request, _ALWAYS_MS)
                for job in jobs:
                    is_idle = job.state is JobState.WAITING and not job.is_leased(store.now_ms())
                    if not is_idle or TASKS.find(job.name, job.source) is None:
                        continue
                    for leased in store.tasks.lease([job]):
                        self._run_task(store, leased)
                    self._record_done(store)
            return [job for job in self._unfinished(store) if job.state is not JobState.RECHECK or job.failures]

    def _unfinished(self, store: Store) -> list[Job]:
        states = (*UNFINISHED, JobState.HELD)
        return [job for jobs in (store.steps, store.tasks) for job in jobs.select(jobs.table.where(state=states))]

    def _poll(self) -> None:
        while True:
            self._woken.clear()
            is_stopping = self._stopping.is_set()
            has_more = self._try_round()
            is_busy = has_more or self._tasks or self._undoing
            if is_stopping and (not is_busy or monotonic() >= self._stop_at):
                return
            threading.Event().wait(_HURRY_S)
            if not has_more and not self._is_behind:
                self._stopping.wait(_GATHER_S)
            if not has_more and not is_stopping:
                self._woken.wait(_POLL_S)

    def _try_round(self) -> bool:
        try:
            return self._round(self._home.open())
        except RaftcoordError as error:
            store = self._home.opened
            if store is not None and isinstance(error, SqlError) and is_locked(store.database, error):
                return True  # common in SQLite, which has one writer
            self._log.warning("the worker waits for its database: %s", str(error))
        except Exception:
            log.exception("the worker failed, and continues")
        return False

    def _round(self, store: Store) -> bool:
        """Hand out the work that is due. Returns whether more may be due at once."""
        if not self._has_checked and (STEPS or TASKS):  # a program may define its functions after its client
            for message in unrunnable(store):
                log.warning("%s", message)
            self._has_checked = True
        if store.missing_columns and context.has_required_hook():  # another process may have migrated the tables
            store.refresh()
        self._record_done(store)
        now, has_more = monotonic(), False
        if now >= self._renew_at:
            for table, leased in ((store.tasks, self._tasks), (store.steps, self._undos)):
                if jobs := list(leased.copy().values()):
                    table.renew(jobs)
            self._renew_at = now + _RENEW_S
        if (room := 2 * self._threads - len(self._tasks)) > 0:
            due = [job for job in self._due(store.tasks, "task", room) if job.id not in self._tasks]
            self._is_behind = len(due) == room
            for job in store.tasks.lease(due):
                self._tasks[job.id] = job
                self._queue.put(partial(self._run_task, store, job))
        if now >= self._settle_at or self._stopping.is_set():
            has_more = store.settle_claims()
            self._settle_at = now if has_more else now + _POLL_S
            for job in self._due(store.steps, "step", limits.JOB_PAGE_ROWS):
                if job.request not in self._requests and len(self._requests) < limits.JOB_PAGE_ROWS:
                    self._requests.add(job.request)
                    self._undoing.append(job.request)
                    self._queue.put(partial(self._undo, store, job.request))
        if now >= self._clean_at and not self._stopping.is_set():
            self._home.upgrade()
            self._report_unserved(store.steps, "step", store.now_ms())
            self._report_unserved(store.tasks, "task", store.now_ms())
            has_more |= (has_old := store.delete_expired())
            self._clean_at = now if has_old else now + _CLEAN_S
        return has_more

    def _record_done(self, store: Store) -> None:
        if ids := [self._done[at] for at in range(len(self._done))]:
            store.tasks.finish(ids, JobState.DONE)
            for _ in ids:
                self._tasks.pop(self._done.popleft(), None)

    def _due(self, jobs: Jobs, kind: str, limit: int) -> list[Job]:
        """The due rows that this process can run."""
        registry, foreign = _REGISTRIES[kind], self._foreign[kind]
        foreign -= {each for each in foreign if registry.find(*each)}
        due = jobs.due(registry.stored_names(), foreign, limit)
        if all(registry.find(job.name, job.source) for job in due):
            return due
        stored = jobs.functions(jobs.table.where(state=UNFINISHED, name=registry.stored_names()))
        foreign = self._foreign[kind] = {each for each in stored if not registry.find(*each)}
        return [job for job in jobs.due(registry.stored_names(), foreign, limit) if registry.find(job.name, job.source)]

    def _report_unserved(self, jobs: Jobs, kind: str, now_ms: int) -> None:
        """Report the rows that this worker cannot run, and that no other worker has taken for a while."""
        overdue = f"{jobs.table.where(state=UNFINISHED)} AND due_ms <= {now_ms - limits.JOB_UNSERVED_MS}"
        for function in jobs.functions(overdue):
            if _REGISTRIES[kind].find(*function) is None:
                reason = _REGISTRIES[kind].why_not(*function, None, None)
                is_new = f"(last_error IS NULL OR NOT {jobs.table.where(last_error=error_text(reason))})"
                page = f"{overdue} AND {jobs.of_function(*function)} AND {is_new} LIMIT {limits.JOB_PAGE_ROWS}"
                if ids := [job.id for job in jobs.select(page, has_values=False)]:
                    jobs.update(jobs.table.where(id=ids, state=UNFINISHED), last_error=error_text(reason))
                    self._log.warning("the %s %s is stored and kept, but %s", kind, function[0], reason)

    def _serve(self, queue: SimpleQueue[Callable[[], None] | None]) -> None:
        while (work := queue.get()) is not None:
            try:
                with self._around():
                    work()
            except RaftcoordError as error:  # the row is due again when its lease ends
                self._log.warning("the worker could not record the end of a job: %s", str(error))
            except BaseException:  # such as SystemExit from an undo
                log.exception("a job failed, and is repeated")

    def _undo(self, store: Store, request: RequestId) -> None:
        try:
            Undoer(store, leasing=self._leasing).undo_due(request, store.now_ms())
        finally:
            self._requests.discard(request)
            self._undoing.remove(request)

    @contextmanager
    def _leasing(self, job: Job) -> Iterator[None]:
        self._undos[job.id] = job
        self._requests.discard(job.request)
        try:
            yield
        finally:
            self._undos.pop(job.id, None)

    def _run_task(self, store: Store, job: Job) -> None:
        try:
            if reason := self._siblings.why_not_yet(job):
                self._postpone(store, job, reason)
                return
            if (task := TASKS.find(job.name, job.source)) is None:
                raise RaftcoordError(TASKS.why_not(job.name, job.source, None, None))
            assert job.arguments is not None
            args, kwargs = task._load_arguments(job.arguments)
            with context.restoring(job.context):
                user_code.call(task.function, job.id, *args, **kwargs)
        except BaseException as error:
            self._tasks.pop(job.id, None)
            if isinstance(error, KeyboardInterrupt):
                raise
            if isinstance(error, Refused):
                log.warning("the task %s (%s) is not repeated: %s", job.name, job.id, error_text(error))
                store.tasks.finish([job.id], JobState.REFUSED, last_error=error_text(error))
            else:
                self._log.warning("the task %s (%s) failed, and is repeated: %s", job.name, job.id, error_text(error))
                store.tasks.fail(job, error_text(error))
        else:
            self._done.append(job.id)
        finally:
            self._woken.set()

    def _postpone(self, store: Store, job: Job, reason: str) -> None:
        """End the lease of a task whose transaction is incomplete. It is listed if that lasts."""
        self._tasks.pop(job.id, None)
        now_ms = store.now_ms()
        due_ms = now_ms + min(max((now_ms - job.at_ms) // 4, round(_GATHER_S * 1000)), limits.JOB_LEASE_MS)
        listed = error_text(reason) if now_ms - job.at_ms >= limits.OVERDUE_MS else job.last_error
        store.tasks.update(store.tasks.unchanged(job), owner="", due_ms=due_ms, last_error=listed)
