"""A story is a list of requests to the service "order". Its ``repr`` is the input for ``--replay``."""

import random
from typing import Any

from tests.judges.steps.stories import Block, Part, Savepoint, Try, find, part

DATABASES = {"order": ("order",), "stock": ("stock", "shelves"), "payment": ("payment",), "points": ("points",)}
"""By service. The first is its home."""

ENTRIES = ("plain", "sqlalchemy", "django")

NETWORK = {
    "lost-request": "the request does not arrive",
    "lost-response": "the response does not arrive",
    "bad-gateway": "a proxy replaces the response with 502",
    "throttled": "a middleware responds with 429",
    "hidden-error": "a proxy replaces any error response with its own 500",
    "unsendable": "the HTTP client raises TypeError",
    "late": "the caller times out, and the request arrives later",
    "late-copy": "a copy of the request arrives later",
    "repeat": "a proxy loses the response, and sends the request again",
    "echo": "the request arrives twice, and the caller gets the first response",
    "race": "two copies arrive at the same time, and the caller gets the better response",
    "overtaken": "a copy arrives just before the request rolls back, and the caller gets the copy's response",
    "cached": "the caller gets the response of an earlier call",
    "no-ticket": "a proxy removes the ticket",
    "undecorated": "the request reaches a view that commits alone and responds with 409",
}
_SERVICE_POINTS = ("now", "now", "after step", "before prepare", "after prepare")
_CALLER_POINTS = (*_SERVICE_POINTS, "before decision", "after decision", "after decision", "after commit")


@part
class Write(Part):
    """Inserts a row in the service's first or last database."""

    is_last: bool = False


@part
class Step(Part):
    amount: int = 1


class Task(Part):
    pass


class Hook(Part):
    pass


class Violate(Part):
    """Breaks a deferred constraint, so that the prepare fails. Only PostgreSQL has them."""


@part
class Raise(Part):
    """A "refusal", a "status" of 409, a "bug", or a "conflict", which is retryable."""

    error: str = "refusal"


@part
class Call(Block):
    """``tx.http``, whose view runs ``body``. ``network``: the fault of its first use.

    ``thread``: if "parallel", the response arrives at the next Await or at the end of the view. If "forgotten", it
    arrives after the transaction. ``status``: what the view returns if it raises nothing.
    """

    service: str = "stock"
    key: str | None = None
    network: str = ""
    thread: str = ""
    status: int = 200


class Await(Part):
    pass


class First(Block):
    """Runs only the first time, so a duplicate or a retry takes another path."""


class Later(Block):
    """Runs each time except the first."""


@part
class Fault(Part):
    """Happens once: "now", or when this transaction reaches the failure point ``at``. See Play.inject."""

    kind: str
    at: str = "now"
    database: str = "stock"


@part
class Request(Block):
    """Inside another request, it is an independent transaction."""

    key: str | None = None
    attempts: int = 1


@part
class Story(Block):
    entry: str = "plain"
    is_serializable: bool = False

    @property
    def is_calm(self) -> bool:
        return not find(self, (Fault, Violate)) and not any(each.network for each in find(self, Call))

    @property
    def timeout(self) -> float:
        """Rivals can deadlock until the timeout."""
        return 5 if any(each.kind == "rival" for each in find(self, Fault)) else 60


def parse(text: str) -> Story:
    story: Story = eval(text, globals())
    return story


class Author:
    """Draws one story. Most calls go to an unused service, so that many transactions commit."""

    def __init__(self, seed: str) -> None:
        self.random = random.Random(seed)
        self.fault_odds = self.pick(12, 5, 3)
        self.unused: list[str] = []

    def pick(self, *choices: Any) -> Any:
        return self.random.choice(choices)

    def one_in(self, odds: int) -> bool:
        return self.random.randrange(odds) == 0

    def story(self) -> Story:
        first = self.request()
        return Story(
            self.pick([first], [first], [first, parse(repr(first))], [first, self.request()]), self.pick(*ENTRIES)
        )

    def request(self) -> Request:
        self.unused = self.random.sample(list(DATABASES)[1:], 3)
        body = [*self.statements(0), *self.call(2), *self.statements(2)]
        for _ in range(2):
            self.add_fault(body, _CALLER_POINTS)
        return Request(body + self.ending(8), self.pick("a", None), self.pick(1, 2, 3))

    def ending(self, odds: int) -> list[Part]:
        error = Raise(self.pick("refusal", "status", "bug", "conflict"))
        return [self.pick(error, First([error]), First([Violate()]))] * self.one_in(odds)

    def statements(self, depth: int) -> list[Part]:
        return [each for _ in range(self.pick(0, 1, 2, 3, 3)) for each in self.statement(depth)]

    def statement(self, depth: int) -> list[Part]:
        if depth and self.one_in(3 if self.unused else 30):
            return self.call(depth)
        if depth and self.one_in(5):
            inner = self.statements(depth - 1) + [Await()] * self.one_in(2)
            rolled_back = Try([Savepoint([*inner, Raise()])])
            return [self.pick(rolled_back, rolled_back, Savepoint(inner), First(inner), Later(inner))]
        return [self.pick(Write(), Write(), Write(True), Step(self.pick(1, 2)), Task(), Hook())]

    def call(self, depth: int) -> list[Part]:
        service = self.unused.pop() if self.unused else self.pick(*DATABASES)
        key, calls = self.pick("b", None, None), list[Part]()
        if self.one_in(4):
            refused = [*self.statements(self.one_in(3)), First([Raise(self.pick("refusal", "status"))])]
            calls.append(Try([Call(refused, service, key, self.pick("", "late-copy", "late-copy", "echo", "race"))]))
            if self.one_in(3):
                return calls
        body = self.statements(depth - 1) + [Write()] * self.one_in(2)
        self.add_fault(body, _SERVICE_POINTS)
        network = self.pick(*NETWORK, "repeat", "late-copy", "race") if self.one_in(self.fault_odds - 1) else ""
        thread = "forgotten" if self.one_in(30) else self.pick("", "", "parallel")
        body += self.ending(2 if network in ("repeat", "overtaken") else 12)
        call = Call(body, service, key, network, thread, self.pick(302, 303, 303, 307) if self.one_in(8) else 200)
        return [*calls, Try([call]) if self.one_in(3) else call]

    def add_fault(self, body: list[Part], points: tuple[str, ...]) -> None:
        if self.one_in(self.fault_odds):
            kinds = ("crash", "crash", "deliver", "deliver", "worker", "pause", "pause", "resolver", "abort", "rival")
            kind = self.pick("node", "node-soon") if self.one_in(15) else self.pick(*kinds, "timeout")
            database = self.pick(*DATABASES, "shelves") if kind in ("pause", "resolver") else "stock"
            body.insert(self.random.randint(0, len(body)), Fault(kind, self.pick(*points), database))
