"""Large requests wait or are refused without effect. They do not close their connection."""

import asyncio
from typing import Any

import pytest

from raftcoord.rpc import codes, server
from raftcoord.rpc.connection import Connection
from tests.rpc.endpoints import RawEnd, Recorder, dialed, framed, listening
from tests.support.until import async_until

LARGE = "x" * 1_000_000
SMALL_BUFFERS = {"write_buffer_pause_bytes": 1 << 16, "write_buffer_bytes_max": 1 << 20, "unsent_bytes_max": 1 << 20}


async def open_stalled(port: int) -> RawEnd:
    """Return a peer that reads nothing until the test asks for a message."""
    raw = await RawEnd.open(port)
    await raw.hello()
    return raw


async def ask_much(conn: Connection, count: int) -> list[asyncio.Future[Any]]:
    asked = []
    for _ in range(count):
        asked.append(conn.request("prepare", [LARGE]))
        await asyncio.sleep(0)
    return asked


async def answer_one(raw: RawEnd) -> None:
    await raw.send(framed((1, (await raw.message())[1], None, True)))


def test_dialer_can_queue_more_requests_than_its_send_buffer_holds() -> None:
    async def main() -> None:
        recorder = Recorder()
        async with listening(recorder) as port:
            conn = await dialed(port.port, **SMALL_BUFFERS)
            asked = [conn.request("hold", [LARGE]) for _ in range(30)]
            await async_until(lambda: len(recorder.held) == len(asked) or conn.closed)
            for there, number in recorder.held:
                there.reply(number, True)
            assert all(await asyncio.gather(*asked))
            conn.close("done")

    asyncio.run(main())


def test_requests_wait_for_several_peers_that_pause() -> None:
    async def main() -> None:
        recorder = Recorder()
        async with listening(recorder, **SMALL_BUFFERS) as port:
            raws = [await open_stalled(port.port) for _ in range(3)]
            asked = [await ask_much(conn, 20) for conn in recorder.conns]
            assert all(conn.paused and not conn.closed for conn in recorder.conns)
            for raw, its in zip(raws, asked, strict=True):
                for each in its:
                    await answer_one(raw)
                    assert await asyncio.wait_for(each, 10), "an answer does not wait for the requests behind it"
                await raw.close()

    asyncio.run(main())


def test_slow_reader_stays_connected_until_it_stops_answering(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "_SWEEP_INTERVAL_S", 0.05)

    async def main() -> None:
        recorder = Recorder()
        async with listening(recorder, frame_ms_max=1_500) as port:
            raw = await open_stalled(port.port)
            asked = await ask_much(recorder.conns[0], 60)
            for each in asked[:20]:
                await answer_one(raw)
                assert await each
                await asyncio.sleep(0.1)
            results = await asyncio.gather(*asked[20:], return_exceptions=True)
            assert {error.code for error in results} == {codes.CONNECTION_LOST}
            await raw.close()

    asyncio.run(main())


def test_unsent_requests_do_not_hide_unread_answers() -> None:
    async def main() -> None:
        recorder = Recorder()
        async with listening(recorder, write_buffer_pause_bytes=1 << 16) as port:
            raw = await open_stalled(port.port)
            [conn] = recorder.conns
            asked = await ask_much(conn, 20)
            before = conn.unsent_bytes
            raw.writer.write(b"".join(framed((0, number, "echo", [LARGE])) for number in range(2, 22)))
            await async_until(lambda: conn.has_unread_answers and conn.intake.behind)
            assert conn.unsent_bytes < before + 8 * len(LARGE)
            raw.writer.transport.abort()
            await asyncio.gather(*asked, return_exceptions=True)

    asyncio.run(main())


def test_request_that_finds_no_memory_is_refused_on_an_open_connection() -> None:
    async def main() -> None:
        recorder = Recorder()
        async with listening(recorder, half_frames_bytes_max=2 << 20) as port:
            frame = framed((0, 70_000, "hold", [LARGE]))
            raws = [await open_stalled(port.port) for _ in range(6)]
            for raw, conn in zip(raws, recorder.conns, strict=True):
                await raw.send(frame[:-1])
                await async_until(
                    lambda conn=conn: conn.intake.buffered_bytes == len(frame) - 1 or conn.intake.frames_read > 1
                )
                assert sum(each.intake.buffered_bytes for each in recorder.conns) <= 2 << 20
            for raw in raws:
                await raw.send(frame[-1:], framed((0, 3, "echo", ["next"])))
            for raw in raws[2:]:
                _, number, error, _ = await raw.message()
                assert (number, error[0]) == (70_000, codes.OVERLOADED)
            for raw in raws:
                assert await raw.message() == [1, 3, None, ["next"]]
            assert [conn for conn, _ in recorder.held] == recorder.conns[:2], "the first ones can finish"
            for raw in raws:
                await raw.close()

    asyncio.run(main())


def test_many_senders_of_large_requests_all_stay_connected() -> None:
    async def send_until_served(conn: Connection) -> None:
        while True:
            try:
                assert await conn.request("echo", [LARGE]) == [LARGE]
                return
            except codes.RpcError as error:
                if error.code != codes.OVERLOADED:
                    raise

    async def main() -> None:
        async with listening(Recorder(), half_frames_bytes_max=3 << 20) as port:
            conns = [await dialed(port.port) for _ in range(12)]
            async with asyncio.timeout(60):
                await asyncio.gather(*map(send_until_served, 3 * conns))
            for conn in conns:
                conn.close("done")

    asyncio.run(main())


def test_stalled_request_gives_its_memory_to_a_new_one() -> None:
    async def main() -> None:
        recorder = Recorder()
        async with listening(recorder, half_frames_bytes_max=1 << 20, half_frame_patience_ms=0) as port:
            stalled = await open_stalled(port.port)
            frame = framed((0, 2, "hold", [LARGE]))
            await stalled.send(frame[:-1])
            await async_until(lambda: recorder.conns[0].intake.buffered_bytes == len(frame) - 1)
            conn = await dialed(port.port)
            assert await conn.request("echo", [LARGE]) == [LARGE]
            assert (await stalled.message())[2][0] == codes.OVERLOADED
            conn.close("done")
            await stalled.close()

    asyncio.run(main())
