"""Plays stories on two real databases and a test cluster, or on one database without nodes."""

import threading
import time
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any
from unittest import mock

import django
from django.conf import settings
from django.db import connections
from django.test import TestCase
from sqlalchemy import make_url, orm, text

from raftcoord import Unavailable, limits, testing
from raftcoord.admin.jobs import HomeDatabases
from raftcoord.api import operations
from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.django import runtime
from raftcoord.outbox import messages
from raftcoord.steps.home.history import JobRow
from raftcoord.steps.home.store import Store
from raftcoord.steps.jobs.runner import StepWorker
from tests.databases.banks import Bank
from tests.integrations import django_site
from tests.judges.steps import application, rules
from tests.judges.steps.application import PAUSE_S, Attempt, Run
from tests.judges.steps.entries import Entries
from tests.judges.steps.process import Crash, process
from tests.judges.steps.provider import Call, Provider
from tests.judges.steps.services import NAMES, Service
from tests.judges.steps.stories import HOUR, Request, Step, Story, Wait, Worker
from tests.steps.engines import Account
from tests.support.until import until

_BACKENDS = {"postgresql": "postgresql", "mariadb": "mysql", "sqlite": "sqlite3"}
_TIME_COLUMNS = {
    "postgresql": "SELECT table_schema || '.' || table_name, column_name::text FROM information_schema.columns",
    "mariadb": "SELECT table_name, column_name FROM information_schema.columns WHERE table_schema = DATABASE()",
    "sqlite": "SELECT t.name, c.name FROM sqlite_master t, pragma_table_info(t.name) c",
}
_ROUND_S = 310
"""Longer than a timeout with its grace period, and than the longest backoff."""


class World(ExitStack):
    """There can be one in a process, because it configures Django. ``banks``: "default" (the home) and "second"."""

    def __init__(self, banks: dict[str, Bank]) -> None:
        super().__init__()
        self.banks, self.kind = banks, banks["default"].kind
        self.reading = threading.Lock()
        # A worker that interrupts a request waits this long for each of its claims.
        self.enter_context(mock.patch.object(limits, "CLAIM_WAIT_MS", 100))
        # A wait makes the rows older, while the server keeps running.
        self.enter_context(mock.patch.object(Store, "read_start_ms", return_value=0))
        self.cluster = self.enter_context(testing.cluster({name: bank.url for name, bank in banks.items()}))
        self.has_nodes = bool(self.cluster.config.nodes)
        self.entries = self.enter_context(Entries(self.cluster, banks, _set_up_django(banks)))
        self.enter_context(runtime.override_client(self.entries.sync_client))
        self.home = self.entries.sync_client._settings.home
        self.store = self.home.open()
        self.jobs()  # creates SQLite's second file
        self.tables: dict[tuple[Any, str], list[str]] = {}
        for suffix in ("", ".steps") if self.kind == "sqlite" else ("",):
            session = self.enter_context(closing(drivers.connect(banks["default"].url + suffix)))
            for table, column in execute(session, _TIME_COLUMNS[self.kind], reads=True).rows:
                if table.rpartition(".")[2].startswith("rc_") and column.endswith("_ms"):
                    self.tables.setdefault((session, table), []).append(column)
        self.outbox = self.enter_context(closing(drivers.connect(banks["default"].url)))
        messages.ensure_tables(self.outbox)
        self.services = {name: Service() for name in NAMES if self.has_nodes}
        for name, service in self.services.items():
            self.cluster.serve(service, name)
        self.enter_context(process.installed())

    def jobs(self, *, only_problems: bool = False) -> dict[str, JobRow]:
        return {
            job.id: job for job in HomeDatabases([self.store], {}).list_unfinished(1000, only_problems=only_problems)
        }

    def age_rows(self, seconds: int) -> None:
        for (session, table), columns in self.tables.items():
            changes = [f"{name} = CASE WHEN {name} > 0 THEN {name} - {seconds}000 ELSE {name} END" for name in columns]
            execute(session, f"UPDATE {table} SET {', '.join(changes)}")

    def resolve(self) -> None:
        """Wait until the resolver has finished the prepared branches."""
        for bank in self.banks.values():
            for txid in bank.prepared():
                self.entries.sync_client.resolve(txid)
                until(lambda bank=bank, txid=txid: txid not in bank.prepared(), "the branch is resolved")
        for name, service in self.services.items():
            for txid in service.prepared():
                self.entries.sync_client.ask(operations.FINISH, txid, [name], timeout=30)

    def labels(self) -> list[str]:
        """Those of the committed calls and messages."""
        confirmed = [label for each in self.services.values() for label in each.confirmed]
        return confirmed + [each.key for each in messages.read_unsent_messages(self.outbox)]

    def reset(self) -> None:
        process.restart()
        self.resolve()
        self.store.delete_all()
        execute(self.outbox, f"DELETE FROM {messages.find_outbox_table(self.outbox)}")
        for service in self.services.values():
            service.confirmed.clear()
        for bank in self.banks.values():
            bank.sql("DELETE FROM accounts")


