"""A story is a steady flow of orders to one participant, and events at given times. All times are in seconds."""

import random
from dataclasses import dataclass
from typing import Final, Literal

type Function = Literal["reserve", "confirm", "cancel"]


@dataclass(frozen=True)
class Stuck:
    """``count`` orders whose ``function`` raises an exception after ``seconds``, until the story's end."""

    at: float
    function: Function
    seconds: float
    count: int = 1


@dataclass(frozen=True)
class Stall:
    """An order whose first call of ``function`` stops for ``seconds``, after its reads or after its writes.

    A slow or hung function sleeps. In a frozen one, the whole process is suspended.
    """

    at: float
    kind: Literal["slow", "hung", "frozen"]
    function: Function
    seconds: float
    has_written: bool = False


@dataclass(frozen=True)
class Freeze:
    """An instance is suspended, whatever it is doing."""

    at: float
    seconds: float


@dataclass(frozen=True)
class Kill:
    """An instance is killed, and replaced after ``seconds``. With ``inside``, it dies in that function."""

    at: float
    seconds: float
    inside: Function | None = None


@dataclass(frozen=True)
class Deploy:
    """Each instance is replaced by one with a higher fee. The steps take at least ``seconds`` together."""

    at: float
    seconds: float


@dataclass(frozen=True)
class Duplicates:
    """``count`` orders with a key, each sent to ``copies`` nodes at once. The partner may refuse them."""

    at: float
    count: int
    copies: int = 2
    is_refused: bool = True


type Event = Stuck | Stall | Freeze | Kill | Deploy | Duplicates


@dataclass(frozen=True)
class Failover:
    """The last seat is sold, and a replica that lacks the sale takes over after ``outage``, while customers order.

    Attributes:
        loses: Whether the primary dies after the vote, or after it has applied the commit too.
        stuck: The number of earlier orders whose commits are still open.
    """

    outage: float
    loses: Literal["vote", "commit"] = "vote"
    voter_dies: bool = False
    stuck: int = 0


@dataclass(frozen=True)
class Story:
    """The steady orders last ``seconds``, or until the last event has ended. A failover follows them.

    Attributes:
        ending: The operator's action after correcting the cause of the stuck orders.
    """

    instances: int
    seconds: float
    events: tuple[Event, ...] = ()
    ending: Literal["wait", "retry", "start"] = "wait"
    failover: Failover | None = None


_NAMES: Final = {each.__name__: each for each in (Story, Stuck, Stall, Freeze, Kill, Deploy, Duplicates, Failover)}
_OUTCOMES: Final[tuple[Function, ...]] = ("confirm", "confirm", "cancel")
_FUNCTIONS: Final[tuple[Function, ...]] = ("reserve", *_OUTCOMES)


def parse(text: str) -> Story:
    """Return the story whose ``repr`` is ``text``."""
    story: Story = eval(text, {"__builtins__": {}, **_NAMES})
    return story


def generate(seed: int) -> Story:
    chance = random.Random(seed)
    events: list[Event] = []
    for _ in range(chance.choice((1, 2, 2, 3))):
        events += _generate_events(chance, at=round(chance.uniform(1, 8), 1))
    failover = None
    if chance.random() < 0.25:
        failover = Failover(
            outage=chance.choice((1, 3, 8)),
            loses=chance.choice(("vote", "vote", "commit")),
            voter_dies=chance.random() < 0.5,
            stuck=chance.choice((0, 0, 8)),
        )
    is_stuck_slowly = any(isinstance(each, Stuck) and each.seconds for each in events)
    return Story(
        instances=chance.choice((1, 2, 2, 4, 4)),
        seconds=30 if is_stuck_slowly else 12,
        events=tuple(sorted(events, key=lambda event: event.at)),
        ending=chance.choice(("wait", "retry", "start")),
        failover=failover,
    )


def _generate_events(chance: random.Random, at: float) -> list[Event]:
    function = chance.choice(_FUNCTIONS)
    has_written = chance.random() < 0.5
    absence = chance.choice((3, 12, 20, 20))
    duplicates = Duplicates(at + 1, chance.choice((6, 12)), chance.choice((2, 2, 3)), chance.random() < 0.75)
    choices: list[list[Event]] = [
        [Stuck(at, function, 0, count=chance.choice((1, 5)))],
        [Stuck(at, chance.choice(_OUTCOMES), chance.choice((0.3, 1, 2)), count=chance.choice((1, 1, 3)))],
        [Stall(at, "slow", function, chance.choice((0.5, 2, 4)), has_written)],
        [Stall(at, "hung", function, absence, has_written)],
        [Stall(at, "frozen", function, absence, has_written)],
        [Freeze(at, absence)],
        [Kill(at, chance.choice((0, 3, 8)), chance.choice((None, function)))],
        [Deploy(at, chance.choice((0, 4)))],
        [Deploy(at, 6), duplicates],
        [duplicates],
    ]
    return chance.choice(choices)
