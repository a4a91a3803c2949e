"""Under gevent, the event loops of several greenlets do not disturb each other."""

import subprocess
import sys

import pytest

from tests.support.paths import program_environment

TASKS = """
from gevent import monkey
monkey.patch_all()
import asyncio, threading
from raftcoord._internal.concurrency.loop_thread import LoopThread

blocked, released = threading.Event(), threading.Event()

async def block():
    task = asyncio.current_task()
    blocked.set()
    assert released.wait(20), "the other loop has not run its task"  # yields to the hub, as a lock or a log does
    assert asyncio.current_task() is task
    await asyncio.sleep(0)
    print("both have run")

async def release():
    released.set()

def run_other_loop():
    blocked.wait()
    LoopThread("second").run(release())

threading.Thread(target=run_other_loop, daemon=True).start()
LoopThread("first").run(block())
"""

GENERATORS = """
from gevent import monkey
monkey.patch_all()
import asyncio, contextlib, threading
from raftcoord._internal.concurrency import loops
from raftcoord._internal.concurrency.loop_thread import LoopThread

started, connected = threading.Event(), threading.Event()

@contextlib.asynccontextmanager
async def connect():
    try:
        yield
    finally:
        print("closed")

async def wait_until_connected():
    started.set()
    connected.wait()

async def use_connection():
    other = threading.Thread(target=lambda: loops.run(wait_until_connected()))
    other.start()
    started.wait()
    async with connect():
        connected.set()
        other.join()
        print("used")

LoopThread("first").run(use_connection())
"""

pytestmark = pytest.mark.real_start


def run_program(source: str) -> str:
    command = [sys.executable, "-c", source]
    done = subprocess.run(command, env=program_environment(), capture_output=True, text=True, timeout=120)
    assert done.stderr == ""
    return done.stdout


def test_task_runs_while_the_task_of_another_loop_blocks() -> None:
    assert run_program(TASKS) == "both have run\n"


def test_end_of_a_loop_does_not_close_the_generator_of_another() -> None:
    assert run_program(GENERATORS) == "used\nclosed\n"