class Play:
    """One story with its record. ``problems``: the broken rules, each as "rule: details"."""

    def __init__(self, world: World, story: Story) -> None:
        self.world, self.story = world, story
        self.in_testcase = "testcase" in story.entry
        self.log: list[str] = []
        self.note = self.log.append
        self.problems: list[str] = []
        self.provider = Provider(self.note)
        self.steps: dict[Call, Step] = {}
        self.runs: list[Run] = []
        self.attempts: list[Attempt] = []
        self.has_crashed = False
        self.undone_inside: set[int] = set()
        """A TestCase has one connection, so a rollback also removes the rows of undos that ran before a new call."""
        self._threads: list[Future[None]] = []

    def play(self) -> None:
        self.world.reset()
        application.play = self
        if self.in_testcase:
            return self._play_in_testcase()
        for event in self.story.body:
            match event:
                case Request():
                    self._request(event)
                case Worker():
                    self._worker(event)
                case Wait(seconds):
                    self._wait(seconds)
        self.note("the story has ended")
        ended_at = self.provider.now
        for seconds in (_ROUND_S, 3 * HOUR, 25 * HOUR):  # past the grace periods, the lag, and the keys' lifetime
            jobs = self._settle(seconds)
            listed = jobs and self.world.jobs(only_problems=True)
            self.problems += rules.Audit(self, jobs, set(listed), ended_at).problems()
            if self.problems or not jobs:
                self.log += [f"job {job.name} {job.id[26:]}: {job.state}, {job.last_error}" for job in jobs.values()]
                break

    def _play_in_testcase(self) -> None:
        def test(case: TestCase) -> None:
            for request in self.story.body:
                with case.captureOnCommitCallbacks(execute=True):
                    self._call(self._new_run(request))
                self._wait_for_threads()
            self.problems += rules.Audit(self, {}, set(), 0).problems()

        case = type("StoryTest", (TestCase,), {"databases": "__all__", "test": test})("test")
        result = unittest.TestSuite([case]).run(unittest.TestResult())
        self.problems += [f"the TestCase fails: {error}" for _, error in result.errors + result.failures]

    def _new_run(self, request: Request) -> Run:
        self.runs.append(run := Run(request, request.key or f"guest {len(self.runs)}"))
        return run

    def _call(self, run: Run) -> None:
        self.note(f"request {self.runs.index(run)} begins")
        self.world.entries.call(self.story.entry, run)
        run.effects_at_end = len(self.provider.effects)
        self.note(f"request {self.runs.index(run)} ends with {run.outcome!r}")

    def _request(self, request: Request) -> None:
        self.world.resolve()
        run = self._new_run(request)
        if self.has_crashed and any(job.state in ("undoing", "held", "recheck") for job in self.world.jobs().values()):
            run.meets_undo = True
            self._wait(limits.JOB_LEASE_MS // 1000 - 1)  # a retry waits for the rest of the lease in real time
        if request.decision:
            self.world.cluster.fail_next(request.decision)
        _in_thread(self._call, run).result()
        self._wait_for_threads()
        self.world.cluster.heal()

    def _wait_for_threads(self) -> None:
        while process.running or self._threads:
            until(lambda: not process.running, "the calls have ended")
            while self._threads:
                self._threads.pop().result()
            time.sleep(PAUSE_S)
        process.restart()

    def interrupt(self, kind: str, attempt: Attempt) -> None:
        self.note(f"  interruption: {kind}")
        match kind:
            case "crash":
                self._crash()
            case "worker":
                self._threads.append(worker := _in_thread(self._run_pending))
                wait([worker], 0.3)  # it may be waiting for a lock of the request
            case "cancel":
                attempt.run.cancel()
            case "deadline":
                time.sleep(attempt.run.timeout)
                attempt.is_late = True
            case "duplicate":
                duplicate = self._new_run(attempt.run.request)
                duplicate.is_duplicate = True
                self._threads.append(_in_thread(self._call, duplicate))
        time.sleep(PAUSE_S)

    def _crash(self) -> None:
        self.has_crashed = process.is_dead = True

    def _run_pending(self) -> None:
        with suppress(Crash, Unavailable):  # Unavailable: a transaction holds a lock
            StepWorker(self.world.home).run_pending()

    def _worker(self, event: Worker) -> None:
        self.note(f"{event} at {self.provider.now} s")
        if event.is_eager:
            if event.crash_at is not None:
                process.plan(event.crash_at, self._crash)
            _in_thread(self._run_pending).result()
        else:
            workers = [StepWorker(self.world.home, _closing_connections, threads) for threads in (1, 2, 2)]
            for worker in workers:
                worker.start()
            for closed in [_in_thread(worker.close, 60) for worker in workers]:
                closed.result()
        self._wait_for_threads()

    def _wait(self, seconds: int) -> None:
        self.world.resolve()
        self.provider.wait(seconds)
        self.world.age_rows(seconds)
        self.world.store.delete_expired()

    def _settle(self, seconds: int) -> dict[str, JobRow]:
        """Wait, and run a worker every few minutes until two rounds change nothing. Returns the unfinished jobs."""
        self.world.resolve()
        states: list[object] = []
        while jobs := self.world.jobs():
            faults = [len(key.faults) for key in self.provider.keys.values()]
            progress = {job.id: (job.state, min(job.failures, 2)) for job in jobs.values()}
            states.append((progress, faults, len(self.provider.effects)))
            if states.count(states[-1]) > 2:
                return jobs
            self._wait(_ROUND_S if states[1:] else seconds)
            self._worker(Worker())
        self.provider.wait(seconds)
        return jobs

    def rows(self) -> set[str]:
        """The committed rows of both databases."""
        banks = self.world.banks
        if self.in_testcase:
            return {row.name for name in banks for row in self.world.entries.model.objects.using(name)}
        with self.world.reading:
            return {name for bank in banks.values() for (name,) in bank.sql("SELECT name FROM accounts")}

    def record(self, row: str) -> None:
        """Write a row through the ORM, for an undo."""
        impatient = "PRAGMA busy_timeout = 300" if self.world.kind == "sqlite" else "SELECT 1"  # see undo_can_fail
        if "django" in self.story.entry:
            connections["default"].cursor().execute(impatient)
            self.world.entries.model.objects.get_or_create(name=row, amount=0)
        else:
            with orm.Session(self.world.entries.engines["default"]) as session, session.begin():
                session.execute(text(impatient))
                session.merge(Account(name=row))


@contextmanager
def _closing_connections() -> Iterator[None]:
    try:
        yield
    finally:
        connections.close_all()


def _in_thread(function: Callable[..., None], *args: Any) -> Future[None]:
    threads = ThreadPoolExecutor(1)
    try:
        return threads.submit(_closing_connections()(function), *args)
    finally:
        threads.shutdown(wait=False)


def _set_up_django(banks: dict[str, Bank]) -> Any:
    def entry(bank: Bank) -> dict[str, Any]:
        url = make_url(bank.url)
        place = {"NAME": url.database, "USER": url.username, "HOST": url.host, "PORT": url.port}
        return {"ENGINE": f"django.db.backends.{_BACKENDS[bank.kind]}", **place}

    databases = {name: entry(bank) for name, bank in banks.items()}
    settings.configure(DATABASES=databases, INSTALLED_APPS=["raftcoord.django"], ALLOWED_HOSTS=["*"], USE_TZ=True)
    django_site.choose_drivers()
    django.setup()
    return django_site.model()
