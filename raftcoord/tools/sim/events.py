"""The events of a simulation, for observers (``Simulation.observe``).

The events of nodes (raftcoord/telemetry/events.py) are passed on unchanged, with the name of the node. All other events
are defined here.

Observation does not change a run: observers draw no random numbers and schedule nothing, and the digest of the run is
the same. Without an observer, no event object is created.
"""

from __future__ import annotations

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
    """The simulation is set up. ``root``: the directory of all its files."""

    root: str


@dataclass(frozen=True, slots=True)
class Noted:
    """``who`` did ``what``, or it happened to ``who``. ``aloud``: it concerns the whole cluster, such as a
    fault or a start.
    """

    who: str
    what: str
    txid: TxId | None
    aloud: bool


@dataclass(frozen=True, slots=True)
class Logged:
    """A log line of the product, level INFO or higher."""

    level: int
    message: str


@dataclass(frozen=True, slots=True)
class Born:
    """A node was opened from its disk, with the entries up to ``applied_index`` applied."""

    node: str
    applied_index: int


@dataclass(frozen=True, slots=True)
class AtNode:
    """An event of that node."""

    node: str
    event: object


@dataclass(frozen=True, slots=True)
class EntryCommitted:
    """A log entry is committed. Reported once, by the first node that knows it."""

    index: int
    term: int
    entry: bytes


@dataclass(frozen=True, slots=True)
class OutcomeMade:
    """A committed entry has made this outcome final."""

    txid: TxId
    verdict: Verdict
    branches: frozenset[str]


@dataclass(frozen=True, slots=True)
class BranchAnswered:
    """A participant replies to a request."""

    participant: str
    request: Request
    reply: Reply


def observers() -> Observers:
    """The observers of one simulation. However long an observer takes, no virtual time passes."""
    return Observers(lambda: 0.0)


def note(events: Observers, who: str, what: str, txid: TxId | None = None, *, aloud: bool = False) -> None:
    """See Noted."""
    if events.wanted:
        events.tell(Noted(who, what, txid, aloud))


class _Listener(logging.Handler):
    def __init__(self, events: Observers) -> None:
        super().__init__(logging.INFO)
        self._events = events

    def emit(self, record: logging.LogRecord) -> None:
        self._events.tell(Logged(record.levelno, record.getMessage()))


@contextmanager
def listening(events: Observers | None) -> Iterator[None]:
    """Send the log lines of the product to the observers only. None: there is no observer, and nothing is logged."""
    logger = logging.getLogger("raftcoord")
    level, propagate = logger.level, logger.propagate
    listener = logging.NullHandler() if events is None else _Listener(events)
    logger.setLevel(logging.CRITICAL + 1 if events is None else logging.INFO)
    logger.addHandler(listener)
    logger.propagate = False
    try:
        yield
    finally:
        logger.setLevel(level)
        logger.propagate = propagate
        logger.removeHandler(listener)
