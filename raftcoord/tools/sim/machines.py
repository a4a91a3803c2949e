"""The machines of a simulation, and the labelled moments at which a process can be killed. world.py controls them."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from raftcoord.consensus.consensus import Consensus
from raftcoord.node.node import Node
from raftcoord.participants.interface import Participant
from raftcoord.participants.worker import Worker
from raftcoord.tools.sim.disk import SimDisk, SimNodeDb, SimRunner
from raftcoord.tools.sim.loop import Process
from raftcoord.types import NodeName


@dataclass
class Machine:
    """A machine and its process. ``lives``: how often the process was started."""

    name: str
    directory: Path
    process: Process | None = None
    lives: int = 0
    offset_ms: int = 0
    """How far its wall clock is ahead (ms)."""
    were_ms: list[tuple[float, int]] = field(default_factory=list)
    """The earlier errors of its clock: (virtual time (s) until which it lasted, how far the clock was ahead)."""
    clock_offset_s: float = 0.0
    clock_rate: float = 1.0
    disk: SimDisk | None = None
    runner: SimRunner | None = None
    db: SimNodeDb | None = None
    node: Node | None = None
    consensus: FaultyConsensus | None = None
    participant: Participant | None = None
    worker: Worker | None = None
    damaged: bool = False
    """Whether a fault has damaged its disk, so that the node may refuse to start."""
    names: tuple[str, ...] | None = None
    """The names in a wrong cluster.yaml; None if its cluster.yaml is correct."""
    faulty: bool = False
    """Whether a fault of its disk is planned, so that the node may halt."""

    @property
    def runs(self) -> bool:
        """Whether its process is running."""
        return self.process is not None and self.process.alive

    def ahead_ms(self, since: float) -> int:
        """The furthest that its wall clock has been ahead since that virtual time (ms)."""
        return max([self.offset_ms, *(ahead_ms for until, ahead_ms in self.were_ms if until >= since)])


@dataclass
class Points:
    """The moments at which a process will be killed: (name, label) -> how often it passes that moment first, and
    how it ends.
    """

    armed: Final[dict[tuple[str, str], tuple[int, bool]]] = field(default_factory=dict)
    passed: dict[str, int] = field(default_factory=dict)
    """How often a process was killed at each label."""


def serving(participants: Iterable[str], instances: Mapping[str, int]) -> dict[str, str]:
    """The machines of all participants, with the name that each serves.

    A name with ``instances`` has that many machines.
    """
    return {
        name if number == 1 else f"{name}.{number}": name
        for name in participants
        for number in range(1, instances.get(name, 1) + 1)
    }


@dataclass
class MessageFaults:
    """Repeats or damages complete messages between nodes, above the network and below Raft. Rates are from 0 to 1.

    ``repeat_rate``: how often a message between nodes arrives twice, which Raft must tolerate. ``flip_rate``: how often
    a chunk of a ledger copy is written with a flipped bit.
    """

    rng: random.Random
    repeat_rate: float = 0.0
    flip_rate: float = 0.0
    repeated: int = 0
    flipped: int = 0

    def flip(self, params: list[Any]) -> list[Any]:
        """The parameters of a chunk, possibly with a flipped bit."""
        if not self.flip_rate or self.rng.random() >= self.flip_rate or len(params) != 2 or not params[1]:
            return params
        self.flipped += 1
        at = self.rng.randrange(len(params[1]))
        chunk = bytearray(params[1])
        chunk[at] ^= 1 << self.rng.randrange(8)
        return [params[0], bytes(chunk)]


class FaultyConsensus(Consensus):
    """Consensus with these faults applied to the messages that it receives."""

    mischief: MessageFaults

    def introduce_to(self, node: NodeName) -> dict[str, Any]:
        """The hello that this node would send to ``node``. Strangers copy it."""
        return self._peers.introduce(node)

    def on_message(self, node: int, message: dict[str, Any]) -> None:
        """As Consensus.on_message. Some messages arrive twice."""
        super().on_message(node, message)
        mischief = self.mischief
        if mischief.repeat_rate and mischief.rng.random() < mischief.repeat_rate:
            mischief.repeated += 1
            super().on_message(node, message)

    def on_copy(self, node: int, step: str, params: list[Any], reply: Callable[[Any], None]) -> None:
        """As Consensus.on_copy. Some chunks are damaged."""
        super().on_copy(node, step, self.mischief.flip(params) if step == "copy_chunk" else params, reply)
