"""The caller and the services: an interpreter for statements, which records what the application has observed."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, cast
from unittest import mock

import raftcoord
from raftcoord.api.messages.tickets import TICKET_HEADER
from raftcoord.client.transport.runtime import run_now
from raftcoord.client.txn.commit import wait_for_databases
from raftcoord.client.txn.joined.join import Join
from raftcoord.integrations.http import Failure
from raftcoord.integrations.shared import idempotency
from raftcoord.integrations.shared.exchange import Exchange, ResponseRules
from raftcoord.steps.keys import request
from tests.judges.services import stories
from tests.judges.services.entries import Entry, Operations
from tests.judges.services.stories import DATABASES, Call, Fault, Hook, Request, Step, Task, Write
from tests.judges.steps.process import Crash
from tests.judges.steps.stories import Savepoint, Try

if TYPE_CHECKING:
    from tests.judges.services.play import Play

play = cast("Play", None)
"""The story that is being played."""


class Bug(Exception):
    pass


class Unsendable(Bug, TypeError):
    pass


class Refusal(raftcoord.Refused):
    pass


class Status(Exception):
    """Makes the view return 409."""


class Conflict(raftcoord.Unavailable):
    pass


@raftcoord.step
def charge(key: str, amount: int) -> str:
    play.refunds.setdefault(key, set())
    return key


@charge.undo
def refund(key: str, charged: str) -> None:
    play.refunds[charged].add(key)


@raftcoord.task
def mail(key: str, label: str) -> None:
    play.has_run(label)


@dataclass
class Response:
    """``content``: the number of the visit that has created it. ``visit``: the one that this request has run."""

    status_code: int
    content: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)
    visit: Visit | None = None


@dataclass(eq=False)
class Work:
    """A statement that has begun. ``value``: once it has returned, its row, charge, label or Response."""

    statement: Any
    value: Any = None
    is_rolled_back: bool = False
    response: Response | None = None
    error: Exception | None = None


@dataclass(eq=False)
class Run:
    """One request to the outermost caller. ``outcome``: the visit whose result it has returned, or its exception."""

    request: Request
    attempts: list[Visit] = field(default_factory=list)
    outcome: Visit | BaseException | None = None

    def attempt(self, operations: Operations) -> int:
        self.attempts.append(visit := Visit(self, operations, "order", self.request.key))
        visit.perform(self.request.body)
        if not any(each.response for each in visit.work):
            assert visit.tx.txid  # so that the ledger has the outcome
        return visit.number


class Visit:
    """One attempt of the caller, or one request to a service. ``root``: the caller's attempt."""

    def __init__(
        self, run: Run, operations: Operations, service: str, key: str | None, root: Visit | None = None
    ) -> None:
        self.run, self.service, self.key, self.root = run, service, key, root or self
        self.operations, self.tx, self.coordinator = operations, operations.tx, operations.tx._coordinator
        self.txid = self.root.coordinator.internal_txid
        self.work: list[Work] = []
        self.planned: list[Fault] = []
        self.error: Exception | None = None
        self.has_returned = False
        self.is_too_late = False
        """Whether the request has waited in a queue until after the decision."""
        self.follows: list[Visit] = []
        """The visits of the same branch that had prepared when this view began."""
        self._parallel: list[tuple[Call, threading.Event, Future[None]]] = []
        play.visits.append(self)
        self.number = play.visits.index(self)
        self.note(f"begins in {self.txid}")

    def __repr__(self) -> str:
        return f"{self.service} {self.number}"

    def note(self, text: str) -> None:
        play.note(f"  {self}: {text}")

    def kept(self, kind: Any) -> list[Any]:
        """The values of the statements that have returned, and were not rolled back to a savepoint."""
        found = (each for each in self.work if isinstance(each.statement, kind) and not each.is_rolled_back)
        return [each.value for each in found if each.value is not None]

    def perform(self, body: list[Any]) -> None:
        same = (each for each in play.visits if (each.root, each.service) == (self.root, self.service))
        self.follows = [each for each in same if each.coordinator.has_committed]
        try:
            self._block([*body, stories.Await()])
        except Exception as error:
            self.error = error
            self.note(f"raises {error!r}")
            raise
        self.has_returned = True

    def _block(self, body: list[Any]) -> None:
        for statement in body:
            self._execute(statement)

    def _execute(self, statement: Any) -> None:
        match statement:
            case Write() | Step() | Task() | Hook() | Call():
                self.work.append(work := Work(statement))
                self._do(work, f"{type(statement).__name__} {self.number}.{len(self.work)}")
            case stories.Violate() if play.world.kind == "postgresql":
                self.operations.execute(self.service, f"INSERT INTO deferred VALUES ({self.number}), ({self.number})")
            case stories.Raise(error):
                raise {"refusal": Refusal, "status": Status, "bug": Bug, "conflict": Conflict}[error](error)
            case stories.Await():
                for each in [each for each in self._parallel if each[0].thread == "parallel"]:
                    self._parallel.remove(each)
                    each[1].set()
                    each[2].result()
            case Fault() if play.is_first(statement):
                self.planned.append(statement)
                self.reach("now")
            case Request():
                play.request(statement)
            case stories.First(body) | stories.Later(body):
                self._block(body if play.is_first(statement) == isinstance(statement, stories.First) else [])
            case Try(body):
                with suppress(Exception):
                    self._block(body)
            case Savepoint(body):
                self._savepoint(body)

    def _savepoint(self, body: list[Any]) -> None:
        position = len(self.work)
        try:
            with self.operations.savepoint():
                self._block(body)
        except Exception:
            for work in self.work[position:]:
                work.is_rolled_back = True
            raise

    def _do(self, work: Work, label: str) -> None:
        match work.statement:
            case Write(is_last):
                name = DATABASES[self.service][-is_last]
                self.operations.execute(name, f"INSERT INTO accounts VALUES ('{label}', 0)")
                work.value = name, label
            case Step(amount):
                work.value = self.operations.api.step(charge, amount)
                self.note(f"charges {work.value}")
            case Task():
                self.operations.api.after_commit(mail, label)
                work.value = label
            case Hook():
                if self.operations.on_commit:
                    self.operations.on_commit(partial(play.has_run, label))
                work.value = label
            case Call(thread=""):
                self._call(work, Future(), None)
            case Call():
                sent, may_arrive = Future[None](), threading.Event()
                thread = play.start(self._call, work, sent, may_arrive)
                self._parallel.append((work.statement, may_arrive, thread))
                wait([sent, thread], return_when="FIRST_COMPLETED")

    def _call(self, work: Work, sent: Future[None], may_arrive: threading.Event | None) -> None:
        def send(headers: dict[str, str]) -> Response:
            sent.set_result(None)
            response = play.send(work.statement, self.root, headers)
            if may_arrive is not None:
                may_arrive.wait()
            work.response = None if self.tx.is_over else response
            return response

        try:
            work.value = self.operations.api.http(work.statement.service, send)
        except Exception as error:
            work.error = error
            raise
        finally:
            self.note(f"the call of {work.statement.service} ends with {work.error or work.value.visit!r}")

    def reach(self, point: str) -> None:
        for fault in [each for each in self.planned if each.at == point]:
            self.planned.remove(fault)
            self.note(repr(fault))
            play.inject(fault, self)

    def crash(self) -> None:
        """Close the connections, and keep the clean-up from reaching a node."""
        coordinator, self.planned = self.coordinator, []
        vars(self.tx._protocol).update(_record_abort=mock.AsyncMock(), _release_later=mock.Mock())
        for branch in coordinator.enlistments.branches:
            if not branch.ended:
                run_now(branch.close(coordinator.io))
        raise Crash

    def end(self) -> None:
        """After the transaction: let the remaining responses arrive, and treat the hooks as Django does."""
        for _, may_arrive, _ in self._parallel:
            may_arrive.set()
        for label in self.kept(Hook) if self.coordinator.has_committed and not self.operations.on_commit else ():
            if self.coordinator.service_calls.awaited_branch is None:
                run_now(wait_for_databases(self.coordinator))
                play.has_run(label)
            else:
                self.coordinator.service_calls.defer(partial(_hook, label))


