"""Checks that no request keeps waiting while its client can reach a majority that could answer it."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from raftcoord.core.protocols.two_phase import Phase
from raftcoord.core.tables.locks import LockTable
from raftcoord.tools.sim.world.cluster import World
from raftcoord.tools.sim.world.loop import Process
from raftcoord.types import TxId

WAIT_S_MAX: Final = 4.0
"""How long a response may be due while the leader and the client's links stay the same (virtual s)."""

_POLL_S: Final = 0.1


@dataclass(eq=False)
class _Wait:
    process: Process
    what: str
    is_due: Callable[[], object]
    since: float
    situation: object = None


class Waits:
    """The open requests of all clients. They are checked only after ``start``."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._open: list[_Wait] = []
        self._majority: list[str] = []
        """The leader, followed by the nodes that it reaches. Empty if they are not a majority."""

    def start(self) -> None:
        """Check the open requests periodically."""
        self._world.loop.schedule_after(_POLL_S, self._check)

    @contextmanager
    def track(self, what: str, is_due: Callable[[], object]) -> Iterator[None]:
        """Track a request of the current process. ``is_due`` returns a false value while it has a reason to wait."""
        wait = _Wait(self._world.loop.current, what, is_due, self._world.loop.now)
        self._open.append(wait)
        try:
            yield
        finally:
            self._open.remove(wait)

    @property
    def locks(self) -> LockTable:
        """The leader's lock table, for use in ``is_due``."""
        consensus = self._world.machines[self._majority[0]].consensus
        assert consensus is not None
        return consensus.ledger[LockTable]

    def is_running(self, txid: TxId) -> bool:
        """Return whether a node in the majority coordinates the transaction, or any node awaits its participants."""
        for name in self._world.nodes:
            node = self._world.machines[name].node
            running = None if node is None else node.transactions.running.get(txid)
            if running is not None and (name in self._majority or running.coordinator.phase is Phase.PREPARING):
                return True
        return False

    def _check(self) -> None:
        world, now = self._world, self._world.loop.now
        self._majority = world.find_majority()
        for wait in self._open:
            process = wait.process
            reached = world.list_reachable_nodes(process.name)
            usable = [node for node in reached if node in self._majority]
            can_finish = process.alive and not process.paused and 2 * len(usable) > len(world.nodes) and wait.is_due()
            if not can_finish or wait.situation != (self._majority, reached):
                wait.since, wait.situation = now, (self._majority, reached)
            elif now - wait.since > WAIT_S_MAX:
                world.watcher.report_violation(
                    "keeps waiting",
                    f"{process.name} still waits for {wait.what}, although it has been able to reach the majority "
                    f"{', '.join(usable)} for {WAIT_S_MAX:g} s",
                )
        self.start()
