"""Runs one story: its requests, the network between the services, and the faults."""

import contextvars
import sqlite3
import time
import traceback
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

import django.db
import psycopg
import pymysql
import sqlalchemy.exc

from raftcoord import RaftcoordError, Refused, Unavailable
from raftcoord._internal import failure_points
from raftcoord.api import operations
from raftcoord.client.txn.joined.lateness import LATE_S
from raftcoord.steps.jobs.runner import StepWorker
from raftcoord.steps.keys.request import KeyOptions
from raftcoord.types import State
from tests.judges.services import application, rules
from tests.judges.services.application import Bug, Response, Run, Status, Unsendable, View, Visit
from tests.judges.services.entries import Entry
from tests.judges.services.stories import Call, Fault, Request, Step, Story, Task
from tests.judges.services.world import World
from tests.judges.steps.process import Crash
from tests.judges.steps.stories import find

_PATIENCE_S = 25
"""How long the test waits for something that must happen."""
_AHEAD_S = 0.2
"""Lets another thread get ahead. No rule depends on whether it does."""
_EXPECTED = (
    RaftcoordError,
    Refused,
    Bug,
    Status,
    Crash,
    psycopg.OperationalError,
    pymysql.OperationalError,
    sqlite3.OperationalError,
    django.db.OperationalError,
    sqlalchemy.exc.OperationalError,
)


def _apart(function: Callable[..., Any], *args: Any) -> Any:
    """Call ``function`` in a new thread, which shares no connection or context with its caller."""
    with ThreadPoolExecutor(1) as threads:
        return threads.submit(contextvars.Context().run, function, *args).result()


