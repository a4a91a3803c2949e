"""A port that many dialers reach at once serves its open connections, and the dialers back off."""

import asyncio
import itertools
import random
import socket
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from raftcoord.consensus import peers
from raftcoord.limits import ConnectionBounds
from raftcoord.rpc import dial, server
from raftcoord.tls.authority import Authority
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.principals import Principal
from raftcoord.tls.session import TlsSession
from tests.rpc.endpoints import FRAME_BYTES_MAX, Recorder
from tests.support.memory import MemoryLoop
from tests.support.until import async_until


def start_dialer(port: int, role: str = "client", seed: int = 1) -> dial.Dialer:
    dialer = dial.Dialer(
        "127.0.0.1",
        port,
        Recorder(),
        role=role,
        details=dict,
        rng=random.Random(seed),
        on_up=lambda *_: None,
        on_down=lambda _: None,
        max_frame_bytes=FRAME_BYTES_MAX,
        label="test link",
    )
    dialer.start()
    return dialer


def test_dialer_backs_off_from_a_port_that_accepts_and_does_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dial, "CONNECT_S_MAX", 1.01)  # a real timeout ends a little late
    accepted_at: list[float] = []

    def accept() -> asyncio.Protocol:
        accepted_at.append(asyncio.get_running_loop().time())
        return asyncio.Protocol()

    async def main() -> None:
        listener = await asyncio.get_running_loop().create_server(accept, "127.0.0.1", 0)
        dialer = start_dialer(listener.sockets[0].getsockname()[1])
        await asyncio.sleep(30)
        await dialer.stop()
        listener.close()

    with asyncio.Runner(loop_factory=MemoryLoop) as runner:
        runner.run(main())
    gaps = [later - earlier for earlier, later in itertools.pairwise(accepted_at)]
    assert gaps[0] <= dial.CONNECT_S_MAX + 2 * dial.BACKOFF_S_MIN
    assert min(gaps[6:]) >= dial.CONNECT_S_MAX + dial.BACKOFF_S_MAX / 2


