"""The application: its steps, undos and tasks, and an interpreter that records the results of each attempt."""

import asyncio
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import raftcoord
from raftcoord._internal import enclosures
from tests.databases.connections import maybe_await
from tests.judges.steps import services, stories
from tests.judges.steps.process import process
from tests.judges.steps.provider import Call, ProviderError
from tests.judges.steps.stories import HOUR, Interrupt, Publish, Request, Reserve, Step, Task, Write, find

if TYPE_CHECKING:
    from tests.judges.steps.world import Play

PAUSE_S = 0.02
"""Lets another thread get ahead. No rule depends on whether it does."""

play = cast("Play", None)
"""The story that is being played."""

_calling: ContextVar[tuple[Attempt, Call] | None] = ContextVar("calling", default=None)


class Bug(Exception):
    pass


class Refusal(raftcoord.Refused):
    pass


class Conflict(raftcoord.Unavailable):
    pass


class CardError(Exception):
    """A refusal in the provider's own library."""


OWN_ERRORS = (Bug, Refusal, Conflict, CardError, ProviderError, raftcoord.Declined)


def lifetime(account: str) -> int:
    return (6 if "async" in account else 24) * HOUR


def can_start_transaction() -> bool:
    try:
        enclosures.refuse_if_nested("a transaction")
    except raftcoord.LocalProtocolError:
        return False
    return True


def send(key: str, call: Call, faults: tuple[str, ...]) -> int:
    if not can_start_transaction():
        play.problems.append(f"a step, undo or task cannot start a transaction: {call}")
    with process.working():
        try:
            return play.provider.send(key, call, faults, lifetime(call.account))
        except ProviderError as error:
            if error.args == ("declined",) or (error.args, call.kind) == (("429",), "step"):
                raise (CardError if call[:2] == ("step", "async_charge") else Refusal)(*error.args) from None
            raise
        finally:
            process.point("call")


def define_step(account: str) -> Any:
    def begin(key: str, *arguments: Any) -> Callable[[], int]:
        call, caller = Call("step", account, arguments), _calling.get()
        if caller and caller[1] == call and caller[0].is_over and not process.is_dead:
            play.problems.append(f"a step is called after the end of its transaction: {call}")
        return partial(send, key, call, play.steps.get(call, Step()).call)

    def step(key: str, customer: str, amount: int, after: int | None) -> int:
        return begin(key, customer, amount, after)()

    def undo(key: str, effect: int) -> None:
        send(key, Call("undo", account, (effect,)), play.steps.get(play.provider.effects[effect].call, Step()).undo)
        if account == "recorded":
            play.record(f"refund {effect}")
            if play.in_testcase and _calling.get():
                play.undone_inside.add(effect)

    def lookup(key: str, customer: str, amount: int, after: int | None) -> int | None:
        with process.working():
            return play.provider.search(key, play.steps[Call("step", account, (customer, amount, after))].lag)

    async def async_step(key: str, customer: str, amount: int, after: int | None) -> int:
        return await asyncio.to_thread(begin(key, customer, amount, after))

    async def async_undo(key: str, effect: int) -> None:
        await asyncio.to_thread(undo, key, effect)

    made = raftcoord.step(
        name=account, key_lifetime=lifetime(account), refused=(CardError,), strict_order=account == "strict"
    )(async_step if "async" in account else step)
    made.undo(async_undo if "async" in account else undo)
    if "searchable" in account:
        made.lookup(lookup)
    return made


def define_task(account: str) -> Any:
    def task(key: str, attempt: int, number: int) -> None:
        owner = play.attempts[attempt]
        if not play.in_testcase and (missing := {each.value for each in owner.kept(Write)} - play.rows()):
            play.problems.append(f"a task runs before its rows are committed: {missing}")
        send(key, Call("task", account, (attempt, number)), owner.work[number].statement.call)

    async def async_task(key: str, attempt: int, number: int) -> None:
        await asyncio.to_thread(task, key, attempt, number)

    return raftcoord.task(name=account)(async_task if "async" in account else task)


STEPS = {account: define_step(account) for account in stories.FUNCTIONS}
TASKS = {account: define_task(account) for account in ("mail", "async_mail", "eu", "us")}


