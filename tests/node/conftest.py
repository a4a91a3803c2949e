"""Coroutine tests run in their own event loop, with a time limit. An error that nobody awaited fails them too.

The loop has a virtual clock and connections in memory. A module with threads, or with clients that need sockets, says
``REAL_TIME = True``. So does a single test, as an attribute.
"""

import asyncio
import inspect
from collections.abc import Callable
from typing import Any

import pytest

from tests.support.memory import MemoryLoop


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    is_real = getattr(pyfuncitem.module, "REAL_TIME", False) or hasattr(pyfuncitem.obj, "REAL_TIME")
    return run_coroutine(pyfuncitem, asyncio.new_event_loop if is_real else MemoryLoop)


def run_coroutine(pyfuncitem: pytest.Function, loop: Callable[[], asyncio.AbstractEventLoop]) -> bool | None:
    """Run the test in a new ``loop``, if it is a coroutine."""
    test = pyfuncitem.obj
    if not inspect.iscoroutinefunction(test):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}
    unseen: list[dict[str, Any]] = []

    virtual_s = getattr(pyfuncitem.module, "VIRTUAL_TIMEOUT_S", 30)

    async def run() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: unseen.append(context))
        async with asyncio.timeout(virtual_s if loop is MemoryLoop else 300):
            await test(**arguments)

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(run())
    assert not unseen
    return True
