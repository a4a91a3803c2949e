"""A thread that waits for another thread's event loop receives the error if its work cannot run there."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError
from typing import Any, NoReturn

import pytest

from raftcoord._internal.concurrency.loop_call import LoopCall
from raftcoord._internal.concurrency.loop_thread import LoopThread
from raftcoord._internal.concurrency.user_code import await_result, run_in_loop, start_in_thread
from raftcoord.client.transport.background import BackgroundLoop


def fail(*_: Any, **__: Any) -> NoReturn:
    raise ValueError("no tasks")


def assert_error_arrives(loop: asyncio.AbstractEventLoop, run: Callable[[], object]) -> None:
    loop.set_task_factory(fail)
    try:
        with pytest.raises(ValueError, match="no tasks"):
            start_in_thread(run).result(10)
    finally:
        loop.set_task_factory(None)
    assert run() == 0


@pytest.fixture
def thread() -> Iterator[LoopThread]:
    made = LoopThread("test")
    yield made
    made.stop()


def test_failing_task_factory_in_a_loop_thread(thread: LoopThread) -> None:
    loop = thread.run(await_result(asyncio.get_running_loop))
    assert_error_arrives(loop, lambda: thread.run(await_result(int)))


def test_failing_task_factory_in_the_applications_loop(thread: LoopThread) -> None:
    loop = thread.run(await_result(asyncio.get_running_loop))
    assert_error_arrives(loop, lambda: LoopCall(loop, lambda: await_result(int)).future.result())
    assert_error_arrives(loop, lambda: run_in_loop(loop, await_result(int)))


def test_failing_task_factory_in_the_clients_loop() -> None:
    background = BackgroundLoop(lambda: await_result(int))
    loop = background.run(lambda: await_result(asyncio.get_running_loop))
    assert_error_arrives(loop, lambda: background.run(lambda: await_result(int)))
    background.close()


def test_loop_that_is_closed_during_the_work_releases_the_thread() -> None:
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)  # it would log the unfinished task
    is_running = threading.Event()

    async def stop_loop() -> None:
        loop.stop()
        await loop.create_future()

    waiting = start_in_thread(lambda: is_running.wait(10) and run_in_loop(loop, stop_loop()))
    loop.call_soon(is_running.set)
    loop.run_forever()
    loop.close()
    with pytest.raises(CancelledError):
        waiting.result(10)