class Operations(NamedTuple):
    """The transaction of an entry point. The results are awaited if they are awaitable."""

    step: Callable[..., Any]
    task: Callable[..., Any]
    call: Callable[..., Any]
    publish: Callable[..., Any]
    savepoint: Callable[[], Any]
    write: Callable[[str, str], Any]
    on_commit: Callable[[Callable[[], None]], Any] | None = None


@dataclass(eq=False)
class Work:
    """A Step, Task, Write, Reserve or Publish that an attempt has begun."""

    statement: Any
    savepoints: tuple[object, ...]
    after: list[int]
    """The effects that the attempt held at the start."""
    call: Call | None = None
    value: Any = None
    """Once it has returned: the id of the effect, the task's arguments, or a label."""
    is_forgotten: bool = False
    is_rolled_back: bool = False
    is_undecided: bool = False
    """It was running while its own savepoint was rolled back, so both outcomes are right."""


@dataclass(eq=False)
class Run:
    """One call of an entry point. ``customer``: the same for all requests with one key."""

    request: Request
    customer: str
    is_duplicate: bool = False
    attempts: list[Attempt] = field(default_factory=list)
    tasks: list[asyncio.Task[Any]] = field(default_factory=list)
    cancel: Callable[[], object] = lambda: None
    outcome: int | BaseException | None = None
    """The number of the attempt whose result the caller got, or the exception."""
    effects_at_end: int = 0
    meets_undo: bool = False
    """An undo of an earlier request had begun, and was not finished."""

    @property
    def timeout(self) -> float:
        return 0.25 if Interrupt("deadline") in self.request.body else 60

    @property
    def databases(self) -> tuple[str, ...]:
        uses_second = self.request.order == "elsewhere" or Write("second") in find(self.request, Write)
        return ("default", "second") if uses_second else ("default",)

    async def wait_for_tasks(self) -> None:
        """Wait for the tasks that a failed Gather has left running."""
        while left := [task for task in self.tasks if not task.done()]:
            await asyncio.wait(left)

    async def attempt(self, tx: Operations) -> int:
        self.attempts.append(attempt := Attempt(self, tx))
        order = Write("second" if self.request.order == "elsewhere" else "default")
        body = [*self.request.body, order] if self.request.order == "last" else [order, *self.request.body]
        if tx.on_commit:
            await maybe_await(tx.on_commit(attempt.on_commit))
        await attempt.block(body, ())
        process.check()
        attempt.has_returned = True
        return attempt.number


