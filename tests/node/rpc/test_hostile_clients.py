"""A node process under hostile traffic: its memory, its log volume and another client's latency stay bounded.

The bounds are far above what is measured (a few MB, ten lines) and far below what it was without them (hundreds of MB,
thousands of lines, no decision for a minute).
"""

import asyncio
import contextlib
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgpack
import pytest

from raftcoord import AsyncClient, Verdict
from raftcoord._internal.releases import RELEASE, RELEASE_KEY
from raftcoord.processes.ports import find_free_ports
from raftcoord.types import TxId
from tests.node.process_config import write_config
from tests.support.until import Stopwatch

MEMORY_MB_MAX = 150
LOG_LINES_MAX = 60
PAUSE_S_MAX = 2.0
PATIENCE_S = 120.0
"""A timeout that must not expire, even on a busy machine."""


def framed(message: object) -> bytes:
    body = msgpack.packb(message, use_bin_type=True)
    return len(body).to_bytes(4, "big") + bytes(body)


def frame_body(body: bytes) -> bytes:
    return len(body).to_bytes(4, "big") + body


HELLO = framed([0, 1, "hello", [1, "client", {"name": "stranger", RELEASE_KEY: RELEASE}]])
EMPTY_MAPS = b"\xdc\xff\xff" + b"\x80" * 0xFFFF


class Node:
    """A single-node cluster."""

    def __init__(self, config: Path, peer: int, client: int) -> None:
        self.peer, self.client = peer, client
        self.log = config.parent / "n1.log"
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "raftcoord.node", str(config), "n1"], stdout=subprocess.PIPE, stderr=log
            )
        assert self.process.stdout is not None
        assert b"ready" in self.process.stdout.readline()

    def memory_mb(self) -> int:
        """Return the peak memory use so far."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(next(line for line in status.splitlines() if line.startswith("VmHWM")).split()[1]) // 1024

    def log_lines(self) -> int:
        return len(self.log.read_bytes().splitlines())

    def dial(self, port: int, hello: bool = True) -> socket.socket:
        stranger = socket.create_connection(("127.0.0.1", port), timeout=PATIENCE_S)
        if hello:
            stranger.sendall(HELLO)
            assert stranger.recv(4096)
        return stranger


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """Share one node between all cases, so that leaks accumulate."""
    peer, client = find_free_ports(2)
    node = Node(write_config(tmp_path_factory.mktemp("node"), peer, client), peer, client)
    yield node
    node.process.terminate()
    assert node.process.wait(PATIENCE_S) == 0


def send_until_closed(node: Node, port: int, hello: bool, data: bytes) -> None:
    """Send the data, and wait until the connection closes."""
    with node.dial(port, hello) as stranger, contextlib.suppress(OSError):
        stranger.sendall(data)
        while stranger.recv(1 << 20):
            pass


def small_frames_that_ask_for_much(node: Node) -> None:
    for _ in range(20):
        send_until_closed(node, node.client, True, frame_body(b"\x93\x02\xa1m\x91" + EMPTY_MAPS * 31))
        send_until_closed(node, node.peer, False, frame_body(b"\x93\x02\xa1m\x91" + EMPTY_MAPS * 120))
        send_until_closed(node, node.client, False, frame_body(b"\xdc\xff\xff" * 5_000))


def many_listings_at_once(node: Node) -> None:
    with node.dial(node.client) as stranger:
        stranger.sendall(b"".join(framed([0, number, "txns", [{"limit": 1000}]]) for number in range(2, 3002)))
        answers, held = 0, b""
        while answers < 3000:
            received = stranger.recv(1 << 20)
            assert received, "the node closed the connection"
            held += received
            while len(held) >= 4 and len(held) >= 4 + int.from_bytes(held[:4], "big"):
                held = held[4 + int.from_bytes(held[:4], "big") :]
                answers += 1


def listings_that_nobody_reads(node: Node) -> None:
    strangers = [node.dial(node.client) for _ in range(20)]
    for stranger in strangers:
        stranger.sendall(b"".join(framed([0, number, "txns", [{"limit": 1000}]]) for number in range(2, 1002)))
    time.sleep(1)
    for stranger in strangers:
        stranger.close()


def half_frames(node: Node) -> None:
    strangers = []
    for _ in range(150):
        with contextlib.suppress(OSError):
            stranger = node.dial(node.client)
            strangers.append(stranger)
            stranger.sendall((2 << 20).to_bytes(4, "big") + bytes((2 << 20) - 10))
    time.sleep(1)  # so long the node has what was sent
    for stranger in strangers:
        stranger.close()


def bad_frames(node: Node) -> None:
    for _ in range(1_000):
        send_until_closed(node, node.client, False, frame_body(b"\xc1" * 5))


INPUTS = [
    small_frames_that_ask_for_much,
    many_listings_at_once,
    listings_that_nobody_reads,
    half_frames,
    bad_frames,
]


@pytest.mark.skipif(sys.platform != "linux", reason="memory is read from /proc")
@pytest.mark.parametrize("hostile", INPUTS, ids=lambda each: each.__name__)
def test_hostile_client_has_bounded_impact(node: Node, hostile: Callable[[Node], None]) -> None:
    async def decide() -> float:
        """Make decisions during the hostile traffic, and return the longest stall (s)."""
        async with AsyncClient.from_addresses([f"127.0.0.1:{node.client}"]) as client:
            for _ in range(20):
                await asyncio.gather(*[client.decide(TxId.new(), Verdict.ABORT, timeout=PATIENCE_S) for _ in range(60)])
            stranger = threading.Thread(target=hostile, args=[node])
            stranger.start()
            longest = 0.0
            while stranger.is_alive():
                watch = Stopwatch()
                await client.decide(TxId.new(), Verdict.ABORT, timeout=PATIENCE_S)
                longest = max(longest, watch.seconds())
            return longest

    before = node.log_lines()
    assert asyncio.run(decide()) < PAUSE_S_MAX
    assert node.memory_mb() < MEMORY_MB_MAX
    assert node.log_lines() - before < LOG_LINES_MAX
