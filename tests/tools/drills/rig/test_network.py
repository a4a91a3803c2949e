"""The fault-injecting proxy, on real sockets: a cut link buffers data and delivers it in order after healing."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from raftcoord.config import Config
from raftcoord.processes.local_cluster import write_local_config
from raftcoord.tools.drills.rig import network as networks
from raftcoord.tools.drills.rig.network import BUFFER_BYTES_MAX, BreakableNetwork

TIMEOUT_S = 10.0
SILENCE_S = 0.1


class ProxiedConnection(NamedTuple):
    """Both ends of a connection that n1 dialed to n2."""

    network: BreakableNetwork
    near: tuple[asyncio.StreamReader, asyncio.StreamWriter]
    far: tuple[asyncio.StreamReader, asyncio.StreamWriter]

    async def send(self, text: bytes) -> None:
        """Send data from n1."""
        self.near[1].write(text)

    async def expect(self, text: bytes) -> None:
        """Assert that n2 receives ``text`` next."""
        async with asyncio.timeout(TIMEOUT_S):
            assert await self.far[0].readexactly(len(text)) == text

    async def reply(self, text: bytes) -> None:
        """Send data from n2 and assert that n1 receives it."""
        self.far[1].write(text)
        async with asyncio.timeout(TIMEOUT_S):
            assert await self.near[0].readexactly(len(text)) == text


async def is_silent(reader: asyncio.StreamReader) -> bool:
    try:
        async with asyncio.timeout(SILENCE_S):
            await reader.read(1)
    except TimeoutError:
        return True
    return False


def run_with_proxy[T](directory: Path, scene: Callable[[ProxiedConnection], Awaitable[T]]) -> T:
    """Run ``scene`` with a connection from n1 to n2 through the proxy."""
    config = write_local_config(directory)

    async def scenario() -> T:
        accepted: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
        there = config.node("n2").peer
        server = await asyncio.start_server(lambda *ends: accepted.put_nowait(ends), there.host, there.port)
        network = BreakableNetwork(config, random.Random(1))
        await network.start()
        near = await dial(network.config_for("n1"))
        async with asyncio.timeout(TIMEOUT_S):
            connection = ProxiedConnection(network, near, await accepted.get())
        try:
            return await scene(connection)
        finally:
            await network.stop()
            server.close()
            for _, writer in (connection.near, connection.far):
                writer.close()

    return asyncio.run(scenario())


async def dial(config: Config) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    peer = config.node("n2").peer
    return await asyncio.open_connection(peer.host, peer.port)


def test_blocked_data_arrives_in_order_after_healing(tmp_path: Path) -> None:
    async def scene(connection: ProxiedConnection) -> None:
        await connection.send(b"before ")
        await connection.expect(b"before ")
        connection.network.cut(["n1"], ["n2"])
        await connection.send(b"during ")
        assert await is_silent(connection.far[0])
        await connection.reply(b"the other way is open")
        await connection.send(b"still")
        connection.network.heal()
        await connection.expect(b"during still")

    run_with_proxy(tmp_path, scene)


def test_partition_cuts_only_links_between_groups(tmp_path: Path) -> None:
    network = BreakableNetwork(write_local_config(tmp_path), random.Random(1))
    network.partition(["n1"], ["n2", "n3"])
    cut = {pair for pair, line in network.lines.items() if line.is_cut}
    assert cut == {("n1", "n2"), ("n1", "n3"), ("n2", "n1"), ("n3", "n1")}
    network.heal()
    assert not any(line.is_cut for line in network.lines.values())


@pytest.mark.parametrize("cut", [("n1", "n2"), ("n2", "n1")])
def test_cut_in_either_direction_blocks_new_connections(tmp_path: Path, cut: tuple[str, str]) -> None:
    async def scene(connection: ProxiedConnection) -> None:
        connection.network.cut([cut[0]], [cut[1]])
        reader, writer = await dial(connection.network.config_for("n1"))
        writer.write(b"hello")
        assert await is_silent(reader)
        assert len(connection.network.lines["n1", "n2"].flows) == 1, "the node was not dialed"
        writer.close()

    run_with_proxy(tmp_path, scene)


def test_proxy_delivers_data_before_eof(tmp_path: Path) -> None:
    async def scene(connection: ProxiedConnection) -> None:
        connection.network.cut(["n1"], ["n2"])
        await connection.send(b"goodbye")
        connection.near[1].close()
        assert await is_silent(connection.far[0])
        connection.network.heal()
        async with asyncio.timeout(TIMEOUT_S):
            assert await connection.far[0].read() == b"goodbye"

    run_with_proxy(tmp_path, scene)


def test_slow_link_delays_both_directions(tmp_path: Path) -> None:
    async def scene(connection: ProxiedConnection) -> None:
        connection.network.set_delay("n1", "n2", 0.2)
        began_s = asyncio.get_running_loop().time()
        await connection.send(b"far")
        await connection.expect(b"far")
        await connection.reply(b"away")
        assert round(asyncio.get_running_loop().time() - began_s, 6) >= 0.4

    run_with_proxy(tmp_path, scene)


def test_flaky_link_drops_connections(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(networks, "RESET_RATE", 1.0)

    async def scene(connection: ProxiedConnection) -> None:
        connection.network.make_flaky()
        await connection.send(b"lost")
        async with asyncio.timeout(TIMEOUT_S):
            assert await connection.far[0].read() == await connection.near[0].read() == b""

    run_with_proxy(tmp_path, scene)


def test_cut_link_applies_backpressure_without_loss(tmp_path: Path) -> None:
    much = random.Random(1).randbytes(64 * BUFFER_BYTES_MAX)

    async def scene(connection: ProxiedConnection) -> None:
        connection.network.cut(["n1"], ["n2"])
        await connection.send(much)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(SILENCE_S):
                await connection.near[1].drain()
        connection.network.heal()
        await connection.expect(much)

    run_with_proxy(tmp_path, scene)
