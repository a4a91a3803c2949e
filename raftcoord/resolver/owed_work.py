"""Watches the undos, tasks and outbox of one resource, and serves look-ups in them (api/lookups.py).

This has its own thread and connections. A query here can wait for a lock that only the sweep can release.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from typing import Final

from raftcoord import limits
from raftcoord._internal.env import monotonic, wall_ms
from raftcoord._internal.sanitize import RateLimitedLogger, error_for_observers
from raftcoord.api import lookups, operations
from raftcoord.api.overdue import COUNT_MAX, OverdueWork, WorkKind, oldest_of_each_kind
from raftcoord.client.synchronous import Client
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import DriverSession
from raftcoord.outbox import last_errors, messages
from raftcoord.steps import history, setup, tables
from raftcoord.steps.jobs import Job, Jobs
from raftcoord.steps.pool import SessionPool
from raftcoord.steps.store import Store, connect_with_lock_limit

log: Final = logging.getLogger("raftcoord.resolver")

_EVERY_S: Final = limits.REPORT_EVERY_MS / 1000
_ASK_S: Final = 0.5
_RELAY_SILENT_MS: Final = 45_000
"""A running relay renews its last error several times in this period."""


class OwedWork:
    """Any thread may read ``overdue``."""

    def __init__(self, resource: ResourceConfig, client: Client) -> None:
        self.overdue: tuple[OverdueWork, ...] = ()
        self._resource = resource
        self._client = client
        self._pool = SessionPool(
            lambda: connect_with_lock_limit(resource.url(), resource.database()),
            is_file=resource.database().server is None,
        )
        self._store: Store | None = None
        self._found: dict[str, list[OverdueWork]] = {}
        self._failing_since: dict[str, float] = {}
        self._log = RateLimitedLogger(log, monotonic)

    def run(self, stop: threading.Event) -> None:
        """Work until ``stop`` is set."""
        try:
            while not stop.is_set():
                self.check()
                next_at = monotonic() + _EVERY_S
                while not stop.is_set() and monotonic() < next_at and self._serve_look_ups():
                    pass
                stop.wait(max(0.0, next_at - monotonic()))
        finally:
            self.close()

    def close(self) -> None:
        self._pool.close()
        if self._store is not None:
            self._store.close()

    def check(self) -> None:
        """Update ``overdue``."""
        self._read("undos and tasks", lambda: list(self._overdue_jobs()))
        self._read("outbox", lambda: self._pool.run(lambda session: list(_overdue_messages(session))))
        self.overdue = oldest_of_each_kind(work for found in self._found.values() for work in found)

    def _read(self, what: str, read: Callable[[], list[OverdueWork]]) -> None:
        """After an error, the last result stays for a while. Then the error itself is reported."""
        began = monotonic()
        try:
            self._found[what] = read()
            self._failing_since.pop(what, None)
        except Exception as error:
            age_ms = int((monotonic() - self._failing_since.setdefault(what, began)) * 1000)
            if age_ms >= limits.OVERDUE_MS:
                self._found[what] = [OverdueWork(WorkKind.UNKNOWN, what, 0, age_ms, False, self._shown(error))]

    def _shown(self, error: Exception) -> str:
        return error_for_observers(self._resource.scrub(str(error)))

    def _overdue_jobs(self) -> Iterator[OverdueWork]:
        prefix = self._pool.run(lambda session: setup.prefix_of(session, tables.KEYS))
        if self._store is not None and self._store.prefix != prefix:
            self._store.close()
            self._store = None
        if prefix is None:
            return
        store = self._store = self._store or Store(self._resource, prefix, history.KEPT_MS)
        yield from _by_function(WorkKind.UNDOS, store, store.steps)
        yield from _by_function(WorkKind.TASKS, store, store.tasks)

    def _serve_look_ups(self) -> bool:
        """Wait for look-ups and answer them. Returns False if that is not possible now."""
        if self._store is None:
            return False
        name, ask = self._resource.name, self._client.ask_each
        try:
            polled = ask(operations.POLL_LOOK_UPS, name, timeout=lookups.POLL_MS / 1000 + _ASK_S)
            answers = [each for each in polled.values() if isinstance(each, list)]
            for text in {text for texts in answers for text in texts}:
                ask(operations.LOOK_UP_RESULT, name, text, history.look_up(self._store, text), timeout=_ASK_S)
        except Exception as error:
            self._log.warning("%s: cannot look up a key or txid: %s", name, self._shown(error))
            return False
        return bool(answers)


def _by_function(kind: WorkKind, store: Store, jobs: Jobs) -> Iterator[OverdueWork]:
    by_name: dict[str, list[Job]] = {}
    committed: list[Job] = []
    for job in history.overdue(store, jobs, COUNT_MAX):
        (by_name.setdefault(job.name, []) if job.state not in tables.FINISHED else committed).append(job)
    now_ms = store.now_ms()
    if len(committed) >= COUNT_MAX:
        yield OverdueWork(WorkKind.UNKNOWN, kind, len(committed), max(0, now_ms - committed[0].at_ms), False)
    for name, its in by_name.items():
        oldest = min(its, key=lambda job: job.at_ms)
        error = max(its, key=lambda job: job.changed_ms).last_error or ""
        is_served = all(job.due_ms >= now_ms - limits.OVERDUE_MS for job in its if job.state in tables.UNFINISHED)
        yield OverdueWork(
            kind, name, len(its), max(0, now_ms - oldest.at_ms), is_served, error_for_observers(error), oldest.txid
        )


def _overdue_messages(session: DriverSession) -> Iterator[OverdueWork]:
    if setup.prefix_of(session, messages.TABLE) is None:
        return
    now_ms = wall_ms()
    late = [first for first in messages.first_messages(session) if now_ms - first.at_ms >= limits.OVERDUE_MS]
    errors = last_errors.read(session) if late else {}
    found = (OverdueWork(WorkKind.MESSAGES, first.topic, 0, now_ms - first.at_ms, False) for first in late)
    for work in oldest_of_each_kind(found):
        error, at_ms = errors.get(work.name, ("", 0))
        if count := messages.count_up_to(session, work.name, COUNT_MAX):
            yield work._replace(items=count, is_served=now_ms - at_ms < _RELAY_SILENT_MS, last_error=error)
