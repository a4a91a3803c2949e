"""A node that carries out the wishes of a drill (failpoints.py): ``python -m raftcoord.tools.drills.failpoint_node
CLUSTER_YAML NAME``.

It is an ordinary node otherwise, with the same main program. It observes the events of the node, and sends SIGKILL to
itself inside the call that reports the event, so that the node sends nothing after that point.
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
"""How often the leader checks what may be forgotten (ms). The usual minute is longer than a drill."""


class Failpoints:
    """Carries out the wishes for node ``name``. ``directory``: the data_dir of the cluster."""

    def __init__(self, directory: Path, name: str) -> None:
        self._directory = directory
        self._name = name
        self._wish = FailpointConfig()
        self._silent: dict[TxId, set[str]] = {}
        """The branches without a yes vote, of each transaction that began after the wish."""
        self._decided: TxId | None = None
        self._has_sent = False
        """Whether something was sent to a participant in this pass of the event loop."""

    def look(self) -> None:
        """Read the wish again."""
        self._silent.clear()
        self._wish = read_wish(self._directory, self._name)

    def wall_ms(self, real_ms: int) -> int:
        """The time for this node."""
        return real_ms + self._wish.clock_ms

    def sync_s(self) -> float:
        """How much longer each sync takes."""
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
                # The next pass writes the reply first, then calls this, and then sends the delivery.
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
    """Run the node; its exit code."""
    try:
        rig = Failpoints(Config.load(arguments[0]).data_dir, arguments[1])
    except (ConfigError, IndexError):  # the main program reports it
        return main(arguments)
    rig.look()
    signal.signal(signal.SIGUSR1, lambda *_: rig.look())
    env = Env.real()
    real_ms: Final = env.wall_ms
    env = dataclasses.replace(env, wall_ms=lambda: rig.wall_ms(real_ms()))
    bounds = NodeBounds(retire_every_ms=RETIRE_MS)
    return main(arguments, Overrides(env, rig, bounds=bounds, disk=SlowJournalDisk(rig.sync_s)))


if __name__ == "__main__":
    # uvloop writes everything at the end of a pass, so there would be no moment between the reply and the delivery.
    sys.modules["uvloop"] = None  # type: ignore[assignment]
    sys.exit(run(sys.argv[1:]))
