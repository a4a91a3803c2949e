"""A story is a list of requests, worker rounds and waits. Its ``repr`` is the input for ``--replay``."""

from collections.abc import Iterator
from dataclasses import MISSING, dataclass, fields, replace
from typing import Any

from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st

HOUR = 3600
part = dataclass(frozen=True, repr=False)


@part
class Part:
    def __repr__(self) -> str:
        """One line for each statement or event, without the default values."""
        words = []
        for field in fields(self):
            value = getattr(self, field.name)
            if field.name == "body":
                words.append("[" + "".join(f"\n{each!r}," for each in value).replace("\n", "\n    ") + "\n]")
            elif value != field.default:
                words.append(repr(value) if field.default is MISSING else f"{field.name}={value!r}")
        return f"{type(self).__name__}({', '.join(words)})".replace("'", '"')


@part
class Step(Part):
    """``call`` and ``undo``: the provider's faults for the first uses of each key. ``lag``: of its search (s)."""

    function: str = "charge"
    amount: int = 1
    call: tuple[str, ...] = ()
    undo: tuple[str, ...] = ()
    lag: int = 0
    uses_last_result: bool = False
    is_awaited: bool = True


@part
class Task(Part):
    function: str = "mail"
    call: tuple[str, ...] = ()
    is_awaited: bool = True


@part
class Write(Part):
    database: str = "default"


@part
class Reserve(Part):
    """``tx.call`` of the next unused participant, which votes after this many short ``pauses``."""

    pauses: int = 0
    is_declined: bool = False


@part
class Publish(Part):
    pass


@part
class Nest(Part):
    """Tries to start a second transaction."""


@part
class Raise(Part):
    """A "bug", a "refusal", or a "conflict", which is retryable and happens only in the first attempt."""

    error: str = "bug"


@part
class Interrupt(Part):
    """Plans a "crash", "cancel", "worker", "duplicate", "pause" or "deadline". For ``at``, see Process.plan."""

    kind: str
    at: int | str = "call"


@part
class Block(Part):
    body: list[Any]


class Try(Block):
    """Catches every Exception."""


class Savepoint(Block):
    pass


class Gather(Block):
    """Runs each statement in its own asyncio task."""


@part
class Timeout(Block):
    """``asyncio.timeout``. ``in_task``: the body has its own task, as with ``wait_for`` in Python 3.11."""

    at: int | str = "call"
    in_task: bool = False


@part
class Request(Block):
    """``order``: whether the order's row is written "first", "last", or "elsewhere" than in the home database."""

    key: str | None = None
    function: str = "buy"
    attempts: int = 1
    order: str = "first"
    decision: str = ""


@part
class Worker(Part):
    """``is_eager``: it ignores grace periods and backoff."""

    is_eager: bool = False
    crash_at: int | str | None = None


@part
class Wait(Part):
    seconds: int


@part
class Story(Block):
    entry: str = ""


def parse(text: str) -> Story:
    return eval(text, globals())


def find(root: Any, kind: Any) -> list[Any]:
    """The parts of that class in ``root``, including itself."""
    inner = [found for each in getattr(root, "body", ()) for found in find(each, kind)]
    return [root, *inner] if isinstance(root, kind) else inner


def simpler(root: Any) -> Iterator[Any]:
    """Variants of ``root`` with one thing less."""
    body = getattr(root, "body", [])
    for at in range(len(body)):
        yield replace(root, body=body[:at] + body[at + 1 :])
    for at, each in enumerate(body):
        unwrapped = [each.body] if isinstance(each, Block) and not isinstance(each, Request) else []
        for instead in (*unwrapped, *([variant] for variant in simpler(each))):
            yield replace(root, body=body[:at] + instead + body[at + 1 :])
    for field in fields(root):
        if field.name != "entry" and field.default not in (MISSING, getattr(root, field.name)):
            yield replace(root, **{field.name: field.default})


_POINTS_WITHOUT_NODES = {
    "before commit second": "before commit default",
    "after prepare second": "before commit default",
    "after decision": "after commit default",
}


def in_one_database(root: Any) -> Any:
    """``root`` with every write and failure point in the home database."""
    match root:
        case Write():
            return Write()
        case Interrupt(kind, str(at)):
            return Interrupt(kind, _POINTS_WITHOUT_NODES.get(at, at))
        case Request(order="elsewhere"):
            return in_one_database(replace(root, order="first"))
        case Block(body):
            return replace(root, body=[in_one_database(each) for each in body])
    return root