class Attempt:
    def __init__(self, run: Run, tx: Operations) -> None:
        self.run, self.tx = run, tx
        self.work: list[Work] = []
        self.errors: list[Exception] = []
        """The exceptions that raftcoord has raised inside the function."""
        self._unused_services = list(services.NAMES)
        self.hooks: list[None] = []
        self.has_returned = self.is_late = False
        play.attempts.append(self)
        self.number = play.attempts.index(self)
        play.note(f"  attempt {self.number} begins")

    @property
    def is_over(self) -> bool:
        return self.run.outcome is not None or self is not self.run.attempts[-1]

    def on_commit(self) -> None:
        self.hooks.append(None)
        if not can_start_transaction():
            play.problems.append(f"on_commit cannot start a transaction: attempt {self.number}")

    def received(self, kind: type) -> list[Work]:
        return [each for each in self.work if isinstance(each.statement, kind) and each.value is not None]

    def kept(self, kind: type) -> list[Work]:
        return [each for each in self.received(kind) if not each.is_rolled_back]

    async def block(self, body: list[Any], savepoints: tuple[object, ...]) -> None:
        for statement in body:
            process.check()
            try:
                await self.execute(statement, savepoints)
            except Exception as error:
                if not isinstance(error, (*OWN_ERRORS, TimeoutError)) and error not in self.errors:
                    self.errors.append(error)
                    play.note(f"  attempt {self.number}: {type(statement).__name__} raises {error!r}")
                raise

    async def execute(self, statement: Any, savepoints: tuple[object, ...]) -> None:
        match statement:
            case Step() | Task() | Write() | Reserve() | Publish():
                self.work.append(work := Work(statement, savepoints, [each.value for each in self.kept(Step)]))
                work.value = await getattr(self, type(statement).__name__.lower())(work)
                play.note(f"  attempt {self.number}: {statement} returns {work.value}")
            case stories.Nest() if can_start_transaction():
                play.problems.append(f"a transaction starts inside another: attempt {self.number}")
            case stories.Raise(error) if error != "conflict" or self is self.run.attempts[0]:
                raise {"bug": Bug, "refusal": Refusal, "conflict": Conflict}[error](error)
            case Interrupt(kind, at) if self is self.run.attempts[0] and not self.run.is_duplicate:
                process.plan(at, partial(play.interrupt, kind, self))
            case stories.Try(body):
                with suppress(Exception):
                    await self.block(body, savepoints)
            case stories.Savepoint(body):
                await self.savepoint(body, (*savepoints, object()))
            case stories.Gather(body):
                await asyncio.gather(*(self.start([each], savepoints) for each in body))
            case stories.Timeout(body, at, in_task):
                async with asyncio.timeout(None) as limit:
                    process.plan(at, partial(expire, limit, asyncio.get_running_loop()))
                    await (self.start if in_task else self.block)(body, savepoints)
            case stories.Block(body):
                await self.block(body, savepoints)

    def start(self, body: list[Any], savepoints: tuple[object, ...]) -> asyncio.Task[None]:
        self.run.tasks.append(task := asyncio.create_task(self.block(body, savepoints)))
        return task

    async def step(self, work: Work) -> int | None:
        step = work.statement
        after = work.after[-1] if step.uses_last_result and work.after else None
        work.call = call = Call("step", step.function, (self.run.customer, step.amount, after))
        play.steps[call] = step
        _calling.set((self, call))
        try:
            result = self.tx.step(STEPS[step.function], *call.arguments)
            work.is_forgotten = not step.is_awaited and not self.has_returned
            effect = await maybe_await(result) if step.is_awaited else None
        finally:
            _calling.set(None)
        if effect is not None and self.is_late and not self.run.tasks:
            play.problems.append(f"a step returns after the timeout of its transaction: {call}")
        return effect

    async def task(self, work: Work) -> tuple[int, int]:
        arguments = self.number, self.work.index(work)
        work.call = Call("task", work.statement.function, arguments)
        result = self.tx.task(TASKS[work.statement.function], *arguments)
        if work.statement.is_awaited:
            await maybe_await(result)
        return arguments

    async def write(self, work: Work) -> str:
        await self.run.wait_for_tasks()  # they use the same connection
        row = f"row {self.number}.{self.work.index(work)}"
        await maybe_await(self.tx.write(work.statement.database, row))
        return row

    async def reserve(self, work: Work) -> str | None:
        if not self._unused_services:
            return None
        label, reserve = f"call {self.number}.{self.work.index(work)}", work.statement
        payload = {"label": label, "seconds": reserve.pauses * PAUSE_S, "is_declined": reserve.is_declined}
        try:
            await maybe_await(self.tx.call(self._unused_services.pop(), payload))
        except raftcoord.ConfigError:
            if play.world.has_nodes:
                raise
            return None
        if not play.world.has_nodes:
            play.problems.append(f"a participant call is accepted without nodes: {label}")
        return label

    async def publish(self, work: Work) -> str:
        label = f"message {self.number}.{self.work.index(work)}"
        await maybe_await(self.tx.publish("orders", label, None))
        return label

    async def savepoint(self, body: list[Any], savepoints: tuple[object, ...]) -> None:
        def inside() -> list[Work]:
            return [each for each in self.work if savepoints[-1] in each.savepoints]

        try:
            async with AsyncExitStack() as stack:
                enter = stack.enter_async_context if "async" in play.story.entry else stack.enter_context
                await maybe_await(enter(self.tx.savepoint()))
                try:
                    await self.block(body, savepoints)
                except BaseException:
                    for work in inside():
                        work.is_rolled_back = work.value is not None
                    raise
        except BaseException:
            for work in inside():
                work.is_undecided = not work.is_rolled_back
            raise


def expire(limit: asyncio.Timeout, loop: asyncio.AbstractEventLoop) -> None:
    def now() -> None:
        with suppress(RuntimeError):  # its block has ended
            limit.reschedule(0)
            play.note("  interruption: timeout")

    with suppress(RuntimeError):  # its loop is closed
        loop.call_soon_threadsafe(now)
    time.sleep(PAUSE_S)
