"""The hello handshake, version checks, listening and dialing."""

import asyncio
import logging
import random
import re
import socket
from typing import Any

import pytest

from raftcoord._internal.releases import RELEASE, RELEASE_KEY
from raftcoord.errors import ConfigError, LocalProtocolError, RaftcoordError, RemoteProtocolError, Unavailable
from raftcoord.rpc import codes, dial, server
from raftcoord.rpc.connection import Connection
from raftcoord.rpc.dial import Dialer
from tests.rpc.endpoints import FRAME_BYTES_MAX, RawEnd, Recorder, body, dialed, framed, listening
from tests.support.until import async_until


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def test_on_hello_receives_role_and_returns_details() -> None:
    async def main() -> None:
        recorder = Recorder()
        async with listening(recorder) as port:
            raw = await RawEnd.open(port.port)
            await raw.send(framed((0, 9, "hello", [1, "participant", {"name": "bank-a"}])))
            assert await raw.message() == [1, 9, None, [1, {RELEASE_KEY: RELEASE, "node": "n1"}]]
            assert recorder.events == [("open",), ("hello", "participant", {"name": "bank-a"})]
            await raw.close()

    asyncio.run(main())


EARLY: dict[str, tuple[bytes, str]] = {
    "a request": (framed((0, 1, "echo", [])), "the request 'echo' before the hello"),
    "a notification": (framed((2, "told", [])), "the notification 'told' before the hello"),
    "an answer": (framed((1, 1, None, None)), "not open"),
    "garbage": (body(b"\xc1"), "not MessagePack"),
    "HTTP": (b"GET / HTTP/1.1\r\n\r\n", "a frame of 1195725856 bytes"),
    "a hello without a version": (framed((0, 1, "hello", [])), "a malformed hello"),
    "a hello of another shape": (framed((0, 1, "hello", [1, "client"])), "a malformed hello"),
    "a second hello as a notification": (framed((2, "hello", [1, "client", {}])), "before the hello"),
}


