"""The types that describe a fault and a kind of fault. The kinds themselves are in faults.py, one function for each."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from raftcoord.tools.sim.nemesis import Nemesis

SERVERS: Final = ("ledger", "orders")
PROGRAMS: Final = ("p1", "p2")
RESOLVERS: Final = ("r1", "r2")
"""The database servers, the programs that commit over them, and the resolvers, of which one or two run."""

NODE_POINTS: Final = (
    *("before-stage", "after-stage", "before-sync", "in-sync", "after-sync", "before-apply", "after-apply"),
    *("before-send-peer", "after-send-peer", "before-send-participant", "after-send-participant"),
    *("before-send-reply", "after-send-reply"),
)
PARTICIPANT_POINTS: Final = ("before-prepare", "after-prepare", "before-commit", "after-commit", "before-send-reply")
PROGRAM_POINTS: Final = ("before-statement", "after-statement", "before-send-reply", "after-send-reply")
"""The moments at which a program can be ended."""

FAILINGS: Final = ("slow", "fails", "nonsense", "repeats", "hangs up")
"""The failures of a service over HTTP: it takes up to 3 s, answers with 500 or nonsense, executes a request twice, or
executes it without an answer.
"""


class Fault(NamedTuple):
    """One fault of a plan.

    ``at``, ``until``: virtual time (s); ``who``: machines; the kind defines ``value`` and ``label``.
    """

    at: float
    until: float
    kind: str
    who: tuple[str, ...] = ()
    value: float = 0.0
    label: str = ""

    def __str__(self) -> str:
        who = " ".join(self.who)
        return f"{self.at:.3f}-{self.until:.3f} s {self.kind} {who} {self.label}".rstrip()


class Draw(NamedTuple):
    """The input for drawing a fault: the random generator, the machines, and the time when faults end (s)."""

    rng: random.Random
    nodes: Sequence[str]
    participants: Sequence[str]
    end: float
    resolvers: Sequence[str] = ()


class Who(NamedTuple):
    """The machines that a fault can hit. ``names``: single machines or groups; ``how_many``: None for any number."""

    draw: Callable[[Draw], Sequence[str]]
    names: tuple[str, ...]
    how_many: int | None = 1


CLUSTER, SERVICES, DATABASES = "cluster", "services", "databases"
"""What a kind of fault needs: only a cluster, participants over HTTP, or databases and the programs that use them."""

NODES, PARTICIPANTS = "nodes", "participants"
"""Groups of machines."""
_MACHINES: Final = (NODES, PARTICIPANTS)


def _machine(draw: Draw) -> str:
    """Choose a machine; nodes are twice as likely."""
    return draw.rng.choice([*draw.nodes, *draw.nodes, *draw.participants])


def _minority(draw: Draw) -> list[str]:
    return draw.rng.sample(list(draw.nodes), draw.rng.randint(1, (len(draw.nodes) - 1) // 2))


def _instance(draw: Draw) -> list[str]:
    """Choose an instance of a participant with several: its work must move to another instance."""
    several = [name for name in draw.participants if "." in name or f"{name}.2" in draw.participants]
    return [draw.rng.choice(several or list(draw.participants))]


def one_of(*names: str) -> Who:
    """Choose one of these machines."""
    return Who(lambda draw: [draw.rng.choice(names)], names)


NOBODY: Final = Who(lambda draw: (), _MACHINES, None)
NODE: Final = Who(lambda draw: [draw.rng.choice(draw.nodes)], (NODES,))
ALL_NODES: Final = Who(lambda draw: draw.nodes, _MACHINES, None)
MINORITY: Final = Who(_minority, _MACHINES, None)
MACHINE: Final = Who(lambda draw: [_machine(draw)], _MACHINES)
MACHINES: Final = Who(lambda draw: [_machine(draw)], _MACHINES, None)
MANY: Final = Who(lambda draw: [_machine(draw) for _ in range(draw.rng.randint(4, 10))], _MACHINES, None)
PAIR: Final = Who(lambda draw: draw.rng.sample([*draw.nodes, *draw.participants], 2), _MACHINES, 2)
PARTICIPANT: Final = Who(lambda draw: [draw.rng.choice(draw.participants)], (PARTICIPANTS,))
INSTANCE: Final = Who(_instance, (PARTICIPANTS,))
PROGRAM: Final = one_of(*PROGRAMS)
SERVER: Final = one_of(*SERVERS)
RESOLVER: Final = Who(lambda draw: [draw.rng.choice(draw.resolvers)], RESOLVERS)
DATABASE_CLIENT: Final = Who(lambda draw: [draw.rng.choice([*PROGRAMS, *draw.resolvers])], (*PROGRAMS, *RESOLVERS))

VALUE_MAX: Final = 1e9


class FaultValue(NamedTuple):
    """The value of a fault, from ``lowest`` to ``highest``."""

    draw: Callable[[Draw], float]
    lowest: float = 0.0
    highest: float = VALUE_MAX


def some(*values: float, highest: float = VALUE_MAX) -> FaultValue:
    """Choose one of these values."""
    return FaultValue(lambda draw: draw.rng.choice(values) if len(values) > 1 else values[0], 0.0, highest)


BELOW_1: Final = math.nextafter(1.0, 0.0)
NOTHING: Final = FaultValue(lambda draw: 0.0)
SHARE: Final = FaultValue(lambda draw: draw.rng.random(), 0.0, BELOW_1)
CLOCK_ERROR_MS: Final = FaultValue(lambda draw: draw.rng.uniform(-1.0, 1.0) ** 3 * 7.2e6, -VALUE_MAX)
"""A minute or an hour: nodes often accept a small error and refuse a large one."""
PASSES: Final = FaultValue(lambda draw: float(draw.rng.randrange(8)))
"""How often a process passes a moment before it is ended there."""
STATEMENTS: Final = FaultValue(lambda draw: float(draw.rng.randrange(24)))
"""How many statements a program executes before the fault: two to four transactions."""


class FaultKind(NamedTuple):
    """The complete description of a kind of fault.

    ``summary``: text for users; ``begin``: the function that causes the fault; ``most``: the largest number in one
    plan; ``longest``: the longest duration (s), or a function that draws beginning and end; ``labels``: the possible
    labels, for all or for each group of machines. ``needs_several``: the kind is only for clusters with several nodes,
    because a single node cannot lose its disk and keep its promises. ``scene``: what the simulation must contain.
    """

    name: str
    summary: str
    begin: Callable[[Nemesis, Fault], None]
    most: int
    longest: float | Callable[[Draw], tuple[float, float]]
    who: Who = NOBODY
    value: FaultValue = NOTHING
    labels: tuple[str, ...] | Mapping[str, tuple[str, ...]] = ()
    needs_several: bool = False
    scene: str = CLUSTER

    def labels_for(self, who: Collection[str], participants: Collection[str]) -> tuple[str, ...]:
        """The possible labels of such a fault on ``who``."""
        if isinstance(self.labels, Mapping):
            return self.labels[PARTICIPANTS if set(who) <= set(participants) else NODES]
        return self.labels

    def drawn(self, draw: Draw) -> Fault:
        """Draw one fault of this kind. The order of the draws determines what a seed means."""
        times = None if isinstance(self.longest, float) else self.longest(draw)
        who = tuple(self.who.draw(draw))
        labels = self.labels_for(who, draw.participants)
        label = draw.rng.choice(labels) if labels else ""
        value = self.value.draw(draw)
        if isinstance(self.longest, float):
            at = draw.rng.uniform(0.6, draw.end)
            times = (at, min(draw.end, at + draw.rng.uniform(0.05, self.longest)))
        at, until = times or (0.0, 0.0)
        return Fault(at, until, self.name, who, value, label)
