"""Contexts for the seed runner's tests: an injected bug, and simulations that hang, die or raise."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from raftcoord.core.tables.decision import Decision
from raftcoord.core.tables.decisions import FORGOTTEN, Decide, DecideResult, Decisions
from raftcoord.core.tables.table import CommandKind
from raftcoord.tools.sim.runs.simulation import Report, Settings, Simulation

SHORT = Settings(duration_s=1.0)
NOT_SETTINGS = 7
HANGS, DIES, RAISES = 3, 5, 7


def five() -> Settings:
    """Return settings, to test that a recipe accepts a factory function."""
    return Settings(nodes=5, duration_s=1.0)


def _decide(self: Decisions, command: Decide, term: int, index: int) -> DecideResult:
    if command.txid < self.bound:
        return FORGOTTEN
    made = Decision(
        command.txid,
        command.verdict,
        command.branches,
        command.branches,
        command.reason,
        command.branch,
        command.at_ms,
        term,
        index,
    )
    self._put(made)
    return DecideResult(made.state, made, True)


@contextmanager
def overwriting() -> Iterator[None]:
    """Inject a bug that lets the last decision win."""
    rule = mock.patch.dict(Decisions.commands, {1: CommandKind(Decide, _decide)})
    with rule, mock.patch.object(Decisions, "_decide", _decide):  # ``decide_all`` calls the method
        yield


@contextmanager
def misbehaving() -> Iterator[None]:
    """Make one seed hang, one die and one raise."""
    run = Simulation.run

    def misbehave(self: Simulation) -> Report:
        match self._seed:
            case n if n == HANGS:
                time.sleep(600)
            case n if n == DIES:
                os._exit(9)
            case n if n == RAISES:
                raise KeyError("surprise")
        return run(self)

    with mock.patch.object(Simulation, "run", misbehave):
        yield


@contextmanager
def failing() -> Iterator[None]:
    """Raise on entering the context."""
    raise RuntimeError("no such place")
    yield


def not_a_context() -> int:
    """Return a value that is not a context manager."""
    return 7


@contextmanager
def slow() -> Iterator[None]:
    """Add two seconds to each seed."""
    run = Simulation.run

    def run_slowly(self: Simulation) -> Report:
        time.sleep(2)
        return run(self)

    with mock.patch.object(Simulation, "run", run_slowly):
        yield


@contextmanager
def killed_at_the_end() -> Iterator[None]:
    """Simulate a worker that is killed because it exits too slowly on a busy machine."""
    yield
    os.kill(os.getpid(), signal.SIGKILL)
