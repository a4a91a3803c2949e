"""A node with failpoints (see failpoints.py).

    python -m raftcoord.tools.drills.failpoint_node CLUSTER_YAML NAME

It runs the regular main program with an event observer attached. The observer sends SIGKILL to its own process from
inside the event callback, so the node sends nothing after the failpoint.
"""

from __future__ import annotations

import asyncio
import dataclasses
import os
import signal
import sys
from pathlib import Path
from typing import Final

from raftcoord._internal.env import Env
from raftcoord.config import Config
from raftcoord.errors import ConfigError
from raftcoord.limits import NodeBounds
from raftcoord.node.main import Overrides, main
from raftcoord.telemetry.events import Acknowledged, Asking, Decided, Delivering, Submitting, Voted
from raftcoord.tools.drills.failpoints import FailpointConfig, NodePoint, PointHit, SlowJournalDisk, claim, read_wish
from raftcoord.types import State, TxId, Vote, VoteKind

RETIRE_MS: Final = 500
"""Interval at which the leader checks for expired decisions. The default of a minute is longer than a drill."""


class Failpoints:
    """Applies the failpoint settings of node ``name``. ``directory`` is the cluster's data_dir."""

    def __init__(self, directory: Path, name: str) -> None:
        self._directory = directory
        self._name = name
        self._wish = FailpointConfig()
        self._silent: dict[TxId, set[str]] = {}
        """Branches that have not yet voted yes, for each transaction started since the settings were loaded."""
        self._decided: TxId | None = None
        self._has_sent = False
        """Whether a message was sent to a participant in this event loop iteration."""

    def look(self) -> None:
        """Reload the settings file."""
        self._silent.clear()
        self._wish = read_wish(self._directory, self._name)

    def wall_ms(self, real_ms: int) -> int:
        """Return the wall-clock time with the configured offset applied."""
        return real_ms + self._wish.clock_ms

    def sync_s(self) -> float:
        """Return the extra delay for each fsync."""
        return self._wish.sync_ms / 1000

    def __call__(self, event: object) -> None:
        point = self._wish.point
        if point is None:
            return
        match event:
            case Submitting(txid, branches):
                self._silent[txid] = set(branches)
                self._reached(NodePoint.SUBMITTED, txid)
            case Voted(txid, branch, Vote(kind=VoteKind.YES)) if txid in self._silent:
                self._silent[txid].discard(branch)
                if not self._silent[txid]:
                    self._reached(NodePoint.VOTED, txid)
            case Decided(txid, State.COMMITTED):
                self._decided = txid
                self._reached(NodePoint.DECIDED, txid)
            case Delivering(txid) if txid == self._decided and not self._has_sent and point is NodePoint.REPLIED:
                # The next loop iteration writes the reply, runs this callback, and only then delivers the outcome.
                asyncio.get_running_loop().call_soon(self._reached, point, txid)
            case Acknowledged(txid) if txid in self._silent:
                self._reached(NodePoint.ACKNOWLEDGED, txid)
        if isinstance(event, Asking | Delivering) and not self._has_sent:
            self._has_sent = True
            asyncio.get_running_loop().call_soon(self._pass_is_over)

    def _pass_is_over(self) -> None:
        self._has_sent = False

    def _reached(self, point: NodePoint, txid: TxId) -> None:
        if point is not self._wish.point:
            return
        if claim(self._directory, PointHit(self._name, txid)):
            os.kill(os.getpid(), signal.SIGKILL)
        self._wish = self._wish._replace(point=None)


def run(arguments: list[str]) -> int:
    """Run the node and return its exit code."""
    try:
        rig = Failpoints(Config.load(arguments[0]).data_dir, arguments[1])
    except (ConfigError, IndexError):  # main() reports the error
        return main(arguments)
    rig.look()
    signal.signal(signal.SIGUSR1, lambda *_: rig.look())
    env = Env.real()
    real_ms: Final = env.wall_ms
    env = dataclasses.replace(env, wall_ms=lambda: rig.wall_ms(real_ms()))
    bounds = NodeBounds(retire_every_ms=RETIRE_MS)
    return main(arguments, Overrides(env, rig, bounds=bounds, disk=SlowJournalDisk(rig.sync_s)))


if __name__ == "__main__":
    # uvloop flushes all writes at the end of an iteration, which leaves no gap between reply and delivery.
    sys.modules["uvloop"] = None  # type: ignore[assignment]
    sys.exit(run(sys.argv[1:]))
