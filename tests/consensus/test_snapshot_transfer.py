"""Disk space and temporary file names during snapshot transfer."""

import asyncio
import shutil
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from zlib import crc32

import pytest

from raftcoord import limits
from raftcoord.consensus.snapshot_transfer import SnapshotReceiver, SnapshotSender, space_needed
from raftcoord.errors import Unavailable
from raftcoord.limits import NodeBounds
from raftcoord.storage.node_db import NodeDb, SnapshotInfo
from tests.storage.sample_data import SMALL, decision, puts, write
from tests.support.until import async_until


def test_space_estimate_covers_snapshot_install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sender = NodeDb.open(tmp_path / "n1", cluster_name="c", node="n1", bounds=SMALL)
    sender.write(write(changes=puts(*(decision(n, outstanding=()) for n in range(5_000)))))
    copy = tmp_path / "n2" / "copy-incoming.tmp"
    receiver = NodeDb.open(copy.parent, cluster_name="c", node="n2", bounds=SMALL)
    info = sender.snapshot_to(copy)
    node_db, wal = copy.with_name("node.db"), copy.with_name("node.db-wal")
    asked, taken = space_needed(info.bytes, node_db), info.bytes
    checkpoint = receiver._checkpoint

    def measured(mode: str) -> None:
        nonlocal taken
        taken += wal.stat().st_size
        checkpoint(mode)  # type: ignore[arg-type]
        taken += node_db.stat().st_size

    monkeypatch.setattr(receiver, "_checkpoint", measured)
    receiver.install(copy, info)
    assert 2 * info.bytes < taken <= asked
    sender.close()
    receiver.close()


def test_interrupted_transfer_frees_its_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a disk with room for one snapshot would refuse all later ones until a restart."""
    size = 100_000
    room = space_needed(size, tmp_path / "node.db") + limits.COPY_SPARE_BYTES
    usage = shutil.disk_usage(tmp_path)

    def measured(directory: Path) -> object:
        used = sum(file.stat().st_size for file in directory.iterdir())
        return usage._replace(total=room, used=used, free=room - used)

    monkeypatch.setattr(shutil, "disk_usage", measured)
    incoming = SnapshotReceiver(tmp_path)
    for _ in range(2):
        incoming.begin(1, [1, 9, 1, size, 0], lambda *_: None)
        incoming.write_chunk(1, [0, bytes(size // 2)])


def test_chunk_from_former_leader_is_not_protocol_error(tmp_path: Path) -> None:
    """Otherwise the connection would be closed and a protocol violation logged."""
    incoming = SnapshotReceiver(tmp_path)
    for sender in (1, 2):
        incoming.begin(sender, [1, 9, 1, 10, 0], lambda *_: None)
        incoming.write_chunk(sender, [0, b"abc"])
    with pytest.raises(Unavailable, match="another node leads"):
        incoming.write_chunk(1, [3, b"abc"])
    incoming.write_chunk(2, [3, b"abc"])


class Receiver:
    """A fake connection to a snapshot receiver. The transfer blocks until ``may_end`` is set."""

    def __init__(self) -> None:
        self.said = 0
        self.got = b""
        self.may_end = asyncio.Event()
        self.installed = False

    async def request(self, step: str, params: list[Any]) -> bool:
        if step == "copy_begin":
            self.said = params[-1]
            await self.may_end.wait()
        elif step == "copy_chunk":
            self.got += params[1]
        else:
            self.installed = crc32(self.got) == self.said
        return True


def run_with_sender(tmp_path: Path, test: Callable[[NodeDb, SnapshotSender, dict[int, Receiver]], Any]) -> None:
    """Run ``test`` with a leader whose peers 3 and 4 are both named n3."""

    async def within() -> None:
        with closing(NodeDb.open(tmp_path / "n1", cluster_name="c", node="n1", bounds=SMALL)) as db:
            db.write(write(changes=puts(*(decision(n, outstanding=()) for n in range(500)))))
            receivers = {3: Receiver(), 4: Receiver()}
            peers: Any = SimpleNamespace(connection=receivers.get, name_of=lambda node: "n3")
            await test(
                db,
                SnapshotSender(db, tmp_path / "n1", "n1", peers, NodeBounds(copy_chunk_bytes=1_000), pytest.fail),
                receivers,
            )

    asyncio.run(within())


def test_peers_with_same_name_use_separate_snapshots(tmp_path: Path) -> None:
    async def test(db: NodeDb, outgoing: SnapshotSender, receivers: dict[int, Receiver]) -> None:
        for node, receiver in receivers.items():
            outgoing.start_transfers({node}, 1)
            await async_until(lambda receiver=receiver: receiver.said, "the copy to be begun")  # type: ignore[misc]
        for receiver in receivers.values():
            receiver.may_end.set()
            await async_until(lambda receiver=receiver: receiver.installed, "the copy to arrive")  # type: ignore[misc]
        await async_until(lambda: not list(db.directory.glob("*.tmp")), "the files to be deleted")

    run_with_sender(tmp_path, test)


def test_snapshots_are_created_one_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Concurrent snapshots would count the same free space and fill the leader's disk."""
    making = threading.Lock()
    make = NodeDb.snapshot_to

    def alone(db: NodeDb, path: Path) -> SnapshotInfo:
        assert making.acquire(blocking=False), "another one is being made"
        try:
            threading.Event().wait(0.05)
            return make(db, path)
        finally:
            making.release()

    async def test(db: NodeDb, outgoing: SnapshotSender, receivers: dict[int, Receiver]) -> None:
        outgoing.start_transfers(set(receivers), 1)
        for receiver in receivers.values():
            receiver.may_end.set()
        await async_until(lambda: all(each.said for each in receivers.values()), "both copies")
        await outgoing.stop()

    monkeypatch.setattr(NodeDb, "snapshot_to", alone)
    run_with_sender(tmp_path, test)
