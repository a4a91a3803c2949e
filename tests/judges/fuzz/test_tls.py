"""Garbage sent to a TLS port, before, during or after the handshake, closes at most its own connection."""

import asyncio
import gc
import random
import resource
import sys
import tracemalloc
from contextlib import suppress
from functools import cache
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, Self

import pytest
from hypothesis import event, given
from hypothesis import strategies as st

from raftcoord._internal.releases import RELEASE, RELEASE_KEY
from raftcoord.api.operations import OPERATIONS
from raftcoord.errors import NotTrusted
from raftcoord.rpc.dial import connect
from raftcoord.tls.authority import Authority
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.principals import Principal
from raftcoord.tls.session import TlsSession
from raftcoord.types import TxId
from tests.judges.fuzz.client_streams import framed, streams
from tests.judges.fuzz.shapes import damaged, pieces
from tests.node.local_consensus import Log
from tests.node.world import NOW_MS, Clock, End, serving
from tests.support import memory
from tests.support.effort import PROFILE, examples

GROWTH_BYTES_MAX = 2 << 20
HELLO = framed([0, 1, "hello", [1, "client", {"name": "t", RELEASE_KEY: RELEASE}]])
FRAMES = {"suite": 5_000, "nightly": 1_000_000}[PROFILE]
PEAK_GROWTH_MB_MAX = 16


@cache
def certificates() -> Path:
    """Create certificates for the cluster "test"."""
    directory = Path(mkdtemp())
    authority = Authority.init(directory / "certs", "test")
    for who in ("node:n1", "client:a"):
        authority.issue(Principal.parse(who))
    return directory / "certs"


@cache
def client() -> Keyring:
    return Keyring(certificates() / "client.a.pem")


def first_words() -> bytes:
    session: TlsSession = client().dial("n1")
    session.start_handshake()
    return session.take_output()


hellos = st.builds(first_words)
records = st.tuples(st.integers(20, 24), st.binary(max_size=60)).map(
    lambda made: bytes((made[0], 3, 3)) + len(made[1]).to_bytes(2, "big") + made[1]
)
strangers = st.one_of(
    damaged(hellos, 3),
    st.tuples(hellos, st.lists(records, max_size=4)).map(lambda parts: parts[0] + b"".join(parts[1])),
    st.lists(records, min_size=1, max_size=6).map(b"".join),
    st.binary(min_size=1, max_size=200),
    streams.filter(bool),
)


@examples(150)
@given(strangers, st.data())
@pytest.mark.nightly
def test_garbage_before_handshake_closes_one_connection(stream: bytes, data: st.DataObject) -> None:
    cut = data.draw(pieces(stream))

    async def work() -> None:
        async with serving(Log("n1"), clock=Clock(), certificates=certificates()) as (served,):
            loop = asyncio.get_running_loop()
            _, raw = await loop.create_connection(memory.Raw, "memory", served.node.client_port)
            raw.write(*(each for each in cut if each))
            await asyncio.sleep(10)
            event("answered" if raw.heard else "silence")
            assert raw.ended.is_set()
            await greeted(served.node.client_port)

    memory.run(work)


class Speaker:
    """An authenticated client that sends arbitrary bytes."""

    def __init__(self, raw: memory.Raw) -> None:
        self.raw = raw
        self.session = client().dial("n1")
        self.session.start_handshake()
        raw.on_data = self._hear
        raw.write(self.session.take_output())

    @classmethod
    async def dialed(cls, port: int) -> Self:
        _, raw = await asyncio.get_running_loop().create_connection(memory.Raw, "memory", port)
        made = cls(raw)
        await asyncio.sleep(0.01)
        assert made.session.is_open
        return made

    def _hear(self, raw: memory.Raw) -> None:
        heard, raw.heard = bytes(raw.heard), bytearray()
        with suppress(NotTrusted):
            self.session.receive(heard)
        if self.session.has_pending_output:
            raw.write(self.session.take_output())


