"""The outbox with asynchronous adapters, connections of the wrong kind, and errors other than a missing table."""

import asyncio
import functools
import threading
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

from raftcoord import LocalProtocolError
from raftcoord.outbox import NotDelivered, OutboxMessage, OutboxRelay, is_new, is_new_async, put, put_async
from raftcoord.outbox.inbox import ensure_inbox
from raftcoord.outbox.messages import read_backlog
from tests.outbox.programs import made, program
from tests.outbox.targets import relaying, speaking
from tests.support.until import until


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A database with 20 waiting messages under 5 keys."""
    url = made(request, "sqlite", tmp_path)
    with speaking(url), closing(program(url)) as connection:
        for number in range(20):
            put(connection, "orders", f"k{number % 5}", number)
        connection.commit()
    return url


def waiting(url: str) -> int:
    with speaking(url) as session:
        return sum(each.messages for each in read_backlog(session))


class Mailer:
    """An asynchronous adapter that refuses its first message."""

    def __init__(self) -> None:
        self.loops: set[asyncio.AbstractEventLoop] = set()
        self.sent: list[int] = []
        self.has_refused = self.is_closed = False

    async def connect(self) -> Mailer:
        self.loops.add(asyncio.get_running_loop())
        return self

    async def send(self, message: OutboxMessage) -> None:
        await self.connect()
        await asyncio.sleep(0.01)
        if not self.has_refused:
            self.has_refused = True
            raise NotDelivered("busy")
        self.sent.append(int(message.body))

    async def close(self) -> None:
        await self.connect()
        self.is_closed = True


GIVEN = {
    "adapter": lambda mailer: mailer,
    "factory": lambda mailer: mailer.connect,
    "coroutine": lambda mailer: mailer.connect(),
    "lambda": lambda mailer: SimpleNamespace(send=lambda message: mailer.send(message), close=mailer.close),
}


@pytest.mark.parametrize("given", GIVEN)
def test_async_adapter_uses_one_event_loop(url: str, given: str) -> None:
    mailer = Mailer()
    with relaying(url, GIVEN[given](mailer)):
        until(lambda: not waiting(url))
    assert sorted(mailer.sent) == list(range(20))
    assert mailer.is_closed
    assert [loop.is_closed() for loop in mailer.loops] == [True]


def test_shutdown_cancels_send_and_keeps_message(url: str) -> None:
    stop = threading.Event()

    class Hanging(Mailer):
        async def send(self, message: OutboxMessage) -> None:
            stop.set()
            await asyncio.Event().wait()

    adapter = Hanging()
    OutboxRelay(url, "orders", adapter, end_s=0.05).run(stop)
    assert (waiting(url), adapter.is_closed) == (20, True)


def generator(message: OutboxMessage) -> Any:
    yield


@pytest.mark.parametrize(
    ("adapter", "why"),
    [
        (SimpleNamespace(send=lambda: None), r"with \(message\)"),
        (SimpleNamespace(send=generator), "contains `yield`"),
        (SimpleNamespace(send=print, close=lambda reason: None), "reason"),
        (Mailer, r"Mailer.send with \(message\)"),
        (object(), "is not an adapter"),
    ],
)
def test_invalid_adapter_is_refused_at_startup(adapter: Any, why: str) -> None:
    with pytest.raises(LocalProtocolError, match=why):
        OutboxRelay("sqlite:///unused.db", "orders", adapter)


def test_message_is_kept_if_send_is_decorated_generator(url: str, caplog: pytest.LogCaptureFixture) -> None:
    with relaying(url, SimpleNamespace(send=functools.wraps(generator)(lambda message: generator(message)))):
        until(lambda: "contains `yield`" in caplog.text)
    assert waiting(url) == 20


def test_sync_async_connection_mismatch_is_refused(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, "postgresql", tmp_path)

    async def write() -> None:
        async with await psycopg.AsyncConnection.connect(url) as asynchronous:
            with pytest.raises(LocalProtocolError, match=r"use `await put_async\("):
                put(asynchronous, "orders", "alice", 1)
            with pytest.raises(LocalProtocolError, match=r"use `await is_new_async\("):
                is_new(asynchronous, "mailer", "m1")
        with psycopg.connect(url) as synchronous:
            with pytest.raises(LocalProtocolError, match=r"use `put\("):
                await put_async(synchronous, "orders", "alice", 1)
            with pytest.raises(LocalProtocolError, match=r"use `is_new\("):
                await is_new_async(synchronous, "mailer", "m1")
            assert is_new(synchronous, "mailer", "m1")

    with speaking(url) as session:
        ensure_inbox(session)
        asyncio.run(write())
        assert not read_backlog(session)


def test_lock_error_has_no_missing_table_hint(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, "postgresql", tmp_path)
    with speaking(url), closing(psycopg.connect(url)) as first, closing(psycopg.connect(url)) as second:
        put(first, "orders", "alice", 1)
        second.execute("SET lock_timeout = 20")
        with pytest.raises(psycopg.errors.LockNotAvailable, match="rc_outbox") as raised:
            put(second, "orders", "alice", 2)
    assert not hasattr(raised.value, "__notes__")