FUNCTIONS = ("charge", "async_charge", "searchable", "async_searchable", "grant", "strict", "recorded", "eu", "us")
SIMPLE_FAULTS = (("lost",), ("down",), ("declined",))
FAULTS = (*SIMPLE_FAULTS, ("400",), ("500",), ("late",), ("429",), ("lost", "429"), ("lost", "down"), ("down", "lost"))


class Author:
    """Draws one story for ``entry``. Each story uses few functions, so that its steps meet each other."""

    def __init__(self, draw: st.DrawFn, entry: str) -> None:
        self.draw, self.entry = draw, entry
        self.is_async = "async" in entry
        self.has_worker = "testcase" not in entry
        self.functions = self.pick(*FUNCTIONS), self.pick(*FUNCTIONS, *["grant"] * 5)
        self.fault_odds = self.pick(20, 4, 2)

    def pick(self, *choices: Any) -> Any:
        return choices[self.draw(st.integers(0, len(choices) - 1))]

    def one_in(self, odds: int) -> bool:
        return self.draw(st.integers(1, odds)) == odds

    def story(self) -> Story:
        if "native" in self.entry:
            # Without an earlier write, sqlite3 sends no BEGIN, and releasing a plain session's savepoint commits.
            orders = ("first", "last") if "django" in self.entry else ("first",)
            first, second = (Request(self.native(2), order=self.pick(*orders)) for _ in range(2))
            return Story([first, *self.interval(), second], self.entry)
        events: list[Part] = [request := self.request()]
        if self.has_worker and "block" not in self.entry and self.one_in(3):  # a retry that meets open steps
            body = [each for each in request.body if type(each) not in (Raise, Interrupt)]
            first = replace(request, body=[self.step(), *body, Interrupt("crash", 0)], key="a")
            events = [first, request := self.retry(first)]
        for _ in range(self.pick(1, 2, 2, 3) - len(events)):
            events += self.interval()
            events.append(request := self.request() if self.one_in(5) else self.retry(request))
        return Story(events + self.interval(), self.entry)

    def native(self, depth: int) -> list[Part]:
        """The statements of a transaction or savepoint that Django or SQLAlchemy starts."""
        body: list[Part] = []
        for _ in range(self.pick(1, 2, 3)):
            if depth and self.one_in(2):
                body.append(Try([Savepoint(self.native(depth - 1))]))
            else:
                body.append(Write() if self.one_in(4) else self.task())
        return body + [Raise()] * self.one_in(3)

    def interval(self) -> list[Part]:
        if not self.has_worker or self.one_in(2):
            return []
        wait = Wait(self.pick(5, 200, 200, 7 * HOUR, 25 * HOUR))
        worker = Worker(True, self.point()) if self.one_in(3) else Worker(self.one_in(2))
        return self.pick([worker], [wait], [wait, worker], [worker, wait])

    def request(self) -> Request:
        body = self.statements(self.pick(1, 2, 2, 3, 4), 2, may_write=True)
        if self.has_worker and self.one_in(2):
            kind = self.pick(
                "crash", "crash", "worker", "worker", "duplicate", "deadline", *["cancel"] * 2 * self.is_async
            )
            at = "call" if kind == "deadline" else self.point()
            body.insert(self.pick(*range(len(body) + (at != "call"))), Interrupt(kind, at))
        if self.one_in(3):
            body.append(Raise(self.pick("bug", "refusal", "conflict")))
        elif self.has_worker and self.one_in(3):
            body.append(Interrupt("crash", 0))
        elif self.has_worker and self.one_in(5):
            at = self.pick("before commit second", "before commit second", "before commit default")
            body += [Task(), Write(), Write("second"), Interrupt(self.pick("worker", "crash"), at)]
        order = self.pick("first", "first", "last", "elsewhere")
        decision = self.pick("after-decision", "before-decision") if self.has_worker and self.one_in(6) else ""
        if "block" in self.entry:
            return Request(body, order=order, decision=decision)
        return Request(body, self.pick(*"aaaaab", None), "buy", self.pick(1, 2), order, decision)

    def retry(self, request: Request) -> Request:
        body = [self.changed(each) for each in request.body if type(each) not in (Raise, Interrupt) or self.one_in(5)]
        body = self.pick(body, body, body, body, body[1:], body[::-1])
        return replace(request, body=body, decision="", function="cancel" if self.one_in(8) else "buy")

    def changed(self, old: Part) -> Part:
        if isinstance(old, Block):
            body = [self.changed(each) for each in old.body]
            return replace(old, body=body[::-1] if isinstance(old, Gather) and self.one_in(2) else body)
        if isinstance(old, Step):
            return replace(old, amount=old.amount + self.one_in(3), call=(), is_awaited=True)
        return old

    def point(self) -> int | str:
        return "call" if self.one_in(3) else self.pick(*range(10))

    def statements(self, count: int, depth: int, *, may_write: bool) -> list[Part]:
        return [self.statement(depth, may_write=may_write) for _ in range(count)]

    def statement(self, depth: int, *, may_write: bool) -> Part:
        """Drivers do not allow concurrent or cancelled statements, so Gather and Timeout contain no Write."""
        blocks = [Try, Savepoint, Savepoint, *[Gather, Gather, Gather, Timeout] * self.is_async] if depth else []
        others = [Reserve, Reserve, Publish] * self.has_worker
        kind = self.pick(*[Step] * (10 - 2 * depth), Task, Task, *[Write] * may_write, *others, *blocks)
        if kind is Reserve:
            return Try([Reserve(is_declined=True)]) if self.one_in(6) else Reserve(self.pick(0, 1, 3))
        if kind is Publish:
            return Publish()
        if kind is Write:
            return Write(self.pick("second", "second", "default"))
        if kind is Step:
            return self.step()
        if kind is Task:
            return self.task()
        count = self.pick(1, 2) + (kind is Gather)
        body = self.statements(count, depth - 1, may_write=may_write and kind in (Try, Savepoint))
        if kind is Timeout:
            return Try([Timeout(body, self.point(), self.one_in(2))])
        if kind is Savepoint and not self.one_in(3):
            return Try([Savepoint([*body, Raise()])])
        if kind is Gather and self.one_in(3):
            body[0] = self.pick(Raise("refusal"), Block([Interrupt("pause"), body[0], Raise("refusal")]))
        elif kind is Gather and self.one_in(3):  # work that runs while an unrelated savepoint is rolled back
            body[-1] = Try([Savepoint([Reserve(5) if self.has_worker else self.step(), Raise()])])
        if kind is Gather and "sqlalchemy" in self.entry:
            # Even a plain session cannot have savepoints in two tasks, because the end of one also commits the other.
            for at in [at for at, each in enumerate(body) if find(each, Savepoint)][:-1]:
                body[at] = self.step()
        return kind(body)

    def task(self) -> Task:
        call = self.faults((("down",), ("lost",))) if self.has_worker else ()
        return Task(self.pick("mail", "async_mail", "eu", "us"), call, not (self.is_async and self.one_in(8)))

    def step(self) -> Step:
        step = Step(self.pick(*self.functions), self.pick(1, 2, 3), uses_last_result=self.one_in(6))
        if self.is_async and self.one_in(20):
            return replace(step, is_awaited=False)
        if not self.has_worker:  # a TestCase tries each undo once, and cannot list those that wait in strict order
            return replace(step, call=self.faults(SIMPLE_FAULTS))
        lag = self.pick(0, HOUR) if "searchable" in step.function else 0
        return replace(step, call=self.faults(FAULTS), undo=self.faults(FAULTS), lag=lag)

    def faults(self, choices: tuple[tuple[str, ...], ...]) -> tuple[str, ...]:
        return self.pick(*choices) if self.one_in(self.fault_odds) else ()


def generate(entry: str, chosen_seed: str) -> Story:
    """Return Hypothesis's second example. Its first is the smallest, and later ones are often variants of each other.

    The stories are played outside of Hypothesis, whose shrinker needs thousands of runs without any races.
    """
    found: list[Story] = []

    @seed(f"{chosen_seed} {entry}")
    @settings(
        max_examples=2,
        phases=[Phase.generate],
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    @given(st.composite(lambda draw: Author(draw, entry).story())())
    def collect(story: Story) -> None:
        found.append(story)

    collect()
    return found[-1]