async def greeted(port: int) -> None:
    """Check that the node still serves another client."""
    hello = {"name": "t"}
    given = {"role": "client", "details": hello, "max_frame_bytes": 4096, "label": "t", "timeout": 5}
    conn, _ = await connect("127.0.0.1", port, End(), tls=client().dialer("n1"), **given)  # type: ignore[arg-type]
    conn.close("done")


@examples(100)
@given(streams, st.booleans())
def test_garbage_after_handshake_closes_one_connection(stream: bytes, sealed: bool) -> None:
    """With ``sealed``, the bytes are sent inside TLS records; otherwise they replace the records."""

    async def work() -> None:
        async with serving(Log("n1"), clock=Clock(), certificates=certificates()) as (served,):
            speaker = await Speaker.dialed(served.node.client_port)
            if stream:
                speaker.raw.write(speaker.session.encrypt(stream) if sealed else stream)
            await asyncio.sleep(10)
            speaker.raw.close()
            await greeted(served.node.client_port)

    memory.run(work)


def invented(rng: random.Random) -> bytes:
    """Return a random frame: usually a request with arbitrary parameters, sometimes malformed bytes."""
    if rng.random() < 0.003:
        return rng.randbytes(rng.randrange(1, 60))
    method = rng.choice([each.method for each in OPERATIONS] + ["ping", "raft", "hello", "\0"])
    some = [None, True, -1, 1 << 63, 1.5, "", "bank-a", rng.randbytes(16), [[]], {"a": {}}, bytes(TxId.new(NOW_MS))]
    made: list[Any] = [0, rng.getrandbits(32), method, rng.choices(some, k=rng.randrange(6))]
    if rng.random() < 0.003:
        made[rng.randrange(4)] = rng.choice(some)
    return framed(made)


def peak_mb() -> float:
    """Return this process's peak memory use."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (1 << 20 if sys.platform == "darwin" else 1 << 10)


def test_frame_flood_does_not_grow_memory() -> None:
    """Unauthenticated frames each use a new connection; an authenticated client sends until it is disconnected.

    The nightly run sends a million frames.
    """
    rng = random.Random(FRAMES)

    async def work() -> None:
        async with serving(Log("n1"), clock=Clock(), certificates=certificates()) as (served,):
            port = served.node.client_port

            async def send(frames: int) -> None:
                sent = 0
                while sent < frames:
                    for _ in range(4):
                        _, raw = await asyncio.get_running_loop().create_connection(memory.Raw, "memory", port)
                        raw.write(invented(rng))
                        raw.close()
                    sent += 4
                    speaker = await Speaker.dialed(port)
                    speaker.raw.write(speaker.session.encrypt(HELLO))
                    while not speaker.raw.ended.is_set() and sent < frames:
                        speaker.raw.write(speaker.session.encrypt(b"".join(invented(rng) for _ in range(20))))
                        sent += 20
                        await asyncio.sleep(0.01)
                    speaker.raw.close()

            await send(FRAMES // 5)
            before = peak_mb()
            await send(FRAMES)
            assert peak_mb() - before < PEAK_GROWTH_MB_MAX
            await greeted(port)

    memory.run(work)


def test_aborted_handshakes_do_not_leak_memory() -> None:
    """A thousand clients disconnect during the handshake, each at a different byte."""
    hello = first_words()

    async def work() -> None:
        async with serving(Log("n1"), clock=Clock(), certificates=certificates()) as (served,):
            loop = asyncio.get_running_loop()

            async def come(count: int) -> int:
                for number in range(count):
                    _, raw = await loop.create_connection(memory.Raw, "memory", served.node.client_port)
                    raw.write(hello[: 1 + number % len(hello)], bytes(number % 7))
                    raw.close()
                await asyncio.sleep(10)
                gc.collect()
                return tracemalloc.get_traced_memory()[0]

            before = await come(200)
            assert await come(1000) - before < GROWTH_BYTES_MAX

    tracemalloc.start()
    try:
        memory.run(work)
    finally:
        tracemalloc.stop()
