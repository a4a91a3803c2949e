"""The records of a story. All times are readings of the monotonic clock, which the processes share."""

import math
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

type Result = Literal["committed", "refused", "failed", "unknown"]


class Span(NamedTuple):
    start: float
    end: float


@dataclass
class Call:
    """One call of a function. ``branch`` is the id of the ``reserve`` call, and ``fault`` the kind of its fault."""

    id: str
    instance: int
    function: str
    order: int
    branch: str
    start: float
    end: float = math.inf
    fault: str = ""


@dataclass
class Order:
    """One request. Duplicates have the same ``number``. No event concerns an order of the kind "unrelated"."""

    number: int
    kind: Literal["unrelated", "faulty", "duplicate", "seat"]
    start: float
    end: float
    result: Result
    reason: str = ""


@dataclass
class Life:
    """The times of one instance. It ends when it is killed, or when it receives the signal to stop."""

    fee: int
    started: float
    ready: float = math.inf
    ended: float = math.inf
    is_killed: bool = False
    freezes: list[Span] = field(default_factory=list)


@dataclass
class History:
    """The record of one story.

    Attributes:
        lives: The instances, in the order of their numbers.
        journal: The ids of the calls whose writes the store has at the end.
        busy: When the machine was too busy for the control, which is a participant with one healthy instance.
        elections: When the nodes had elected a new leader, which a busy machine can cause.
        corrected: When the cause of the stuck orders was corrected.
        woken: When the operator had ended the pause between tries, if stuck orders were left.
        failover: When the replica stopped receiving commits.
        open_transactions: Those that the ledger still had as open at the end.
        damage: The damage that the nodes have recorded for the participant.
    """

    lives: list[Life] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)
    orders: list[Order] = field(default_factory=list)
    amounts: dict[str, int] = field(default_factory=dict)
    journal: list[str] = field(default_factory=list)
    busy: list[Span] = field(default_factory=list)
    elections: list[float] = field(default_factory=list)
    corrected: float = math.inf
    woken: float = math.inf
    failover: float = math.inf
    open_transactions: list[str] = field(default_factory=list)
    damage: list[str] = field(default_factory=list)

    def list_applied(self) -> list[Call]:
        """Return the calls that have taken effect."""
        calls = {call.id: call for call in self.calls}
        return [calls[each] for each in self.journal]

    def list_unfinished(self) -> list[Call]:
        """Return the calls of ``reserve`` that have taken effect, and have no outcome in the store."""
        applied = self.list_applied()
        finished = {call.branch for call in applied if call.function != "reserve"}
        return [call for call in applied if call.branch not in finished]
