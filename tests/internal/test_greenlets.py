"""Under gevent, the event loops of several greenlets do not disturb each other."""

import subprocess
import sys

import pytest

from tests.support.paths import program_environment

PROGRAM = """
from gevent import monkey
monkey.patch_all()
import asyncio, threading
from raftcoord._internal.loop_thread import LoopThread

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


@pytest.mark.real_start
def test_task_runs_while_the_task_of_another_loop_blocks() -> None:
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, env=program_environment(), capture_output=True, text=True, timeout=120)
    assert (done.stdout, done.stderr) == ("both have run\n", "")