class Play(failure_points.Hook):
    """One story with its record. ``problems``: the broken rules, each as "rule: details"."""

    def __init__(self, world: World, story: Story) -> None:
        self.world, self.story = world, story
        self.log: list[str] = []
        self.problems: list[str] = []
        self.runs: list[Run] = []
        self.visits: list[Visit] = []
        self.committed: list[Visit] = []
        self.refunds: dict[str, set[str]] = {}
        """For each charge, the keys of its refunds."""
        self.ran: list[tuple[str, set[tuple[str, str]]]] = []
        """The tasks and hooks, each with the rows that were visible to it."""
        self._seen: dict[int, object] = {}
        self._delayed: list[View] = []
        self._cached = Response(200)
        self._threads: list[Future[Any]] = []
        self._began = time.monotonic()

    def note(self, text: str) -> None:
        self.log.append(f"{time.monotonic() - self._began:6.2f} {text}")

    def is_first(self, statement: object) -> bool:
        return self._seen.setdefault(id(statement), token := object()) is token

    def has_run(self, label: str) -> None:
        self.ran.append((label, self.world.rows()))
        self.note(f"{label} runs")

    def check_error(self, error: BaseException | None) -> None:
        if error is not None and not isinstance(error, _EXPECTED):
            self.problems.append(f"an unexpected exception: {''.join(traceback.format_exception(error))}")

    def start(self, function: Callable[..., Any], *args: Any) -> Future[Any]:
        threads = ThreadPoolExecutor(1)
        self._threads.append(thread := threads.submit(contextvars.copy_context().run, function, *args))
        threads.shutdown(wait=False)
        return thread

    def play(self) -> None:
        self.world.reset()
        application.play = self
        with failure_points.install_hook(self):
            for request in self.story.body:
                self.start(self.request, request)
                self._wait_for_threads()
            self._settle()
            while self._delayed and not self.problems:
                self.start(self._deliver)
                self._wait_for_threads()
                self._settle()
        resolve = self.world.operator.resolve  # SHOW reads one node, which may be behind
        self.committed = [
            each for each in self._roots() if resolve(each.txid, timeout=_PATIENCE_S).state is State.COMMITTED
        ]
        self.problems += rules.problems(self)

    def request(self, request: Request) -> None:
        self.runs.append(run := Run(request))
        entry = Entry(self.world, self.story, "order", request.attempts)
        try:
            run.outcome = self.visits[_apart(entry.run, run.attempt, KeyOptions(request.key))]
        except (Exception, Crash) as error:
            self.check_error(error)
            run.outcome = error
        self.note(f"the request ends with {run.outcome!r}")
        for visit in run.attempts:
            visit.end()

    # -- faults -------------------------------------------------------------------------------------------------------

    def send(self, call: Call, root: Visit, headers: dict[str, str]) -> Response:
        """Carry a request to its service, and the response back. See stories.NETWORK."""

        def serve(*before_rollback: Callable[[], object]) -> Response | None:
            view = View(call, root, {} if fault == "no-ticket" else headers, *before_rollback)
            return _apart(view.serve)

        fault, copies = call.network if self.is_first(call) else "", list[Response | None]()
        if fault in ("late", "late-copy"):
            self._delayed.append(View(call, root, headers))
        match fault:
            case "lost-request" | "late":
                response = None
            case "lost-response" | "bad-gateway":
                serve()
                response = Response(502) if fault == "bad-gateway" else None
            case "repeat" | "echo":
                response = (serve(), serve())[fault == "repeat"]
            case "race":
                copy = self.start(serve)
                response = min(serve(), copy.result(), key=lambda each: each.status_code if each else 600)
            case "overtaken":
                copies.append(serve(lambda: copies.append(serve())))
                response = copies[0]
            case "cached":
                response = self._cached
            case "throttled":
                response = Response(429)
            case "hidden-error":
                response = serve()
                response = Response(500) if response and response.status_code >= 400 else response
            case "unsendable":
                raise Unsendable
            case "undecorated":
                response = Response(409)
            case _:
                response = serve()
        if response is None:
            raise TimeoutError
        self._cached = Response(response.status_code, headers=response.headers)
        return response

    async def on_transaction_point(self, point: failure_points.Point, coordinator: Any) -> None:
        for visit in self.visits:
            if visit.coordinator == coordinator:
                visit.reach(f"{point.when} {point.kind}")

    def inject(self, fault: Fault, visit: Visit) -> None:
        match fault.kind:
            case "crash":
                visit.crash()
            case "node":
                self.world.kill_leader()
            case "node-soon":  # perhaps while a request is in flight
                self.start(self.world.kill_leader)
            case "timeout":
                visit.coordinator.time_limits._deadline -= self.story.timeout
            case "resolver":
                self.world.resolvers[fault.database].crash()
            case "pause":
                self.world.resolvers[fault.database].pause()
            case "abort":  # as a resolver does if heartbeats are lost
                self.world.operator.resolve(visit.txid)
            case "deliver":
                wait([self.start(self._deliver)], 5 * _AHEAD_S)
            case "worker":
                wait([self.start(_apart, self._run_jobs)], _AHEAD_S)
            case "rival":  # the web client repeats its request
                wait([self.start(self.request, visit.run.request)], _AHEAD_S)

    def _deliver(self) -> None:
        while self._delayed:
            self.note("a delayed request arrives")
            view = self._delayed.pop(0)
            view.join.arrival._at -= 2 * LATE_S
            view.is_too_late = self._is_decision_visible(view.root)
            _apart(view.serve)

    def _wait_for_threads(self) -> None:
        """A paused resolver resumes after a decision, once the tasks and hooks have had a chance to run too early."""
        earlier = {each for each in self._roots() if each.run.outcome is not None}
        while True:
            is_done = not wait(threads := self._threads.copy(), 0.02).not_done and threads == self._threads
            paused = {name for name, each in self.world.resolvers.items() if each.is_paused}
            if paused and (
                is_done or any(each.tx.is_over for each in self._roots() if each not in earlier) or self._is_blocked()
            ):
                self._during_pause(paused)
                for name in paused:
                    self.note(f"the resolver of {name} resumes")
                    self.world.resolvers[name].resume()
            if is_done:
                break
        while self._threads:
            self.check_error(self._threads.pop().exception())

    def _is_blocked(self) -> bool:
        """A request may be waiting for a branch that an earlier one has left to the paused resolver."""
        return len(self._roots()) > 1

    def _during_pause(self, paused: set[str]) -> None:
        root = self._roots()[-1]
        if self._is_blocked() and not root.tx.is_over:
            return
        self._until(lambda: root.tx.outcome or root.run.outcome or self._is_blocked())
        decision = self._decision(root)
        if decision.get("state") is not State.COMMITTED:
            return
        if paused.isdisjoint(decision["branches"]):
            is_only_fault = len(find(self.story, Fault)) == 1
            if is_only_fault and not self._until(lambda: root.run.outcome):
                self.problems.append(f"the caller waits for a branch that its commit does not name: {paused}")
            return
        if root.coordinator.time_limits.remaining_s() < 0:  # the caller stops waiting, and defers its hooks
            self._until(lambda: root.run.outcome)
        self._until(lambda: all(self.world.resolvers[name].is_paused for name in self.world.prepared()), 3)
        self._run_jobs()
        waiting = [each for hooks in self.world.hooks for each in hooks._waiting.copy().values()]
        for each in waiting:  # ten minutes pass
            each.since, each.ask_at = each.since - 600, 0
        self._until(lambda: all(each.ask_at for each in waiting), 1)
        time.sleep(_AHEAD_S if waiting else 0)
        for each in waiting:
            each.since, each.ask_at = each.since + 600, 0

    # -- the end ------------------------------------------------------------------------------------------------------

    def _roots(self) -> list[Visit]:
        return [each for each in self.visits if each.root is each]

    def _decision(self, root: Visit) -> Any:
        return self.world.operator.ask(operations.SHOW, root.txid, timeout=_PATIENCE_S) or {}

    def _is_decision_visible(self, root: Visit) -> bool:
        """Whether a service's lookup must find the decision. It reads one node, which may be behind or down."""
        is_reliable = self.world.nodes == 1 and not any("node" in each.kind for each in find(self.story, Fault))
        return is_reliable and self._decision(root).get("state", State.UNDECIDED) is not State.UNDECIDED

    def _run_jobs(self) -> list[object]:
        """Run the tasks and undos without their grace periods, and return those that remain."""
        left: list[object] = []
        for service in {
            each.service for each in self.visits for work in each.work if type(work.statement) in (Step, Task)
        }:
            try:
                left += StepWorker(self.world.homes[service]).run_pending()
            except Unavailable as error:  # a transaction holds a lock
                left.append(error)
        return left

    def _settle(self) -> None:
        checks: dict[str, Callable[[], object]] = {
            "a branch stays prepared": self.world.prepared,
            "a decision stays open": lambda: [
                each for each in self._roots() if self._decision(each).get("outstanding")
            ],
            "a hook keeps waiting": lambda: [each._waiting for each in self.world.hooks if not each.wait(0)],
            "a job stays unfinished": self._run_jobs,
        }
        for rule, left in checks.items():
            if not self._until(lambda left=left: not left()):
                self.problems.append(f"{rule}: {left()}")
        self.note("all work has ended")

    def _until(self, condition: Callable[..., object], seconds: float = _PATIENCE_S) -> bool:
        end = time.monotonic() + seconds
        while not (is_met := bool(condition())) and time.monotonic() < end:
            time.sleep(0.02)
        return is_met
