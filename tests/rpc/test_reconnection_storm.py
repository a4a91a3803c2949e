"""A port that many dialers reach at once serves its open connections, and the dialers back off."""

from __future__ import annotations

import asyncio
import itertools
import random
import socket
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from raftcoord.rpc import dial, server
from raftcoord.tls.authority import Authority
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.principals import Principal
from raftcoord.tls.session import TlsSession
from tests.rpc.endpoints import FRAME_BYTES_MAX, Recorder
from tests.support.memory import MemoryLoop
from tests.support.until import async_until


def start_dialer(port: int) -> dial.Dialer:
    dialer = dial.Dialer(
        "127.0.0.1",
        port,
        Recorder(),
        role="client",
        details=dict,
        rng=random.Random(1),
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


def test_dialer_keeps_trying_quickly_while_the_network_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such attempts cost the node nothing, and a pause would delay the recovery."""
    tried_at: list[float] = []

    async def lose_packets(_addresses: Any, timeout: float) -> None:
        tried_at.append(asyncio.get_running_loop().time())
        await asyncio.sleep(timeout + 0.001)
        raise TimeoutError

    async def main() -> None:
        dialer = start_dialer(1)
        await asyncio.sleep(30)
        await dialer.stop()

    monkeypatch.setattr(dial, "open_connection", lose_packets)
    with asyncio.Runner(loop_factory=MemoryLoop) as runner:
        runner.run(main())
    gaps = [later - earlier for earlier, later in itertools.pairwise(tried_at)]
    assert max(gaps) <= dial.CONNECT_S_MAX + 2 * dial.BACKOFF_S_MIN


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