@pytest.mark.parametrize(("sent", "says"), EARLY.values(), ids=EARLY.keys())
def test_message_before_hello_closes_connection(sent: bytes, says: str, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        recorder = Recorder()
        async with listening(recorder) as port:
            other = await dialed(port.port)
            recorder.events.clear()
            raw = await RawEnd.open(port.port)
            await raw.send(sent)
            assert await raw.rest() == b""
            (line,) = warnings(caplog)
            assert says in line
            assert [event[0] for event in recorder.events] == ["open", "closed"]
            assert await other.request("echo", [1]) == [1]
            other.close("done")
            await raw.close()

    asyncio.run(main())


def test_version_mismatch_is_rejected(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        recorder = Recorder()
        async with listening(recorder) as port:
            raw = await RawEnd.open(port.port)
            await raw.send(framed((0, 1, "hello", [7, "client", {}, "a field of version 7"])))
            code, message, detail = (await raw.message())[2]
            assert code == codes.WRONG_VERSION
            assert "this node speaks version 1 of the protocol, the other end speaks 7" in message
            assert "same raftcoord release on both" in message
            assert detail == {}
            assert await raw.rest() == b""
            assert len(warnings(caplog)) == 1
            await raw.close()

    asyncio.run(main())


def test_rejected_hello_raises_at_dialer() -> None:
    async def main() -> None:
        recorder = Recorder()
        async with listening(recorder) as port:
            for refusal in (Unavailable("the cluster is not founded"), LocalProtocolError("role 'x' is unknown")):
                recorder.refuses = refusal
                with pytest.raises(type(refusal), match=str(refusal)):
                    await dialed(port.port)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("refusal", "loud"),
    [(Unavailable("the cluster is not founded yet"), False), (ConfigError("another cluster"), True)],
)
def test_temporary_refusal_is_not_logged_as_warning(
    refusal: RaftcoordError, loud: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        recorder = Recorder()
        recorder.refuses = refusal
        async with listening(recorder) as port:
            with pytest.raises(type(refusal)):
                await dialed(port.port)

    with caplog.at_level(logging.INFO):
        asyncio.run(main())
    assert any(str(refusal) in record.getMessage() for record in caplog.records)
    assert bool(warnings(caplog)) is loud


def test_notification_sent_in_on_hello_reaches_dialer() -> None:
    async def main() -> None:
        recorder, mine = Recorder(), Recorder()
        recorder.in_hello = lambda conn: conn.notify("welcome", [])
        async with listening(recorder) as port:
            conn = await dialed(port.port, mine)
            await async_until(lambda: ("notify", "welcome", []) in mine.events)
            conn.close("done")

    asyncio.run(main())


def test_connection_without_hello_is_closed(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with listening(Recorder(), hello_ms_max=20) as port:
            raw = await RawEnd.open(port.port)
            assert await raw.rest() == b""
            (line,) = warnings(caplog)
            assert "no hello for 20 ms" in line
            await raw.close()

    asyncio.run(main())


async def start_fake_server(*frames_sent: bytes) -> tuple[asyncio.Server, int]:
    """Run a server that responds to the first bytes of each connection with fixed data."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(100)
        writer.write(b"".join(frames_sent))
        writer.close()

    listener = await asyncio.start_server(serve, "127.0.0.1", 0)
    return listener, listener.sockets[0].getsockname()[1]


ANSWERS: dict[str, tuple[bytes, type[Exception], str]] = {
    "another version": (framed((1, 1, None, [7, {}])), RemoteProtocolError, "the other end speaks 7"),
    "no details": (framed((1, 1, None, [1])), RemoteProtocolError, "a malformed answer to the hello"),
    "not a list": (framed((1, 1, None, None)), RemoteProtocolError, "a malformed answer to the hello"),
    "wrong_version": (framed((1, 1, ["wrong_version", "use another", {}], None)), RemoteProtocolError, "use another"),
    "wrong_cluster": (framed((1, 1, ["wrong_cluster", "of demo", {}], None)), ConfigError, "of demo"),
    "garbage": (body(b"\xc1"), Unavailable, "not MessagePack"),
    "a request first": (framed((0, 1, "prepare", [])), Unavailable, "before the answer to the hello"),
    "a notification first": (framed((2, "told", [])), Unavailable, "before the answer to the hello"),
    "nothing": (b"", Unavailable, "hung up.*is that a raftcoord node, and the right one of its two ports"),
}


@pytest.mark.parametrize(("answer", "kind", "says"), ANSWERS.values(), ids=ANSWERS.keys())
def test_dialer_rejects_invalid_hello_response(answer: bytes, kind: type[Exception], says: str) -> None:
    async def main() -> None:
        listener, port = await start_fake_server(answer)
        mine = Recorder()
        with pytest.raises(kind, match=says):
            await dialed(port, mine)
        await async_until(mine.closings)
        assert [event[0] for event in mine.events] == ["open", "closed"]
        listener.close()

    asyncio.run(main())


def test_refused_connection_raises_unavailable() -> None:
    async def main() -> None:
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
            says = f"cannot reach 127.0.0.1:{port}: Connection refused; is that node running?"
            with pytest.raises(Unavailable, match=re.escape(says)):
                await dialed(port)

    asyncio.run(main())


def test_port_in_use_raises_config_error() -> None:
    async def main() -> None:
        async with listening(Recorder()) as port:
            with pytest.raises(ConfigError, match=f"port 127.0.0.1:{port.port} is in use.*ss -ltnp.*cluster.yaml"):
                await server.listen("127.0.0.1", port.port, Recorder, max_frame_bytes=10, label="second")
        with pytest.raises(ConfigError, match="not an address of this machine"):
            await server.listen("192.0.2.1", 0, Recorder, max_frame_bytes=10, label="elsewhere")

    asyncio.run(main())


def test_connection_over_limit_is_rejected(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        recorder = Recorder()
        async with listening(recorder, connections_max=2) as port:
            first, second = await dialed(port.port), await dialed(port.port)
            raw = await RawEnd.open(port.port)
            assert await raw.rest() == b""
            assert len(warnings(caplog)) == 1
            assert len(recorder.conns) == 2
            first.close("done")
            await async_until(lambda: len(port.connections) == 1)
            third = await dialed(port.port)
            assert await third.request("echo", [3]) == [3]
            second.close("done")
            third.close("done")
            await raw.close()

    asyncio.run(main())


def test_server_close_ends_all_connections() -> None:
    async def main() -> None:
        recorder = Recorder()
        async with listening(recorder) as port:
            conn = await dialed(port.port)
            waiting = conn.request("hold", [])
            await async_until(lambda: recorder.held)
            port.close()
            await port.wait_closed()
            assert not port.connections
            with pytest.raises(codes.RpcError):
                await waiting

    asyncio.run(main())


class DialerRecorder:
    """Records a dialer's callbacks."""

    def __init__(self) -> None:
        self.events: list[str] = []

    def up(self, conn: Connection, hello: dict[str, Any]) -> None:
        self.events.append(f"up {hello['node']}")

    def down(self, reason: str) -> None:
        self.events.append("down")

    def dialer(self, port: int) -> Dialer:
        return Dialer(
            "127.0.0.1",
            port,
            Recorder(),
            role="client",
            details=lambda: {"name": "t"},
            rng=random.Random(1),
            on_up=self.up,
            on_down=self.down,
            max_frame_bytes=FRAME_BYTES_MAX,
            label="test link",
        )


def test_dialer_connects_reconnects_and_stops() -> None:
    async def main() -> None:
        recorder, ups = Recorder(), DialerRecorder()
        before = asyncio.all_tasks()
        async with listening(recorder) as port:
            dialer = ups.dialer(port.port)
            dialer.start()
            await async_until(lambda: dialer.conn)
            recorder.conns[0].close("the node hangs up")
            await async_until(lambda: ups.events == ["up n1", "down", "up n1"])
            assert dialer.last_error == ""
            assert await dialer.conn.request("echo", [1]) == [1]  # type: ignore[union-attr]
            await dialer.stop()
            await async_until(lambda: not port.connections)
        assert ups.events == ["up n1", "down", "up n1"]
        assert asyncio.all_tasks() == before

    asyncio.run(main())


def test_dialer_retries_and_logs_failure_once(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        recorder, ups = Recorder(), DialerRecorder()
        recorder.refuses = Unavailable("the cluster is not founded")
        async with listening(recorder) as port:
            dialer = ups.dialer(port.port)
            dialer.start()
            await async_until(lambda: len(recorder.closings()) >= 2)
            assert dialer.last_error == "the cluster is not founded"
            recorder.refuses = None
            await async_until(lambda: dialer.conn)
            await dialer.stop()
        told = [record for record in caplog.records if record.getMessage() == "test link: the cluster is not founded"]
        assert len(told) == 1
        assert ups.events == ["up n1"]

    caplog.set_level(logging.INFO, "raftcoord.rpc")
    asyncio.run(main())


def test_rejection_is_logged_after_disconnect_with_same_message(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A node that detects a wiped peer closes its outbound connection with the same message as the later rejection."""

    async def main() -> None:
        recorder, ups = Recorder(), DialerRecorder()
        async with listening(recorder) as port:
            dialer = ups.dialer(port.port)
            dialer.start()
            await async_until(lambda: dialer.conn)
            recorder.refuses = Unavailable("node n1 was wiped")
            dialer.conn.close("node n1 was wiped")  # type: ignore[union-attr]
            await async_until(lambda: len(recorder.closings()) >= 3)
            await dialer.stop()
        assert [record.getMessage() for record in caplog.records].count("test link: node n1 was wiped") == 1

    caplog.set_level(logging.INFO, "raftcoord.rpc")
    asyncio.run(main())


def test_stop_while_dialing_leaks_no_tasks() -> None:
    async def main() -> None:
        before = asyncio.all_tasks()
        with socket.socket() as silent:
            silent.bind(("127.0.0.1", 0))
            silent.listen()
            dialer = DialerRecorder().dialer(silent.getsockname()[1])
            dialer.start()
            await asyncio.sleep(0.01)
            await dialer.stop()
        assert asyncio.all_tasks() == before

    asyncio.run(main())


def test_dialer_logs_bug_and_keeps_retrying(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    """A dialer that died silently would disconnect its node permanently."""
    real, calls = dial.connect, []

    async def buggy_at_first(*args: Any, **kwargs: Any) -> Any:
        calls.append(args)
        if len(calls) <= 2:
            raise ZeroDivisionError("a bug")
        return await real(*args, **kwargs)

    async def main() -> None:
        ups = DialerRecorder()
        async with listening(Recorder()) as port:
            dialer = ups.dialer(port.port)
            dialer.start()
            await async_until(lambda: dialer.conn)
            await dialer.stop()

    monkeypatch.setattr(dial, "connect", buggy_at_first)
    asyncio.run(main())
    said = [record for record in caplog.records if "because of a bug in raftcoord" in record.getMessage()]
    assert len(said) == 1, "once per reason"


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_cancel_at_moment_of_connect_is_clean(loop: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """uvloop closes such a connection without notifying its protocol."""
    new_loop = pytest.importorskip("uvloop").new_event_loop if loop == "uvloop" else asyncio.new_event_loop
    made: list[Connection] = []
    troubles: list[dict[str, Any]] = []

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: troubles.append(context))
        async with listening(Recorder()) as port:
            connection_made = Connection.connection_made
            dialing: asyncio.Task[Connection]

            def connected(conn: Connection, transport: asyncio.BaseTransport) -> None:
                connection_made(conn, transport)
                if conn.label == "test link":
                    made.append(conn)
                    dialing.cancel()

            monkeypatch.setattr(Connection, "connection_made", connected)
            dialing = asyncio.create_task(dialed(port.port, Recorder()))
            await asyncio.wait([dialing])
            assert dialing.cancelled()
            await async_until(lambda: made[0].closed)
            await asyncio.sleep(0)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())
    assert troubles == []
