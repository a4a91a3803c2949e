"""Picking a participant session, and waiting for one to connect."""

import asyncio
from typing import Any

from raftcoord import limits
from raftcoord.limits import NodeBounds
from raftcoord.node.participants.sessions import ParticipantSession, Sessions
from raftcoord.node.rpc.port import RpcEndpoint
from raftcoord.node.timers import TimerQueue
from raftcoord.rpc.connection import Connection


class Handler:
    """A handler for connections that receive nothing."""

    def on_open(self, conn: Connection) -> None: ...

    def on_hello(self, conn: Connection, role: str, details: dict[str, Any]) -> dict[str, Any]:
        return {}

    def on_request(self, conn: Connection, request_id: int, method: str, params: list[Any]) -> None: ...

    def on_notify(self, conn: Connection, method: str, params: list[Any]) -> None: ...

    def on_closed(self, conn: Connection, reason: str) -> None: ...


def connected(sessions: Sessions, instance: str) -> ParticipantSession:
    conn = Connection(Handler(), limits.ConnectionBounds(), max_frame_bytes=limits.CLIENT_FRAME_BYTES_MAX, label="test")
    return sessions.add("bank", instance, RpcEndpoint(conn, NodeBounds.prepares_open_max))


def test_closing_session_is_not_picked() -> None:
    """The session stays in the table until its close is reported in a later loop iteration."""

    async def main() -> None:
        sessions = Sessions(TimerQueue())
        one = connected(sessions, "1")
        assert sessions.pick("bank") is one
        one.endpoint.close("it sent garbage")
        assert sessions.pick("bank") is None
        two = connected(sessions, "2")
        assert sessions.pick("bank") is two

    asyncio.run(main())


async def test_when_connected_calls_back_once() -> None:
    timers, calls = TimerQueue(), []
    sessions = Sessions(timers)
    sessions.when_connected("bank", timers.time() + 1, calls.append)
    session = connected(sessions, "1")
    assert calls == []  # not during the hello
    await asyncio.sleep(0.001)
    assert (calls, len(timers)) == ([session], 0)
    sessions.when_connected("bank", timers.time() + 1, calls.append)
    await asyncio.sleep(0.001)
    assert (calls, len(timers)) == ([session, session], 0)


async def test_when_connected_ignores_short_lived_connection() -> None:
    timers, calls = TimerQueue(), []
    sessions = Sessions(timers)
    sessions.when_connected("bank", timers.time() + 1, calls.append)
    connected(sessions, "1").endpoint.close("it sent garbage")
    await asyncio.sleep(0.9)
    assert calls == []
    await asyncio.sleep(0.2)
    assert calls == [None]


async def test_cancelled_wait_does_not_call_back() -> None:
    timers, calls = TimerQueue(), []
    sessions = Sessions(timers)
    cancel = sessions.when_connected("bank", timers.time() + 1, calls.append)
    connected(sessions, "1")
    cancel()
    cancel()
    await asyncio.sleep(2)
    assert (calls, len(timers)) == ([], 0)
