"""The fault-injecting proxy, on real sockets: a cut link buffers data and delivers it in order after healing."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NamedTuple, TypeVar

import pytest

from raftcoord.config import Config
from raftcoord.processes.local_cluster import write_local_config
from raftcoord.tools.drills import network as networks
from raftcoord.tools.drills.network import HELD_BYTES_MAX, BreakableNetwork

T = TypeVar("T")
SOON_S = 10.0
NOT_YET_S = 0.1


class Talk(NamedTuple):
    """Both ends of a connection that n1 dialed to n2."""

    network: BreakableNetwork
    near: tuple[asyncio.StreamReader, asyncio.StreamWriter]
    far: tuple[asyncio.StreamReader, asyncio.StreamWriter]

    async def says(self, text: bytes) -> None:
        """Send data from n1."""
        self.near[1].write(text)

    async def hears(self, text: bytes) -> None:
        """Assert that n2 receives ``text`` next."""
        async with asyncio.timeout(SOON_S):
            assert await self.far[0].readexactly(len(text)) == text

    async def answers(self, text: bytes) -> None:
        """Send data from n2 and assert that n1 receives it."""
        self.far[1].write(text)
        async with asyncio.timeout(SOON_S):
            assert await self.near[0].readexactly(len(text)) == text


async def silent(reader: asyncio.StreamReader) -> bool:
    try:
        async with asyncio.timeout(NOT_YET_S):
            await reader.read(1)
    except TimeoutError:
        return True
    return False


def talking(directory: Path, scene: Callable[[Talk], Awaitable[T]]) -> T:
    """Run ``scene`` with a connection from n1 to n2 through the proxy."""
    config = write_local_config(directory)

    async def scenario() -> T:
        accepted: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
        there = config.node("n2").peer
        server = await asyncio.start_server(lambda *ends: accepted.put_nowait(ends), there.host, there.port)
        network = BreakableNetwork(config, random.Random(1))
        await network.start()
        near = await dial(network.config_of("n1"))
        async with asyncio.timeout(SOON_S):
            talk = Talk(network, near, await accepted.get())
        try:
            return await scene(talk)
        finally:
            await network.stop()
            server.close()
            for _, writer in (talk.near, talk.far):
                writer.close()

    return asyncio.run(scenario())


async def dial(config: Config) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    peer = config.node("n2").peer
    return await asyncio.open_connection(peer.host, peer.port)


def test_blocked_data_arrives_in_order_after_healing(tmp_path: Path) -> None:
    async def scene(talk: Talk) -> None:
        await talk.says(b"before ")
        await talk.hears(b"before ")
        talk.network.cut(["n1"], ["n2"])
        await talk.says(b"during ")
        assert await silent(talk.far[0])
        await talk.answers(b"the other way is open")
        await talk.says(b"still")
        talk.network.heal()
        await talk.hears(b"during still")

    talking(tmp_path, scene)


def test_partition_cuts_only_links_between_groups(tmp_path: Path) -> None:
    network = BreakableNetwork(write_local_config(tmp_path), random.Random(1))
    network.divide(["n1"], ["n2", "n3"])
    cut = {pair for pair, line in network.lines.items() if line.is_cut}
    assert cut == {("n1", "n2"), ("n1", "n3"), ("n2", "n1"), ("n3", "n1")}
    network.heal()
    assert not any(line.is_cut for line in network.lines.values())


@pytest.mark.parametrize("cut", [("n1", "n2"), ("n2", "n1")])
def test_cut_in_either_direction_blocks_new_connections(tmp_path: Path, cut: tuple[str, str]) -> None:
    async def scene(talk: Talk) -> None:
        talk.network.cut([cut[0]], [cut[1]])
        reader, writer = await dial(talk.network.config_of("n1"))
        writer.write(b"hello")
        assert await silent(reader)
        assert len(talk.network.lines["n1", "n2"].flows) == 1, "the node was not dialed"
        writer.close()

    talking(tmp_path, scene)


def test_proxy_delivers_data_before_eof(tmp_path: Path) -> None:
    async def scene(talk: Talk) -> None:
        talk.network.cut(["n1"], ["n2"])
        await talk.says(b"goodbye")
        talk.near[1].close()
        assert await silent(talk.far[0])
        talk.network.heal()
        async with asyncio.timeout(SOON_S):
            assert await talk.far[0].read() == b"goodbye"

    talking(tmp_path, scene)


def test_slow_link_delays_both_directions(tmp_path: Path) -> None:
    async def scene(talk: Talk) -> None:
        talk.network.slow("n1", "n2", 0.2)
        began_s = asyncio.get_running_loop().time()
        await talk.says(b"far")
        await talk.hears(b"far")
        await talk.answers(b"away")
        assert asyncio.get_running_loop().time() - began_s >= 0.4

    talking(tmp_path, scene)


def test_flaky_link_drops_connections(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(networks, "RESET_RATE", 1.0)

    async def scene(talk: Talk) -> None:
        talk.network.shake()
        await talk.says(b"lost")
        async with asyncio.timeout(SOON_S):
            assert await talk.far[0].read() == await talk.near[0].read() == b""

    talking(tmp_path, scene)


def test_cut_link_applies_backpressure_without_loss(tmp_path: Path) -> None:
    much = random.Random(1).randbytes(64 * HELD_BYTES_MAX)

    async def scene(talk: Talk) -> None:
        talk.network.cut(["n1"], ["n2"])
        await talk.says(much)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(NOT_YET_S):
                await talk.near[1].drain()
        talk.network.heal()
        await talk.hears(much)

    talking(tmp_path, scene)
