"""Settings that make a failpoint node (failpoint_node.py) crash mid-transaction, skew its clock or slow its disk.

The settings are stored in a file next to the node's directory, and SIGUSR1 makes the node reload them. Several nodes
can be armed with the same crash point. The first to reach it creates a claim file exclusively and dies; the others
disarm.
"""

import enum
import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from raftcoord.storage.journal import JournalDisk
from raftcoord.types import TxId

MODULE: Final = "raftcoord.tools.drills.rig.failpoint_node"
_CLAIM_FILE: Final = "point.json"
_POLL_INTERVAL_S: Final = 0.1


class NodeCrashPoint(enum.StrEnum):
    """The points at which a transaction's coordinator can be killed, in protocol order."""

    SUBMITTED = "after the submit, before a branch was asked"
    VOTED = "after the votes, before the proposal"
    DECIDED = "after the decision, before the reply"
    REPLIED = "after the reply, before delivery"
    ACKNOWLEDGED = "after a branch has committed, before that is recorded"

    @property
    def is_after_commit(self) -> bool:
        """Whether COMMIT is recorded at this point. Before that, the caller sends the transaction to another node."""
        return self not in (NodeCrashPoint.SUBMITTED, NodeCrashPoint.VOTED)


class FailpointConfig(NamedTuple):
    """The failpoint settings of one node.

    Attributes:
        point: The point at which the node kills itself, if any.
        clock_ms: The clock offset. A positive value sets the clock ahead.
        sync_ms: The extra delay for each journal fsync.
        short_log: Whether the node compacts its log and runs checkpoints within seconds. This applies at its start.
    """

    point: NodeCrashPoint | None = None
    clock_ms: int = 0
    sync_ms: int = 0
    short_log: bool = False


class CrashPointHit(NamedTuple):
    """Records that node ``name`` killed itself during transaction ``txid``."""

    name: str
    txid: TxId


def write_failpoints(directory: Path, name: str, config: FailpointConfig) -> None:
    """Store the failpoint settings for node ``name``. ``directory`` is the cluster's data_dir."""
    _config_path(directory, name).write_text(json.dumps(config), encoding="utf-8")


def read_failpoints(directory: Path, name: str) -> FailpointConfig:
    """Return the failpoint settings of node ``name``, or the defaults if it has none."""
    try:
        point, *others = json.loads(_config_path(directory, name).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return FailpointConfig()
    return FailpointConfig(None if point is None else NodeCrashPoint(point), *others)


def _config_path(directory: Path, name: str) -> Path:
    return directory / f"{name}.wish.json"


def try_claim(directory: Path, hit: CrashPointHit) -> bool:
    """Try to claim the crash point by creating the claim file.

    Return False if another node has already claimed it. A node that gets True must kill itself.
    """
    try:
        file = os.open(directory / _CLAIM_FILE, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return False
    os.write(file, json.dumps([hit.name, str(hit.txid)]).encode())
    return True


def read_claim(directory: Path) -> CrashPointHit | None:
    """Return the node and transaction that reached the crash point, or None if no node has reached it yet."""
    try:
        name, txid = json.loads((directory / _CLAIM_FILE).read_text(encoding="utf-8"))
    except FileNotFoundError, json.JSONDecodeError:  # the file is missing, or not written yet
        return None
    return CrashPointHit(name, TxId.parse(txid))


def clear_claim(directory: Path) -> None:
    """Delete the file that records which node crashed, so that the next crash point can trigger."""
    (directory / _CLAIM_FILE).unlink(missing_ok=True)


class SlowJournalDisk(JournalDisk):
    """A journal disk that sleeps for ``longer_s()`` seconds after each fsync. A lower value ends a running sleep."""

    def __init__(self, longer_s: Callable[[], float]) -> None:
        self._longer_s = longer_s

    def sync(self, descriptor: int) -> None:
        super().sync(descriptor)
        began_s = time.monotonic()
        while (left_s := began_s + self._longer_s() - time.monotonic()) > 0:
            time.sleep(min(left_s, _POLL_INTERVAL_S))
