"""Who waits for a lock at a node is answered in time."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.locks import Acquire
from raftcoord.core.tables.table import Part
from raftcoord.core.tables.version import NEWEST
from raftcoord.node.lock_queue import LockQueue
from raftcoord.telemetry.events import Observers
from raftcoord.types import TicketState


class Slow:
    """A ReplicatedLedger and its TimerQueue, whose time a test moves on.

    What is proposed is applied when the test says so.
    """

    def __init__(self) -> None:
        self.ledger = Ledger({"version": Part({"version": NEWEST})})
        self.events = Observers(self.time)
        self.now = 100.0
        self.alarms: list[tuple[float, Callable[[], None]]] = []
        self.proposed: list[tuple[Acquire, Callable[[Any], None]]] = []

    def time(self) -> float:
        return self.now

    def at(self, when: float, ring: Callable[[], None]) -> None:
        self.alarms.append((when, ring))

    def after(self, delay_ms: float, ring: Callable[[], None]) -> None:
        self.at(self.now + delay_ms / 1000, ring)

    def cancel(self, alarm: Any) -> None:
        """One that has rung."""

    def propose(self, command: Acquire, deadline: float, done: Callable[[Any], None]) -> None:
        self.proposed.append((command, done))


def wanted(lease: str) -> Acquire:
    return Acquire(lease, 1, "worker", 1000, ("a",), False, 1 + len(lease.strip("0")), 0)


def test_the_time_that_a_new_leader_takes_is_part_of_the_time_that_a_program_waits() -> None:
    """Its client gives a node half a second more than that, and then takes it for one that hangs."""
    node = Slow()
    node.ledger.apply(wanted("0" * 32), 1, 5)
    answers: list[Any] = []
    LockQueue(node, node).take(wanted("a" * 32), 3250, 3000, answers.append)  # type: ignore[arg-type]
    node.now += 2.0
    ((command, done),) = node.proposed
    done(node.ledger.apply(command, 1, 6))
    ((when, ring),) = node.alarms
    assert when == 103.0
    ring()
    assert [answer.state for answer in answers] == [TicketState.WAITING]