def _hook(label: str, is_committed: bool | None) -> None:
    if is_committed:
        play.has_run(label)


class View(Exchange):
    """The smallest web framework. ``before_rollback``: called when the request is about to roll back."""

    join: Join

    def __init__(
        self, call: Call, root: Visit, headers: dict[str, str], before_rollback: Callable[[], object] = lambda: None
    ) -> None:
        super().__init__(call, ResponseRules(join=True), join=Join(headers.get(TICKET_HEADER)))
        self.call, self.root, self.before_rollback = call, root, before_rollback
        self.visit: Visit | None = None
        self.is_too_late = False

    def serve(self) -> Response | None:
        """Return None if the service has crashed."""
        try:
            response: Response = self.respond()
        except Crash:
            return None
        except Exception as error:
            play.check_error(error)
            response = Response(500, repr(error).encode())
        finally:
            if self.visit is not None:
                self.visit.end()
        response.headers, response.visit = self.join.headers(response.status_code), self.visit
        play.note(f"  {self.call.service} responds with {response}")
        if self.join._is_key_unknown:
            play.problems.append(f"a ticket's key is unknown: {self.call.service}")
        return response

    def build_key_options(self) -> request.KeyOptions:
        if self.call.key is None:
            return request.KeyOptions()
        return idempotency.build_key_options(self.call.key, idempotency.Caller(""), "POST", "/", [], None)

    def run(self, work: Callable[[], Any], options: request.KeyOptions) -> Any:
        service = self.call.service

        def attempt(operations: Operations) -> Any:
            async def roll_back_all() -> None:
                self.before_rollback()
                await original()

            self.visit = Visit(self.root.run, operations, service, self.call.key, self.root)
            self.visit.is_too_late = self.is_too_late
            original = self.visit.coordinator.enlistments.roll_back_all
            vars(self.visit.coordinator.enlistments)["roll_back_all"] = roll_back_all
            return work()

        return Entry(play.world, play.story, service, join=self.join).run(attempt, options)

    def call_view(self) -> Response:
        assert self.visit is not None
        try:
            self.visit.perform(self.call.body)
        except Status:
            return Response(409)
        return Response(self.call.status, str(self.visit.number).encode())

    def split_response(self, response: Response) -> tuple[int, list[tuple[str, str]], bytes]:
        return response.status_code, [], response.content

    def build_replay(self, status: int, headers: list[tuple[str, str]], body: bytes) -> Response:
        return Response(status, body)

    def json_response(self, failure: Failure) -> Response:
        return Response(failure.status, repr(failure.error).encode())
