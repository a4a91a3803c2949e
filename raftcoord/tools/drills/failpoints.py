"""Wishes to a rigged node (failpoint_node.py): kill itself at a point of a transaction, or have a wrong clock or
a slow disk.

A wish is a file next to the node's directory, and SIGUSR1 tells the node to read it. Several nodes can get the wish to
die at the same point. The first one there creates a file that only one can create, and the others drop the wish.
"""

from __future__ import annotations

import enum
import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from raftcoord.storage.journal import JournalDisk
from raftcoord.types import State, TxId

MODULE: Final = "raftcoord.tools.drills.failpoint_node"
_CLAIM: Final = "point.json"


class NodePoint(enum.StrEnum):
    """Where the node that coordinates a transaction can be killed, in their order."""

    SUBMITTED = "after the submit, before a branch was asked"
    VOTED = "after the votes, before the proposal"
    DECIDED = "after the decision, before the reply"
    REPLIED = "after the reply, before delivery"
    ACKNOWLEDGED = "after a branch has committed, before that is recorded"

    @property
    def outcome(self) -> State:
        """The outcome that the transaction must have: only its coordinator can have proposed COMMIT."""
        return State.ABORTED if self in (NodePoint.SUBMITTED, NodePoint.VOTED) else State.COMMITTED


class FailpointConfig(NamedTuple):
    """``point``: where to die; None: nowhere. ``clock_ms``: how far the clock is ahead (ms); negative: behind.

    ``sync_ms``: how much longer each sync of the journal takes (ms).
    """

    point: NodePoint | None = None
    clock_ms: int = 0
    sync_ms: int = 0


class PointHit(NamedTuple):
    """Node ``name`` killed itself in transaction ``txid``."""

    name: str
    txid: TxId


def write_wish(directory: Path, name: str, wish: FailpointConfig) -> None:
    """For node ``name``. ``directory``: the data_dir of the cluster."""
    _wish_file(directory, name).write_text(json.dumps(wish), encoding="utf-8")


def read_wish(directory: Path, name: str) -> FailpointConfig:
    """The current wish for node ``name``."""
    try:
        point, *others = json.loads(_wish_file(directory, name).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return FailpointConfig()
    return FailpointConfig(None if point is None else NodePoint(point), *others)


def _wish_file(directory: Path, name: str) -> Path:
    return directory / f"{name}.wish.json"


def claim(directory: Path, hit: PointHit) -> bool:
    """Whether node ``hit.name`` is the first at the point, and must die there. The file outlives it."""
    try:
        file = os.open(directory / _CLAIM, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return False
    os.write(file, json.dumps([hit.name, str(hit.txid)]).encode())
    return True


def claimed(directory: Path) -> PointHit | None:
    """The node that died at the point; None if there is none yet."""
    try:
        name, txid = json.loads((directory / _CLAIM).read_text(encoding="utf-8"))
    except (FileNotFoundError, json.JSONDecodeError):  # the file is missing, or not written yet
        return None
    return PointHit(name, TxId.parse(txid))


def forget_claim(directory: Path) -> None:
    """Allow the next claim."""
    (directory / _CLAIM).unlink(missing_ok=True)


class SlowJournalDisk(JournalDisk):
    """``longer_s``: returns how much longer each sync takes now (seconds)."""

    def __init__(self, longer_s: Callable[[], float]) -> None:
        self._longer_s = longer_s

    def sync(self, descriptor: int) -> None:
        super().sync(descriptor)
        if longer_s := self._longer_s():
            time.sleep(longer_s)
