"""The functions through which raftcoord calls the application's code."""

import asyncio
import contextvars
import functools
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from typing import Any

import pytest

from raftcoord._internal.concurrency.user_code import (
    await_result,
    call,
    call_blocking,
    call_from_loop,
    call_in_new_loop,
    check_signature,
    run_in_loop,
    start_in_thread,
    use_runner,
)
from raftcoord.errors import LocalProtocolError


def plain(number: int) -> int:
    return number + 1


async def asynchronous(number: int) -> int:
    await asyncio.sleep(0)
    return number + 1


async def without_await(number: int) -> Any:
    return asynchronous(number)


class Later:
    def __init__(self, number: int) -> None:
        self._number = number

    def __await__(self) -> Generator[Any, None, int]:
        return asynchronous(self._number).__await__()


def generator(number: int) -> Iterator[int]:
    yield number


async def async_generator(number: int) -> AsyncIterator[int]:
    yield number


AWAITABLE = [asynchronous, without_await, Later, lambda number: asynchronous(number), functools.partial(asynchronous)]


@pytest.mark.parametrize("function", [plain, *AWAITABLE])
def test_awaitable_results_are_awaited(function: Callable[[int], Any]) -> None:
    assert call_in_new_loop(function, 1) == 2
    assert call(function, 1) == 2
    assert asyncio.run(call_from_loop(function, 1)) == 2
    assert asyncio.run(await_result(function, 1)) == 2


@pytest.mark.parametrize("function", AWAITABLE)
def test_call_blocking_refuses_awaitable_results(function: Callable[[int], Any]) -> None:
    assert call_blocking(plain, 1, advice="") == 2
    with pytest.raises(LocalProtocolError, match=r"use AsyncClient$"):
        call_blocking(function, 1, advice="use AsyncClient")


@pytest.mark.parametrize("function", [generator, async_generator])
def test_generator_functions_are_refused(function: Callable[[int], Any]) -> None:
    for calling in (
        lambda: call(function, 1),
        lambda: asyncio.run(call_from_loop(function, 1)),
        lambda: call_in_new_loop(function, 1),
        lambda: asyncio.run(await_result(function, 1)),
        lambda: call_blocking(function, 1, advice=""),
        lambda: check_signature(function, ["number"]),
    ):
        with pytest.raises(LocalProtocolError, match="yield"):
            calling()


def test_ordinary_function_may_return_generator() -> None:
    assert list(call_blocking(lambda: (each for each in "ab"), advice="")) == ["a", "b"]


def test_check_signature_names_expected_parameters() -> None:
    check_signature(plain, ["amount"])
    check_signature(plain, [], ["number"])
    with pytest.raises(LocalProtocolError, match=r"plain with \(connection, payload\)"):
        check_signature(plain, ["connection", "payload"])
    with pytest.raises(LocalProtocolError, match="not a function"):
        check_signature(None, ["message"])


async def thread_and_loop() -> tuple[threading.Thread, asyncio.AbstractEventLoop]:
    return threading.current_thread(), asyncio.get_running_loop()


def test_async_user_functions_share_one_thread_and_event_loop() -> None:
    assert call(thread_and_loop) == call(thread_and_loop)


def test_call_in_new_loop_runs_in_calling_thread() -> None:
    thread, loop = call_in_new_loop(thread_and_loop)
    assert thread is threading.current_thread()
    assert loop.is_closed()


@pytest.mark.parametrize("start", [call_from_loop, lambda function: asyncio.wrap_future(start_in_thread(function))])
def test_stop_iteration_reaches_awaiting_caller(start: Callable[..., Any]) -> None:
    async def main() -> None:
        await asyncio.wait_for(start(lambda: next(iter(()))), 30)

    with pytest.raises(RuntimeError, match="raised StopIteration"):
        asyncio.run(main())


def test_start_in_thread_inherits_runner_but_no_other_context() -> None:
    variable = contextvars.ContextVar("variable", default="unset")

    async def main() -> None:
        variable.set("set")
        with use_runner(functools.partial(run_in_loop, asyncio.get_running_loop())):
            assert start_in_thread(variable.get).result() == "unset"
            assert start_in_thread(threading.current_thread).result().daemon
            assert await asyncio.wrap_future(start_in_thread(thread_and_loop)) == await thread_and_loop()

    asyncio.run(main())


def test_calls_work_in_forked_child() -> None:
    program = """
import asyncio, os, signal
from raftcoord._internal.concurrency.user_code import call, call_from_loop

def use():
    signal.alarm(30)
    assert call(asyncio.sleep, 0, 1) == asyncio.run(call_from_loop(abs, -1)) == 1

use()
if os.fork() == 0:
    use()
    os._exit(0)
assert os.wait()[1] == 0
use()
"""
    subprocess.run([sys.executable, "-c", program], check=True)
