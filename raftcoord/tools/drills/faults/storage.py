"""The storage of a node fails: a full disk, damaged files, the data of another node.

The node must stop or refuse to start, with a message that says why, and must never continue with less than it has
acknowledged. A damaged node is then replaced, as an operator would do it.
"""

from __future__ import annotations

import random
import resource
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftcoord.storage.segment import SECTOR, batch_starts
from raftcoord.tools.drills.faults.nodes import follower, replace_lost
from raftcoord.tools.drills.faults.record import Act, FaultStep, FaultSteps, PromiseBroken

if TYPE_CHECKING:
    from raftcoord.tools.drills.cluster import DrillCluster

FULL_BYTES: Final = 64 << 10
"""No file of the node can grow beyond this length. The journal is longer after some seconds, the log of the process is
shorter."""

FULL_TIMEOUT_S: Final = 30.0
"""How long a node may run that cannot write to its disk (seconds). It writes all the time."""

_LOST_SECTORS: Final = 16
"""How much of the journal's end is cut off: more than the last batch, which may not have been acknowledged yet."""

_LOST_BATCHES: Final = 2
"""How many of the last writes a disk loses. The last one may not have been acknowledged yet."""


def lack_of_limits() -> str:
    """Why this machine cannot simulate a full disk; "" if it can."""
    return "" if hasattr(resource, "prlimit") else "only Linux can limit the files of a running process"


async def fill_disk(cluster: DrillCluster) -> FaultSteps:
    """A follower cannot write any more.

    It must stop, because it cannot know how much of a failed write is on the disk.
    """
    name = await follower(cluster)
    pid = cluster.pid(name)
    assert pid is not None
    _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (FULL_BYTES, hard))
    if not await cluster.ends(name, FULL_TIMEOUT_S):
        raise PromiseBroken("went on", f"{name} cannot write to its disk, and has not stopped")
    yield FaultStep(f"the disk of {name}, a follower, is full; it stopped by itself")
    await cluster.start(name)
    yield FaultStep(f"there is room again, and {name} was started again")


def _damage(harm: Callable[[Path, random.Random], str]) -> Act:
    """``harm`` damages the directory of a node, and returns what it did."""

    async def damage(cluster: DrillCluster) -> FaultSteps:
        name = await follower(cluster)
        await cluster.kill(name)
        done = harm(cluster.data_dir(name), cluster.rng)
        if not await cluster.refuses_to_start(name, "is damaged"):
            raise PromiseBroken("damage not seen", f"{name} has started, although {done}")
        yield FaultStep(f"kill -9 of {name}, a follower; {done}; it refused to start")
        await cluster.wipe(name)
        await cluster.start(name)
        refusing = await replace_lost(cluster, name)
        yield FaultStep(f"{name} was started without its data, refused by {refusing}, replaced, and takes part")

    return damage


def _cut_journal(directory: Path, rng: random.Random) -> str:
    path, written = _newest_journal(directory)
    at = max(0, written[-1] - _LOST_SECTORS) * SECTOR + SECTOR // 2
    with path.open("r+b") as file:
        file.truncate(at)
    return f"its {path.name} was cut off in the middle of a record"


def _flip_bit(directory: Path, rng: random.Random) -> str:
    path, written = _newest_journal(directory)
    at = rng.choice(written) * SECTOR + rng.randrange(24)  # in the head of a record, or in its first bytes
    with path.open("r+b") as file:
        file.seek(at)
        (byte,) = file.read(1)
        file.seek(at)
        file.write(bytes([byte ^ 1 << rng.randrange(8)]))
    return f"one bit was flipped in byte {at:,} of its {path.name}"


def _lose_batches(directory: Path, rng: random.Random) -> str:
    path, _ = _newest_journal(directory)
    at = batch_starts(path.read_bytes())[-_LOST_BATCHES:][0]
    size = path.stat().st_size
    with path.open("r+b") as file:
        file.truncate(at)
        file.truncate(size)
    return f"its {path.name} was restored to its state before the last writes, which its disk had acknowledged"


def _newest_journal(directory: Path) -> tuple[Path, list[int]]:
    """The newest segment with data, and the numbers of its written sectors.

    A kill can leave a newer one without any.
    """
    paths = [path for path in directory.glob("journal-*") if path.read_bytes().strip(b"\0")]
    path = max(paths, key=lambda path: int(path.name.removeprefix("journal-")))
    return path, [number for number, marker in enumerate(path.read_bytes()[SECTOR - 1 :: SECTOR]) if marker]


cut_journal: Final = _damage(_cut_journal)
"""The journal ends in the middle of an acknowledged record (a torn tail)."""

lose_batches: Final = _damage(_lose_batches)
"""The disk has lost writes that it reported as synced. The journal itself looks undamaged."""

flip_bit: Final = _damage(_flip_bit)


async def swap_data(cluster: DrillCluster) -> FaultSteps:
    """Two nodes are started on each other's directory. If they ran, each would vote twice, under two names."""
    one, other = sorted(cluster.rng.sample(list(cluster.up), 2))
    for name in (one, other):
        await cluster.kill(name)
    cluster.swap_data(one, other)
    refused = [await cluster.refuses_to_start(name, "belongs to node") for name in (one, other)]
    if not all(refused):
        wrong = one if not refused[0] else other
        raise PromiseBroken("damage not seen", f"{wrong} has started on the data of another node")
    yield FaultStep(f"kill -9 of {one} and {other}, and their data directories were swapped; both refused to start")
    cluster.swap_data(one, other)
    for name in (one, other):
        await cluster.start(name)
    yield FaultStep(f"{one} and {other} have their own data again, and were started again")
