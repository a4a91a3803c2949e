"""Interrupting the seed pool while its workers start."""

import subprocess
import sys

import pytest

PROGRAM = """
import signal, sys
from multiprocessing import util

from raftcoord.tools.sim.runs.seed_runner import simulate_seeds
from raftcoord.tools.sim.runs.recipe import Recipe

spawn, left = util.spawnv_passfds, [int(sys.argv[1])]

def spawn_and_interrupt(*given):
    pid = spawn(*given)
    left[0] -= 1
    if left[0] == 0:
        signal.raise_signal(signal.SIGINT)
    return pid

util.spawnv_passfds = spawn_and_interrupt
try:
    for ended in simulate_seeds(Recipe(), range(100), workers=2):
        pass
except KeyboardInterrupt:
    print("interrupted")
"""


@pytest.mark.nightly
@pytest.mark.parametrize("nth", [1, 2, 3], ids=["their tracker", "the first", "the second"])
def test_ctrl_c_during_worker_start_exits_cleanly(nth: int) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(nth)], capture_output=True, text=True, check=False, timeout=60
    )
    assert (done.stdout, done.stderr) == ("interrupted\n", "")
