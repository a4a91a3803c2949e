"""The events of a simulation, for observers (``Simulation.observe``).

The events of nodes (raftcoord/telemetry/events.py) are passed on unchanged, with the name of the node. All other events
are defined here.

Observation does not change a run: observers draw no random numbers and schedule nothing, and the digest of the run is
the same. Without an observer, no event object is created.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from raftcoord.participants.interface import Reply, Request
from raftcoord.telemetry.events import Observers
from raftcoord.types import TxId, Verdict

See = Callable[[float, str, object], None]
"""An observer. It receives the virtual time (s), the name of the process and the event."""


@dataclass(frozen=True, slots=True)
class Began:
    """Emitted once the simulation is set up. ``root`` is its working directory."""

    root: str


@dataclass(frozen=True, slots=True)
class Noted:
    """A free-text timeline entry about ``who``. ``aloud`` marks cluster-wide events, such as faults and starts."""

    who: str
    what: str
    txid: TxId | None
    aloud: bool


@dataclass(frozen=True, slots=True)
class Logged:
    """A raftcoord log record of level INFO or higher."""

    level: int
    message: str


@dataclass(frozen=True, slots=True)
class Born:
    """Emitted when a node starts from its disk, with the log entries up to ``applied_index`` applied."""

    node: str
    applied_index: int


@dataclass(frozen=True, slots=True)
class AtNode:
    """A telemetry event together with the node that emitted it."""

    node: str
    event: object


@dataclass(frozen=True, slots=True)
class EntryCommitted:
    """Emitted once per log entry, when the first node marks it as committed."""

    index: int
    term: int
    entry: bytes


@dataclass(frozen=True, slots=True)
class OutcomeMade:
    """Emitted when a committed log entry decides a transaction."""

    txid: TxId
    verdict: Verdict
    branches: frozenset[str]


@dataclass(frozen=True, slots=True)
class BranchAnswered:
    """Emitted when a participant replies to a request."""

    participant: str
    request: Request
    reply: Reply


def create_observers() -> Observers:
    """Create the observer registry for a simulation. Observers consume no virtual time."""
    return Observers(lambda: 0.0)


def emit_note(events: Observers, who: str, what: str, txid: TxId | None = None, *, aloud: bool = False) -> None:
    """Emit a ``Noted`` event if any observer is attached."""
    if events.wanted:
        events.emit(Noted(who, what, txid, aloud))


class _LogForwarder(logging.Handler):
    def __init__(self, events: Observers) -> None:
        super().__init__(logging.INFO)
        self._events = events

    def emit(self, record: logging.LogRecord) -> None:
        self._events.emit(Logged(record.levelno, record.getMessage()))


@contextmanager
def capture_logs(events: Observers | None) -> Iterator[None]:
    """Redirect raftcoord's log records to ``events``, or suppress them if ``events`` is None."""
    logger = logging.getLogger("raftcoord")
    level, propagate = logger.level, logger.propagate
    listener = logging.NullHandler() if events is None else _LogForwarder(events)
    logger.setLevel(logging.CRITICAL + 1 if events is None else logging.INFO)
    logger.addHandler(listener)
    logger.propagate = False
    try:
        yield
    finally:
        logger.setLevel(level)
        logger.propagate = propagate
        logger.removeHandler(listener)
