"""The thread that runs a participant's methods."""

import asyncio
import subprocess
import sys
import threading

import pytest

from raftcoord.participants.worker.thread import ParticipantThread


def test_calls_run_in_order_in_one_other_thread() -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        calls: list[tuple[int, str]] = []

        def record(number: int) -> int:
            calls.append((number, threading.current_thread().name))
            return number

        with ParticipantThread("stock") as thread:
            assert await asyncio.gather(*(loop.run_in_executor(thread, record, n) for n in range(3))) == [0, 1, 2]
        assert calls == [(0, "stock"), (1, "stock"), (2, "stock")]
        assert "stock" not in [each.name for each in threading.enumerate()]
        with pytest.raises(RuntimeError, match="has stopped"):
            loop.run_in_executor(thread, record, 3)

    asyncio.run(main())


@pytest.mark.parametrize(("raised", "received"), [(SystemExit, SystemExit), (StopIteration, RuntimeError)])
def test_thread_passes_on_any_exception_and_continues(
    raised: type[BaseException], received: type[BaseException]
) -> None:
    async def main() -> None:
        def fail() -> None:
            raise raised

        with ParticipantThread("stock") as thread:
            with pytest.raises(received):
                await thread.submit(fail)
            assert await thread.submit(abs, -1) == 1

    asyncio.run(main())


def test_cancelled_call_is_not_started_and_a_running_one_finishes() -> None:
    async def main() -> None:
        has_started, gate = threading.Event(), threading.Event()
        calls: list[str] = []

        def block() -> None:
            has_started.set()
            gate.wait(60)
            calls.append("running")

        with ParticipantThread("stock") as thread:
            futures = [thread.submit(block), thread.submit(calls.append, "waiting")]
            assert has_started.wait(60)
            for future in futures:
                future.cancel()
            gate.set()
            await thread.submit(calls.append, "later")
        assert calls == ["running", "later"]

    asyncio.run(main())


ABANDONING_PROGRAM = """
import asyncio, time
from raftcoord.participants.worker.thread import ParticipantThread

async def main():
    ParticipantThread("stock").submit(lambda: (time.sleep(0.1), print("finished")))

asyncio.run(main())
"""


def test_exit_without_shutdown_waits_only_for_the_running_call() -> None:
    ended = subprocess.run([sys.executable, "-c", ABANDONING_PROGRAM], capture_output=True, text=True, timeout=60)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "finished\n", "")