@pytest.mark.parametrize("role", ["participant", peers.ROLE])
def test_dialer_keeps_trying_quickly_while_the_network_is_silent(role: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Such attempts cost the node nothing, and a pause would delay the recovery."""
    tried_at: list[float] = []

    async def lose_packets(_addresses: Any, timeout: float) -> None:
        tried_at.append(asyncio.get_running_loop().time())
        await asyncio.sleep(timeout + 0.001)
        raise TimeoutError

    async def main() -> None:
        listener = await asyncio.get_running_loop().create_server(asyncio.Protocol, "127.0.0.1", 0)
        dialer = start_dialer(listener.sockets[0].getsockname()[1], role)
        await asyncio.sleep(3)  # the last hellos before the silence time out
        monkeypatch.setattr(dial, "open_connection", lose_packets)
        await asyncio.sleep(30)
        await dialer.stop()

    with asyncio.Runner(loop_factory=MemoryLoop) as runner:
        runner.run(main())
    gaps = [later - earlier for earlier, later in itertools.pairwise(tried_at)]
    assert max(gaps) <= dial.CONNECT_S_MAX + 2 * dial.BACKOFF_S_MIN


class SlowPort:
    """A port of a MemoryLoop that serves one connection every ``cost_s``, the oldest first, like an accept queue.

    A connection whose dialer has left takes as long as any other.
    """

    def __init__(self, cost_s: float) -> None:
        self._cost_s = cost_s
        self.opened_at: list[float] = []
        self._free_at = 0.0
        self._server = server.Server(Recorder, FRAME_BYTES_MAX, "port", ConnectionBounds())

    async def listen(self) -> int:
        self._server.attach(await asyncio.get_running_loop().create_server(self._enqueue, "127.0.0.1", 0))
        return self._server.port

    def _enqueue(self) -> asyncio.Protocol:
        now = asyncio.get_running_loop().time()
        self.opened_at.append(now)
        self._free_at = max(self._free_at, now) + self._cost_s
        return QueuedConnection(self._server, self._free_at)


class QueuedConnection(asyncio.Protocol):
    """Reads nothing until ``port`` accepts it, at the time ``accepted_at``."""

    def __init__(self, port: server.Server, accepted_at: float) -> None:
        self._port = port
        self._accepted_at = accepted_at

    def connection_made(self, transport: Any) -> None:
        transport.pause_reading()
        asyncio.get_running_loop().call_at(self._accepted_at, self._accept, transport)

    def _accept(self, transport: Any) -> None:
        conn = self._port.accept()
        transport.set_protocol(conn)
        conn.connection_made(transport)
        transport.resume_reading()


def test_storm_ends_although_the_accept_queue_takes_longer_than_a_first_hello_may() -> None:
    async def main() -> int:
        port = await SlowPort(cost_s=0.03).listen()
        dialers = [start_dialer(port, "participant", seed) for seed in range(120)]
        await asyncio.sleep(30)
        connected = sum(dialer.conn is not None for dialer in dialers)
        for dialer in dialers:
            await dialer.stop()
        return connected

    with asyncio.Runner(loop_factory=MemoryLoop) as runner:
        assert runner.run(main()) == 120


def test_instance_waits_longer_for_a_hello_only_until_it_has_connected() -> None:
    async def main() -> None:
        port = SlowPort(cost_s=1.5)
        dialer = start_dialer(await port.listen(), "participant")
        await asyncio.sleep(10)
        assert dialer.conn is not None
        assert len(port.opened_at) == 2
        dialer.conn.close("the node restarts")
        await asyncio.sleep(10)
        assert dialer.conn is not None
        assert len(port.opened_at) == 4
        await dialer.stop()

    with asyncio.Runner(loop_factory=MemoryLoop) as runner:
        runner.run(main())


def test_node_does_not_wait_longer_for_the_hello_of_a_peer() -> None:
    """The peer's host may be lost during the wait, and Raft needs the link as soon as it is back."""

    async def main() -> list[float]:
        port = SlowPort(cost_s=60)
        dialer = start_dialer(await port.listen(), peers.ROLE)
        await asyncio.sleep(30)
        await dialer.stop()
        return port.opened_at

    with asyncio.Runner(loop_factory=MemoryLoop) as runner:
        gaps = [later - earlier for earlier, later in itertools.pairwise(runner.run(main()))]
    assert max(gaps) <= dial.CONNECT_S_MAX + dial.BACKOFF_S_MAX


def test_handshakes_take_turns_with_other_work_and_skip_dialers_that_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keyring = Keyring(Authority.init(tmp_path, "test").issue(Principal.parse("node:n1")))
    receive = TlsSession.receive
    passes = 0
    handshake_passes: list[int] = []

    def receive_slowly(session: TlsSession, data: bytes) -> bytes:
        handshake_passes.append(passes)
        time.sleep(0.06)  # a node with little CPU
        return receive(session, data)

    async def count_passes() -> None:
        nonlocal passes
        while True:
            passes += 1
            await asyncio.sleep(0)

    def begin_handshake(port: int) -> socket.socket:
        sock = socket.create_connection(("127.0.0.1", port))
        session = keyring.dial("n1")
        session.start_handshake()
        sock.sendall(session.take_output())
        return sock

    def is_answered(sock: socket.socket) -> bool:
        try:
            return bool(sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
        except BlockingIOError:
            return False

    async def main() -> None:
        port = await server.listen(
            "127.0.0.1", 0, Recorder, max_frame_bytes=FRAME_BYTES_MAX, label="port", tls=keyring.accept
        )
        with ExitStack() as stack:
            for _ in range(30):
                begin_handshake(port.port).close()
            waiting = [stack.enter_context(begin_handshake(port.port)) for _ in range(5)]
            counting = asyncio.create_task(count_passes())
            await async_until(lambda: all(map(is_answered, waiting)))
            counting.cancel()
            port.close()
            await port.wait_closed()
        assert len(handshake_passes) <= len(waiting) + 2
        assert len(set(handshake_passes)) == len(handshake_passes)

    monkeypatch.setattr(TlsSession, "receive", receive_slowly)
    asyncio.run(main())
