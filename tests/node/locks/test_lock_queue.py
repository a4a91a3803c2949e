"""A lock request gets its response before the client's timeout."""

from collections.abc import Callable
from typing import Any

from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.locks import Acquire
from raftcoord.core.tables.table import TableContent
from raftcoord.core.tables.version import NEWEST
from raftcoord.node.locks.queue import LockQueue
from raftcoord.telemetry.events import Observers
from raftcoord.types import TicketState


class ManualLedger:
    """A fake ReplicatedLedger and TimerQueue. The test advances the clock and applies the proposals."""

    def __init__(self) -> None:
        self.ledger = Ledger({"version": TableContent({"version": NEWEST})})
        self.events = Observers(self.time)
        self.now = 100.0
        self.alarms: list[tuple[float, Callable[[], None]]] = []
        self.proposed: list[tuple[Acquire, Callable[[Any], None]]] = []

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, ring: Callable[[], None]) -> None:
        self.alarms.append((when, ring))

    def call_after(self, delay_ms: float, ring: Callable[[], None]) -> None:
        self.call_at(self.now + delay_ms / 1000, ring)

    def cancel(self, alarm: Any) -> None:
        """Ignore the cancellation of a timer that has fired."""

    def propose(self, command: Acquire, deadline: float, done: Callable[[Any], None]) -> None:
        self.proposed.append((command, done))


def wanted(lease: str) -> Acquire:
    return Acquire(lease, 1, "worker", 1000, ("a",), False, 1 + len(lease.strip("0")), 0)


def test_election_time_counts_towards_lock_timeout() -> None:
    """The client waits only half a second beyond the timeout before it treats the node as hung."""
    node = ManualLedger()
    node.ledger.apply(wanted("0" * 32), 1, 5)
    answers: list[Any] = []
    LockQueue(node, node).acquire(wanted("a" * 32), 3250, 3000, answers.append)  # type: ignore[arg-type]
    node.now += 2.0
    ((command, done),) = node.proposed
    done(node.ledger.apply(command, 1, 6))
    ((when, ring),) = node.alarms
    assert when == 103.0
    ring()
    assert [answer.state for answer in answers] == [TicketState.WAITING]
